"""Stops all nodes of a cluster."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

from map_reduce.client.cluster.connect import open_cluster
from map_reduce.errors import (
    ClusterError,
    Refused,
    Unreachable,
)
from map_reduce.messages import Done, GetNode, Message, NodeStatus, Ping, Pong, StopNode
from map_reduce.messages.identifiers import Member
from map_reduce.server.discovery import remove_cluster_file
from map_reduce.session.cluster import Session
from map_reduce.util.user_folders import cluster_file_path

STOP_S_MAX = 30.0
"""Nodes that store data first hand over as much as they can."""


STOP_POLL_S = 0.05


def stop_cluster(address: str | None, certs: str | Path | None = None) -> str:
    """Ask all nodes to stop, wait until they have ended, and return a message for people.

    Raises:
        NoNodeError: there is no cluster.
        Refused: a node does not accept the order; with certificates, only a node's can give it.
        ClusterError: after 30 seconds a node is still there, or has restarted; the message names
            it.
    """
    with open_cluster(address, certs) as session:
        nodes = []
        for member in session.members():
            # A silent node has already gone, or cannot be told.
            with contextlib.suppress(Unreachable):
                status = session.peers.request(member.address, GetNode(), NodeStatus)
                send_admin_request(session, member, StopNode(), "stop")
                nodes.append(status)
        waiting = list(nodes)
        deadline_s = time.monotonic() + STOP_S_MAX
        while waiting := [node for node in waiting if _is_running(session, node)]:
            if time.monotonic() > deadline_s:
                names = ", ".join(str(node.member) for node in waiting)
                raise ClusterError(
                    f"these nodes were told to stop, but still run after {STOP_S_MAX:g} s: {names}"
                )
            time.sleep(STOP_POLL_S)
        remove_cluster_file(cluster_file_path(), session.cluster_id)
        return f"stopped {len(nodes)} node{'s' if len(nodes) != 1 else ''}"


def send_admin_request(session: Session, member: Member, message: Message, command: str) -> None:
    """Send a message of a ``command`` that only nodes can send. Raises ClusterError."""
    try:
        session.peers.request(member.address, message, Done)
    except Refused as error:
        raise Refused(
            f"{error}. Only a node's certificate allows this: name the folder of one, as in "
            f"map-reduce {command} --certs NODE_FOLDER"
        ) from error


def _is_running(session: Session, node: NodeStatus) -> bool:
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
        now = session.peers.request(node.member.address, Ping(), Pong).member
    except ClusterError:
        return False
    if now.incarnation != node.member.incarnation:
        raise ClusterError(
            f"{node.member} stopped, but something started it again: stop it on its machine, for "
            "example with systemctl stop map-reduce, docker stop or docker compose stop"
        )
    return True
