"""Show the state of a cluster and its jobs, and stop it."""

from __future__ import annotations

import contextlib
import os
import time
from collections import Counter
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from map_reduce.errors import (
    ClusterError,
    NoNodeError,
    Refused,
    Unreachable,
)
from map_reduce.messages import (
    Done,
    GetNode,
    Message,
    NodeStatus,
    Ping,
    Pong,
    StopNode,
)
from map_reduce.messages.identifiers import Member
from map_reduce.server.discovery import find_cluster, remove_cluster_file
from map_reduce.session.cluster import Access, connect_found
from map_reduce.util.user_folders import cluster_file_path

STOP_S_MAX = 30.0
"""Nodes that store data first hand over as much as they can."""

STOP_POLL_S = 0.05


class ClusterStatus(NamedTuple):
    cluster_id: str
    nodes: tuple[NodeStatus, ...]
    silent: tuple[Member, ...]  # other members name them, but they do not answer


def open_cluster(
    address: str | None, certs: str | Path | None = None, silent_s_max: float | None = None
) -> Access:
    """Return a client's access to the cluster at ``address``, or to the one that is discovered.

    ``silent_s_max``: see :func:`~map_reduce.server.bootstrap.first_answer`.

    Raises:
        NoNodeError: there is no cluster.
        ConfigError: the certificates in the folder ``certs`` cannot be used.
    """
    found = find_cluster(address)
    if found is None:
        raise NoNodeError("no cluster is known here; start one with: map-reduce cluster")
    try:
        return connect_found(found, address, certs, silent_s_max=silent_s_max)
    except NoNodeError as error:
        if found.binding:
            raise
        raise NoNodeError(
            f"{found.source} names a cluster of which no node answers at "
            f"{' or '.join(map(str, found.addresses))}. Start its nodes, or a new cluster on this "
            "machine: map-reduce cluster"
        ) from error


def cluster_status(address: str | None, certs: str | Path | None = None) -> ClusterStatus:
    """Ask each node for its status. Raises NoNodeError, ClusterError."""
    with open_cluster(address, certs) as access:
        nodes, silent = ask_nodes(access)
        return ClusterStatus(access.cluster_id, tuple(nodes.values()), tuple(silent))


def ask_nodes(access: Access) -> tuple[dict[Member, NodeStatus], dict[Member, str]]:
    """Return the status of each node, and of those that do not answer, the reason."""
    nodes: dict[Member, NodeStatus] = {}
    silent: dict[Member, str] = {}
    for member in access.members():
        try:
            nodes[member] = access.peers.request(member.address, GetNode(), NodeStatus)
        except ClusterError as error:
            silent[member] = str(error)
    return nodes, silent


def column_of(members: Iterable[Member]) -> int:
    """Return the width of the column for these addresses; names of pods, for example, are long."""
    return max([20, *(len(str(member)) for member in members)]) + 2


def missed(waiting_for: Iterable[object], here: Collection[str]) -> str:
    """Return the nodes that a job waits for, as text.

    Each is named by the last address that is known. It can have moved since: if it was followed
    there by another node, which is one of ``here``, or by another missing one, the text says so.
    """
    names = []
    for address, count in Counter(map(str, waiting_for)).items():
        if count > 1:
            names.append(f"{count} nodes that were at {address}")
        else:
            names.append(f"the node that was at {address}" if address in here else address)
    return " and ".join(names)


def phase_text(phase: str) -> str:
    """Return a phase as people read it."""
    return "waiting" if phase == "watched" else phase


def stop_cluster(address: str | None, certs: str | Path | None = None) -> str:
    """Ask all nodes to stop, wait until they have ended, and return a message for people.

    Raises:
        NoNodeError: there is no cluster.
        Refused: a node does not accept the order; with certificates, only a node's can give it.
        ClusterError: after 30 seconds a node is still there, or has restarted; the message names
            it.
    """
    with open_cluster(address, certs) as access:
        nodes = []
        for member in access.members():
            # A silent node has already gone, or cannot be told.
            with contextlib.suppress(Unreachable):
                about = access.peers.request(member.address, GetNode(), NodeStatus)
                tell_as_node(access, member, StopNode(), "stop")
                nodes.append(about)
        waiting = list(nodes)
        deadline_s = time.monotonic() + STOP_S_MAX
        while waiting := [node for node in waiting if _is_there(access, node)]:
            if time.monotonic() > deadline_s:
                names = ", ".join(str(node.member) for node in waiting)
                raise ClusterError(
                    f"these nodes were told to stop, but still run after {STOP_S_MAX:g} s: {names}"
                )
            time.sleep(STOP_POLL_S)
        remove_cluster_file(cluster_file_path(), access.cluster_id)
        return f"stopped {len(nodes)} node{'s' if len(nodes) != 1 else ''}"


def tell_as_node(access: Access, member: Member, message: Message, command: str) -> None:
    """Send a message of a ``command`` that only nodes can send. Raises ClusterError."""
    try:
        access.peers.request(member.address, message, Done)
    except Refused as error:
        raise Refused(
            f"{error}. Only a node's certificate allows this: name the folder of one, as in "
            f"map-reduce {command} --certs NODE_FOLDER"
        ) from error


def _is_there(access: Access, node: NodeStatus) -> bool:
    """Whether the node's process still runs: checked directly on this machine, else by asking
    it."""
    if node.member.address.is_loopback:
        # A shell that started the nodes may have replaced itself by this process, their parent now.
        with contextlib.suppress(ChildProcessError):
            os.waitpid(node.pid, os.WNOHANG)
        try:
            os.kill(node.pid, 0)
        except ProcessLookupError:
            return False
        except PermissionError:
            pass  # another user's process, so ask it
        else:
            return True
    try:
        now = access.peers.request(node.member.address, Ping(), Pong).member
    except ClusterError:
        return False
    if now.incarnation != node.member.incarnation:
        raise ClusterError(
            f"{node.member} stopped, but something started it again: stop it on its machine, for "
            "example with systemctl stop map-reduce, docker stop or docker compose stop"
        )
    return True
