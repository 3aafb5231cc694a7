"""Plans the requests that fetch the map outputs for a reduce task."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from map_reduce.errors import (
    ProtocolError,
)
from map_reduce.messages import (
    RANGES_MAX,
    GetRanges,
    ReduceWork,
    Source,
)
from map_reduce.messages.identifiers import PIECE_BYTES, Address

# ----------------------------------------------------------------------
# Plans the requests by which a reduce task's node fetches map outputs, and their size.
#
# Theory of operation
# ===================
#
# A reduce task reads a range of every map output. So it has as many *sources* as there are map
# tasks, on all nodes that have run some. It reads the sources of its own node in place. All
# others are copied into one local file. Its layout is free, since the reader is told the place of
# each source::
#
#     sources by number     0  1  2  3  4  5  6        their nodes   A B A A B A A
#     local file          | 0 | 2 | 3 |  5  | 6 |  1  | 4 |
#                         '-------- A ----------'-- B -----'
#     requests            |------|------|-------|---|------|    runs of the file
#
# Sources are grouped by node, and a request asks a node for a *run*: bytes that follow one
# another in the file, of one source or of a thousand. So the cost of a request is paid once for
# each run, not for each source, and the answer is written as it is. A run that fails is put back,
# and can be cut differently when it is requested again (:class:`FetchPlan`).
#
# The size of runs is adapted to each node, from the time that earlier runs took.
#
# Several attempts fetch at the same time, and each asks several nodes. :class:`FetchWindow`
# decides how many requests are under way and which attempt is next.


class FetchRange(NamedTuple):
    """Bytes of one source, and their place in the local file."""

    number: int  # of the source, in the work's order
    at: int
    offset: int  # in the map output
    length_bytes: int


class FetchRequest(NamedTuple):
    """One request to a node. Its parts follow one another in the local file."""

    node: Address
    parts: tuple[FetchRange, ...]

    @property
    def at(self) -> int:
        return self.parts[0].at

    @property
    def length_bytes(self) -> int:
        return self.parts[-1].at + self.parts[-1].length_bytes - self.at


class FetchPlan:
    """Which bytes of an attempt's sources are still missing. Not thread-safe: its owner holds a
    lock. Attributes are for reading.

    Args:
        work: the reduce work with the sources.
        numbers: the numbers of the sources to fetch.
        me: the node that fetches. It starts with the next node by address, as others do.
        begin: the offset of the fetched bytes in the local file.

    Attributes:
        nodes: the nodes to ask, in this order.
        places: the place of each source in the local file.
        left_bytes: how many bytes have not arrived.
    """

    def __init__(
        self, work: ReduceWork, numbers: Iterable[int], me: Address, begin: int = 0
    ) -> None:
        self._work = work
        of_node: dict[int, list[int]] = {}
        for number in numbers:
            of_node.setdefault(work.rows[number][0], []).append(number)
        addresses = sorted(work.nodes[place] for place in of_node)
        self.nodes = (*(a for a in addresses if a > me), *(a for a in addresses if a <= me))
        self.places: dict[int, int] = {}
        self._missing: dict[Address, deque[FetchRange]] = {}
        at = begin
        for place, group in of_node.items():
            parts = self._missing.setdefault(work.nodes[place], deque())
            for number in group:
                _, _, offset, length_bytes = work.rows[number]
                self.places[number] = at
                if length_bytes:
                    parts.append(FetchRange(number, at, offset, length_bytes))
                at += length_bytes
        self.left_bytes = at - begin

    def runs(self, node: Address, bytes_max: int) -> int:
        """About how many runs of at most this size are left."""
        parts = self._missing[node]
        by_bytes = -(-sum(part.length_bytes for part in parts) // bytes_max)
        return max(by_bytes, -(-len(parts) // RANGES_MAX))

    def take(self, node: Address, bytes_max: int) -> FetchRequest | None:
        """The next run to request from the node, or None if all of its bytes are under way."""
        missing = self._missing[node]
        parts: list[FetchRange] = []
        room = bytes_max
        while missing and room and len(parts) < RANGES_MAX:
            part = missing[0]
            if parts and part.at != parts[-1].at + parts[-1].length_bytes:
                break  # the bytes in between are under way
            if part.length_bytes <= room:
                missing.popleft()
            else:
                missing[0] = _from(part, room)
                part = part._replace(length_bytes=room)
            parts.append(part)
            room -= part.length_bytes
        return FetchRequest(node, tuple(parts)) if parts else None

    def put_back(self, run: FetchRequest) -> None:
        """Put back a run that failed; its bytes are taken next."""
        self._missing[run.node].extendleft(reversed(run.parts))

    def arrived(self, run: FetchRequest) -> None:
        """Note that all bytes of a run are written."""
        self.left_bytes -= run.length_bytes

    def request(self, run: FetchRequest) -> GetRanges:
        rows = (
            (self._work.rows[part.number][1], part.offset, part.length_bytes) for part in run.parts
        )
        return GetRanges(self._work.prefix, tuple(rows))

    def source(self, number: int) -> Source:
        place, name, offset, length_bytes = self._work.rows[number]
        return Source(self._work.nodes[place], self._work.prefix + name, offset, length_bytes)

    def source_called(self, run: FetchRequest, name: str) -> Source:
        """The source in the run that its node does not have.

        Raises:
            ProtocolError: the run has no source with this name.
        """
        for part in run.parts:
            source = self.source(part.number)
            if source.name == name:
                return source
        raise ProtocolError(f"{run.node} does not have {name}, which it was not asked for")


def _from(part: FetchRange, cut: int) -> FetchRange:
    """The part without its first ``cut`` bytes."""
    number, at, offset, length_bytes = part
    return FetchRange(number, at + cut, offset + cut, length_bytes - cut)


# ----------------------------------------------------------------------
# The size of requests to a node, from the time that earlier ones took.
#
# A request needs a deadline, or a lost node would never be noticed. So its bytes must arrive before
# the deadline, however slow the link is. With r requests of s bytes under way over a link of b
# bytes a second, each takes r * s / b, and all nodes can be asking one node at once. In seconds:
#
#     nodes   link        under way to each   requests   1 MiB each   256 KiB   64 KiB
#     3       100 MB/s    3                   6          0.06         0.02      0.004
#     3       0.5 MB/s    3                   6          12.6         3.1       0.8
#                         1                   2          4.2          1.0       0.3
#     10      0.5 MB/s    3                   27         57           14        3.5
#                         1                   9          19           4.7       1.2
#
# On a fast link 1 MiB is right: the fixed cost of a request, a quarter of a millisecond and the
# link's latency, does not matter then, and several requests keep the link busy while others are
# read and written. On a slow link, a request that misses the deadline of 10 s makes the node seem
# unreachable and its map outputs lost, so the job would repeat finished work over and over. There,
# one request keeps the link busy, and more only delay one another and the signs of life.
#
# So the first request to a node is for ``BYTES_MIN``, one at a time. After a quick answer the next
# is for twice as much, up to ``BYTES_MAX``, and after a slow one for half. There are several at a
# time if three of the largest would not be slow, and only one again after a slow answer. Three
# nodes get the smallest requests, one at a time, within 10 s down to 14 kB/s, and ten nodes down to
# 60 kB/s. A request without an answer is repeated with ``BYTES_MIN``, and the node counts as
# unreachable only if that gets no answer either. So ``TIMEOUT_LARGE_S`` is enough for larger
# requests, and a silent node is noticed after 15 s at the latest.
#
# If the link is fast and the node itself is slow or busy, smaller requests are right too.


BYTES_MIN = 64 << 10
BYTES_MAX = PIECE_BYTES

UNDER_WAY_MAX = 3
"""Requests at a time to a node that is not slow: one that is answered, one that arrives, and one
that is written to disk."""

SLOW_S = 1.5

QUICK_S = SLOW_S / UNDER_WAY_MAX
"""A faster answer leaves time for a request twice as large, or for two more at a time."""

TIMEOUT_S = 10.0

TIMEOUT_LARGE_S = 5.0
"""For a request that would be repeated with a smaller size."""


class FetchWindow:
    """The size and number of requests to one node. Not thread-safe: its owner holds a lock.

    Attributes:
        bytes_max: the size of the next request.
        under_way_max: how many requests can be under way.
    """

    def __init__(self) -> None:
        self.bytes_max = BYTES_MIN
        self.under_way_max = 1

    def took(self, length_bytes: int, seconds: float) -> None:
        """Note how long the answer to a request has taken.

        Several requests are under way at a time, and all can be slow at once. So each answer is
        judged by its own size, not by the sizes chosen since it was sent.
        """
        if seconds > SLOW_S:
            self.bytes_max = max(BYTES_MIN, min(self.bytes_max, length_bytes // 2))
            self.under_way_max = 1
        elif seconds < QUICK_S:
            self.bytes_max = min(BYTES_MAX, max(self.bytes_max, 2 * length_bytes))
            if seconds * BYTES_MAX < QUICK_S * max(length_bytes, BYTES_MIN):
                self.under_way_max = UNDER_WAY_MAX

    def failed(self, length_bytes: int) -> bool:
        """Note that a request got no answer. Returns whether to repeat it with a smaller size."""
        self.bytes_max = BYTES_MIN
        self.under_way_max = 1
        return length_bytes > BYTES_MIN


def timeout_s(length_bytes: int) -> float:
    """How long to wait for this many bytes."""
    return TIMEOUT_S if length_bytes <= BYTES_MIN else TIMEOUT_LARGE_S
