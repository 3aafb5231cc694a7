"""Groups the segments of partitions, and calls reduce for each key."""

from __future__ import annotations

import sys
import time
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from map_reduce.errors import (
    BadKeyError,
    ConfigError,
    MapReduceError,
    ReduceError,
)
from map_reduce.execution.failures import Spot, Stopped, shown
from map_reduce.execution.functions import LoadedFunctions, begun, format_of, unformatted
from map_reduce.execution.progress import Stretch, TakeNote, Tracker, nowhere
from map_reduce.execution.reduce.external_sort import SortedRuns, whole
from map_reduce.execution.reduce.output import ResultWriter, TextWriter, write_lines
from map_reduce.execution.reduce.overflow import Overflow, readable
from map_reduce.execution.shuffle.keys import (
    PLAIN,
    Groups,
    fault_of,
    fingerprint_of,
    hashes_of,
    is_of_plain_keys,
)
from map_reduce.execution.shuffle.memory import Gauge, Pace
from map_reduce.execution.shuffle.ranges import RangePartitioner, sorted_keys
from map_reduce.execution.shuffle.segments import HASHES, Header, Segment
from map_reduce.execution.shuffle.serialization import read_iterator
from map_reduce.pickling.objects import is_read
from map_reduce.util.native import compiled

# ------------------------------------------------------------------ the reduce side


NOTHING: Mapping[Any, Any] = {}

KEYS_AT_FIRST, KEYS_AT_A_TIME_MAX = 1 << 10, 1 << 14
"""How many keys are reduced between two checks of the results' memory."""

_ENDS_REDUCE = (
    "StopIteration: raised in reduce by next() at the end of an iterator; pass a default value to "
    "next()"
)


class ReduceSide:
    """Reduces partitions, given as segments in the order of splits.

    Args:
        note: called before each key is reduced, if not None.
        folder: the folder for data that does not fit in memory.
    """

    def __init__(
        self,
        functions: LoadedFunctions,
        tracker: Tracker,
        note: TakeNote | None,
        results: ResultWriter,
        gauge: Gauge,
        folder: Path,
    ) -> None:
        self.results = results
        self.keys = 0  # reduced or left out
        self.spilled_bytes = 0
        self.values_in = 0
        self.bytes_in = 0
        reduce, self._end = begun(functions.reduce)
        self._functions = functions._replace(reduce=reduce)
        self._tracker = tracker
        tracker.origin = nowhere
        self._note = note
        self._gauge = gauge
        self._folder = folder
        self._pace = Pace(gauge, KEYS_AT_FIRST, KEYS_AT_A_TIME_MAX)
        self._sample_of_part: list[Any] = []  # keys of the part on disk that is grouped next

    def add(self, segments: Iterable[tuple[Header, Segment, str]]) -> None:
        """Reduce one partition. Each segment comes with its source, for messages.

        Raises:
            Stopped: user code raised, or a key's hash differs between processes.
            ConfigError: the hashes of all keys differ between processes.
        """
        before = self.bytes_in
        self._group(self._checked(segments), 1, before)

    def end(self) -> None:
        """Add the results that reduce gives after the last key. Raises Stopped."""
        try:
            for key, result in self._end():
                self.results.keys.append(key)
                self.results.values.append(read_iterator(result))
                self.results.settle()
        except Stopped:
            raise
        except BaseException as error:
            raise Stopped(ReduceError, "in reduce, after the last key", original=error) from error

    def _checked(
        self, segments: Iterable[tuple[Header, Segment, str]]
    ) -> Iterator[tuple[int, Segment]]:
        for header, segment, source in segments:
            self.values_in += header.values
            self.bytes_in += header.body_bytes
            self._check_hashes(header, segment, source)
            yield header.body_bytes, segment

    def _group(
        self,
        segments: Iterator[tuple[int, Segment]],
        level: int,
        before: int,
        to: int | None = None,
        carried: Mapping[Any, Any] = NOTHING,
    ) -> None:
        """Group and reduce segments, in memory as far as possible.

        Args:
            segments: the segments, each with its length in bytes.
            level: how often the keys were divided by their hashes.
            before, to: the input bytes before and after these segments, for progress.
            carried: more keys with all their values, to reduce together with these.
        """
        groups = Groups()
        with closing(self._overflow(level, merges=not carried)) as overflow:
            self._gather(segments, groups, overflow)
            self._reduce_gathered(groups, overflow, before, to, carried)

    def _overflow(self, level: int, merges: bool) -> Overflow:
        sorts = self._functions.sorts
        sample = self._sample_of_part if level > 1 else []
        return Overflow(self._gauge, self._folder, level, sorts, sorts and merges, sample)

    def _gather(
        self, segments: Iterator[tuple[int, Segment]], groups: Groups, overflow: Overflow
    ) -> None:
        """Group the segments, partly on disk if they do not fit in memory."""
        for held_bytes, segment in segments:
            lists = segment.lists
            try:
                groups.take(*lists)
            except MapReduceError:
                raise
            except Exception as error:  # a user's __eq__ or __hash__, perhaps in C code
                fault = fault_of(error, ReduceError)
                raise (
                    fault or Stopped(ReduceError, "while grouping keys", original=error)
                ) from error
            if self._gauge.is_filled(held_bytes) and not self._is_eased_by_results():
                overflow.relieve(groups)

    def _reduce_gathered(
        self,
        groups: Groups,
        overflow: Overflow,
        before: int,
        to: int | None = None,
        carried: Mapping[Any, Any] = NOTHING,
    ) -> None:
        """Reduce these groups and those on disk. For the arguments see :meth:`_group`."""
        to = self.bytes_in if to is None else to
        runs = overflow.runs
        if overflow.has_runs:
            overflow.run(groups)
        readable(groups)
        if overflow.merging:
            self._reduce_merged(overflow.merging, groups, overflow, before, to)
            self.spilled_bytes += overflow.bytes
            return
        self.spilled_bytes += overflow.bytes
        groups.update(carried)
        shares = _shares(groups, overflow.ranges, runs.partitions)
        samples = overflow.samples_of_parts()
        self._reduce(groups, before, before if runs.runs else to)
        done = 0
        for part in range(runs.partitions if runs.runs else 0):
            first = before + (to - before) * done // runs.bytes
            done += runs.bytes_of(part)
            last = before + (to - before) * done // runs.bytes
            parted = ((header.body_bytes, segment) for header, segment, _ in runs.decoded(part))
            self._sample_of_part = samples[part]
            self._group(parted, overflow.level + 1, first, last, shares[part])

    def _reduce_merged(
        self, runs: SortedRuns, groups: Groups, overflow: Overflow, before: int, to: int
    ) -> None:
        """Reduce the sorted runs, and these groups, whose keys are in no run."""
        others = sorted_keys(groups)
        total, done, first = max(1, runs.held_bytes), 0, before
        for keys, lists, read_bytes in whole(runs.merged(), self._gauge, overflow.values):
            if others and keys:
                for key in others[: (cut := bisect_left(others, keys[-1]))]:
                    keys.insert(at := bisect_left(keys, key), key)
                    lists.insert(at, groups[key])
                del others[:cut]
            done += read_bytes
            last = before + (to - before) * min(done, total) // total
            self._reduce_all(keys, lists, first, last)
            first = last
        self._reduce_all(others, list(map(groups.__getitem__, others)), first, to)

    def _is_eased_by_results(self) -> bool:
        """Write the results that are held. Returns whether there is enough memory now."""
        if self.results.is_empty:
            return False
        self.results.flush()
        return self._gauge.is_eased()

    def _check_hashes(self, header: Header, segment: Segment, source: str) -> None:
        if is_of_plain_keys(header.hashes):
            return
        keys = segment.keys
        if fingerprint_of(keys) % HASHES == header.hashes:
            return
        kinds = {type(key): key for key in reversed(keys) if type(key) not in PLAIN}
        if not kinds:
            raise ConfigError(
                "str or bytes keys have different hashes here and in the process that wrote "
                f"{source}: the worker processes differ in PYTHONHASHSEED or in their build of "
                "Python, so equal keys would not be reduced together. Run the same Python on all "
                "nodes"
            )
        kind, key = next(reversed(kinds.items()))
        others = "" if len(kinds) == 1 else " (or of " + _names(list(kinds)[:-1]) + ")"
        raise Stopped(
            BadKeyError,
            f"in reduce, a key such as {shown(key)}",
            f"the hash of keys of type {kind.__qualname__}{others} differs between processes, so "
            "equal keys would not be reduced together; compute its __hash__ only from strings, "
            "bytes, numbers and tuples of these, not from None (before Python 3.12), id() or "
            "other objects",
        )

    def _reduce(self, groups: Groups, bytes_before: int, bytes_to: int) -> None:
        """Reduce all keys, in order if the job sorts."""
        keys, lists = list(groups), list(groups.values())
        if self._functions.sorts:
            keys = sorted_keys(groups)
            lists = list(map(groups.__getitem__, keys))
        groups.clear()
        self._reduce_all(keys, lists, bytes_before, bytes_to)

    def _reduce_all(
        self, keys: list[Any], lists: list[list[Any]], bytes_before: int, bytes_to: int
    ) -> None:
        """Reduce some keys at a time, and write results when there are many."""
        total, read = len(keys), bytes_to - bytes_before
        done = 0
        while done < total:
            end = min(total, done + self._pace.now)
            taken = keys[done:end], lists[done:end]
            lists[done:end] = [[]] * (end - done)  # freed once they are reduced
            bounds = (bytes_before + read * at // total for at in (done, end))
            self._reduce_some(*taken, *bounds)
            del taken
            self._count_reduced(end - done)
            done = end

    def _count_reduced(self, keys: int) -> None:
        """Count the keys that were reduced, and write their results out from time to time."""
        self.keys += keys
        if self._pace.look(keys):
            self.results.flush()
            self._gauge.is_eased()
        else:
            self.results.settle()

    def _reduce_some(
        self, keys: list[Any], lists: list[list[Any]], bytes_before: int, bytes_to: int
    ) -> None:
        taken = iter(keys)
        stretch = self._enter(keys, taken, bytes_before, bytes_to)
        in_lines = compiled is not None and format_of(self._functions.reduce) == "lines"
        if in_lines and self._note is None:
            self._write_lines(keys, taken, lists, stretch)
            return
        noted = taken if self._note is None else self._noting(taken, self._note)
        try:
            values = list(map(self._functions.reduce, noted, lists))
        except BaseException as error:
            at = stretch.position()
            raise self._stop(keys, at, original=error, lists=lists) from error
        if len(values) != len(keys):  # list() took the exception for the end
            raise self._stop(keys, len(values), _ENDS_REDUCE, StopIteration())
        if any(map(is_read, set(map(type, values)))):
            self._read(keys, values, lists)
        self.results.keys.extend(keys)
        self.results.values.extend(values)

    def _read(self, keys: list[Any], results: list[Any], lists: list[list[Any]]) -> None:
        """Read the results that are iterators."""
        for at, result in enumerate(results):
            try:
                results[at] = read_iterator(result)
            except BaseException as error:
                raise self._stop(keys, at, original=error, lists=lists) from error

    def _write_lines(
        self, keys: list[Any], taken: Iterator[Any], lists: list[list[Any]], stretch: Stretch
    ) -> None:
        assert isinstance(self.results, TextWriter)
        try:
            write_lines(unformatted(self._functions.reduce), taken, lists, self.results)
        except StopIteration:
            raise self._stop(keys, stretch.position(), _ENDS_REDUCE, StopIteration()) from None
        except BaseException as error:
            at = stretch.position()
            raise self._stop(keys, at, original=error, lists=lists) from error

    def _enter(
        self, keys: list[Any], taken: Iterator[Any], bytes_before: int, bytes_to: int
    ) -> Stretch:
        """Start with these keys, which ``taken`` yields."""
        name = lambda at: f"key {shown(keys[at])}"  # noqa: E731
        since_s = time.monotonic()
        stretch = Stretch(self.keys, len(keys), taken, name, bytes_before, bytes_to, since_s)
        self._tracker.enter(stretch)
        return stretch

    def _noting(self, keys: Iterator[Any], note: TakeNote) -> Iterator[Any]:
        for number, key in enumerate(keys, self.keys):
            note_key(note, number, key)
            yield key
        note("", -1, "", "")

    def _stop(
        self,
        keys: list[Any],
        at: int,
        headline: str = "",
        original: BaseException | None = None,
        *,
        lists: list[list[Any]] | None = None,
    ) -> Stopped:
        """A Stopped for one of the current keys, with its values if they are known."""
        key = f"key {shown(keys[at])}"
        call = None if lists is None else (keys[at], lists[at])
        spot = Spot("reduce", position_of(keys[at]), key, "", call)
        return Stopped(ReduceError, f"in reduce, at {key}", headline, original, spot=spot)


def _shares(
    groups: Groups, ranges: RangePartitioner | None, parts: int
) -> Sequence[Mapping[Any, Any]]:
    """If parts are ranges of keys: take each part's share out of the groups."""
    if ranges is None:
        return [NOTHING] * parts
    shares = [{key: groups[key] for key in some} for some in ranges.stretches(groups)]
    groups.clear()
    return [*shares, *[NOTHING] * (parts - len(shares))]


def position_of(key: Any) -> int:
    """A number by which another attempt finds the key again. It is almost unique."""
    (hashed,) = hashes_of((key,), plain=False)
    return hashed & sys.maxsize


def note_key(note: TakeNote, number: int, key: Any) -> None:
    """Note that a key begins, first without its repr if user code makes that."""
    position = position_of(key)
    if type(key) not in PLAIN:
        note("reduce", position, f"key number {number}", "")
    note("reduce", position, f"key {shown(key)}", "")


def _names(kinds: list[type]) -> str:
    return ", ".join(kind.__qualname__ for kind in kinds)
