"""Decides what ``up`` does, from what the hosts have told. Nothing here has effects."""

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
"""``up`` sets these for each node."""

SPARE_BYTES = 300 << 20
"""Free space beyond the installation: with less, a node takes no data and no tasks."""


class HostPlatform(NamedTuple):
    """What decides which compiled packages a machine can run.

    Attributes:
        glibc: its version; empty if the system has another C library.
    """

    system: str
    machine: str
    glibc: tuple[int, ...]

    def runs_programs_of(self, other: HostPlatform) -> bool:
        same_kind = self[:2] == other[:2] and bool(self.glibc) == bool(other.glibc)
        return same_kind and self.glibc >= other.glibc

    def markers(self) -> dict[str, str]:
        """Return the values that conditions in requirements have on this platform."""
        system = {"sys_platform": self.system, "platform_system": self.system.title()}
        return {**system, "platform_machine": self.machine}

    def wheel_tags(self) -> list[str]:
        """Return the platforms of the wheels that fit, the best first."""
        if not self.glibc:
            return [f"musllinux_1_{minor}_{self.machine}" for minor in (2, 1)]
        tags = [f"manylinux_2_{minor}" for minor in range(self.glibc[1], 4, -1)]
        tags += ["manylinux2014", "manylinux2010", "manylinux1"]
        return [f"{tag}_{self.machine}" for tag in tags]


class NodeSetup(msgspec.Struct, frozen=True):
    """What a node runs with. A node must restart to change any of it."""

    release: str
    environment: dict[str, str]
    init: str = ""


class HostFacts(msgspec.Struct, frozen=True):
    """What a host has told about itself.

    Attributes:
        releases: those that are completely installed for the Python that the host uses, and whose
            packages nobody has changed.
        certificates: a digest of those that it has.
        running: the setup of its node; None if no node runs.
        other_cluster: the id of the cluster that has the port, if it is not this one; else "".
    """

    address: str
    folder: str
    platform: HostPlatform
    free_bytes: int
    releases: tuple[str, ...]
    certificates: str
    running: NodeSetup | None
    other_cluster: str = ""


class HostPlan(NamedTuple):
    """The steps that a host needs."""

    install: bool
    copy_certificates: bool
    start: bool
    restart: bool


def choose_release(facts: HostFacts, name: str) -> str:
    """Return the name under which a host has or gets a release. If somebody has changed the
    packages of a running node, they are installed again beside these."""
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


def lack_of_room(facts: HostFacts, installed_bytes: int) -> str:
    """Return a message if the host has no room for an installation of this size, else ""."""
    needed = 2 * installed_bytes + SPARE_BYTES  # with the archives, and Python's compiled files
    if facts.free_bytes >= needed:
        return ""
    return (
        f"is low on disk space: {facts.free_bytes >> 20} MiB are free for {facts.folder}, but "
        f"{needed >> 20} MiB are needed; free some space, or choose another disk with --folder"
    )


def describe_other_cluster(name: str, facts: HostFacts, port: int) -> str:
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
    """Return the deployment with changed fields, and with the variables of ``--env``.

    Raises:
        ConfigError: a value is invalid, or cannot change while nodes run.
    """
    environment = {**deployment.environment, **dict(map(_read_variable, assignments))}
    environment = {name: value for name, value in environment.items() if value}
    changed = msgspec.structs.replace(deployment, **changes, environment=environment)
    if not 1024 <= changed.port < 65535:
        raise ConfigError(f"--port must be between 1024 and 65534, got {changed.port}")
    if deployment.is_up and changed.protocol != deployment.protocol:
        raise ConfigError(describe_other_protocol(deployment.protocol))
    before = _fixed_while_up(deployment)
    after = _fixed_while_up(changed)
    for title in before:
        if deployment.is_up and before[title] != after[title]:
            raise ConfigError(
                f"{title} cannot change from {before[title]} to {after[title]} while the cluster "
                "is up; run map-reduce down first"
            )
    return changed


def _read_variable(assignment: str) -> tuple[str, str]:
    """Read ``NAME=VALUE``, or ``NAME`` for this machine's value. No error shows the value."""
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
    """Return the variables for a node, so that its workers also get those that look secret."""
    if not (secret := sorted(filter(looks_secret, environment))):
        return dict(environment)
    names = [*environment.get(WORKER_VARIABLES, "").split(), *secret]
    return {**environment, WORKER_VARIABLES: " ".join(names)}


def describe_other_protocol(protocol: int) -> str:
    """Return why the running nodes cannot be changed one after another, and what to do."""
    text = f"the nodes run {describe_mismatch(protocol)}. No host was changed"
    if protocol > PROTOCOL_NUMBER:
        return f"{text}. To upgrade this machine, {hints.UPGRADE_CLIENT}"
    upgrade = hints.upgrade_nodes("up", at_once=True)
    return f"{text}. To upgrade the nodes, {upgrade}; their data is kept"


def _fixed_while_up(deployment: Deployment) -> dict[str, object]:
    """Return what all nodes must change at once. Raises ConfigError if a setting is invalid."""
    settings = ClusterConfig.from_environment(deployment.environment).settings()
    return {
        "--port": deployment.port,
        "--folder": deployment.folder,
        "Python's version": deployment.python_version,
        **{f"the cluster-wide setting {name}": value for name, value in settings.items()},
    }


class ClosedPort(NamedTuple):
    """A connection between two hosts that failed."""

    source: str
    target: str
    port: int
    reason: str


def blame_closed_ports(closed: Iterable[ClosedPort], running: Collection[str]) -> dict[str, str]:
    """Choose few hosts to leave out, so that the others all reach each other; return the message
    for each. A host whose node runs is only chosen if the other end runs, too."""
    left = list(closed)
    blamed = {}
    while left:
        counts = Counter(name for link in left for name in (link.target, link.source))
        host = max(counts, key=lambda name: (name not in running, counts[name]))
        link = next(link for link in left if host in (link.source, link.target))
        blamed[host] = (
            f"port {link.port} of {link.target} is closed to {link.source} ({link.reason}); allow "
            "it in the firewalls, or specify another address, as in HOST=ADDRESS"
        )
        left = [link for link in left if host not in (link.source, link.target)]
    return blamed


def choose_replaced(lost: Iterable[str], named: Collection[str], added: int) -> list[str]:
    """Return the lost hosts to forget: one for each new host, and none that the user has named."""
    return [name for name in lost if name not in named][:added]


def describe_halt(upgraded: Sequence[str], waiting: Sequence[str]) -> str:
    """Return the message for an upgrade that has stopped, with the hosts whose nodes run."""
    groups = {"upgraded": upgraded, "running as before": waiting}
    states = "; ".join(f"{title}: {', '.join(names)}" for title, names in groups.items() if names)
    return (
        f"the upgrade stopped ({states or 'no node runs'}); solve the problem or undo your "
        "change (--env NAME= removes a variable), and run map-reduce up again"
    )
