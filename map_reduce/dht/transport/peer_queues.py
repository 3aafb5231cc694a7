"""Run calls in threads, with a limit for each peer. The calls to one peer are a *lane*.

Slow calls of a lane delay only that lane, as long as there are more threads than one lane may
use. If no thread is free, lanes take turns; within a lane, calls run in the order in which they
came. A call can ask to be called again. It then goes to the end of its lane, so long and short
work take turns as well.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from functools import partial

from map_reduce.dht.transport.threads import DaemonThreadPool, run_logging_errors
from map_reduce.messages.identifiers import Address

LaneCall = Callable[[], bool]
"""Returns whether to call it again, after the calls that wait in its lane."""


class LaneExecutor:
    """Runs calls by lane. Safe to use from many threads.

    Args:
        name: of the threads, which are started as needed.
        per_lane_max: returns at once how many calls of a lane can run at a time. It is asked before
            each call; a higher limit takes effect when the next call of any lane ends.
    """

    def __init__(
        self, name: str, *, threads_max: int, per_lane_max: Callable[[Address], int]
    ) -> None:
        self._name = name
        self._threads = DaemonThreadPool(name, threads_max=threads_max)
        self._threads_max = threads_max
        self._per_lane_max = per_lane_max
        self._lock = threading.Lock()
        self._running: dict[Address, int] = {}
        self._running_total = 0
        self._waiting: dict[Address, deque[LaneCall]] = {}  # in the order of the lanes' turns
        self._closed = False

    def run(self, lane: Address, call: LaneCall) -> None:
        """Run ``call`` soon. After :meth:`close` it is dropped."""
        with self._lock:
            if not self._has_room(lane):
                self._waiting.setdefault(lane, deque()).append(call)
                return
            self._begin(lane)
        self._threads.run(partial(self._work, lane, call))

    def waiting(self, lane: Address) -> int:
        """Calls of the lane that wait for their turn."""
        with self._lock:
            return len(self._waiting.get(lane, ()))

    def close(self) -> None:
        """Drop waiting calls, and return when the running ones have ended."""
        with self._lock:
            self._closed = True
            self._waiting.clear()
        self._threads.close()

    def _work(self, lane: Address, call: LaneCall) -> None:
        """In a thread: run this call, then the next ones, until none is left."""
        following: tuple[Address, LaneCall] | None = (lane, call)
        while following is not None:
            lane, call = following
            again = self._call_once(call)
            with self._lock:
                self._end(lane)
                if again and not self._closed:
                    self._waiting.setdefault(lane, deque()).append(call)
                following = self._take_next()
                further = self._take_next() if following else None  # if a lane's limit has risen
            if further is not None:
                self._threads.run(partial(self._work, *further))

    def _call_once(self, call: LaneCall) -> bool:
        results: list[bool] = []  # empty if the call raises
        run_logging_errors(lambda: results.append(call()), self._name)
        return results == [True]

    def _take_next(self) -> tuple[Address, LaneCall] | None:
        lane = next(filter(self._has_room, self._waiting), None)
        if lane is None:
            return None
        calls = self._waiting.pop(lane)
        call = calls.popleft()
        if calls:
            self._waiting[lane] = calls  # behind the others
        self._begin(lane)
        return lane, call

    def _has_room(self, lane: Address) -> bool:
        return self._running_total < self._threads_max and self._running.get(
            lane, 0
        ) < self._per_lane_max(lane)

    def _begin(self, lane: Address) -> None:
        self._running[lane] = self._running.get(lane, 0) + 1
        self._running_total += 1

    def _end(self, lane: Address) -> None:
        self._running_total -= 1
        self._running[lane] -= 1
        if not self._running[lane]:
            del self._running[lane]
