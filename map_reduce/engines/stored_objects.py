"""Tracks the data that is stored in an engine, and detects when it has been lost.

An engine may recompute lost data on its own. But a map task does not always produce the same bytes:
it can use random numbers, and it requeues records if it is slow. A reduce task therefore verifies
its input against the checksums of the attempt that the scheduler accepted.
"""

from __future__ import annotations

import zlib
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from itertools import accumulate
from typing import Any

from map_reduce.engines import Engine, EngineCall, Slice


def running_checksums(output: bytes, sizes: Sequence[int]) -> tuple[int, ...]:
    """Return the cumulative CRC-32 of a map output at the end of each partition."""
    view = memoryview(output)
    checksum = 0
    checksums = []
    for size in sizes:
        checksum = zlib.crc32(view[:size], checksum)
        view = view[size:]
        checksums.append(checksum)
    return tuple(checksums)


def is_intact(data: bytes, checksums: tuple[int, int]) -> bool:
    """Return whether ``data`` matches a pair of checksums from :meth:`StoredBytes.checksums`."""
    before, after = checksums
    return zlib.crc32(data, before) == after


class StoredBytes:
    """Data that is stored in the engine, in parts of the given sizes.

    ``kept`` is the engine's reference to the data.
    """

    def __init__(self, kept: Any, sizes: Sequence[int], checksums: Sequence[int] = ()) -> None:
        self.kept = kept
        self.probe: Future[Any] | None = None
        self._offsets = array("Q", accumulate(sizes, initial=0))
        self._checksums = array("I", (0, *checksums))

    def slice(self, offset: int = 0, length_bytes: int | None = None) -> Slice:
        end = self._offsets[-1] if length_bytes is None else offset + length_bytes
        return Slice(self.kept, offset, end)

    def checksums(self, span: Slice) -> tuple[int, int]:
        """Return the cumulative checksums at the start and end of a slice of whole parts."""
        first, last = (bisect_left(self._offsets, end) for end in (span.first, span.last))
        return self._checksums[first], self._checksums[last]


def probe(engine: Engine, stored: Iterable[StoredBytes]) -> None:
    """Start a probe for each stored object: a call that fails if the object's data is lost.

    Its future is stored as the object's ``probe``. A probe that is still running is reused.
    """
    to_probe = [each for each in stored if each.probe is None or each.probe.done()]
    if to_probe:
        calls = [EngineCall(keep, b"", (each.slice(0, 0),)) for each in to_probe]
        for each, future in zip(to_probe, engine.submit(calls), strict=True):
            each.probe = future


def keep(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Store the argument in the engine for later calls."""
    return b"", argument
