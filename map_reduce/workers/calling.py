"""Calls map and reduce, and measures how much time is spent in them.

**Time in user code.** A thread regularly looks at the main thread's current frame, and adds the
time since its last look to what it sees. This costs the inner loops nothing. Like any sampling it
is right in the long run: twenty looks a second. The share from a few looks is only a guess, so
reports should say how much time was watched. If a long call into C holds the interpreter's lock,
the thread looks after the call has ended, and counts all of it then.

User code means every function that this library calls for the user, and all that it calls in turn.
The standard library counts only if user code calls it, not if this library does (to unpack, to
decode). A built-in function given as map, reduce or combine does not count either: it has no frame.

**The map side** maps one split, and groups the pairs. The inner loop is the one that a careful
programmer would write by hand: take a pair, and append its value to the key's list. All other work
happens elsewhere:

- If map returns lists, the loop itself calls it. That is cheapest: Python enters a Python function
  from its own loop without a detour through C. Nothing else is done for each record.
- If map yields its pairs, or they have to be combined, C code calls it and joins the results, with
  Python's ``map`` and ``chain``. That loop can be interrupted after any pair, even in the middle of
  a record that gives a million pairs.
- Special keys are handled only when a key is new (``keys.py``).
- The combiner runs between stretches of pairs, on lists that have grown long, and so rarely that
  its pass over all keys does not matter.
- Memory is also checked between stretches: of records, since each gives a list that is in memory
  anyway, or of pairs if map yields them or a combiner runs. Over the limit, the groups go to disk
  as a run (``spilling.py``), and grouping starts again with none.
- Values that map can still change are neither combined nor spilled (``unfinished.py``).
- The current record is determined only after an error.

Two silent errors are prevented. A StopIteration that escapes from the user's map would look like
the end of the input. And ``key, value = pair`` would accept a str of two characters, or a set or
dict of two items. ``pair + ()`` is the pair itself for a tuple, and an error for these. That is
cheaper than checking the pair's type (10 instead of 26 ns, of 240 for a pair in all).

**The reduce side** groups the map outputs of some partitions. These are processed one after
another, each with its segments in the order of splits. So a key's values and its first spelling (1
rather than 1.0) are those of the sequential run, and the dict stays as small as possible. Keys need
no order. Groups that do not fit in memory go to disk (``spilling.py``).

A key's hash is its position, by which another attempt finds it again: the order in which keys are
reduced depends on what had to go to disk.
"""

from __future__ import annotations

import os
import re
import sys
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import chain, islice
from operator import length_hint
from pathlib import Path
from types import FrameType
from typing import Any, BinaryIO

from map_reduce.counters import Origin, Tell
from map_reduce.errors import (
    BadKeyError,
    BadPairError,
    CombineError,
    ConfigError,
    MapError,
    MapReduceError,
    ReduceError,
)
from map_reduce.messages.work import STACKS_MAX, Rest, Split
from map_reduce.pickling.objects import is_read
from map_reduce.tuples import NamedTuple
from map_reduce.util.native import compiled
from map_reduce.workers.functions import LoadedFunctions, begun
from map_reduce.workers.keys import (
    PLAIN,
    Groups,
    fault_of,
    fingerprint_of,
    hashes_of,
    is_of_plain_keys,
    method_of,
)
from map_reduce.workers.memory import Gauge, Pace
from map_reduce.workers.partitions import Pairs, RangePartitioner, sorted_keys
from map_reduce.workers.port import SMALL_BYTES_MAX
from map_reduce.workers.reading import (
    LOOK_AFTER_S,
    Batch,
    Extent,
    Remainder,
    forgetful,
    key_of,
    name_of,
    origin_of,
    users_own,
)
from map_reduce.workers.segments import (
    HASHES,
    Header,
    ResultWriter,
    Segment,
    TextWriter,
    format_of,
    read_iterator,
    unformatted,
    write_lines,
)
from map_reduce.workers.spilling import (
    HeldPairs,
    Overflow,
    SortedRuns,
    Spiller,
    never,
    readable,
    whole,
)
from map_reduce.workers.telling import Spot, Stopped, shown
from map_reduce.workers.unfinished import ChangeDetector, take_from_groups

CO_GENERATOR = 0x20  # as in ``inspect``, which takes long to import
LOOK_INTERVAL_S = 0.05

_PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
_MACHINERY = os.path.join(_PACKAGE, "workers", "")
_LIBRARY = os.path.join(os.path.dirname(os.__file__), "")
_INSTALLED = tuple(os.path.join(_LIBRARY, f"{who}-packages", "") for who in ("site", "dist"))


def users_frames(frame: FrameType | None) -> list[FrameType]:
    """The frames from a thread's innermost one to the user's function that this library calls.
    Empty if the thread is not in user code."""
    frames = []
    while frame is not None and not frame.f_code.co_filename.startswith(_MACHINERY):
        frames.append(frame)
        frame = frame.f_back
    if not frames or frame is None:
        return []
    path = frames[-1].f_code.co_filename
    library = path.startswith((_LIBRARY, "<frozen ")) and not path.startswith(_INSTALLED)
    return [] if library else frames


class Watch:
    """The time in user code of one attempt. One thread looks, and others can read at any time.

    Args:
        began_s: the current time of any clock that never runs backwards.
        profile: adds up the time of each function, if given.
    """

    def __init__(self, began_s: float, profile: Profile | None = None) -> None:
        self.profile = profile
        self.watched_s = 0.0
        self.in_user_code_s = 0.0
        self._looked_s = began_s

    def look(self, frame: FrameType | None, now_s: float) -> None:
        """Add the time since the last look. ``frame``: the watched thread's innermost one."""
        passed_s = now_s - self._looked_s
        self._looked_s = now_s
        self.watched_s += passed_s
        if frames := users_frames(frame):
            self.in_user_code_s += passed_s
            if self.profile is not None:
                self.profile.add(frames, passed_s)


# ----------------------------------------------------------------------
# The progress of an attempt, measured at no cost to its inner loops.
#
# User functions are called by C code (``map(function, keys, values)``) that takes the records from
# a list iterator. Python's iterators know how many items are left (``__length_hint__``). So any
# thread can find out at any time which record is being processed, and the loop itself does not
# count.


SHARED_S_MIN = 0.2
"""Keys that take less time together are not worth several tasks."""

LOST_SHARE = 2
"""Keys must take so many times longer than the attempt has lasted."""


class Stretch(NamedTuple):
    """A run of records that is being processed."""

    before: int
    """How many records were done before this stretch."""

    length: int
    rest: object
    """The records that have not been taken yet, such as a list iterator, which knows its length."""

    name: Callable[[int], str]
    """Describes a record by its position, counted from 0."""

    bytes_before: int
    """Input bytes read before this stretch."""

    bytes_in: int
    """Input bytes read so far, including this stretch."""

    since_s: float | None = None
    """Since when its keys are reduced; None if it is mapped."""

    def position(self) -> int:
        """The position of the last record taken, counted from 0; -1 if there is none."""
        return self.length - length_hint(self.rest) - 1


_NOTHING = Stretch(0, 0, iter([]), lambda position: "", 0, 0)

TakeNote = Callable[[str, int, str, str], None]
"""``note(phase, position, where, record)``: a record begins; phase "": the last one has ended."""


def nowhere() -> None:
    """The origin if no record is being mapped."""


class Tracker:
    """An attempt's state, which a watcher thread can read at any time.

    Attributes:
        note: in a careful attempt, called before each record is mapped and each key reduced.
        extent: the records to map; the watcher can give some back.
        origin: the origin of the record that is being mapped, or None.
        begins_anew: called before the attempt repeats calls of the user's functions.
        partitions_left: how many partitions with keys follow the one that is being reduced.
    """

    extent = Extent()  # for attempts that map nothing

    def __init__(self, note: TakeNote | None = None) -> None:
        self.note = note
        self.origin: Tell = nowhere
        self.begins_anew: Callable[[], None] = nowhere
        self.partitions_left = 0
        self._stretch = _NOTHING
        self._began_s = time.monotonic()
        self._has_shared = False

    def enter(self, stretch: Stretch) -> None:
        """Start a new stretch."""
        self._stretch = stretch

    def share(self, now_s: float) -> Rest | None:
        """Say once that keys are so slow that the reduce should start over with several tasks.

        It must take far longer than the time that this would lose.
        """
        stretch = self._stretch
        if stretch.since_s is None or self._has_shared:
            return None
        begun, spent_s = stretch.position() + 1, now_s - stretch.since_s
        if not begun or spent_s < LOOK_AFTER_S:
            return None
        left_s = spent_s / begun * (stretch.length - begun + self.partitions_left)
        if left_s < max(SHARED_S_MIN, LOST_SHARE * (now_s - self._began_s)):
            return None
        self._has_shared = True
        return Rest(0, 0, 0, spent_s / begun, 0.0)

    @property
    def records(self) -> int:
        """How many records, or keys of a reduce, have been started."""
        stretch = self._stretch
        return stretch.before + stretch.position() + 1

    @property
    def bytes_in(self) -> int:
        """About how many input bytes were started. Records of a stretch count as equally long."""
        stretch = self._stretch
        if not stretch.length:
            return stretch.bytes_in
        share = (stretch.position() + 1) / stretch.length
        return stretch.bytes_before + int(share * (stretch.bytes_in - stretch.bytes_before))

    @property
    def current(self) -> str:
        """The current place, for users: "line 17 of /data/a.txt", "item 3", "key 'x'", or ""."""
        stretch = self._stretch
        position = stretch.position()
        return stretch.name(position) if position >= 0 else ""


# ----------------------------------------------------------------------
# The time in each of the user's functions.
#
# The watcher looks at the main thread a hundred times a second, and adds the time since its last
# look to the functions that run then, callers before callees. This does not slow down the attempt's
# loops.


PROFILE_INTERVAL_S = 0.01

DEPTH_MAX = 50
NAME_CHARACTERS_MAX = 100


class Profile:
    """The profile of one attempt."""

    def __init__(self) -> None:
        self._seconds: dict[str, float] = {}

    def add(self, frames: list[FrameType], passed_s: float) -> None:
        """Add time to these frames, the innermost first."""
        stack = ";".join(_named(frame) for frame in reversed(frames[:DEPTH_MAX]))
        self._seconds[stack] = self._seconds.get(stack, 0.0) + passed_s

    def begin(self) -> None:
        """Drop the time so far, in which the functions' modules were imported."""
        self._seconds = {}

    def told(self) -> tuple[tuple[str, float], ...]:
        """The stacks with the most time."""
        stacks = sorted([*self._seconds.items()], key=lambda item: -item[1])
        return tuple(stacks[:STACKS_MAX])


def _named(frame: FrameType) -> str:
    code = frame.f_code
    name = f"{code.co_name} ({os.path.basename(code.co_filename)}:{code.co_firstlineno})"
    text = name[:NAME_CHARACTERS_MAX].replace(";", ",")
    return text.encode("utf-8", "backslashreplace").decode()


# ------------------------------------------------------------------ the map side


PAIRS_PER_SWEEP = 1 << 18
"""Pairs between two searches for long lists; more if there are many keys."""

PAIRS_AT_FIRST = 1 << 10
RECORDS_AT_FIRST, RECORDS_PER_LOOK = 1 << 6, 1 << 14
"""Records between two checks of memory; more if memory grows slowly."""

VALUES_PER_KEY = 16
"""Longer lists are combined when they are checked."""

_ENDS_A_LOOP = (
    "StopIteration: raised in map by next() at the end of an iterator; pass a default value to "
    "next()"
)
_NOT_ITERABLE = re.compile(r"^'(.+)' object is not iterable$")
NO_PAIR: Any = object()


class NotPlain(Exception):
    """A pair is a list or a tuple of an unusual class; all earlier ones were plain tuples."""


class MapSide:
    """Maps the batches of one split into groups.

    Args:
        split: the split of the batches, for messages.
        batches: its records, read on demand.
        note: called before each record is mapped, if not None.
        spiller: writes groups to disk when memory is short; None: they always fit.
    """

    plain = True
    """Whether every pair so far was a tuple. Set to False after NotPlain, for another pass."""

    def __init__(
        self,
        split: Split,
        batches: Iterator[Batch],
        functions: LoadedFunctions,
        tracker: Tracker,
        note: TakeNote | None = None,
        spiller: Spiller | None = None,
    ) -> None:
        self.groups = Groups()
        self.records = 0
        self.bytes_in = 0
        self._split = split
        self._spiller = spiller or never()
        self._batches = batches
        self._extent = tracker.extent
        self._parts = self._extent.parts(batches)
        map_, self._end = begun(functions.map)
        self._functions = functions._replace(map=map_, combine=begun(functions.combine).call)
        self._tracker = tracker
        tracker.origin = self._origin
        self._note = note
        self._changes = ChangeDetector()
        self._uncombined = 0  # how many unfinished values the last sweep has left
        self._reading = False
        self._batch = Batch([], [], [], 0)
        self._rest: Iterator[Any] = iter([])
        self._keys: Iterator[Any] = iter([])  # the iterator that C code takes keys from

    def run(self) -> HeldPairs:
        """Map everything, and combine if there is a combiner. Returns the groups.

        Raises:
            NotPlain: the split must be mapped again, with care.
            Stopped: user code raised, or returned something invalid.
            InputError: the split cannot be read.
        """
        if self._functions.combine is None:
            self._collect()
        else:
            self._collect_and_combine()
        return self.groups

    def _collect(self) -> None:
        pace = self._spiller.pace(RECORDS_AT_FIRST, RECORDS_PER_LOOK)
        pace_of_pairs = self._spiller.pace(PAIRS_AT_FIRST, PAIRS_PER_SWEEP)
        self._parts = self._extent.parts(self._batches, pace)
        yielding = Yielding(users_own(self._functions.map))
        while (batch := self._next_batch()) is not None:
            if yielding.seen:
                pairs = chain.from_iterable(self._results_of(batch))
                while self._group(islice(pairs, done := pace_of_pairs.now)):
                    if pace_of_pairs.look(done):
                        self._make_room()
            else:
                if yielding.watching or not self.plain or self._note is not None:
                    self._group(chain.from_iterable(yielding.watch(self._results_of(batch))))
                else:
                    self._group_each(batch)
                if pace.look(len(batch.values)):
                    self._make_room()
            self._check_all_mapped(batch)
        self._group_end(pace_of_pairs)

    def _collect_and_combine(self) -> None:
        pairs = chain.from_iterable(chain.from_iterable(self._results()))
        pace = self._spiller.pace(PAIRS_AT_FIRST, PAIRS_PER_SWEEP)
        pairs_since_sweep = 0
        while self._group(islice(pairs, done := pace.now)):
            pairs_since_sweep += done
            if self._sweep_if_due(pairs_since_sweep):
                pairs_since_sweep = 0
            if pace.look(done):
                self._make_room()
        self._group_end(pace)
        self._combine(1)

    def _group_end(self, pace: Pace) -> None:
        """Group the pairs that map gives after the last record. Raises as :meth:`run`."""
        self._batch = Batch([], [], [], 0)
        try:
            pairs = iter(self._end())
        except BaseException as error:
            raise self._stopped(error, NO_PAIR) from error
        while self._group(islice(pairs, done := pace.now)):
            if pace.look(done):
                self._make_room()
        self._changes.check()

    def _make_room(self) -> None:
        """Spill. The time counts for no record: else the rest of the split would be given back."""
        self._functions = forgetful(self._functions, is_short=True)
        with self._extent.paused():
            self._spill()

    def _spill(self) -> None:
        """Write the groups to disk, unless combining makes enough room. Values that map can still
        change stay in memory if that is possible."""
        unfinished, can_stay = take_from_groups(self.groups)
        if not can_stay:
            self._put_back(unfinished)
        combines = self._functions.combine is not None
        if combines:
            self._combine(1)
        if not (can_stay and combines and self._spiller.gauge.is_eased()):
            self._spiller.spill(self.groups, plain=not self.groups.irregular)
        if can_stay:
            self._put_back(unfinished)
        else:
            self._changes.watch(unfinished.values)

    def _put_back(self, pairs: Pairs) -> None:
        for key, value in zip(pairs.keys, pairs.values, strict=True):
            self.groups[key].append(value)

    # ------------------------------------------------------------------ the inner loop

    def _group_each(self, batch: Batch) -> None:
        """Map the records of a batch, and group their pairs."""
        groups, map_ = self.groups, self._functions.map
        records = zip(batch.keys, self._rest, strict=False)  # some can be given back meanwhile
        pair = NO_PAIR
        try:
            if compiled is None:
                for number, record in records:
                    for pair in map_(number, record):
                        key, value = pair + ()  # noqa: RUF005  see above
                        groups[key].append(value)
            else:
                append_pairs = compiled.append_pairs
                for number, record in records:
                    pairs = map_(number, record)
                    if (done := append_pairs(groups, pairs)) is not None:
                        for pair in islice(pairs, done, None):
                            key, value = pair + ()  # noqa: RUF005
                            groups[key].append(value)
        except BaseException as error:
            if is_other_pair(pair):
                raise NotPlain from error
            raise self._stopped(error, pair) from error

    def _group(self, pairs: Iterator[Any]) -> bool:
        """Group the pairs. Returns whether there were any."""
        groups = self.groups
        pair = NO_PAIR
        done: int | tuple[Any, ...] = ()
        try:
            if compiled is not None:
                done = compiled.append_from(groups, pairs)
            pairs = chain(() if isinstance(done, int) else done, pairs)
            for pair in pairs:
                key, value = pair + ()  # noqa: RUF005  see above
                groups[key].append(value)
        except BaseException as error:
            if self._reading or isinstance(error, Stopped):
                raise
            if is_other_pair(pair):  # the loop ended at this pair
                return self._group_slowly(chain((pair,), pairs))
            raise self._stopped(error, pair) from error
        return pair is not NO_PAIR or (isinstance(done, int) and done > 0)

    def _group_slowly(self, pairs: Iterable[Any]) -> bool:
        """The same for pairs that are lists, or tuples of an unusual class."""
        self.plain = False
        pair = NO_PAIR
        try:
            for pair in pairs:
                if not isinstance(pair, tuple | list):
                    raise BadPairError(_no_pair(pair))
                key, value = pair
                self.groups[key].append(value)
        except BaseException as error:
            if self._reading or isinstance(error, Stopped):
                raise
            raise self._stopped(error, pair) from error
        return True

    def _next_batch(self) -> Batch | None:
        """Start the next records, which ``_rest`` yields from now on."""
        if self._note is not None:
            self._note("", -1, "", "")
        self._reading = True
        part = next(self._parts, None)
        self._reading = False
        values = iter([]) if part is None else iter(part.batch.values)
        left = Remainder(values)
        if part is None or not self._extent.enter(part, left):
            self._extent.close()
            return None
        if self.records:
            self._functions = forgetful(self._functions)
        batch = part.batch
        self._batch, self._rest = batch, values
        name = lambda at: name_of(self._split, batch, at, at_once=True)  # noqa: E731
        stretch = (self.records, len(batch.values), left, name, self.bytes_in, batch.bytes_in)
        self._tracker.enter(Stretch(*stretch))
        return batch

    def _results(self) -> Iterator[Iterator[Any]]:
        """Yield for each batch the results of map for its records."""
        while (batch := self._next_batch()) is not None:
            yield self._results_of(batch)
            self._check_all_mapped(batch)

    def _results_of(self, batch: Batch) -> Iterator[Any]:
        # One key more than values, so that only the end of the values can end the loop.
        self._keys = keys = iter(
            range(batch.keys.start, batch.keys.stop + 1)
            if isinstance(batch.keys, range)
            else [*batch.keys, None]
        )
        values = self._rest
        noted = values if self._note is None else self._noting(batch, values, self._note)
        return map(self._functions.map, keys, noted)

    def _check_all_mapped(self, batch: Batch) -> None:
        """Count the batch's records. Raises Stopped if map itself has ended the loop over them."""
        given_back, self.bytes_in = self._extent.leave()
        if length_hint(self._keys) > given_back:
            raise self._stop(MapError, _ENDS_A_LOOP, StopIteration())
        self.records += len(batch.values) - given_back

    def _noting(self, batch: Batch, values: Iterator[Any], note: TakeNote) -> Iterator[Any]:
        for position, value in zip(batch.positions, values, strict=False):
            note_record(note, position, self._name(), value)
            yield value

    # ------------------------------------------------------------------ combining

    def _sweep_if_due(self, new_pairs: int) -> bool:
        """Combine long lists if enough pairs have come. Returns whether it was time."""
        if new_pairs < max(PAIRS_PER_SWEEP, 4 * len(self.groups), self._uncombined):
            return False
        unfinished = take_from_groups(self.groups).pairs
        self._combine(VALUES_PER_KEY)
        self._put_back(unfinished)
        self._uncombined = len(unfinished)
        return True

    def _combine(self, length_max: int) -> None:
        """Combine lists that are longer than ``length_max``."""
        self._tracker.origin = nowhere  # the values are from several records
        self._combine_lists(length_max)
        self._tracker.origin = self._origin

    def _combine_lists(self, length_max: int) -> None:
        combine = self._functions.combine
        assert combine is not None
        key = None
        try:
            for key in self.groups.fold(combine, length_max):  # noqa: B007  for the message
                pass
        except BaseException as error:
            raise combine_stopped(key, error) from error

    # ------------------------------------------------------------------ errors

    def _stopped(self, error: BaseException, pair: Any) -> Stopped:
        """The reason why the inner loop ended with ``error`` after ``pair``.

        A bad pair, or a pair with a bad key, always ends the loop. So if the last pair was good,
        the error was raised while the next was made: in the user's map.
        """
        if pair is not NO_PAIR and not (isinstance(pair, tuple | list) and len(pair) == 2):
            return self._stop(BadPairError, _no_pair(pair))
        if isinstance(error, BadKeyError):
            return self._stop(
                BadKeyError, f"the key {shown(pair[0])} cannot be used for grouping: {error}"
            )
        if pair is not NO_PAIR:
            try:
                hash(pair[0])
            except Exception as unhashable:  # noqa: BLE001  a user's __hash__ can raise anything
                # Keep the error if it shows the user's lines, or that the node lacks a package.
                is_kept = method_of(unhashable) or isinstance(unhashable, ImportError)
                told = unhashable if is_kept else None
                return self._stop(BadKeyError, _no_key(pair[0], unhashable), told)
        if isinstance(error, StopIteration):
            return self._stop(MapError, _ENDS_A_LOOP, error)
        traceback = error.__traceback__
        given = _NOT_ITERABLE.match(str(error)) if isinstance(error, TypeError) else None
        if given and traceback is not None and traceback.tb_next is None:
            return self._stop(BadPairError, _no_pairs(given[1], self._name()))
        method = method_of(error)
        return self._stop(MapError, original=error, about="" if method is None else f", {method}")

    def _stop(
        self,
        kind: type[MapReduceError],
        headline: str = "",
        original: BaseException | None = None,
        about: str = "",
    ) -> Stopped:
        """A Stopped for the last record taken."""
        spot = None
        if values := self._batch.values:
            position = self._position()
            record = shown(values[position])
            call = key_of(self._split, self._batch, position), values[position]
            spot = Spot("map", self._batch.positions[position], self._name(), record, call)
        return Stopped(kind, self._where() + about, headline, original, spot=spot)

    def _position(self) -> int:
        """The position of the last record taken, in its batch."""
        return max(0, self._extent.position())

    def _name(self) -> str:
        return name_of(self._split, self._batch, self._position())

    def _origin(self) -> Origin | None:
        batch = self._batch
        return origin_of(self._split, batch, self._position()) if batch.values else None

    def _where(self) -> str:
        batch = self._batch
        if not batch.values:
            return "in map"
        is_numbered = batch.unit if batch.path else isinstance(batch.keys, range)
        counted = " (counted from 0)" if is_numbered else ""
        return f"in map, at {self._name()}{counted}: {shown(batch.values[self._position()])}"


def combine_stopped(key: Any, error: BaseException) -> Stopped:
    """The combiner raised. Its values depend on how they came together, so no record is named."""
    where = f"key {shown(key)}"
    spot = Spot("combine", -1, where, "")
    return Stopped(CombineError, f"in combine, for {where}", original=error, spot=spot)


def note_record(note: TakeNote, position: int, where: str, value: Any) -> None:
    """Note that a record begins, first without its repr if user code makes that."""
    if type(value) not in (str, bytes):
        note("map", position, where, "")
    note("map", position, where, shown(value))


class Yielding:
    """Finds out whether a map function yields its pairs one by one, so that they need not all be in
    memory.

    That is so if it is a generator, or if a result for the first records has no length.
    """

    def __init__(self, function: Any) -> None:
        code = getattr(function, "__code__", None)
        self.seen = code is not None and bool(code.co_flags & CO_GENERATOR)
        self.watching = not self.seen

    def watch(self, results: Iterator[Any]) -> Iterator[Any]:
        """The same results, with a check of the first ones as they pass."""
        if not self.watching:
            return results
        self.watching = False
        return self._watched(results)

    def _watched(self, results: Iterator[Any]) -> Iterator[Any]:
        for result in results:
            self.seen = self.seen or not hasattr(result, "__len__")
            yield result


def is_other_pair(given: Any) -> bool:
    """Whether this is a pair to which ``()`` cannot be added."""
    if not isinstance(given, tuple | list) or len(given) != 2:
        return False
    try:
        _, _ = given + ()  # type: ignore[operator]  # noqa: RUF005  as in the loop
    except Exception:  # noqa: BLE001  a user's __add__ can raise anything
        return True
    return False


def _no_pair(given: Any) -> str:
    kind = type(given).__name__
    if isinstance(given, tuple | list):
        kind += f" and length {len(given)}"
    return (
        f"map returned {shown(given)}, of type {kind}, instead of a (key, value) pair; return a "
        "list of pairs, as in [(key, value)], or yield pairs"
    )


def _no_pairs(kind: str, name: str) -> str:
    if kind == "NoneType":
        return f"map returned None for {name}; did you forget return?"
    if kind in ("coroutine", "async_generator"):
        return (
            "map is an async function, which is not supported; pass a normal function that calls "
            "the async one with asyncio.run(…)"
        )
    return (
        f"map returned something of type {kind} for {name}, instead of a list of (key, value) "
        "pairs; for a single pair return [(key, value)], for none []"
    )


def _no_key(key: Any, error: Exception) -> str:
    kind: type = type(key)
    advice: dict[type, str] = {
        list: "use a tuple",
        set: "use a frozenset",
        dict: "use tuple(sorted(d.items()))",
    }
    instead = advice.get(kind, "use a str, a number or a tuple")
    return (
        f"the key {shown(key)}, of type {kind.__name__}, cannot be used for grouping: {error}; "
        f"{instead}"
    )


# ----------------------------------------------------------------------
# Writing the output of a map task: to a file, or into memory while it is small.
#
# Creating, moving and deleting a file takes longer than a small task.


class MapOutputWriter:
    """Writes segments one after another.

    Args:
        path: the path of the file.
        small: receives a small output instead of the file; its old content is deleted. None: there
            is always a file.

    Raises:
        OSError: the file cannot be created.
    """

    def __init__(self, path: Path, small: bytearray | None) -> None:
        self._path = path
        self._small = small
        self._file: BinaryIO | None = None
        if small is None:
            self._open()
        else:
            small.clear()

    def write(self, data: bytes) -> None:
        """Append a segment. Raises OSError."""
        if self._file is None:
            assert self._small is not None
            if len(self._small) + len(data) <= SMALL_BYTES_MAX:
                self._small += data
                return
            self._open().write(self._small)
            self._small.clear()
        assert self._file is not None
        self._file.write(data)

    def finish(self) -> Path | None:
        """Complete the file. Returns its path, or None if the output is small. Raises OSError."""
        if self._file is None:
            return None
        self._file.close()
        return self._path

    def close(self) -> None:
        """Close the file in any case. Harmless after :meth:`finish`."""
        if self._file is not None:
            self._file.close()

    def _open(self) -> BinaryIO:
        self._file = open(self._path, "wb")  # noqa: SIM115  closed by close()
        return self._file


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
