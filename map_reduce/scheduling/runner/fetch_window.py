"""Adapts the size and number of requests to a node to the time that earlier ones took.

A request needs a deadline, or a lost node would never be noticed. So its bytes must arrive before
the deadline, however slow the link is. With r requests of s bytes under way over a link of b
bytes a second, each takes r * s / b, and all nodes can be asking one node at once. In seconds:

    nodes   link        under way to each   requests   1 MiB each   256 KiB   64 KiB
    3       100 MB/s    3                   6          0.06         0.02      0.004
    3       0.5 MB/s    3                   6          12.6         3.1       0.8
                        1                   2          4.2          1.0       0.3
    10      0.5 MB/s    3                   27         57           14        3.5
                        1                   9          19           4.7       1.2

On a fast link 1 MiB is right: the fixed cost of a request, a quarter of a millisecond and the
link's latency, does not matter then, and several requests keep the link busy while others are
read and written. On a slow link, a request that misses the deadline of 10 s makes the node seem
unreachable and its map outputs lost, so the job would repeat finished work over and over. There,
one request keeps the link busy, and more only delay one another and the heartbeats.

So the first request to a node is for ``BYTES_MIN``, one at a time. After a quick answer the next
is for twice as much, up to ``BYTES_MAX``, and after a slow one for half. There are several at a
time if three of the largest would not be slow, and only one again after a slow answer. Three
nodes get the smallest requests, one at a time, within 10 s down to 14 kB/s, and ten nodes down to
60 kB/s. A request without an answer is repeated with ``BYTES_MIN``, and the node counts as
unreachable only if that gets no answer either. So ``TIMEOUT_LARGE_S`` is enough for larger
requests, and a silent node is noticed after 15 s at the latest.

If the link is fast and the node itself is slow or busy, smaller requests are right too.
"""

from __future__ import annotations

from map_reduce.messages.identifiers import PIECE_BYTES

BYTES_MIN = 64 << 10


BYTES_MAX = PIECE_BYTES


IN_FLIGHT_MAX = 3
"""Requests at a time to a node that is not slow: one that is answered, one that arrives, and one
that is written to disk."""


SLOW_S = 1.5


QUICK_S = SLOW_S / IN_FLIGHT_MAX
"""A faster answer leaves time for a request twice as large, or for two more at a time."""


TIMEOUT_S = 10.0


TIMEOUT_LARGE_S = 5.0
"""For a request that would be repeated with a smaller size."""


class FetchWindow:
    """The size and number of requests to one node. Not thread-safe: its owner holds a lock.

    Attributes:
        bytes_max: the size of the next request.
        in_flight_max: how many requests can be under way.
    """

    def __init__(self) -> None:
        self.bytes_max = BYTES_MIN
        self.in_flight_max = 1

    def note_answer(self, length_bytes: int, seconds: float) -> None:
        """Note how long the answer to a request has taken.

        Several requests are under way at a time, and all can be slow at once. So each answer is
        judged by its own size, not by the sizes chosen since it was sent.
        """
        if seconds > SLOW_S:
            self.bytes_max = max(BYTES_MIN, min(self.bytes_max, length_bytes // 2))
            self.in_flight_max = 1
        elif seconds < QUICK_S:
            self.bytes_max = min(BYTES_MAX, max(self.bytes_max, 2 * length_bytes))
            if seconds * BYTES_MAX < QUICK_S * max(length_bytes, BYTES_MIN):
                self.in_flight_max = IN_FLIGHT_MAX

    def failed(self, length_bytes: int) -> bool:
        """Note that a request got no answer. Returns whether to repeat it with a smaller size."""
        self.bytes_max = BYTES_MIN
        self.in_flight_max = 1
        return length_bytes > BYTES_MIN


def timeout_s(length_bytes: int) -> float:
    """How long to wait for this many bytes."""
    return TIMEOUT_S if length_bytes <= BYTES_MIN else TIMEOUT_LARGE_S
