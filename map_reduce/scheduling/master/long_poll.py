"""Holds the request of a waiting client until the state of its job changes.

A client that waits for a job's end, its start, or the verdict on its functions sends one *long
request*, which is answered when there is news. Handlers never wait. Instead, the transport waits,
in the thread that serves this client's connection alone. So a held request costs a thread, a
descriptor, and a heartbeat each second. Therefore:

- At most ``holds_max`` requests are held at a time, besides all other connections of the node. Any
  further request is answered at once, and the client asks again after a pause.
- No request is held for longer than ``HOLD_S_MAX``, except those by which a script attends its
  loop, its uploads or a cached job: a script that is stopped cannot repeat them.
- A closing node answers all of them, and holds no more.

    listen for changes ──▶ is there news already? ── yes ─▶ answer
                                 │ no
                           wait: news, time over, closing, or the asker has gone
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

from map_reduce.messages import (
    HOLD_S_MAX,
    AttendParts,
    BuildBlocks,
    GetCheck,
    GetJob,
    GetLoopEvents,
    Request,
)
from map_reduce.messages.loops import AttendLoop, name_attendance
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.system.files import open_files_max

HOLDS_MAX = 1000

DESCRIPTORS_PER_POLL = 4
"""The process can hold one request for this many files that it can open."""


def holds_max() -> int:
    """How many requests this process can hold at a time."""
    descriptors = open_files_max()
    if descriptors is None:
        return HOLDS_MAX
    return min(HOLDS_MAX, descriptors // DESCRIPTORS_PER_POLL)


class LongPolls:
    """The held requests of a node. Safe to use from many threads.

    Args:
        changes: reports the starts and ends of jobs here, and verdicts, after they are stored.
        job_has_news, has_verdict, loop_has_events: whether the answer to such a request is ready.
        is_building: whether the node works on the :class:`BuildBlocks` with this name.
    """

    def __init__(
        self,
        changes: ChangeListeners,
        job_has_news: Callable[[GetJob], bool],
        has_verdict: Callable[[str], bool],
        loop_has_events: Callable[[GetLoopEvents | AttendLoop], bool] = lambda message: True,
        is_building: Callable[[str], bool] = lambda name: False,
        *,
        holds_max: int,
    ) -> None:
        self._changes = changes
        self._job_has_news = job_has_news
        self._has_verdict = has_verdict
        self._loop_has_events = loop_has_events
        self._is_building = is_building
        self._holds_max = holds_max
        self._lock = threading.Lock()
        self._open: set[LongPoll] = set()
        self._closed = False

    def to_hold(self, request: Request) -> LongPoll | None:
        """Hold a request if it can wait for news; see the port ``ToHold``."""
        body = request.body
        if isinstance(body, GetJob):
            return self._hold(body.job_id, body.hold_s, partial(self._job_has_news, body))
        if isinstance(body, GetLoopEvents):
            return self._hold(body.job_id, body.hold_s, partial(self._loop_has_events, body))
        if isinstance(body, GetCheck):
            return self._hold(body.check_id, body.hold_s, partial(self._has_verdict, body.check_id))
        if isinstance(body, BuildBlocks):
            return self._hold(body.name, body.hold_s, lambda: not self._is_building(body.name))
        if isinstance(body, AttendParts):
            return self._hold(body.script_id, body.hold_s, lambda: False, CUT_OFF_S_MAX)
        if isinstance(body, AttendLoop):
            name = name_attendance(body.job_id, body.link)
            return self._hold(
                name, body.hold_s, partial(self._loop_has_events, body), CUT_OFF_S_MAX
            )
        return None

    def is_held(self, name: str) -> bool:
        """Whether a request waits for a change of this name."""
        with self._lock:
            return any(poll.name == name for poll in self._open)

    def list_names(self, prefix: str) -> tuple[str, ...]:
        """Return the names of the held requests that start with this prefix."""
        with self._lock:
            return tuple(poll.name for poll in self._open if poll.name.startswith(prefix))

    def _hold(
        self, name: str, hold_s: float, has_news: Callable[[], bool], hold_s_max: float = HOLD_S_MAX
    ) -> LongPoll | None:
        if hold_s <= 0:
            return None
        with self._lock:
            if self._closed or len(self._open) >= self._holds_max:
                return None
            poll = LongPoll(self._changes, name, min(hold_s, hold_s_max), self._remove)
            self._open.add(poll)
        news = True
        try:
            news = has_news()
        finally:
            if news:
                poll.end()
        return None if news else poll

    def close(self) -> None:
        """Answer all held requests, and hold no more."""
        with self._lock:
            self._closed = True
            holds = list(self._open)
        for hold in holds:
            hold.note()

    def _remove(self, hold: LongPoll) -> None:
        with self._lock:
            self._open.discard(hold)


class LongPoll:
    """The ``Hold`` port: each change of ``name`` is news."""

    def __init__(
        self, changes: ChangeListeners, name: str, hold_s: float, ended: Callable[[LongPoll], None]
    ) -> None:
        self.hold_s = hold_s
        self._changes = changes
        self.name = name
        self._ended = ended
        self._lock = threading.Lock()
        self._news = False
        self._over = False
        self._wake: Callable[[], object] | None = None
        changes.listen(name, self.note)

    def note(self) -> None:
        """Note that there is news."""
        with self._lock:
            if self._wake is not None and not self._news:
                self._wake()
            self._news = True

    def wake_by(self, wake: Callable[[], object]) -> None:
        """Set the function that wakes the transport; see the port."""
        with self._lock:
            self._wake = wake
            if self._news:
                wake()

    def end(self) -> None:
        """End the hold; see the port."""
        with self._lock:
            self._wake = None
            over = self._over
            self._over = True
        if not over:  # without this lock: the lock of the changes must be taken first
            self._changes.leave(self.name, self.note)
            self._ended(self)
