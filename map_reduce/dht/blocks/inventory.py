"""Indexes a member's blocks by their ring positions, and computes the digests of arcs.

An arc is a range of positions::

    ────●────────●──●──────────●───●●───▶   positions: the SHA-1 hashes of the names, in order
        a        b  c          d   ef       a hash of each block's name, size and digest
             (                   ]          an arc, whose digest is b xor c xor d

Arcs can start and end anywhere, so they can follow changes in the ring. XOR detects accidental
differences, but not deliberate ones. This is sufficient, because every received block is verified
against its own digest.
"""

from __future__ import annotations

import functools
import itertools
import operator
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from map_reduce.messages import BlockRef, names
from map_reduce.messages.identifiers import (
    DIGEST_BYTES,
    RING_BITS,
    RING_SIZE,
    Identifier,
    blake2b,
    distance,
    identifier_of,
    in_arc,
)


class Arc(NamedTuple):
    """The range of ring positions (after, upto]. If both ends are equal, it is the whole ring."""

    after: Identifier
    upto: Identifier

    @classmethod
    def read(cls, after: bytes, upto: bytes) -> Arc | None:
        """Decode an arc from its two ends in a message. Return None if they are not identifiers."""
        if len(after) != len(upto) or len(upto) != RING_BITS // 8:
            return None
        return cls(*(Identifier(int.from_bytes(end, "big")) for end in (after, upto)))

    def __contains__(self, place: object) -> bool:
        return isinstance(place, int) and in_arc(self.after, Identifier(place), self.upto)

    @property
    def size(self) -> int:
        return distance(self.after, self.upto) or RING_SIZE

    def parts(self, count: int) -> tuple[Arc, ...]:
        """Split the arc into ``count`` parts of similar size, or fewer if the arc is too small."""
        count = min(count, self.size)
        boundaries = [
            Identifier((self.after + self.size * number // count) % RING_SIZE)
            for number in range(count + 1)
        ]
        return tuple(itertools.starmap(Arc, itertools.pairwise(boundaries)))


class Inventory:
    """An index of a member's complete blocks. It excludes map outputs, which are not replicated.

    This class is not thread-safe. The caller must hold a lock during each access, and during each
    step of a procedure that reads the inventory. The contents can change between steps.
    """

    def __init__(self, refs: Iterable[BlockRef] = ()) -> None:
        self._refs: dict[Identifier, BlockRef] = {}
        for ref in refs:
            if names.is_replicated(ref.name):
                self._refs[identifier_of(ref.name)] = ref
        self._digests = {position: _digest(ref) for position, ref in self._refs.items()}
        self._positions = sorted(self._refs)

    def __len__(self) -> int:
        return len(self._positions)

    def set(self, name: str, ref: BlockRef | None) -> None:
        """Record the block that is stored under a name, or remove the entry if ``ref`` is None."""
        if not names.is_replicated(name):
            return
        position = identifier_of(name)
        if ref is None:
            if position in self._refs:
                del self._refs[position], self._digests[position]
                del self._positions[bisect_left(self._positions, position)]
            return
        if position not in self._refs:
            insort(self._positions, position)
        self._refs[position] = ref
        self._digests[position] = _digest(ref)

    def named(self, name: str) -> BlockRef | None:
        return self._refs.get(identifier_of(name))

    def count(self, arc: Arc) -> int:
        return sum(end - start for start, end in self._spans(arc))

    def digest(self, arc: Arc) -> bytes:
        """Return the XOR of the digests of all blocks in the arc, or zeros if it is empty."""
        digests = map(self._digests.__getitem__, self._positions_in(arc))
        return functools.reduce(operator.xor, digests, 0).to_bytes(DIGEST_BYTES, "big")

    def refs(self, arc: Arc) -> tuple[BlockRef, ...]:
        """Return the blocks in the arc, in clockwise order."""
        return tuple(map(self._refs.__getitem__, self._positions_in(arc)))

    def list_clockwise(self, start: Identifier) -> list[tuple[Identifier, BlockRef]]:
        """Return all blocks with their ring positions, in clockwise order after ``start``."""
        return [
            (position, self._refs[position]) for position in self._positions_in(Arc(start, start))
        ]

    def _positions_in(self, arc: Arc) -> Iterator[Identifier]:
        """Iterate over the positions of the blocks in the arc, in clockwise order."""
        spans = self._spans(arc)
        return itertools.chain.from_iterable(self._positions[start:end] for start, end in spans)

    def _spans(self, arc: Arc) -> tuple[tuple[int, int], ...]:
        """Return the index ranges that the arc covers: one, or two if the arc wraps around."""
        start, end = (bisect_right(self._positions, position) for position in arc)
        if arc.after < arc.upto:
            return ((start, end),)
        return ((start, len(self._positions)), (0, end))


def _digest(ref: BlockRef) -> int:
    text = f"{ref.name}\0{ref.size_bytes}\0".encode() + ref.digest
    return int.from_bytes(blake2b(text, digest_size=DIGEST_BYTES).digest(), "big")
