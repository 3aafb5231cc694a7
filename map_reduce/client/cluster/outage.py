"""Decides how long a client with a running job keeps retrying unresponsive nodes.

There are three cases:

- A node that refuses connections is gone.
- A node that accepts connections but does not respond in time is *slow*. It is overloaded or
  frozen, and still has the job, so the client waits for minutes.
- If no other machine responds at all, the client is probably *cut off*, for example because its
  laptop was asleep or is switching networks. The job keeps running, so the client waits even
  longer.
"""

from __future__ import annotations

import enum
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable
from itertools import islice
from typing import TypeVar

from map_reduce.errors import ClusterError, JobLostError, NotListening, NotTrusted, Unreachable
from map_reduce.messages import GetNode, NodeStatus, Ping
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import CLUSTER_SILENT_S, CUT_OFF_S_MAX, JOB_LOST_S, SLOW_S_MAX
from map_reduce.session.cluster import Session

log = logging.getLogger(__name__)

T = TypeVar("T")

PROBE_AFTER_S = 5.0
"""Duration of an outage after which the client probes the nodes and warns the user."""

MISSING_S_MAX = 5.0
"""Grace period in which missing nodes can restart before the client probes them."""

PROBED_NODES_MAX = 3
PROBE_S_MAX = 1.0
RETRY_S = 0.2


class Outage:
    """Tracks a period in which all retries of a request fail, starting when this object is created.

    Args:
        warn: called once to warn the user that the client is cut off, or that nodes are slow.
    """

    def __init__(self, session: Session, warn: Callable[[str], None] = log.warning) -> None:
        self._session = session
        self._warn = warn
        self._started_s = self._failed_s = time.monotonic()
        # When nodes were last found to be slow, and when the client was last found to be cut off.
        self._slow_s: float | None = None
        self._cut_off_s: float | None = None

    @property
    def length_s(self) -> float:
        return time.monotonic() - self._started_s

    def allows_retry(self, *, is_silent: bool, is_busy: bool = False) -> bool:
        """Record a failed request, and return whether to retry it.

        Args:
            is_silent: whether a node failed to respond to the request.
            is_busy: whether nodes responded that they need more time.
        """
        is_slow = is_busy or self._session.peers.overdue_at_s > self._failed_s
        self._failed_s = time.monotonic()
        if not self._session.is_open or self.length_s > CUT_OFF_S_MAX:
            return False
        if is_silent and self.length_s > PROBE_AFTER_S and _is_network_unreachable(self._session):
            if self._cut_off_s is None:
                self._warn(
                    "no node of the cluster answers; has this machine lost its network? Jobs keep "
                    "running without it, and this script will wait up to "
                    f"{CUT_OFF_S_MAX / 60:g} minutes"
                )
            self._cut_off_s = time.monotonic()
        elif is_slow:
            self._slow_s = self._failed_s
            if self._slow_s - (self._cut_off_s or self._started_s) > SLOW_S_MAX:
                return False
            if self.length_s > PROBE_AFTER_S:
                self._session.warn_of_slow_nodes(self._warn)
        since_s = max(self._cut_off_s or self._started_s, self._slow_s or self._started_s)
        return time.monotonic() - since_s <= (CLUSTER_SILENT_S if is_silent else JOB_LOST_S)

    def describe_loss(self, job_id: str, cause: Exception) -> JobLostError:
        """Return the error to raise for a job that is abandoned after this outage."""
        text = f"job {job_id} could not be reached for {self.length_s:.0f} s ({cause})"
        # Omit the hint about overload unless slow nodes caused the latest failure.
        if self._slow_s != self._failed_s:
            return JobLostError(text)
        return JobLostError(
            f"{text}. Its nodes accept connections, so they are overloaded or frozen, and may "
            "still have the job. Check the load on their machines; `map-reduce ring` shows which "
            "nodes respond"
        )


class MissingNodesWait:
    """Tracks a job's wait for the nodes that store its state, starting when this object is created.

    The job's master cannot determine why these nodes do not respond, so the client probes them
    itself.

    Args:
        warn: called once to warn the user that nodes are slow.
    """

    def __init__(self, session: Session, warn: Callable[[str], None]) -> None:
        self._session = session
        self._warn = warn
        self._started_s = self._probed_s = self._slow_s = time.monotonic()

    def should_report_lost(self, missing: Iterable[Address]) -> bool:
        """Return whether to report the ``missing`` nodes as lost now. Returns True at most once."""
        now_s = time.monotonic()
        if now_s - self._probed_s <= MISSING_S_MAX:
            return False
        found = {_probe(self._session, node) for node in islice(missing, PROBED_NODES_MAX)}
        if _Probe.SLOW in found:
            self._slow_s = now_s
            self._session.warn_of_slow_nodes(self._warn)
            is_lost = now_s - self._started_s > SLOW_S_MAX
        elif _Probe.ANSWERED in found:
            # The node has caught up, or is a new node without the job's state. Recent timeouts of
            # any other request, such as one to the job's master, count as slowness too.
            slow_s = max(self._slow_s, self._session.peers.overdue_at_s)
            is_lost = now_s - slow_s > CLUSTER_SILENT_S
        else:
            is_lost = True
        self._probed_s = math.inf if is_lost else time.monotonic()
        return is_lost


def find_storage_problem(session: Session, address: Address) -> str:
    """Return why a node cannot store records, or "" if it can or does not respond."""
    try:
        node = session.peers.with_timeout(PROBE_S_MAX).send(address, GetNode())
    except ClusterError:
        return ""
    problems = node.problems if isinstance(node, NodeStatus) else ()
    return "".join(problem.text for problem in problems if problem.word == "records")


def retry_during_outage(session: Session, call: Callable[[], T]) -> T:
    """Return ``call()``, retrying while nodes are slow or remote nodes do not respond."""
    outage = None
    while True:
        asked_s = time.monotonic()
        silences = session.peers.silences
        try:
            return call()
        except ClusterError:
            outage = outage or Outage(session)
            is_silent = session.peers.silences > silences
            is_transient = session.peers.overdue_at_s > asked_s or (
                is_silent and _is_remote(session)
            )
            if not (is_transient and outage.allows_retry(is_silent=True)):
                raise
        # Waiting on an event is a sleep that Ctrl-C interrupts immediately.
        threading.Event().wait(RETRY_S)


def _is_remote(session: Session) -> bool:
    is_local = session.is_embedded or all(entry.is_loopback for entry in session.entries)
    return session.is_tunnelled or not is_local


def _is_network_unreachable(session: Session) -> bool:
    """Return whether the nodes' machines are unreachable, and do not even refuse connections."""
    if not _is_remote(session):
        return False
    # The local end of an ssh tunnel accepts connections even if the network is down.
    nothing = (_Probe.NOTHING, _Probe.SLOW) if session.is_tunnelled else (_Probe.NOTHING,)
    return all(_probe(session, node) in nothing for node in session.entries[:PROBED_NODES_MAX])


class _Probe(enum.Enum):
    """The outcome of pinging a node's address."""

    ANSWERED = enum.auto()
    SLOW = enum.auto()
    REFUSED = enum.auto()
    NOTHING = enum.auto()


def _probe(session: Session, address: Address) -> _Probe:
    try:
        session.peers.with_timeout(PROBE_S_MAX).send(address, Ping())
    except (NotListening, NotTrusted):
        return _Probe.REFUSED
    except Unreachable as error:
        return _Probe.SLOW if error.is_overdue else _Probe.NOTHING
    except ClusterError:
        return _Probe.REFUSED
    return _Probe.ANSWERED
