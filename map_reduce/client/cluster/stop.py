"""Stops all nodes of a cluster."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import time
from pathlib import Path

from map_reduce.client.cluster.connect import open_cluster
from map_reduce.errors import (
    ClusterError,
    NoNodeError,
    Refused,
    Unreachable,
)
from map_reduce.messages import Done, GetNode, Message, NodeStatus, Ping, Pong, StopNode
from map_reduce.messages.identifiers import Member
from map_reduce.server.discovery import (
    find_cluster,
    find_origin,
    read_cluster_file,
    remove_cluster_file,
)
from map_reduce.session.cluster import Session
from map_reduce.system.machine import read_command_line
from map_reduce.util.user_folders import cluster_file_path

STOP_S_MAX = 30.0
"""Time to wait for nodes to stop. Nodes first hand over as much of their data as they can."""


STOP_POLL_S = 0.05


def stop_cluster(address: str | None, certs: str | Path | None = None) -> str:
    """Stop all nodes, wait until they have exited, and return a message for the user.

    Raises:
        NoNodeError: no cluster was found.
        Refused: a node rejected the request. With certificates, it requires a node's certificate.
        ClusterError: a node is still running after 30 seconds, or has restarted. The message names
            it.
    """
    try:
        session = open_cluster(address, certs)
    except NoNodeError as error:
        if error.other_protocol and (count := _stop_by_signal(address)):
            return _describe_stopped(count)
        raise
    with session:
        nodes = []
        for member in session.members():
            # An unreachable node has either exited already, or cannot receive the request.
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
                    f"these nodes did not stop within {STOP_S_MAX:g} s of the request: {names}"
                )
            time.sleep(STOP_POLL_S)
        remove_cluster_file(cluster_file_path(), session.cluster_id)
        return _describe_stopped(len(nodes))


def _describe_stopped(count: int) -> str:
    return f"stopped {count} node{'s' if count != 1 else ''}"


def _stop_by_signal(address: str | None) -> int:
    """Send SIGTERM to the local ``map-reduce cluster`` process, for nodes with another protocol.

    Returns the number of stopped nodes, or 0 if they were started in another way. Raises
    ClusterError.
    """
    location = find_cluster(address)
    is_local = location is not None and find_origin(location.addresses) == "local"
    if not is_local or (known := read_cluster_file(cluster_file_path())) is None:
        return 0
    if not _is_cluster_command(known.pid):
        raise ClusterError(
            f"the nodes at {', '.join(known.addresses)} run another version, and process "
            f"{known.pid} is no longer the map-reduce cluster that started them; stop each "
            f"with kill PID. If they are not yours, run map-reduce use --forget"
        )
    with contextlib.suppress(ProcessLookupError):
        os.kill(known.pid, signal.SIGTERM)
    deadline_s = time.monotonic() + STOP_S_MAX
    while _is_cluster_command(known.pid):
        if time.monotonic() > deadline_s:
            raise ClusterError(
                f"process {known.pid} was asked to stop its nodes, but is still running after "
                f"{STOP_S_MAX:g} s"
            )
        time.sleep(STOP_POLL_S)
    return len(known.addresses)


def _is_cluster_command(pid: int) -> bool:
    """Return whether ``pid`` is still a ``map-reduce cluster`` process, since pids are reused."""
    return re.search(r"map[-_]reduce\S* cluster\b", read_command_line(pid)) is not None


def send_admin_request(session: Session, member: Member, message: Message, command: str) -> None:
    """Send a request that requires a node's credentials, for ``command``. Raises ClusterError."""
    try:
        session.peers.request(member.address, message, Done)
    except Refused as error:
        raise Refused(
            f"{error}. Only a node's certificate allows this: pass a node's folder, as in "
            f"map-reduce {command} --certs NODE_FOLDER"
        ) from error


def _is_running(session: Session, node: NodeStatus) -> bool:
    """Return whether a node is still running, by checking its pid if it is local, or by a ping."""
    if node.member.address.is_loopback:
        # If the shell that started the nodes has exec'd this process, they are our children, and we
        # must reap them.
        with contextlib.suppress(ChildProcessError):
            os.waitpid(node.pid, os.WNOHANG)
        try:
            os.kill(node.pid, 0)
        except ProcessLookupError:
            return False
        except PermissionError:
            # The process belongs to another user, so fall back to a ping.
            pass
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
