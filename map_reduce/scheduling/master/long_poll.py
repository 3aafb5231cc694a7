"""Holds a client's request until the state of its job changes (long polling).

A client that waits for a job to start or finish, or for the result of a function check, sends one
request, and the node responds when there is an update. Handlers never block. Instead the transport
waits, in the thread that is dedicated to the client's connection. A held request thus costs a
thread, a file descriptor, and one heartbeat per second. Therefore:

- At most ``holds_max`` requests are held concurrently, in addition to the node's other connections.
  Any further request gets an immediate response, and the client polls again after a delay.
- No request is held for longer than ``HOLD_S_MAX``. The exceptions are the keep-alive requests for
  a script's loop, uploads or cached job, because a suspended script cannot repeat them.
- A node that is shutting down responds to all held requests, and holds no new ones.

::

    subscribe to changes ──▶ is there an update already? ── yes ─▶ respond
                                   │ no
                             wait for an update, the timeout, shutdown or a disconnect
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

from map_reduce.messages import (
    HOLD_S_MAX,
    BuildBlocks,
    GetCheck,
    GetJob,
    GetLoopEvents,
    KeepPartsAlive,
    Request,
)
from map_reduce.messages.loops import KeepLoopAlive, keep_alive_name
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.system.files import open_files_max

HOLDS_MAX = 1000
"""Maximum number of requests that a node holds concurrently."""

DESCRIPTORS_PER_POLL = 4
"""Number of file descriptors that the process's limit must provide for each held request."""


def holds_max() -> int:
    """Return the maximum number of requests that this process can hold concurrently."""
    descriptors = open_files_max()
    if descriptors is None:
        return HOLDS_MAX
    return min(HOLDS_MAX, descriptors // DESCRIPTORS_PER_POLL)


class LongPolls:
    """The long-poll requests that a node is holding. Thread-safe.

    Args:
        changes: signals that a job has started or finished, or that a check has a verdict. It does
            so after the change is stored.
        job_has_news, has_verdict, loop_has_events: return whether the response to the corresponding
            request is ready.
        is_building: returns whether the node is still working on the :class:`BuildBlocks` request
            with a given name.
    """

    def __init__(
        self,
        changes: ChangeListeners,
        job_has_news: Callable[[GetJob], bool],
        has_verdict: Callable[[str], bool],
        loop_has_events: Callable[[GetLoopEvents | KeepLoopAlive], bool] = lambda message: True,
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

    def try_hold(self, request: Request) -> LongPoll | None:
        """Hold a request that can wait for an update, or return None to respond immediately.

        This implements the transport's ``ToHold`` interface.
        """
        body = request.body
        if isinstance(body, GetJob):
            return self._hold(body.job_id, body.hold_s, partial(self._job_has_news, body))
        if isinstance(body, GetLoopEvents):
            return self._hold(body.job_id, body.hold_s, partial(self._loop_has_events, body))
        if isinstance(body, GetCheck):
            return self._hold(body.check_id, body.hold_s, partial(self._has_verdict, body.check_id))
        if isinstance(body, BuildBlocks):
            return self._hold(body.name, body.hold_s, lambda: not self._is_building(body.name))
        if isinstance(body, KeepPartsAlive):
            return self._hold(body.script_id, body.hold_s, lambda: False, CUT_OFF_S_MAX)
        if isinstance(body, KeepLoopAlive):
            name = keep_alive_name(body.job_id, body.link)
            return self._hold(
                name, body.hold_s, partial(self._loop_has_events, body), CUT_OFF_S_MAX
            )
        return None

    def is_held(self, name: str) -> bool:
        """Return whether a held request is waiting for a change to ``name``."""
        with self._lock:
            return any(poll.name == name for poll in self._open)

    def list_names(self, prefix: str) -> tuple[str, ...]:
        """Return the names of the held requests that start with this prefix."""
        with self._lock:
            return tuple(poll.name for poll in self._open if poll.name.startswith(prefix))

    def _hold(
        self,
        name: str,
        hold_s: float,
        has_updates: Callable[[], bool],
        hold_s_max: float = HOLD_S_MAX,
    ) -> LongPoll | None:
        if hold_s <= 0:
            return None
        with self._lock:
            if self._closed or len(self._open) >= self._holds_max:
                return None
            poll = LongPoll(self._changes, name, min(hold_s, hold_s_max), self._remove)
            self._open.add(poll)
        is_ready = True
        try:
            is_ready = has_updates()
        finally:
            if is_ready:
                poll.end()
        return None if is_ready else poll

    def close(self) -> None:
        """Respond to all held requests, and stop holding new ones."""
        with self._lock:
            self._closed = True
            holds = list(self._open)
        for hold in holds:
            hold.notify()

    def _remove(self, hold: LongPoll) -> None:
        with self._lock:
            self._open.discard(hold)


class LongPoll:
    """A held request that wakes up when ``name`` changes. Implements the ``Hold`` interface."""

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
        changes.listen(name, self.notify)

    def notify(self) -> None:
        """Mark the response as ready, and wake the transport."""
        with self._lock:
            if self._wake is not None and not self._news:
                self._wake()
            self._news = True

    def set_waker(self, wake: Callable[[], object]) -> None:
        """Set the callback that wakes the transport, and call it if the response is ready."""
        with self._lock:
            self._wake = wake
            if self._news:
                wake()

    def end(self) -> None:
        """Stop holding the request, and unsubscribe from changes. This is idempotent."""
        with self._lock:
            self._wake = None
            over = self._over
            self._over = True
        # Unsubscribe outside this object's lock, because the listeners' lock must be acquired
        # first.
        if not over:
            self._changes.remove_listener(self.name, self.notify)
            self._ended(self)
