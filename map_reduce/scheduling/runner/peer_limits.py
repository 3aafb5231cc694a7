"""Limits the number and size of shuffle requests to each other node.

A *link* is a lane (``dht/transport/threads.py``) with a window, which is adapted to the time that
its requests take (``fetch_window.py``). All attempts of the node share the links.
"""

from __future__ import annotations

import threading

from map_reduce.dht.transport.peer_queues import LaneCall, LaneExecutor
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.runner.fetch_window import FetchWindow

THREADS_MAX = 12
"""The number of requests under way in all. Each holds one reply in memory."""


WINDOWS_KEPT_MAX = 1024


class ShuffleLinks:
    """The links of one node. Safe to use from many threads. Its owner closes it after the
    transport, which ends the requests that its threads wait for."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._windows: dict[Address, FetchWindow] = {}
        self._lanes = LaneExecutor(
            "map-reduce-links", threads_max=THREADS_MAX, per_lane_max=self._in_flight_max
        )

    def run(self, node: Address, call: LaneCall) -> None:
        """Run a call that sends a request to the node, in its turn. Dropped after :meth:`close`."""
        self._lanes.run(node, call)

    def waiting(self, node: Address) -> int:
        """How many calls wait for their turn."""
        return self._lanes.waiting(node)

    def bytes_max(self, node: Address) -> int:
        """How many bytes to request from the node at a time."""
        with self._lock:
            return self._window(node).bytes_max

    def note_answer(self, node: Address, length_bytes: int, seconds: float) -> None:
        """Note how long the answer to a request has taken."""
        with self._lock:
            self._window(node).note_answer(length_bytes, seconds)

    def failed(self, node: Address, length_bytes: int) -> bool:
        """Note that a request got no answer. Returns whether to repeat it with a smaller size."""
        with self._lock:
            return self._window(node).failed(length_bytes)

    def close(self) -> None:
        """Drop waiting calls, and return when the running ones have ended."""
        self._lanes.close()

    def _in_flight_max(self, node: Address) -> int:
        with self._lock:
            return self._window(node).in_flight_max

    def _window(self, node: Address) -> FetchWindow:
        window = self._windows.get(node)
        if window is None:
            if len(self._windows) >= WINDOWS_KEPT_MAX:
                del self._windows[next(iter(self._windows))]
            window = self._windows[node] = FetchWindow()
        return window
