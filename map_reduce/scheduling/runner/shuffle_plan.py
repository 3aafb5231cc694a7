"""Plans the requests that fetch the map outputs for a reduce task.

A reduce task reads a range of every map output. So it has as many *sources* as there are map
tasks, on all nodes that have run some. It reads the sources of its own node in place. All
others are copied into one local file. Its layout is free, since the reader gets the place of
each source::

    sources by number     0  1  2  3  4  5  6        their nodes   A B A A B A A
    local file          | 0 | 2 | 3 |  5  | 6 |  1  | 4 |
                        '-------- A ----------'-- B -----'
    requests            |------|------|-------|---|------|    runs of the file

Sources are grouped by node, and a request asks a node for a *run*: bytes that follow one
another in the file, of one source or of a thousand. So the cost of a request is paid once for
each run, not for each source, and the answer is written as it is. A run that fails is put back,
and can be cut differently when it is requested again (:class:`FetchPlan`).

The size of runs and the number of requests in flight are adapted to each node
(``fetch_window.py``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from map_reduce.errors import ProtocolError
from map_reduce.messages import RANGES_MAX, GetRanges, ReduceWork, Source
from map_reduce.messages.identifiers import Address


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
        by_node: dict[int, list[int]] = {}
        for number in numbers:
            by_node.setdefault(work.rows[number][0], []).append(number)
        addresses = sorted(work.nodes[place] for place in by_node)
        self.nodes = (*(a for a in addresses if a > me), *(a for a in addresses if a <= me))
        self.places: dict[int, int] = {}
        self._missing: dict[Address, deque[FetchRange]] = {}
        at = begin
        for place, group in by_node.items():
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
                missing[0] = _skip_bytes(part, room)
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

    def message_for(self, run: FetchRequest) -> GetRanges:
        """Return the message that asks a node for the parts of a request."""
        rows = (
            (self._work.rows[part.number][1], part.offset, part.length_bytes) for part in run.parts
        )
        return GetRanges(self._work.prefix, tuple(rows))

    def source(self, number: int) -> Source:
        place, name, offset, length_bytes = self._work.rows[number]
        return Source(self._work.nodes[place], self._work.prefix + name, offset, length_bytes)

    def source_named(self, run: FetchRequest, name: str) -> Source:
        """The source in the run that its node does not have.

        Raises:
            ProtocolError: the run has no source with this name.
        """
        for part in run.parts:
            source = self.source(part.number)
            if source.name == name:
                return source
        raise ProtocolError(f"{run.node} does not have {name}, which it was not asked for")


def _skip_bytes(part: FetchRange, cut: int) -> FetchRange:
    """The part without its first ``cut`` bytes."""
    number, at, offset, length_bytes = part
    return FetchRange(number, at + cut, offset + cut, length_bytes - cut)
