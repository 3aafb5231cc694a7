"""Turns the lines that a mapper writes into the pairs of the shuffle."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Any, Protocol

from map_reduce.mrjob.program import Program
from map_reduce.mrjob.stages import BytesPair, join_lines, key_stage, run_stage, split_line

PAIRS_COMBINED = 1 << 17
"""A combiner runs after this many pairs, and once more at the end."""


BUNDLE_BYTES = 1 << 16


InputPosition = Any
"""The position of a line in the input. Lines of a step without a reducer are sorted by it."""


class LineSink(Protocol):
    """Turns the lines of a mapper into pairs."""

    def take(
        self, lines: Iterable[bytes], position: InputPosition
    ) -> Iterable[tuple[Any, Any]]: ...

    def end(self) -> Iterable[tuple[Any, Any]]: ...


class PairSink:
    """Turns each line into a pair."""

    def take(self, lines: Iterable[bytes], position: InputPosition) -> Iterable[BytesPair]:
        return [*map(split_line, lines)]

    def end(self) -> Iterable[BytesPair]:
        return ()


class BundleSink:
    """Collects lines in bundles. The key of each is the position at which it begins."""

    def __init__(self) -> None:
        self._lines: list[bytes] = []
        self._bytes = 0
        self._position: InputPosition = None

    def take(
        self, lines: Iterable[bytes], position: InputPosition
    ) -> Iterable[tuple[InputPosition, list[bytes]]]:
        buffered = self._lines
        before = len(buffered)
        buffered.extend(lines)
        if len(buffered) == before:
            return ()
        if not before:
            self._position = position
        self._bytes += sum(map(len, buffered[before:]))
        return self.end() if self._bytes > BUNDLE_BYTES else ()

    def end(self) -> Iterable[tuple[InputPosition, list[bytes]]]:
        lines, self._lines, self._bytes = self._lines, [], 0
        return [(self._position, lines)] if lines else ()


class CombinerSink:
    """Runs a combiner on the mapper's pairs."""

    def __init__(self, program: Program, number: int) -> None:
        self._program = program
        self._number = number
        self._groups: dict[bytes, list[bytes | None]] = {}
        self._pairs = 0
        self._pairs_max = PAIRS_COMBINED

    def take(self, lines: Iterable[bytes], position: InputPosition) -> Iterable[BytesPair]:
        groups = self._groups
        for line in lines:
            key, value = split_line(line)
            if key in groups:
                groups[key].append(value)
            else:
                groups[key] = [value]
            self._pairs += 1
        if self._pairs < self._pairs_max:
            return ()
        self._combine()
        if self._pairs > PAIRS_COMBINED // 2:  # most keys are different: holding them is useless
            return self._flush()
        return ()

    def end(self) -> Iterable[BytesPair]:
        self._combine()
        return self._flush()

    def _combine(self) -> None:
        """Run the combiner on all buffered pairs, as a task of its own."""
        groups, self._groups, self._pairs = self._groups, {}, 0
        if not groups:
            return
        stage = key_stage("combiner", *self._program.step("combiner", self._number))
        outputs = (stage.take(join_lines(key, groups[key])) for key in sorted(groups))
        for line in run_stage(stage, chain.from_iterable(outputs)):
            key, value = split_line(line)
            self._groups.setdefault(key, []).append(value)
            self._pairs += 1

    def _flush(self) -> Iterable[BytesPair]:
        groups, self._groups, self._pairs = self._groups, {}, 0
        return [(key, value) for key, values in groups.items() for value in values]
