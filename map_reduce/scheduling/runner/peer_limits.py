"""Limits the number and size of shuffle requests to each other node.

A *link* is the queue of requests to one node, together with a window that adapts to their response
times (``fetch_window.py``). All attempts on this node share the links.
"""

from __future__ import annotations

import threading

from map_reduce.dht.transport.peer_queues import PeerCall, PeerQueueExecutor
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.runner.fetch_window import FetchWindow

THREADS_MAX = 12
"""Maximum number of requests in flight to all nodes. Each holds one response in memory."""


WINDOWS_KEPT_MAX = 1024


class ShuffleLinks:
    """The shuffle links from this node to all others. Thread-safe.

    The owner must close the transport first, which aborts the requests that the links' threads are
    waiting for.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._windows: dict[Address, FetchWindow] = {}
        self._peer_queues = PeerQueueExecutor(
            "map-reduce-links", threads_max=THREADS_MAX, per_peer_max=self._in_flight_max
        )

    def run(self, node: Address, call: PeerCall) -> None:
        """Queue a call that sends a request to the node. It is dropped after :meth:`close`."""
        self._peer_queues.run(node, call)

    def bytes_max(self, node: Address) -> int:
        """Return the maximum size of the next request to the node."""
        with self._lock:
            return self._get_fetch_window(node).bytes_max

    def record_response(self, node: Address, length_bytes: int, seconds: float) -> None:
        """Adjust the node's window to the time that a request took."""
        with self._lock:
            self._get_fetch_window(node).record_response(length_bytes, seconds)

    def failed(self, node: Address, length_bytes: int) -> bool:
        """Reset the node's window after a timeout. Return whether to retry a smaller request."""
        with self._lock:
            return self._get_fetch_window(node).failed(length_bytes)

    def close(self) -> None:
        """Discard the queued calls, and wait for the running calls to finish."""
        self._peer_queues.close()

    def _in_flight_max(self, node: Address) -> int:
        with self._lock:
            return self._get_fetch_window(node).in_flight_max

    def _get_fetch_window(self, node: Address) -> FetchWindow:
        window = self._windows.get(node)
        if window is None:
            if len(self._windows) >= WINDOWS_KEPT_MAX:
                del self._windows[next(iter(self._windows))]
            window = self._windows[node] = FetchWindow()
        return window
