"""Runs calls in threads, with a queue and a concurrency limit for each peer.

Slow calls delay only their own peer's queue, as long as there are more threads than one peer can
use. If no thread is free, the peers are served round-robin, and each peer's calls run in FIFO
order. A call can request to run again. It then goes to the back of its queue, so that long work is
interleaved with short work.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from functools import partial

from map_reduce.dht.transport.threads import DaemonThreadPool, run_logging_errors
from map_reduce.messages.identifiers import Address

PeerCall = Callable[[], bool]
"""A queued call. It returns True to run again after the peer's other queued calls."""


class PeerQueueExecutor:
    """Runs calls in a thread pool, with a queue and a concurrency limit per peer. Thread-safe.

    Args:
        name: prefix for the names of the threads, which are started on demand.
        per_peer_max: returns the maximum number of concurrent calls for a peer, without blocking.
            It is evaluated before each call. A higher limit takes effect as soon as any call
            finishes.
    """

    def __init__(
        self, name: str, *, threads_max: int, per_peer_max: Callable[[Address], int]
    ) -> None:
        self._name = name
        self._threads = DaemonThreadPool(name, threads_max=threads_max)
        self._threads_max = threads_max
        self._per_peer_max = per_peer_max
        self._lock = threading.Lock()
        self._running: dict[Address, int] = {}
        self._running_total = 0
        # The queues, in round-robin order.
        self._waiting: dict[Address, deque[PeerCall]] = {}
        self._closed = False

    def run(self, peer: Address, call: PeerCall) -> None:
        """Schedule ``call`` on the peer's queue. After :meth:`close`, the call is discarded."""
        with self._lock:
            if not self._has_capacity(peer):
                self._waiting.setdefault(peer, deque()).append(call)
                return
            self._mark_started(peer)
        self._threads.run(partial(self._work, peer, call))

    def close(self) -> None:
        """Discard the queued calls, and wait for the running calls to finish."""
        with self._lock:
            self._closed = True
            self._waiting.clear()
        self._threads.close()

    def _work(self, peer: Address, call: PeerCall) -> None:
        """Run ``call`` in the current thread, and then queued calls until none can start."""
        following: tuple[Address, PeerCall] | None = (peer, call)
        while following is not None:
            peer, call = following
            again = self._call_once(call)
            with self._lock:
                self._end(peer)
                if again and not self._closed:
                    self._waiting.setdefault(peer, deque()).append(call)
                following = self._take_next()
                # If a peer's limit has increased, a second call can start in another thread.
                further = self._take_next() if following else None
            if further is not None:
                self._threads.run(partial(self._work, *further))

    def _call_once(self, call: PeerCall) -> bool:
        # The list stays empty if the call raises an exception.
        results: list[bool] = []
        run_logging_errors(lambda: results.append(call()), self._name)
        return results == [True]

    def _take_next(self) -> tuple[Address, PeerCall] | None:
        peer = next(filter(self._has_capacity, self._waiting), None)
        if peer is None:
            return None
        calls = self._waiting.pop(peer)
        call = calls.popleft()
        if calls:
            # Reinserting the queue moves it to the end of the round-robin order.
            self._waiting[peer] = calls
        self._mark_started(peer)
        return peer, call

    def _has_capacity(self, peer: Address) -> bool:
        has_free_thread = self._running_total < self._threads_max
        return has_free_thread and self._running.get(peer, 0) < self._per_peer_max(peer)

    def _mark_started(self, peer: Address) -> None:
        self._running[peer] = self._running.get(peer, 0) + 1
        self._running_total += 1

    def _end(self, peer: Address) -> None:
        self._running_total -= 1
        self._running[peer] -= 1
        if not self._running[peer]:
            del self._running[peer]
