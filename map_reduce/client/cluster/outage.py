"""Decides how long a client with a running job goes on asking nodes that do not answer.

Nodes that refuse connections are gone, and a silent one among nodes that answer is frozen. But if
all nodes on other machines are silent, it is probably the client that is *cut off*: its laptop has
slept, or changes its network. The job goes on meanwhile, so the client waits much longer.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import TypeVar

from map_reduce.errors import ClusterError, NotListening, NotTrusted, Unreachable
from map_reduce.messages import Ping
from map_reduce.messages.timeouts import CLUSTER_SILENT_S, CUT_OFF_S_MAX, JOB_LOST_S
from map_reduce.session.cluster import Session

log = logging.getLogger(__name__)

T = TypeVar("T")

PROBE_AFTER_S = 5.0
"""A shorter outage is not examined, and the user is not told of it."""

PROBED_NODES_MAX = 3
PROBE_S_MAX = 1.0
RETRY_S = 0.2


class Outage:
    """A time in which all requests for one purpose have failed. It begins when this is made.

    Args:
        warn: tells the user, once, that the client is cut off.
    """

    def __init__(self, session: Session, warn: Callable[[str], None] = log.warning) -> None:
        self._session, self._warn = session, warn
        self._began_s = time.monotonic()
        self._cut_off_s: float | None = None  # when that was last seen

    @property
    def length_s(self) -> float:
        return time.monotonic() - self._began_s

    def allows_retry(self, *, is_silent: bool) -> bool:
        """Whether to ask again after a failure; ``is_silent``: a node has not answered in it."""
        if not self._session.is_open or self.length_s > CUT_OFF_S_MAX:
            return False
        if is_silent and self.length_s > PROBE_AFTER_S and _is_cut_off(self._session):
            if self._cut_off_s is None:
                self._warn(
                    "no node of the cluster answers; has this machine lost its network? Jobs go "
                    f"on without it, and this script waits up to {CUT_OFF_S_MAX / 60:g} minutes"
                )
            self._cut_off_s = time.monotonic()
        since_s = self._began_s if self._cut_off_s is None else self._cut_off_s
        return time.monotonic() - since_s <= (CLUSTER_SILENT_S if is_silent else JOB_LOST_S)


def despite_outage(session: Session, call: Callable[[], T]) -> T:
    """Call a function that asks nodes, and again while those of other machines are silent."""
    outage = None
    while True:
        silences = session.peers.silences
        try:
            return call()
        except ClusterError:
            outage = outage or Outage(session)
            is_silent = session.peers.silences > silences
            if not (is_silent and _is_elsewhere(session) and outage.allows_retry(is_silent=True)):
                raise
        threading.Event().wait(RETRY_S)  # a sleep that Ctrl-C ends at once


def _is_elsewhere(session: Session) -> bool:
    is_local = session.is_embedded or all(entry.is_loopback for entry in session.entries)
    return session.is_tunnelled or not is_local


def _is_cut_off(session: Session) -> bool:
    """Whether nothing comes back from the nodes' machines, not even a refusal."""
    if not _is_elsewhere(session):
        return False
    peers = session.peers.with_timeout(PROBE_S_MAX)
    for address in session.entries[:PROBED_NODES_MAX]:
        try:
            peers.send(address, Ping())
        except ClusterError as error:
            if isinstance(error, Unreachable) and not isinstance(error, NotListening | NotTrusted):
                continue
        return False
    return True
