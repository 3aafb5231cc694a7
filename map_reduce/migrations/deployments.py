"""Completes the hosts in a deployment file that ``up`` saved in a release up to 0.10.0."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from map_reduce.cli.ssh_setup.hosts import SshHost


def add_node_folders(hosts: Iterable[SshHost]) -> tuple[SshHost, ...]:
    """Give each host the name of its node's folder, which these releases derived from its address.

    The next ``up`` or ``down`` saves the names, so they survive a change of the address.
    """
    return tuple(
        replace(host, node_folder=host.node_folder or host.address.replace(":", "-"))
        for host in hosts
    )
