"""Plans the steps of ``up`` from the facts that hosts report. This module has no side effects."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from map_reduce.cli.ssh_setup.agent import WORKER_VARIABLES
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER, describe_mismatch
from map_reduce.errors import ConfigError
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import ClusterConfig
from map_reduce.util import hints
from map_reduce.util.environment import looks_secret

OWN_VARIABLES = (
    *("MR_HOST", "MR_PORT", "MR_BULK_PORT"),
    *("MR_CLUSTER_ID", "MR_CERTS_FOLDER", "MR_DATA_FOLDER"),
)
"""Environment variables that ``up`` itself sets for each node."""

SPARE_BYTES = 300 << 20
"""Free space needed after the installation. With less, a node accepts no data and no tasks."""


class HostPlatform(NamedTuple):
    """The properties of a machine that determine which binary packages it can run.

    Attributes:
        glibc: the glibc version, or an empty tuple if the system uses another C library.
    """

    system: str
    machine: str
    glibc: tuple[int, ...]

    def is_binary_compatible_with(self, other: HostPlatform) -> bool:
        same_kind = self[:2] == other[:2] and bool(self.glibc) == bool(other.glibc)
        return same_kind and self.glibc >= other.glibc

    def markers(self) -> dict[str, str]:
        """Return this platform's values for the environment markers in requirements."""
        system = {"sys_platform": self.system, "platform_system": self.system.title()}
        return {**system, "platform_machine": self.machine}

    def wheel_tags(self) -> list[str]:
        """Return the platform tags of compatible wheels, in order of preference."""
        if not self.glibc:
            return [f"musllinux_1_{minor}_{self.machine}" for minor in (2, 1)]
        tags = [f"manylinux_2_{minor}" for minor in range(self.glibc[1], 4, -1)]
        tags += ["manylinux2014", "manylinux2010", "manylinux1"]
        return [f"{tag}_{self.machine}" for tag in tags]


class NodeSetup(msgspec.Struct, frozen=True):
    """The release, environment and init command of a node. Changing them requires a restart."""

    release: str
    environment: dict[str, str]
    init: str = ""


class HostFacts(msgspec.Struct, frozen=True):
    """The information that a host's agent reports about the host.

    Attributes:
        releases: the releases that are fully installed for the host's Python, with their packages
            unmodified.
        certificates: a digest of the host's certificates.
        running: the setup of the host's node, or None if no node is running.
        other_cluster: the id of another cluster that is using the port, or "".
        is_ssh_address: whether ``address`` is the address that ssh connected to.
        clock_s: the host's Unix time.
    """

    address: str
    folder: str
    platform: HostPlatform
    free_bytes: int
    releases: tuple[str, ...]
    certificates: str
    running: NodeSetup | None
    other_cluster: str = ""
    is_ssh_address: bool = False
    clock_s: float = 0.0


class HostPlan(NamedTuple):
    """The setup steps that ``up`` has to perform on a host."""

    install: bool
    copy_certificates: bool
    start: bool
    restart: bool


def choose_release(facts: HostFacts, name: str) -> str:
    """Return the name under which a release is or will be installed on a host.

    If the packages of a running node have been modified, the release is installed again next to
    them, under a second name.
    """
    in_use = facts.running.release if facts.running else ""
    names = (name, f"{name}-again")
    if intact := [name for name in names if name in facts.releases]:
        return in_use if in_use in intact else intact[0]
    return next(name for name in names if name != in_use)


def plan_host(facts: HostFacts, setup: NodeSetup, certificates: str) -> HostPlan:
    return HostPlan(
        install=setup.release not in facts.releases,
        copy_certificates=certificates != facts.certificates,
        start=facts.running is None,
        restart=facts.running not in (None, setup),
    )


def describe_disk_shortage(facts: HostFacts, installed_bytes: int) -> str:
    """Return an error message if a host has too little disk space for the installation, or ""."""
    # Double the size to allow for the wheels and for Python's bytecode files.
    needed = 2 * installed_bytes + SPARE_BYTES
    if facts.free_bytes >= needed:
        return ""
    return (
        f"is low on disk space: {facts.free_bytes >> 20} MiB are free for {facts.folder}, but "
        f"{needed >> 20} MiB are needed; free some space, or choose another disk with --folder"
    )


def describe_cluster_conflict(name: str, facts: HostFacts, port: int) -> str:
    """Return the message for a host whose port belongs to another cluster."""
    return (
        f"port {port} belongs to a cluster that is already there ({facts.other_cluster}). To use "
        "it, run map-reduce certs issue --client NAME --folder "
        "~/.local/state/map-reduce/deployment/certs on the machine that set it up, copy the "
        f"new folder to this machine, and run map-reduce use {Address(facts.address, port)} "
        f"--certs FOLDER, with --through {name} if only ssh reaches the host. For a second "
        "cluster, choose other ports with --port"
    )


def apply_flags(
    deployment: Deployment, changes: Mapping[str, Any], assignments: Iterable[str]
) -> Deployment:
    """Return a copy of the deployment with ``changes`` and the ``--env`` variables applied.

    Raises:
        ConfigError: a value is invalid, or cannot be changed while nodes are running.
    """
    environment = {**deployment.environment, **dict(map(_read_variable, assignments))}
    environment = {name: value for name, value in environment.items() if value}
    changed = msgspec.structs.replace(deployment, **changes, environment=environment)
    if not 1024 <= changed.port < 65535:
        raise ConfigError(f"--port must be between 1024 and 65534, got {changed.port}")
    if deployment.is_up and changed.protocol != deployment.protocol:
        raise ConfigError(describe_incompatible_nodes(deployment.protocol))
    before = _get_immutable_settings(deployment)
    after = _get_immutable_settings(changed)
    for title in before:
        if deployment.is_up and before[title] != after[title]:
            raise ConfigError(
                f"{title} cannot change from {before[title]} to {after[title]} while the cluster "
                "is up; run map-reduce down first"
            )
    return changed


def _read_variable(assignment: str) -> tuple[str, str]:
    """Parse ``NAME=VALUE``, or ``NAME`` alone, which uses this machine's value.

    Error messages never include the value.
    """
    name, has_value, value = assignment.partition("=")
    if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII):
        raise ConfigError(
            "--env needs the name of a variable; write NAME to pass on this machine's value, "
            "NAME=VALUE to give another, or NAME= to remove the variable"
        )
    if name in OWN_VARIABLES:
        raise ConfigError(
            f"--env {name}: map-reduce up sets this variable; see --port and --folder"
        )
    if not has_value and not (value := os.environ.get(name, "")):
        raise ConfigError(
            f"--env {name}: this variable is not set on this machine, or is empty; export it, or "
            f"write {name}=VALUE"
        )
    if re.search("[\ud800-\udfff]", value):
        raise ConfigError(
            f"--env {name}: the value is not UTF-8; encode it, for example with base64"
        )
    return name, value


def expose_to_workers(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of a node's environment that passes likely secrets on to the workers."""
    if not (secret := sorted(filter(looks_secret, environment))):
        return dict(environment)
    names = [*environment.get(WORKER_VARIABLES, "").split(), *secret]
    return {**environment, WORKER_VARIABLES: " ".join(names)}


def describe_incompatible_nodes(protocol: int) -> str:
    """Return the error message for nodes with a different protocol, including how to upgrade."""
    text = f"the nodes run {describe_mismatch(protocol)}. No host was changed"
    if protocol > PROTOCOL_NUMBER:
        return f"{text}. To upgrade this machine, {hints.UPGRADE_CLIENT}"
    upgrade = hints.upgrade_nodes_hint("up", at_once=True)
    return f"{text}. To upgrade the nodes, {upgrade}; their data is kept"


def _get_immutable_settings(deployment: Deployment) -> dict[str, object]:
    """Return the settings that must be the same on all nodes, and so cannot change while they run.

    Raises ConfigError if a setting is invalid.
    """
    settings = ClusterConfig.from_environment(deployment.environment).settings()
    return {
        "--port": deployment.port,
        "--folder": deployment.folder,
        "Python's version": deployment.python_version,
        **{f"the cluster-wide setting {name}": value for name, value in settings.items()},
    }


class ClosedPort(NamedTuple):
    """A failed connection attempt from one host to a port of another."""

    source: str
    target: str
    port: int
    reason: str


def choose_hosts_to_exclude(
    closed: Iterable[ClosedPort], running: Collection[str]
) -> dict[str, str]:
    """Choose a small set of hosts to exclude, so that all other hosts can reach each other.

    Return an error message for each excluded host. A host with a running node is chosen only if the
    host at the other end of the connection also has one.
    """
    remaining = list(closed)
    blamed = {}
    while remaining:
        counts = Counter(name for link in remaining for name in (link.target, link.source))
        host = max(counts, key=lambda name: (name not in running, counts[name]))
        link = next(link for link in remaining if host in (link.source, link.target))
        blamed[host] = (
            f"port {link.port} of {link.target} is closed to {link.source} ({link.reason}); allow "
            "it in the firewalls, or specify another address, as in HOST=ADDRESS"
        )
        remaining = [link for link in remaining if host not in (link.source, link.target)]
    return blamed


def choose_replaced_hosts(lost: Iterable[str], named: Collection[str], added: int) -> list[str]:
    """Choose the lost hosts that new hosts replace, one for each new host.

    Hosts that the user has named are never chosen.
    """
    return [name for name in lost if name not in named][:added]


def describe_aborted_upgrade(upgraded: Sequence[str], waiting: Sequence[str]) -> str:
    """Return the message for an aborted upgrade, which lists the hosts whose nodes are running."""
    groups = {"upgraded": upgraded, "running as before": waiting}
    states = "; ".join(f"{title}: {', '.join(names)}" for title, names in groups.items() if names)
    return (
        f"the upgrade stopped ({states or 'no node runs'}); solve the problem or undo your "
        "change (--env NAME= removes a variable), and run map-reduce up again"
    )
