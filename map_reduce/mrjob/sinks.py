"""Converts a mapper's output lines into key-value pairs for the shuffle."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, starmap
from typing import Any, Protocol

from map_reduce.mrjob.program import Program
from map_reduce.mrjob.stages import (
    BytesPair,
    join_line,
    join_lines,
    key_stage,
    run_stage,
    split_line,
)

COMBINER_PAIRS_MAX = 1 << 17
"""Number of buffered pairs at which the combiner runs. It also runs once at the end."""


COMBINER_BYTES_MAX = 1 << 24
"""Size of the buffered pairs, in bytes, at which the combiner runs."""


BUNDLE_BYTES = 1 << 16


InputPosition = Any
"""A line's position in the input. A step without a reducer sorts its output by this position."""


class LineSink(Protocol):
    """Converts a mapper's output lines into key-value pairs."""

    def take(
        self, lines: Iterable[bytes], position: InputPosition
    ) -> Iterable[tuple[Any, Any]]: ...

    def end(self) -> Iterable[tuple[Any, Any]]: ...


class PairSink:
    """Splits each line into a key-value pair."""

    def take(self, lines: Iterable[bytes], position: InputPosition) -> Iterable[BytesPair]:
        return map(split_line, lines)

    def end(self) -> Iterable[BytesPair]:
        return ()


class BundleSink:
    """Groups lines into bundles, each keyed by the input position of its first line."""

    def __init__(self) -> None:
        self._lines: list[bytes] = []
        self._bytes = 0
        self._position: InputPosition = None

    def take(
        self, lines: Iterable[bytes], position: InputPosition
    ) -> Iterable[tuple[InputPosition, list[bytes]]]:
        for line in lines:
            if not self._lines:
                self._position = position
            self._lines.append(line)
            self._bytes += len(line) + 1
            if self._bytes > BUNDLE_BYTES:
                yield from self.end()

    def end(self) -> Iterable[tuple[InputPosition, list[bytes]]]:
        lines = self._lines
        self._lines = []
        self._bytes = 0
        return [(self._position, lines)] if lines else ()


class CombinerSink:
    """Buffers a mapper's output pairs and runs the combiner on them."""

    def __init__(self, program: Program, number: int) -> None:
        self._program = program
        self._number = number
        self._groups: dict[bytes, list[bytes | None]] = {}
        self._pairs = 0
        self._bytes = 0

    def take(self, lines: Iterable[bytes], position: InputPosition) -> Iterator[BytesPair]:
        for line in lines:
            self._add(line)
            if self._pairs >= COMBINER_PAIRS_MAX or self._bytes >= COMBINER_BYTES_MAX:
                self._combine()
                if self._pairs > COMBINER_PAIRS_MAX // 2 or self._bytes > COMBINER_BYTES_MAX // 2:
                    # Combining barely shrank the buffer, so most keys are distinct and there is no
                    # point in holding on to them.
                    yield from self._flush()

    def end(self) -> Iterable[BytesPair]:
        self._combine()
        return self._flush()

    def _add(self, line: bytes) -> None:
        key, value = split_line(line)
        if key in self._groups:
            self._groups[key].append(value)
        else:
            self._groups[key] = [value]
        self._pairs += 1
        self._bytes += len(line)

    def _take_groups(self) -> dict[bytes, list[bytes | None]]:
        groups = self._groups
        self._groups = {}
        self._pairs = 0
        self._bytes = 0
        return groups

    def _combine(self) -> None:
        """Run a new combiner instance on all buffered pairs, as if it were a separate task."""
        groups = self._take_groups()
        job = self._program.instance("combiner", self._number)
        if job.sort_values():
            for values in groups.values():
                values.sort(key=lambda value: value or b"")
        stage = key_stage("combiner", job, self._number)
        outputs = (stage.take(join_lines(key, groups[key])) for key in sorted(groups))
        for line in run_stage(stage, chain.from_iterable(outputs)):
            self._add(line)

    def _flush(self) -> Iterable[BytesPair]:
        return [(key, value) for key, values in self._take_groups().items() for value in values]


class CombinedBundleSink:
    """Runs the combiner of a step without a reducer, and groups its output lines into bundles."""

    def __init__(self, combiner: CombinerSink) -> None:
        self._combiner = combiner
        self._bundles = BundleSink()
        self._position: InputPosition = None

    def take(self, lines: Iterable[bytes], position: InputPosition) -> Iterable[tuple[Any, Any]]:
        self._position = position
        return self._bundle(self._combiner.take(lines, position))

    def end(self) -> Iterator[tuple[Any, Any]]:
        yield from self._bundle(self._combiner.end())
        yield from self._bundles.end()

    def _bundle(self, pairs: Iterable[BytesPair]) -> Iterable[tuple[Any, Any]]:
        return self._bundles.take(starmap(join_line, pairs), self._position)
