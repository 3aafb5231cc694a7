"""Stops the nodes that ``up`` has started."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from map_reduce.cli.ssh_setup.fleet import Fleet
from map_reduce.cli.ssh_setup.membership import accept_nodes, await_health, use_cluster
from map_reduce.cli.ssh_setup.planning import describe_incompatible_nodes
from map_reduce.cli.ssh_setup.route import find_listening_hosts
from map_reduce.cli.ssh_setup.running_jobs import announce_running_jobs
from map_reduce.cli.ssh_setup.state import (
    STATE_NAME,
    Deployment,
    deployment_folder,
    save_deployment,
)
from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER
from map_reduce.errors import ConfigError
from map_reduce.server.discovery import read_cluster_file, remove_cluster_file
from map_reduce.util.user_folders import cluster_file_path


def stop_cluster_nodes(
    deployment: Deployment,
    names: Sequence[str],
    wait_s: float,
    show: Callable[[str], None],
    *,
    delete_data: bool,
) -> list[str]:
    """Remove the named hosts from the cluster, or stop all nodes, and return any problems.

    Raises:
        ConfigError: there is no cluster, a host is unknown, or nodes with a different protocol
            version would keep running.
    """
    known = [host.name for host in deployment.hosts]
    if not known:
        raise ConfigError(
            "map-reduce up has not started a cluster from this machine; to stop other clusters, "
            "use map-reduce stop"
        )
    if unknown := [name for name in names if name not in known]:
        raise ConfigError(f"{unknown[0]!r} is not a host of the cluster: {', '.join(known)}")
    hosts = [host for host in deployment.hosts if not names or host.name in names]
    others = [host for host in deployment.hosts if host not in hosts]
    if deployment.protocol != PROTOCOL_NUMBER and find_listening_hosts(deployment, others):
        # The remaining nodes could not be asked whether they have taken over the data.
        raise ConfigError(describe_incompatible_nodes(deployment.protocol))
    with contextlib.closing(Fleet(deployment, hosts, show)) as fleet:

        def stop(name: str) -> None:
            fleet.report_progress(name, "stopping its node")
            fleet.request(name, "stop")
            fleet.running.discard(name)
            if delete_data:
                fleet.request(name, "delete")
            kept = f"its data stays in {fleet.facts[name].folder}"
            fleet.report_progress(
                name, f"is down; {'its data was deleted' if delete_data else kept}"
            )

        fleet.connect()
        for name in {*names} & {*fleet.failures} - fleet.running:
            del fleet.failures[name]
            advice = f"if it returns, run map-reduce up {name}"
            fleet.report_progress(name, f"was removed, but keeps its files; {advice}")
        if len(hosts) < len(known):
            problems = _remove_hosts(deployment, fleet, stop, wait_s, show)
        else:
            announce_running_jobs(deployment, fleet, 0 if delete_data else wait_s, show)
            fleet.for_each([name for name in fleet.usable_hosts if name in fleet.facts], stop)
            problems = []
            _record_shutdown(deployment, fleet, forget=delete_data or bool(names))
            if delete_data and not fleet.failures:
                _delete_state()
        return [*fleet.describe_failures(), *problems]


def _remove_hosts(
    deployment: Deployment,
    fleet: Fleet,
    stop: Callable[[str], None],
    wait_s: float,
    show: Callable[[str], None],
) -> list[str]:
    """Remove hosts one at a time, since nodes that leave together cannot hand over their data."""
    # Unreachable hosts are removed first.
    for name in sorted(fleet.usable_hosts, key=lambda name: name in fleet.facts):
        if name in fleet.facts:
            fleet.for_each([name], stop)
        if name in fleet.failures:
            break
        rest = tuple(host for host in deployment.hosts if host.name != name)
        listening = find_listening_hosts(deployment, rest, [name])
        deployment = msgspec.structs.replace(deployment, hosts=rest, is_up=bool(listening))
        save_deployment(deployment)
        in_use = read_cluster_file(cluster_file_path())
        if in_use is not None and in_use.cluster_id == deployment.cluster_id:
            use_cluster(deployment, Path(in_use.certs_folder))
        if staying := [host for host in listening if host.name not in fleet.hosts]:
            # Accept the smaller ring only if all other nodes are up. Otherwise, we would hide the
            # loss of another node.
            is_whole = len(listening) == len(rest)
            complete = name in fleet.facts or (is_whole and bool(fleet.running))
            if problems := await_health(
                deployment, staying, wait_s, show, complete=complete, accept=is_whole
            ):
                return [*problems, f"{name} was removed; map-reduce ring shows the others"]
            if is_whole:
                accept_nodes(deployment, staying)
    return []


def _record_shutdown(deployment: Deployment, fleet: Fleet, *, forget: bool) -> None:
    """Save the deployment's state after a shutdown, and remove the cluster file.

    Hosts that failed stay in the deployment, so that the next ``down`` retries them.
    """
    hosts = tuple(host for host in deployment.hosts if not forget or host.name in fleet.failures)
    save_deployment(msgspec.structs.replace(deployment, hosts=hosts, is_up=bool(fleet.failures)))
    remove_cluster_file(cluster_file_path(), deployment.cluster_id)


def _delete_state() -> None:
    folder = deployment_folder()
    (folder / STATE_NAME).unlink()
    for path in folder.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
