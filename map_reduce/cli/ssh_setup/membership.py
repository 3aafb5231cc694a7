"""Checks the ring's health, and updates the membership that the ring and this client expect."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from map_reduce.cli.ssh_setup.hosts import SshHost
from map_reduce.cli.ssh_setup.route import build_ssh_route
from map_reduce.cli.ssh_setup.state import Deployment, node_certs_folder
from map_reduce.client.cluster.findings import Finding, diagnose_ring, without_new_blocks
from map_reduce.client.cluster.ring_report import collect_ring_report
from map_reduce.client.cluster.stop import send_admin_request
from map_reduce.errors import ClusterError
from map_reduce.messages import AcceptNodes
from map_reduce.messages.identifiers import Address
from map_reduce.server.discovery import ClusterFile, ClusterLocation, write_cluster_file
from map_reduce.session.cluster import Session, connect_to_location
from map_reduce.util.user_folders import cluster_file_path

POLL_S = 0.3

REPORT_INTERVAL_S = 5.0
"""Delay before the first message about an unhealthy ring, and minimum interval between messages."""

RESTART_HINT = (
    "map-reduce ring shows more; to restart a node, run map-reduce down HOST and map-reduce up HOST"
)
"""Hint for ring problems. It replaces the usual hint, which is for manually started nodes."""


def await_health(
    deployment: Deployment,
    hosts: Sequence[SshHost],
    wait_s: float,
    show: Callable[[str], None],
    *,
    complete: bool,
    accept: bool,
) -> list[str]:
    """Wait until the given hosts form a healthy ring, and return the remaining problems.

    Args:
        complete: whether to also wait for full replication, so that the ring can lose a node.
        accept: whether all other nodes are permanently gone. If so, and records have too few
            members, the ring is notified, because a record keeps a member as long as its node is
            expected back.
    """
    addresses = [Address(host.address, deployment.port) for host in hosts]
    until_s = time.monotonic() + wait_s
    report_at_s = time.monotonic() + REPORT_INTERVAL_S
    reported = ""
    with contextlib.ExitStack() as stack:
        # All polls share one session, since opening it can require an ssh login.
        session = None
        report = None
        while True:
            try:
                session = session or stack.enter_context(_open_session(deployment, hosts))
                latest = collect_ring_report(session, addresses)
                report = without_new_blocks(latest, report, len(hosts))
                if accept and report.records.short and not diagnose_ring(report, len(hosts)):
                    _send_accept(session)
                    accept = False
            except ClusterError as error:
                findings = [Finding("ring", "", str(error))]
                report = None
            else:
                findings = diagnose_ring(report, len(hosts), complete=complete)
            if not findings or time.monotonic() >= until_s:
                return [*map(_describe, findings)]
            if time.monotonic() >= report_at_s and findings[0].description != reported:
                report_at_s = time.monotonic() + REPORT_INTERVAL_S
                reported = findings[0].description
                show(f"still waiting: {reported}")
            time.sleep(POLL_S)


def _open_session(deployment: Deployment, hosts: Sequence[SshHost]) -> Session:
    """Connect to the first host's node, tunnelling through any of the hosts if necessary."""
    address = Address(hosts[0].address, deployment.port)
    route = build_ssh_route(deployment, hosts)
    location = ClusterLocation((address,), "the hosts of map-reduce up", binding=True, route=route)
    return connect_to_location(location, str(address), node_certs_folder(hosts[0]))


def _describe(finding: Finding) -> str:
    advice = RESTART_HINT if finding.word in ("ring", "nodes") else finding.advice
    return "; ".join(filter(None, (finding.description, advice)))


def accept_nodes(deployment: Deployment, hosts: Sequence[SshHost]) -> None:
    """Make the hosts' ring stop expecting nodes that are gone. Raises ClusterError."""
    with _open_session(deployment, hosts) as session:
        _send_accept(session)


def _send_accept(session: Session) -> None:
    for member in session.members():
        send_admin_request(session, member, AcceptNodes(), "ring --accept")


def use_cluster(deployment: Deployment, certs: Path) -> None:
    """Write the cluster file, through which scripts and commands find the nodes."""
    addresses = tuple(map(deployment.node_address, deployment.hosts))
    route = build_ssh_route(deployment, deployment.hosts)
    content = ClusterFile(deployment.cluster_id, addresses, 0, "", str(certs), "up", route)
    write_cluster_file(content, cluster_file_path())
