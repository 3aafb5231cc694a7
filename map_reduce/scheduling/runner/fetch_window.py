"""Adjusts the size and concurrency of shuffle requests, based on each node's response times.

A request needs a deadline, or a lost node would never be detected. Its data must therefore be
transferred within the deadline, however slow the link is. With r requests of s bytes in flight over
a link of b bytes per second, each takes r * s / b, and all nodes may be fetching from the same node
concurrently. In seconds:

    nodes   link        in flight per node   requests   1 MiB each   256 KiB   64 KiB
    3       100 MB/s    3                    6          0.06         0.02      0.004
    3       0.5 MB/s    3                    6          12.6         3.1       0.8
                        1                    2          4.2          1.0       0.3
    10      0.5 MB/s    3                    27         57           14        3.5
                        1                    9          19           4.7       1.2

On a fast link, 1 MiB is a good size. The fixed cost of a request (a quarter of a millisecond plus
the link's latency) is then negligible, and concurrent requests keep the link busy while others are
being read and written. On a slow link, a request that misses the deadline of 10 s makes the node
appear unreachable and its map outputs lost, so the job would repeat finished work over and over.
There, one request saturates the link, and more only delay each other and the heartbeats.

So requests to a node start at ``BYTES_MIN``, one at a time. The size doubles after a fast response,
up to ``BYTES_MAX``, and halves after a slow one. Several requests are allowed in flight if three of
the maximum size would not be slow, and only one again after a slow response. With the smallest
requests, one at a time, three nodes meet the deadline down to 14 kB/s, and ten nodes down to 60
kB/s.

A request that times out is retried with ``BYTES_MIN``, and the node counts as unreachable only if
that times out too. Larger requests can therefore use the shorter ``TIMEOUT_LARGE_S``, and an
unresponsive node is detected within 15 s.

Smaller requests are also appropriate if the link is fast but the node is slow or busy.
"""

from __future__ import annotations

from map_reduce.messages.identifiers import CHUNK_BYTES

BYTES_MIN = 64 << 10


BYTES_MAX = CHUNK_BYTES


IN_FLIGHT_MAX = 3
"""Maximum number of concurrent requests to a fast node.

This allows for one being served, one being transferred, and one being written to disk.
"""


SLOW_S = 1.5
"""Response time above which the request size is halved."""


QUICK_S = SLOW_S / IN_FLIGHT_MAX
"""Response time below which the request size or the concurrency can be increased.

A request twice as large, or two more concurrent requests, would then still not be slow.
"""


TIMEOUT_S = 10.0


TIMEOUT_LARGE_S = 5.0
"""Timeout for requests larger than ``BYTES_MIN``. After it, a smaller size is tried."""


class FetchWindow:
    """The request size and concurrency for one node. Not thread-safe: the owner holds a lock.

    Attributes:
        bytes_max: the maximum size of the next request.
        in_flight_max: the maximum number of concurrent requests.
    """

    def __init__(self) -> None:
        self.bytes_max = BYTES_MIN
        self.in_flight_max = 1

    def record_response(self, length_bytes: int, seconds: float) -> None:
        """Adjust the window to the time that a request of ``length_bytes`` took.

        Several requests are in flight concurrently, and all of them can be slow for the same
        reason. Each response is therefore judged by its own size, not by the window's current size.
        """
        if seconds > SLOW_S:
            self.bytes_max = max(BYTES_MIN, min(self.bytes_max, length_bytes // 2))
            self.in_flight_max = 1
        elif seconds < QUICK_S:
            self.bytes_max = min(BYTES_MAX, max(self.bytes_max, 2 * length_bytes))
            if seconds * BYTES_MAX < QUICK_S * max(length_bytes, BYTES_MIN):
                self.in_flight_max = IN_FLIGHT_MAX

    def failed(self, length_bytes: int) -> bool:
        """Reset the window after a timeout. Return whether to retry with a smaller request."""
        self.bytes_max = BYTES_MIN
        self.in_flight_max = 1
        return length_bytes > BYTES_MIN


def timeout_s(length_bytes: int) -> float:
    """Return the timeout for a request of the given size."""
    return TIMEOUT_S if length_bytes <= BYTES_MIN else TIMEOUT_LARGE_S
