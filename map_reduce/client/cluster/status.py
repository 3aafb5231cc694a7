"""Queries each node of a cluster for its status."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from map_reduce.client.cluster.connect import open_cluster
from map_reduce.errors import (
    ClusterError,
)
from map_reduce.messages import GetNode, NodeStatus
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session


class ClusterStatus(NamedTuple):
    cluster_id: str
    nodes: tuple[NodeStatus, ...]
    # Members that other members list, but that do not respond.
    silent: tuple[Member, ...]


def cluster_status(address: str | None, certs: str | Path | None = None) -> ClusterStatus:
    """Connect to a cluster, and return each node's status. Raises NoNodeError, ClusterError."""
    with open_cluster(address, certs) as session:
        return collect_status(session)


def collect_status(session: Session) -> ClusterStatus:
    """Return the status of each node in the session's cluster. Raises ClusterError."""
    nodes, silent = fetch_node_statuses(session)
    return ClusterStatus(session.cluster_id, tuple(nodes.values()), tuple(silent))


def usage_fields(node: NodeStatus) -> dict[str, dict[str, float] | None]:
    """Return a node's CPU, memory and disk usage, for JSON output.

    Each value is a dict with "used" and "total", or None if the node does not know it. Memory and
    disk are measured in bytes.
    """
    usages = {"cpu": node.cpu, "memory": node.memory, "disk": node.disk}
    return {
        name: {"used": usage.used, "total": usage.total} if usage.total else None
        for name, usage in usages.items()
    }


def fetch_node_statuses(
    session: Session, *, patient: bool = True, with_job_bytes: bool = False
) -> tuple[dict[Member, NodeStatus], dict[Member, str]]:
    """Return the statuses of the responding nodes, and an error message for each other node.

    Args:
        patient: whether to wait longer for busy nodes.
    """
    peers = session.long_timeout_peers if patient else session.peers
    nodes: dict[Member, NodeStatus] = {}
    silent: dict[Member, str] = {}
    members = (
        session.with_retries(session.members, outlasts_overload=False)
        if patient
        else session.members()
    )
    for member in members:
        try:
            nodes[member] = peers.request(member.address, GetNode(with_job_bytes), NodeStatus)
        except ClusterError as error:
            silent[member] = str(error)
    return nodes, silent
