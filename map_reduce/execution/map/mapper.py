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
- Special keys are handled only when a key is new (``execution/shuffle/keys.py``).
- The combiner runs between stretches of pairs, on lists that have grown long, and so rarely that
  its pass over all keys does not matter.
- Memory is also checked between stretches: of records, since each gives a list that is in memory
  anyway, or of pairs if map yields them or a combiner runs. Over the limit, the groups go to disk
  as a run (``execution/shuffle/spill.py``), and grouping starts again with none.
- Values that map can still change are neither combined nor spilled (``unfinished.py``).
- The current record is determined only after an error.

Two silent errors are prevented. A StopIteration that escapes from the user's map would look like
the end of the input. And ``key, value = pair`` would accept a str of two characters, or a set or
dict of two items. ``pair + ()`` is the pair itself for a tuple, and an error for these. That is
cheaper than checking the pair's type (10 instead of 26 ns, of 240 for a pair in all).

**The reduce side** groups the map outputs of some partitions. These are processed one after
another, each with its segments in the order of splits. So a key's values and its first spelling (1
rather than 1.0) are those of the sequential run, and the dict stays as small as possible. Keys need
no order. Groups that do not fit in memory go to disk (``execution/shuffle/spill.py``).

A key's hash is its position, by which another attempt finds it again: the order in which keys are
reduced depends on what had to go to disk.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from operator import length_hint
from typing import Any

from map_reduce.counters import Origin
from map_reduce.errors import (
    BadKeyError,
    BadPairError,
    CombineError,
    MapError,
    MapReduceError,
)
from map_reduce.execution.batches import Batch, key_of, name_of, origin_of
from map_reduce.execution.failures import Spot, Stopped, shown
from map_reduce.execution.functions import LoadedFunctions, begun
from map_reduce.execution.map.replay_buffer import forgetful, users_own
from map_reduce.execution.map.unfinished import ChangeDetector, take_from_groups
from map_reduce.execution.progress import Stretch, TakeNote, Tracker, nowhere
from map_reduce.execution.shuffle.keys import (
    Groups,
    method_of,
)
from map_reduce.execution.shuffle.memory import Pace
from map_reduce.execution.shuffle.pairs import Pairs
from map_reduce.execution.shuffle.spill import HeldPairs, Spiller, never
from map_reduce.execution.work_stealing import Remainder
from map_reduce.messages.splits import Split
from map_reduce.util.native import compiled

CO_GENERATOR = 0x20  # as in ``inspect``, which takes long to import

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
