"""Brings hosts from any state to the state that the user requested with ``map-reduce up``."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from map_reduce._version import describe_this_build
from map_reduce.cli.ssh_setup import planning
from map_reduce.cli.ssh_setup.agent import digest_files, find_closed_ports, read_certificates
from map_reduce.cli.ssh_setup.certificates import check_host_clock, issue_certificates
from map_reduce.cli.ssh_setup.fleet import Fleet
from map_reduce.cli.ssh_setup.hosts import HostError, SshHost, merge_hosts
from map_reduce.cli.ssh_setup.membership import accept_nodes, await_health, use_cluster
from map_reduce.cli.ssh_setup.planning import ClosedPort, HostPlan, HostPlatform, NodeSetup
from map_reduce.cli.ssh_setup.requirements import read_requirements
from map_reduce.cli.ssh_setup.route import check_forwarding, find_listening_hosts
from map_reduce.cli.ssh_setup.state import (
    Deployment,
    deployment_folder,
    node_certs_folder,
    read_deployment,
    save_deployment,
)
from map_reduce.cli.ssh_setup.wheels import HostRelease, build_release
from map_reduce.errors import ConfigError
from map_reduce.messages.identifiers import Address


def start_cluster_nodes(
    deployment: Deployment, named: Sequence[SshHost], wait_s: float, show: Callable[[str], None]
) -> list[str]:
    """Ensure that a node runs on every known and named host, and return the remaining problems.

    Raises:
        ConfigError: there are no hosts, a running node would get another address, or the
            requirements or certificates cannot be read.
    """
    if not (hosts := merge_hosts(deployment.hosts, named)):
        raise ConfigError("name the hosts, as in: map-reduce up alice@a alice@b alice@c")
    _reject_moving_nodes(deployment, hosts)
    if deployment.requirements:
        read_requirements(Path(deployment.requirements))
    with contextlib.closing(Fleet(deployment, hosts, show)) as fleet:
        problems = Rollout(deployment, fleet, wait_s, show).run([host.name for host in named])
        return [*fleet.describe_failures(), *problems]


def _reject_moving_nodes(deployment: Deployment, hosts: Sequence[SshHost]) -> None:
    """Raise ConfigError if a host is given a new address while its node serves at the old one."""
    addresses = {host.name: host.address for host in hosts}
    moved = [host for host in deployment.hosts if host.address != addresses[host.name]]
    if listening := find_listening_hosts(deployment, moved):
        raise ConfigError(
            f"a node is running at {listening[0].address}, the current address of "
            f"{listening[0].name}; to change the address, first run map-reduce down, which keeps "
            "the data"
        )


class Rollout:
    """One run of ``map-reduce up``. Each step skips the hosts that failed an earlier step."""

    def __init__(
        self, deployment: Deployment, fleet: Fleet, wait_s: float, show: Callable[[str], None]
    ) -> None:
        self._deployment = deployment
        self._fleet = fleet
        self._wait_s = wait_s
        self._show = show
        self._releases: dict[HostPlatform, HostRelease] = {}
        self._wheels: dict[HostPlatform, list[Path]] = {}
        self._plans: dict[str, HostPlan] = {}

    def run(self, named: Sequence[str]) -> list[str]:
        """Run all steps, and return the ring's remaining problems."""
        fleet = self._fleet
        known = {host.name for host in self._deployment.hosts}
        fleet.connect()
        if self._exclude_occupied_hosts() and not fleet.running:
            # The user is unlikely to want a second cluster next to the existing one.
            return ["nothing was changed"]
        self._check_addresses()
        self._check_ports()
        client_certs = issue_certificates(
            (fleet.hosts[name] for name in fleet.usable_hosts), self._show
        )
        self._prepare_all(known)
        fleet.for_each(
            [name for name in fleet.usable_hosts if self._plans[name].start], self._start
        )
        if not fleet.running:
            return ["no node is running"]
        self._remove_replaced_hosts(named, added=len(fleet.running - known))
        use_cluster(self._deployment, client_certs)
        self._show("waiting until the ring is healthy")
        if problems := self._restart_outdated():
            return problems
        if problems := self._await_health(complete=self._all_nodes_running):
            return problems
        if self._all_nodes_running:
            # The ring might still expect hosts that were replaced or removed.
            accept_nodes(self._deployment, self._running_hosts())
        count = len(fleet.running)
        self._show(
            f"{count} node{'s are' if count > 1 else ' is'} up, and scripts on this machine use "
            f"this cluster{'' if count > 2 else '; it needs three nodes to survive a node failure'}"
        )
        return []

    def _exclude_occupied_hosts(self) -> bool:
        """Exclude the hosts whose port another cluster uses, and return whether there are any."""
        fleet = self._fleet
        errors = dict[str, HostError]()
        for name in fleet.usable_hosts:
            if other := (facts := fleet.facts[name]).other_cluster:
                text = planning.describe_cluster_conflict(name, facts, self._deployment.port)
                fleet.failures[name] = errors.setdefault(other, HostError(text))
        return bool(errors)

    def _check_addresses(self) -> None:
        fleet = self._fleet
        owners = dict[str, str]()
        for name, host in fleet.hosts.items():
            owner = owners.setdefault(host.address, name)
            if name in fleet.failures:
                continue
            if owner != name:
                text = f"has the address of {owner}, {host.address}; list each host once"
                fleet.fail(name, HostError(f"{text}, or remove one with map-reduce down {owner}"))
            elif len(fleet.hosts) > 1 and Address(host.address, 0).is_loopback:
                text = f"other hosts cannot reach it at {host.address}"
                fleet.fail(name, HostError(f"{text}; specify its address, as in {name}=ADDRESS"))

    def _check_ports(self) -> None:
        """Exclude hosts that this machine or other hosts cannot reach, to protect the ring."""
        fleet = self._fleet
        ports = self._deployment.ports
        closed: list[ClosedPort] = []
        closed_here: dict[str, list[tuple[str, int, str]]] = {}

        def probe_ports_locally(name: str) -> None:
            if name not in fleet.running:
                fleet.request(name, "listen", ports=ports)
            closed_here[name] = find_closed_ports(
                (fleet.hosts[name].address, port) for port in ports
            )

        def probe_ports_from_host(name: str) -> None:
            others = {
                fleet.hosts[other].address: other
                for other in listening
                if other != name and not {name, other} <= fleet.running
            }
            targets = [(address, port) for address in others for port in ports]
            for address, port, why in fleet.request(name, "try_ports", targets=targets):
                closed.append(ClosedPort(name, others[address], port, why))

        fleet.for_each(fleet.usable_hosts, probe_ports_locally)
        listening = fleet.usable_hosts
        fleet.for_each(listening, probe_ports_from_host)
        for name, text in planning.choose_hosts_to_exclude(sorted(closed), fleet.running).items():
            fleet.fail(name, HostError(text))
        self._choose_route({name: closed_here[name] for name in fleet.usable_hosts})

    def _choose_route(self, closed: dict[str, list[tuple[str, int, str]]]) -> None:
        """Switch to an ssh tunnel if this machine cannot reach some of the nodes' ports.

        If no tunnel is possible, the hosts with closed ports are excluded instead.
        """
        fleet = self._fleet
        ports = self._deployment.ports
        count = sum(map(len, closed.values()))
        if count and (
            problem := check_forwarding(self._deployment, [fleet.hosts[n] for n in closed])
        ):
            count = 0
            for name in filter(closed.__getitem__, closed):
                address, port, why = closed[name][0]
                text = f"port {port} of {address} is closed to this machine ({why})"
                fleet.fail(name, HostError(f"{text}, and there is no tunnel through {problem}"))
        if count:
            self._show("the nodes' ports are closed to this machine, so it connects through ssh")
        # The setting is needed only if some ports are open. If all are closed, clients fall back to
        # a tunnel on their own, and notice if the ports open later.
        is_partly_open = 0 < count < len(closed) * len(ports)
        self._deployment = msgspec.structs.replace(self._deployment, needs_tunnel=is_partly_open)

    def _prepare_all(self, known: set[str]) -> None:
        """Install missing software and certificates, and save the flags and the usable hosts."""
        fleet = self._fleet
        earlier = read_deployment()
        with tempfile.TemporaryDirectory(prefix="map-reduce-up-") as folder:
            self._build_releases(Path(folder))
            # Save the hosts first, so that `down` finds all of them after Ctrl-C.
            self._save_hosts({*known, *fleet.usable_hosts})
            fleet.for_each(fleet.usable_hosts, self._prepare)
        if fleet.usable_hosts:
            self._save_hosts({*known, *fleet.usable_hosts})
        else:
            # No host was changed, so restore the saved state to let the user correct the flags.
            save_deployment(earlier)

    def _build_releases(self, folder: Path) -> None:
        fleet = self._fleet
        path = self._deployment.requirements
        for platform in {fleet.facts[name].platform for name in fleet.usable_hosts}:
            names = [name for name in fleet.usable_hosts if fleet.facts[name].platform == platform]
            self._show(f"collecting the packages for {platform.machine}")
            try:
                release = self._releases[platform] = build_release(
                    platform,
                    self._deployment.packages,
                    Path(path) if path else None,
                    deployment_folder() / "wheels",
                )
            except HostError as error:
                if names == fleet.usable_hosts:
                    raise ConfigError(f"{error}. No host was changed") from error
                for name in names:
                    fleet.fail(name, error)
            else:
                for note in release.notes:
                    self._show(note)
                if any(self._setup(n).release not in fleet.facts[n].releases for n in names):
                    self._show(f"packing {release.installed_bytes >> 20} MiB")
                    self._wheels[platform] = release.pack(Path(tempfile.mkdtemp(dir=folder)))

    def _setup(self, name: str) -> NodeSetup:
        facts = self._fleet.facts[name]
        release = planning.choose_release(facts, self._releases[facts.platform].name)
        environment = planning.expose_to_workers(self._deployment.environment)
        return NodeSetup(release, environment, self._fleet.hosts[name].init or "")

    def _prepare(self, name: str) -> None:
        """Install packages and certificates on a host, without disturbing its running node."""
        fleet = self._fleet
        facts = fleet.facts[name]
        release = self._releases[facts.platform]
        certificates = read_certificates(node_certs_folder(fleet.hosts[name]))
        check_host_clock(certificates, facts.clock_s)
        setup = self._setup(name)
        plan = planning.plan_host(facts, setup, digest_files(certificates))
        self._plans[name] = plan
        if plan.install:
            if problem := planning.describe_disk_shortage(facts, release.installed_bytes):
                raise HostError(problem)
            fleet.report_progress(name, f"installing map-reduce {describe_this_build()}")
            wheels = self._wheels[facts.platform]
            if not fleet.request(name, "install", wheels, release=setup.release):
                fleet.report_progress(
                    name,
                    "has no C extension, so jobs are slower there; install a C compiler "
                    "and Python's headers on the host before the next upgrade",
                )
        if plan.copy_certificates:
            fleet.report_progress(name, "copying certificates")
            fleet.request(name, "write_certificates", certificates=certificates)
        if not any(plan):
            fleet.report_progress(name, "is up to date")

    def _save_hosts(self, names: set[str]) -> None:
        """Save the deployment with the named hosts.

        A host keeps its previous flags until the new ones have worked, so that ``down`` can still
        log in.
        """
        fleet = self._fleet
        earlier = {host.name: host for host in read_deployment().hosts}
        hosts = tuple(
            host if name in fleet.facts else earlier.get(name, host)
            for name, host in fleet.hosts.items()
            if name in names
        )
        self._deployment = msgspec.structs.replace(self._deployment, hosts=hosts, is_up=True)
        save_deployment(self._deployment)

    def _remove_replaced_hosts(self, named: Sequence[str], added: int) -> None:
        fleet = self._fleet
        replaced = planning.choose_replaced_hosts(filter(fleet.is_lost, fleet.hosts), named, added)
        for name in replaced:
            fleet.report_progress(name, "is lost, and a new host has replaced it")
            del fleet.failures[name], fleet.hosts[name]
        if replaced:
            self._save_hosts({host.name for host in self._deployment.hosts} - {*replaced})

    def _start(self, name: str) -> None:
        self._fleet.report_progress(name, "starting its node")
        self._start_node(name, setup := self._setup(name))
        self._fleet.request(name, "remove_other_releases", release=setup.release)

    def _start_node(self, name: str, setup: NodeSetup) -> None:
        fleet = self._fleet
        deployment = self._deployment
        own = {
            "MR_HOST": fleet.hosts[name].address,
            "MR_PORT": str(deployment.ports[0]),
            "MR_BULK_PORT": str(deployment.ports[1]),
            "MR_CLUSTER_ID": deployment.cluster_id,
        }
        seeds = [
            deployment.node_address(host)
            for host in deployment.hosts
            if host.name not in fleet.failures or host.name in fleet.running
        ]
        fleet.request(name, "start", setup=msgspec.to_builtins(setup), own=own, seeds=seeds)
        fleet.running.add(name)
        fleet.report_progress(name, f"runs a node at {deployment.node_address(fleet.hosts[name])}")

    def _restart_outdated(self) -> list[str]:
        """Restart outdated nodes one at a time, waiting for a healthy ring before each restart."""
        fleet = self._fleet
        outdated = [name for name in fleet.usable_hosts if self._plans[name].restart]
        for done, name in enumerate(outdated):
            problems = self._await_health(complete=True)
            if not problems:
                fleet.for_each([name], self._restart)
            if problems or name in fleet.failures:
                waiting = [name for name in outdated[done:] if name in fleet.running]
                return [*problems, planning.describe_aborted_upgrade(outdated[:done], waiting)]
        return []

    def _restart(self, name: str) -> None:
        self._fleet.report_progress(name, "stopping its node for the upgrade")
        self._fleet.request(name, "stop")
        self._fleet.running.discard(name)
        try:
            self._start(name)
        except HostError as error:
            if (earlier := self._fleet.facts[name].running) and name not in self._fleet.running:
                self._fleet.report_progress(name, "rolling back to its previous setup")
                try:
                    if earlier.init != self._setup(name).init:
                        self._fleet.log_in(self._fleet.hosts[name].with_flags(init=earlier.init))
                    self._start_node(name, earlier)
                except HostError as second:
                    raise HostError(f"{error}; the rollback also failed: {second}") from second
            raise

    def _running_hosts(self) -> list[SshHost]:
        """Return the hosts whose nodes are running.

        Failed hosts come last, because queries are sent to the first host.
        """
        names = sorted(self._fleet.running, key=lambda name: (name in self._fleet.failures, name))
        return [self._fleet.hosts[name] for name in names]

    @property
    def _all_nodes_running(self) -> bool:
        return len(self._fleet.running) == len(self._deployment.hosts)

    def _await_health(self, *, complete: bool) -> list[str]:
        hosts = self._running_hosts()
        accept = self._all_nodes_running
        return await_health(
            self._deployment, hosts, self._wait_s, self._show, complete=complete, accept=accept
        )
