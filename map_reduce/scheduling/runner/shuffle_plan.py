"""Plans the requests that fetch the map outputs for a reduce task.

A reduce task reads a range of every map output, so it has one *source* per map task, spread over
all nodes that ran map tasks. Sources on its own node are read directly. All others are copied into
one local file, whose layout is arbitrary because the reader is given each source's offset::

    sources by number     0  1  2  3  4  5  6        their nodes   A B A A B A A
    local file          | 0 | 2 | 3 |  5  | 6 |  1  | 4 |
                        '-------- A ----------'-- B -----'
    requests            |------|------|-------|---|------|    runs of the file

Sources are grouped by node, and each request fetches a *run*: a contiguous range of the local file,
which can cover one source or a thousand. The overhead of a request is thus paid per run rather than
per source, and the response is written to the file unchanged. A failed run is requeued, and can be
split differently when it is retried (:class:`FetchPlan`).

The size of runs and the number of requests in flight adapt to each node (``fetch_window.py``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from map_reduce.errors import ProtocolError
from map_reduce.messages import RANGES_MAX, GetRanges, ReduceWork, Source
from map_reduce.messages.identifiers import Address


class FetchRange(NamedTuple):
    """A byte range of one source, and its destination in the local file."""

    number: int  # index in the work's sources
    at: int  # offset in the local file
    offset: int  # offset in the map output
    length_bytes: int


class FetchRequest(NamedTuple):
    """One request to a node, for ranges that are contiguous in the local file."""

    node: Address
    parts: tuple[FetchRange, ...]

    @property
    def at(self) -> int:
        return self.parts[0].at

    @property
    def length_bytes(self) -> int:
        return self.parts[-1].at + self.parts[-1].length_bytes - self.at


class FetchPlan:
    """Tracks which byte ranges of a reduce attempt's sources still have to be fetched.

    Not thread-safe: the owner must hold a lock. The attributes are read-only.

    Args:
        work: the reduce work that lists the sources.
        numbers: the numbers of the sources to fetch.
        me: this node's address. Each node starts with the peer whose address follows its own.
        begin: the offset in the local file at which the fetched data starts.

    Attributes:
        nodes: the nodes to fetch from, in order.
        places: the offset of each source in the local file.
        left_bytes: the number of bytes that have not been received yet.
    """

    def __init__(
        self, work: ReduceWork, numbers: Iterable[int], me: Address, begin: int = 0
    ) -> None:
        self._work = work
        by_node: dict[int, list[int]] = {}
        for number in numbers:
            by_node.setdefault(work.rows[number][0], []).append(number)
        addresses = sorted(work.nodes[node_index] for node_index in by_node)
        self.nodes = (*(a for a in addresses if a > me), *(a for a in addresses if a <= me))
        self.places: dict[int, int] = {}
        self._missing: dict[Address, deque[FetchRange]] = {}
        at = begin
        for node_index, group in by_node.items():
            parts = self._missing.setdefault(work.nodes[node_index], deque())
            for number in group:
                _, _, offset, length_bytes = work.rows[number]
                self.places[number] = at
                if length_bytes:
                    parts.append(FetchRange(number, at, offset, length_bytes))
                at += length_bytes
        self.left_bytes = at - begin

    def runs(self, node: Address, bytes_max: int) -> int:
        """Estimate the number of remaining requests to a node, at up to ``bytes_max`` each."""
        parts = self._missing[node]
        by_bytes = -(-sum(part.length_bytes for part in parts) // bytes_max)
        return max(by_bytes, -(-len(parts) // RANGES_MAX))

    def take(self, node: Address, bytes_max: int) -> FetchRequest | None:
        """Return the next request to the node, or None if all its data has been requested."""
        missing = self._missing[node]
        parts: list[FetchRange] = []
        capacity = bytes_max
        while missing and capacity and len(parts) < RANGES_MAX:
            part = missing[0]
            if parts and part.at != parts[-1].at + parts[-1].length_bytes:
                # A request must be contiguous, and the bytes in between were already requested.
                break
            if part.length_bytes <= capacity:
                missing.popleft()
            else:
                missing[0] = _skip_bytes(part, capacity)
                part = part._replace(length_bytes=capacity)
            parts.append(part)
            capacity -= part.length_bytes
        return FetchRequest(node, tuple(parts)) if parts else None

    def put_back(self, run: FetchRequest) -> None:
        """Requeue the ranges of a failed request, so that they are requested next."""
        self._missing[run.node].extendleft(reversed(run.parts))

    def mark_received(self, run: FetchRequest) -> None:
        """Record that all data of a request has been written."""
        self.left_bytes -= run.length_bytes

    def message_for(self, run: FetchRequest) -> GetRanges:
        """Return the ``GetRanges`` message for a request."""
        rows = (
            (self._work.rows[part.number][1], part.offset, part.length_bytes) for part in run.parts
        )
        return GetRanges(self._work.prefix, tuple(rows))

    def source(self, number: int) -> Source:
        node_index, name, offset, length_bytes = self._work.rows[number]
        return Source(self._work.nodes[node_index], self._work.prefix + name, offset, length_bytes)

    def find_source_by_name(self, run: FetchRequest, name: str) -> Source:
        """Return the source in a request that its node has reported as missing.

        Raises:
            ProtocolError: the request has no source with this name.
        """
        for part in run.parts:
            source = self.source(part.number)
            if source.name == name:
                return source
        raise ProtocolError(f"{run.node} does not have {name}, which it was not asked for")


def _skip_bytes(part: FetchRange, count: int) -> FetchRange:
    """Return the range without its first ``count`` bytes."""
    number, at, offset, length_bytes = part
    return FetchRange(number, at + count, offset + count, length_bytes - count)
