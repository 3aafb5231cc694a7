"""Tracks the ring's membership while a loop runs, and detects when all nodes are unreachable."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

from map_reduce.client.cluster.outage import Outage
from map_reduce.errors import ClusterError, JobLostError
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session

INTERVAL_S = 1.0


class RingWatch:
    """A thread that periodically fetches the list of members.

    Args:
        is_reachable: returns whether any node is responding to the loop's own requests.
        on_members: called with each new list of members.
        on_loss: called with the error that aborts the loop if the cluster is lost.
    """

    def __init__(
        self,
        session: Session,
        job_id: str,
        is_reachable: Callable[[], bool],
        on_members: Callable[[Sequence[Member]], None],
        on_loss: Callable[[JobLostError], None],
    ) -> None:
        self._session = session
        self._job_id = job_id
        self._is_reachable = is_reachable
        self._on_members = on_members
        self._on_loss = on_loss
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="map-reduce-members", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()

    def join(self, deadline_s: float) -> None:
        self._thread.join(max(0.0, deadline_s - time.monotonic()))

    def _run(self) -> None:
        session = self._session
        outage = None
        pause_s = INTERVAL_S if session.has_recent_members else 0.0
        while not self._closed.wait(pause_s):
            pause_s = INTERVAL_S
            silences = session.peers.silences
            try:
                members = session.recent_members()
            except ClusterError as error:
                outage = None if self._is_reachable() else outage or Outage(session)
                is_silent = session.peers.silences > silences
                if outage is not None and not outage.allows_retry(is_silent=is_silent):
                    self._on_loss(outage.describe_loss(self._job_id, error))
                    return
            else:
                outage = None
                self._on_members(members)
