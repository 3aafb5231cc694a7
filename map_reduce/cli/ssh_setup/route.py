"""Connects from this machine to a deployment's nodes, directly or through an ssh tunnel."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence

from map_reduce.cli.ssh_setup.agent import CONNECT_S_MAX, find_closed_ports
from map_reduce.cli.ssh_setup.hosts import SshHost
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.errors import NoNodeError
from map_reduce.messages.identifiers import Address
from map_reduce.server.discovery import SshRoute
from map_reduce.session.tunnel import Tunnel


def build_ssh_route(deployment: Deployment, hosts: Sequence[SshHost]) -> SshRoute:
    """Return an ssh route through any of the given hosts, with the deployment's ssh settings."""
    names = tuple(host.name for host in hosts)
    return SshRoute(names, deployment.ssh, deployment.ssh_config, deployment.needs_tunnel)


def find_listening_hosts(
    deployment: Deployment, hosts: Sequence[SshHost], failed: Collection[str] = ()
) -> list[SshHost]:
    """Return the hosts whose nodes accept connections, without logging in to ``failed`` hosts."""
    if not hosts:
        return []
    route = build_ssh_route(deployment, [h for h in deployment.hosts if h.name not in failed])
    nodes = [Address(host.address, deployment.port) for host in deployment.hosts]
    with contextlib.closing(Tunnel(route, nodes)) as tunnel:
        try:
            master = tunnel.open()
        except NoNodeError:
            return []
        if master is not None:
            addresses = {host: Address(host.address, deployment.port) for host in hosts}
            return [host for host in hosts if master.accepts(addresses[host], CONNECT_S_MAX)]
    closed = {
        address for address, *_ in find_closed_ports((h.address, deployment.port) for h in hosts)
    }
    return [host for host in hosts if host.address not in closed]


def check_forwarding(deployment: Deployment, hosts: Sequence[SshHost]) -> str:
    """Return the reason why none of the hosts can forward a tunnel, or "" if one can."""
    route = SshRoute(
        tuple(h.name for h in hosts), deployment.ssh, deployment.ssh_config, is_required=True
    )
    with contextlib.closing(Tunnel(route, [Address(hosts[0].address, deployment.port)])) as tunnel:
        try:
            tunnel.open()
        except NoNodeError as error:
            return error.ssh_problems
    return ""
