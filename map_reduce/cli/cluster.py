"""The commands that start, inspect and stop a cluster."""

from __future__ import annotations

import argparse
import dataclasses
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from map_reduce.cli.flags import add_access, add_certs
from map_reduce.cli.init_process import let_node_be_second
from map_reduce.client.cluster.ring_report import report_of_ring
from map_reduce.errors import (
    ClusterError,
    ConfigError,
    NoNodeError,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server.discovery import (
    ClusterFile,
    credentials,
    read_cluster_file,
    write_cluster_file,
)
from map_reduce.session.cluster import Access, connect
from map_reduce.util.user_folders import cluster_file_path


def add_clusters(commands: Any) -> None:
    """Add the commands about clusters."""
    cluster = commands.add_parser("cluster", help="run a ring of nodes on this machine")
    cluster.add_argument("--nodes", type=int, default=3, help="number of nodes (default 3)")
    cluster.add_argument("--port", type=int, default=0, help="first port (default: free ones)")
    cluster.add_argument("--slots", type=int, help="number of worker processes of each node")
    cluster.add_argument("--detach", action="store_true", help="run the cluster in the background")
    cluster.set_defaults(command=_cluster)

    status = commands.add_parser("status", help="show the nodes of a cluster and their jobs")
    add_access(status)
    status.add_argument("--json", action="store_true", help="print JSON for programs")
    status.set_defaults(command=_status)

    ring = commands.add_parser("ring", help="check whether a cluster is healthy")
    add_access(ring)
    ring.add_argument("--json", action="store_true", help="print JSON for programs")
    ring.add_argument(
        "--wait",
        type=float,
        default=0.0,
        metavar="S",
        help="wait up to S seconds until everything is in order",
    )
    ring.add_argument("--nodes", type=int, help="number of nodes that the cluster should have")
    ring.add_argument(
        "--accept", action="store_true", help="stop expecting the nodes that are gone"
    )
    ring.set_defaults(command=_ring)

    ping = commands.add_parser("ping", help="check one node")
    ping.add_argument(
        "--address", metavar="HOST:PORT", help="address of the node (default: MR_HOST and MR_PORT)"
    )
    add_certs(ping, "node or client")
    ping.add_argument("--json", action="store_true", help="print JSON for programs")
    ping.add_argument("--alive", action="store_true", help="only check whether the node answers")
    ping.set_defaults(command=_ping)

    doctor = commands.add_parser(
        "doctor", help="find problems of this machine and its cluster, and say how to fix them"
    )
    add_access(doctor, "node or client")
    doctor.set_defaults(command=_doctor)

    use = commands.add_parser(
        "use", help="choose the cluster that ServerInterface() and the commands use"
    )
    use.add_argument(
        "addresses", nargs="*", metavar="HOST:PORT", help="one or more nodes of the cluster"
    )
    add_certs(use, "client")
    use.add_argument("--nodes", type=int, help="wait until the cluster has this number of nodes")
    use.add_argument("--forget", action="store_true", help="forget the cluster")
    use.add_argument("--source", default="", help=argparse.SUPPRESS)
    use.set_defaults(command=_use)

    stop = commands.add_parser("stop", help="stop all nodes of a cluster")
    add_access(stop, "node")
    stop.set_defaults(command=_stop)


def add_node(commands: Any) -> None:
    """Add the command that runs one node, for supervisors."""
    node = commands.add_parser("node", help="run one node, until Ctrl-C")
    add = node.add_argument
    add("--host", help="address to listen on (default 127.0.0.1; MR_HOST)")
    add("--port", type=int, help="port to listen on (default: a free one; MR_PORT)")
    add(
        "--join",
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="join the ring of this node",
    )
    add(
        "--found",
        action="store_true",
        help="start a new ring if none of the --join nodes is in one",
    )
    add("--slots", type=int, help="number of worker processes (MR_SLOTS)")
    add("--data-folder", type=Path, help="folder for data (MR_DATA_FOLDER)")
    add(
        "--history-jobs-max",
        type=int,
        metavar="N",
        help="number of past jobs to remember (MR_HISTORY_JOBS_MAX)",
    )
    add(
        "--history-days-max",
        type=float,
        metavar="DAYS",
        help="days to remember past jobs (MR_HISTORY_DAYS_MAX)",
    )
    add(
        "--metrics-address",
        metavar="HOST:PORT",
        help="serve /metrics and /health at this address, or port of loopback (MR_METRICS_ADDRESS)",
    )
    add_certs(node, "node")
    add("--ready-fd", type=int, help=argparse.SUPPRESS)
    add("--lifeline", action="store_true", help=argparse.SUPPRESS)
    node.set_defaults(command=_node)


def add_dashboard(commands: Any) -> None:
    command = commands.add_parser("dashboard", help="open a page about jobs and the ring")
    add_access(command)
    command.add_argument(
        "--port", type=int, default=0, help="port of the page (default: a free one)"
    )
    command.add_argument(
        "--host-name",
        action="append",
        default=[],
        metavar="NAME",
        help="host name or full address of the page behind a proxy",
    )
    command.add_argument("--no-browser", action="store_true", help="only print the link")
    command.set_defaults(command=_dashboard)


# Each command imports its modules when it runs, so `map-reduce --help` is quick.


def _node(options: argparse.Namespace) -> int:

    let_node_be_second()  # before further imports, whose memory both processes would use
    from map_reduce.messages.identifiers import Address
    from map_reduce.server.configs import ClusterConfig, NodeConfig
    from map_reduce.server.serve import serve

    names = (
        *("host", "port", "certs_folder", "slots", "data_folder"),
        *("history_jobs_max", "history_days_max", "metrics_address"),
    )
    given = {n: getattr(options, n) for n in names if getattr(options, n) is not None}
    serve(
        ClusterConfig.from_environment(),
        dataclasses.replace(NodeConfig.from_environment(), **given),
        [Address.parse(text) for text in options.join],
        found=options.found,
        ready_fd=options.ready_fd,
        lifeline=options.lifeline,
    )
    return 0


def _cluster(options: argparse.Namespace) -> int:
    from map_reduce.session.local_cluster import run_detached, run_in_foreground

    if options.nodes < 1:
        raise ConfigError(f"--nodes is {options.nodes}; a ring has at least one")
    if not 0 <= options.port <= (65536 - options.nodes if options.port else 0):
        raise ConfigError(f"--port {options.port} is too high for {options.nodes} ports")
    if not options.detach:
        let_node_be_second()
    run = run_detached if options.detach else run_in_foreground
    return run(options.nodes, options.port, options.slots)


def _status(options: argparse.Namespace) -> int:
    from map_reduce.cli.status import status_json, status_text
    from map_reduce.client.cluster.status import cluster_status

    status = cluster_status(options.address, options.certs_folder)
    print(status_json(status) if options.json else status_text(status))
    return 0


def _ring(options: argparse.Namespace) -> int:
    from map_reduce.cli.health import accept, ring

    where = options.address, options.certs_folder
    if options.accept:
        print(accept(*where))
        return 0
    text, status = ring(*where, as_json=options.json, wait_s=options.wait, nodes=options.nodes)
    print(text)
    return status


def _ping(options: argparse.Namespace) -> int:
    from map_reduce.cli.health import ping

    text, status = ping(
        options.address, options.certs_folder, as_json=options.json, alive=options.alive
    )
    print(text)
    return status


def _doctor(options: argparse.Namespace) -> int:
    from map_reduce.cli.doctor import doctor

    text, status = doctor(options.address, options.certs_folder)
    print(text)
    return status


def _use(options: argparse.Namespace) -> int:

    if options.forget:
        print(forget(options.source))
    elif not options.addresses:
        raise ConfigError("name the addresses of some nodes, or --forget")
    else:
        print(use(options.addresses, options.certs_folder, options.nodes, options.source))
    return 0


def _stop(options: argparse.Namespace) -> int:
    from map_reduce.client.cluster.status import stop_cluster

    print(stop_cluster(options.address, options.certs_folder))
    return 0


def _dashboard(options: argparse.Namespace) -> int:
    from map_reduce.client.dashboard.sources import serve

    return serve(
        options.address,
        options.certs_folder,
        options.port,
        options.host_name,
        browser=not options.no_browser,
    )


# ------------------------------------------------------------------ the cluster of this machine


WHOLE_S_MAX = 90.0
RING_POLL_S = 0.2


def use(addresses: Sequence[str], certs: Path | None, nodes: int | None, source: str) -> str:
    """Write the cluster file. With ``nodes``, first wait until the ring is whole and has that size.

    Raises:
        NoNodeError: no node answers.
        ClusterError: the ring is not whole after 90 s; the message says why.
        ConfigError: the certificates or an address cannot be used.
    """
    from map_reduce.transport.pyro import PyroTransport

    entries = [Address.parse(text) for text in addresses]
    proof = credentials(certs)
    until_s = time.monotonic() + (WHOLE_S_MAX if nodes else 0.0)
    while True:
        transport = PyroTransport(proof)
        try:
            access = connect(entries, transport)
        except NoNodeError as error:
            transport.close()
            if time.monotonic() >= until_s:
                raise
            missing = str(error)
        else:
            try:
                members, missing = _looked_at(access, nodes)
            except ClusterError as error:
                missing = str(error)
            finally:
                access.close()
            if not missing:
                break
        if time.monotonic() >= until_s:
            raise ClusterError(f"the ring is not complete after {WHOLE_S_MAX:g} s: {missing}")
        time.sleep(RING_POLL_S)
    path = cluster_file_path()
    folder = "" if certs is None else str(certs.resolve())
    found = tuple(str(member.address) for member in members)
    write_cluster_file(ClusterFile(access.cluster_id, found, 0, "", folder, source), path)
    return f"ServerInterface() finds the ring of {len(members)} nodes through {path}"


def _looked_at(access: Access, nodes: int | None) -> tuple[Sequence[Member], str]:
    """Return the ring's members, and what is missing until it is whole and has ``nodes`` nodes.

    With ``nodes``, each member of the result has answered itself: what a single node knows of the
    ring can be older.
    """
    members = access.members()
    if nodes is None:
        return members, ""
    report = report_of_ring(access, [member.address for member in members])
    if (there := len(report.census.places)) != nodes:
        return members, f"it has {there} of {nodes} nodes"
    return [place.member for place in report.census.places], "; ".join(
        [*report.wrong, *report.flaws][:3]
    )


def forget(source: str) -> str:
    """Remove the cluster file; with a ``source``, only if that source wrote it."""
    path = cluster_file_path()
    content = read_cluster_file(path)
    if content is None or (source and content.source != source):
        return "no cluster was known"
    path.unlink(missing_ok=True)
    return f"forgot cluster {content.cluster_id}"
