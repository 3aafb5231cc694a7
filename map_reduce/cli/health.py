"""The commands ``map-reduce ring`` and ``ping``, which report the health of a cluster.

Each kind of problem has its own exit status. If there are several problems, the lowest is used.
"""

from __future__ import annotations

import argparse
import json
import sys
import threading
import time
from pathlib import Path

from map_reduce.client.cluster.connect import open_cluster
from map_reduce.client.cluster.findings import (
    Finding,
    format_findings,
    sort_by_severity,
    without_new_blocks,
)
from map_reduce.client.cluster.health import ClusterHealth
from map_reduce.client.cluster.ring_formatting import format_ring_report, ring_report_fields
from map_reduce.client.cluster.ring_report import ring_report
from map_reduce.client.cluster.stop import send_admin_request
from map_reduce.errors import ClusterError, ConfigError, NoNodeError, Unreachable
from map_reduce.messages import (
    AcceptNodes,
    FindSuccessor,
    GetNode,
    NodeStatus,
    Route,
    identifier_bytes,
)
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import NodeConfig
from map_reduce.server.hostnames import own_host

POLL_S = 1.0

PING_S_MAX = 4.0
"""Time after which ``ping`` stops retrying. The container image's health check allows 10 s."""


def ring(
    address: str | None,
    certs: Path | None,
    *,
    as_json: bool = False,
    wait_s: float = 0.0,
    nodes: int | None = None,
) -> tuple[str, int]:
    """Check a ring's health, and return the report to print and the exit status.

    Args:
        wait_s: the maximum time to wait until there are no problems and no repairs in progress.
        nodes: the expected number of nodes. If None, the number that the nodes expect is used.

    Raises:
        NoNodeError: no node responds.
        ConfigError: ``wait_s`` or ``nodes`` is out of range.
    """
    # The negated comparison also rejects NaN.
    if not wait_s >= 0:
        raise ConfigError(f"--wait must be at least 0 seconds, got {wait_s:g}")
    if nodes is not None and nodes < 1:
        raise ConfigError(f"--nodes must be at least 1, got {nodes}")
    until_s = time.monotonic() + wait_s
    # This event is never set. Waiting on it is a sleep that Ctrl-C interrupts immediately.
    pause = threading.Event()
    announced = ""
    report = None
    while True:
        left_s = until_s - time.monotonic()
        try:
            report = without_new_blocks(ring_report(address, certs), report, nodes)
        except NoNodeError as error:
            if left_s <= 0:
                raise
            obstacle = str(error)
            report = None
        else:
            health = ClusterHealth.of_ring(report, nodes, complete=wait_s > 0)
            if health.healthy or left_s <= 0:
                break
            obstacle = health.problems[0].description
        if obstacle != announced and (not as_json or sys.stderr.isatty()):
            print(f"map-reduce: waiting up to {left_s:.0f} s: {obstacle}", file=sys.stderr)
            announced = obstacle
        pause.wait(min(POLL_S, max(0.0, left_s)))
    if as_json:
        return json.dumps(ring_report_fields(report) | health.as_dict(), indent=1), health.status
    return format_ring_report(report, health), health.status


def accept(address: str | None, certs: Path | None) -> str:
    """Make all nodes accept the cluster's current size as complete.

    Raises:
        NoNodeError: no node responds.
        Refused: the cluster uses certificates, and ``certs`` is not a node's certificate.
    """
    with open_cluster(address, certs) as session:
        members = session.members()
        for member in members:
            send_admin_request(session, member, AcceptNodes(), "ring --accept")
    nodes = f"{len(members)} node{'s' if len(members) != 1 else ''}"
    return f"the expected cluster size is now {nodes}"


def ping(
    address: str | None, certs: Path | None, *, as_json: bool = False, alive: bool = False
) -> tuple[str, int]:
    """Check one node, and return the report to print and the exit status.

    Without an address, check the node that this machine's settings describe.

    Args:
        alive: whether to check only that the node responds.

    Raises:
        NoNodeError: the node does not respond.
        Unreachable: the node responds, but is not in a ring or cannot reach its ring.
        ConfigError: no node is specified.
    """
    if address is None:
        config = NodeConfig.from_environment()
        if not config.port:
            raise ConfigError("specify the node with --address, or with MR_HOST and MR_PORT")
        address = str(Address(own_host(config.host), config.port))
    try:
        text, findings = _query_node(address, certs, alive=alive)
    except ClusterError as error:
        if not as_json:
            raise
        text = ""
        # Monitoring tools can match on the JSON output, so its wording is stable.
        reason = str(error).replace("cannot reach any node", "no node answers")
        findings = [Finding("ring", address, reason)]
    health = ClusterHealth(tuple(findings))
    if as_json:
        return json.dumps({"address": address} | health.as_dict(), indent=1), health.status
    return "\n".join([text, *format_findings(findings)]), health.status


def _query_node(address: str, certs: Path | None, *, alive: bool) -> tuple[str, list[Finding]]:
    session = open_cluster(address, certs, PING_S_MAX)
    try:
        if alive:
            return f"{address} is reachable", []
        node = Address.parse(address)
        node_status = session.peers.request(node, GetNode(), NodeStatus)
        findings = sort_by_severity(
            Finding.of_problem(problem, address) for problem in node_status.problems
        )
        if findings and findings[0].word == "ring":
            return f"{address} is reachable", findings
        target = FindSuccessor(identifier_bytes(node_status.member.identifier))
        route = session.peers.request(node, target, Route)
    except ClusterError as error:
        raise Unreachable(f"{address} answers, but is not in a ring: {error}") from error
    finally:
        session.close()
    if not route.owns:
        raise Unreachable(f"{address} has not finished joining its ring")
    others = len(route.members) - 1
    return (
        f"{address} is a ring member, with {others} successor{'s' if others != 1 else ''}",
        findings,
    )


def check_ring(options: argparse.Namespace) -> int:
    """Run ``map-reduce ring``."""
    where = options.address, options.certs_folder
    if options.accept:
        print(accept(*where))
        return 0
    text, status = ring(*where, as_json=options.json, wait_s=options.wait, nodes=options.nodes)
    print(text)
    return status


def check_node(options: argparse.Namespace) -> int:
    """Run ``map-reduce ping``."""
    text, status = ping(
        options.address, options.certs_folder, as_json=options.json, alive=options.alive
    )
    print(text)
    return status
