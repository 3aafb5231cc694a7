"""Leaves out the records and keys that fail, if the job allows it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from map_reduce.errors import (
    BadKeyError,
    BadPairError,
    BadRecordsError,
    InputChangedError,
    InputError,
)
from map_reduce.execution.batches import Batch, Unread
from map_reduce.execution.doubts import Doubts
from map_reduce.execution.failures import (
    Stopped,
    classify_own,
    sendable,
    shown,
)
from map_reduce.execution.faults import Fault
from map_reduce.execution.functions import (
    LoadedFunctions,
)
from map_reduce.execution.map.mapper import (
    NO_PAIR,
    PAIRS_AT_FIRST,
    PAIRS_PER_SWEEP,
    MapSide,
    combine_stopped,
    note_record,
)
from map_reduce.execution.map.replay_buffer import snapshot
from map_reduce.execution.map.sort_sample import compare
from map_reduce.execution.progress import TakeNote, Tracker
from map_reduce.execution.reduce.output import ResultWriter
from map_reduce.execution.reduce.reducer import ReduceSide, note_key, position_of
from map_reduce.execution.shuffle.keys import Groups, are_plain, form_of
from map_reduce.execution.shuffle.memory import Gauge
from map_reduce.execution.shuffle.serialization import (
    SCALARS,
    pickles,
    read_iterator,
    told_of_unpicklable,
)
from map_reduce.execution.shuffle.spill import Spiller
from map_reduce.messages.splits import Split
from map_reduce.messages.tally import BAD_RECORDS_KEPT_MAX, BadRecord, Skipping, Suspect, Tally
from map_reduce.readers.lines import Undecodable

NAMED_MAX = 5


class Guard:
    """Decides and notes what one attempt leaves out.

    Args:
        skipping: the rules in the attempt's order.
        counted: the counters of user code.
        pickling: whether to check that all results of user code pickle.
    """

    def __init__(self, skipping: Skipping, counted: dict[str, int], *, pickling: bool) -> None:
        self.pickling = pickling
        self.doubts = Doubts(skipping)
        self._left = skipping.left
        self._known = {(known.phase, known.position): known for known in skipping.known}
        self._counted = counted
        self._skipped = {"map": 0, "reduce": 0}
        self._kept: list[BadRecord] = []

    def known(self, phase: str, position: int) -> Suspect | None:
        """What earlier attempts have shown about this record or key."""
        return self._known.get((phase, position))

    def leave_out(self, phase: str, bad: BadRecord) -> None:
        """Note that a record ("map") or key ("reduce") is not in the result.

        Raises:
            Stopped: the job does not allow this many.
        """
        self._skipped[phase] += 1
        if len(self._kept) < BAD_RECORDS_KEPT_MAX:
            self._kept.append(bad)
        if 0 <= self._left < sum(self._skipped.values()):
            named = "".join(
                f"\n  {bad.where}{': ' if bad.record else ''}{bad.record}: {bad.error}"
                for bad in self._kept[:NAMED_MAX]
            )
            raise Stopped(
                BadRecordsError,
                "",
                "too many records and keys failed: there are more than on_bad_record allows. "
                f"Those of this task:{named}",
            )

    def failed(self, phase: str, record: int | str, stopped: Stopped) -> None:
        """Leave out a record or key that has failed, or raise the error if that would not help."""
        if stopped.is_out_of_memory or stopped.is_about_the_job:
            raise stopped
        if self.doubts.is_bad((phase, record), stopped.fault, stopped):
            self.leave_out(phase, stopped.bad_record())

    def is_bad_file(self, path: str, error: InputError) -> bool:
        """Whether a file that cannot be read here counts as a bad record."""
        is_stale = isinstance(error, InputChangedError)  # perhaps only this node's copy
        fault = Fault.RESOURCE if is_stale else classify_own(error)
        return self.doubts.is_bad(("file", path), fault, error)

    def counts(self) -> dict[str, int]:
        """A copy of the counters, for :meth:`uncount`."""
        return dict(self._counted)

    def uncount(self, before: dict[str, int]) -> None:
        """Restore the counters to an earlier copy."""
        self._counted.clear()
        self._counted.update(before)

    def tally(self, counters: tuple[tuple[str, int], ...]) -> Tally:
        return Tally(counters, self._skipped["map"], self._skipped["reduce"], tuple(self._kept))


class GuardedMapSide(MapSide):
    """Maps record by record."""

    def __init__(
        self,
        split: Split,
        batches: Iterator[Batch],
        functions: LoadedFunctions,
        tracker: Tracker,
        note: TakeNote | None,
        spiller: Spiller,
        guard: Guard,
    ) -> None:
        super().__init__(split, batches, functions, tracker, note, spiller)
        self._guard = guard

    def run(self) -> Groups:
        """Map all records that can be mapped, and combine if there is a combiner.

        Raises:
            Stopped: there was an error that may pass, or too much would be left out.
            InputError: the split cannot be read.
        """
        combines = self._functions.combine is not None
        pairs_since_sweep = pairs_since_look = 0
        pace = self._spiller.pace(PAIRS_AT_FIRST, PAIRS_PER_SWEEP)
        while (batch := self._next_batch()) is not None:
            for position, key, value in zip(batch.positions, batch.keys, self._rest, strict=False):
                pairs = self._grouped(position, key, value)
                pairs_since_sweep += pairs
                pairs_since_look += pairs
                if combines and self._sweep_if_due(pairs_since_sweep):
                    pairs_since_sweep = 0
                if pairs_since_look >= pace.now:
                    if pace.look(pairs_since_look):
                        self._make_room()
                    pairs_since_look = 0
            self._check_all_mapped(batch)
        self._group_end(pace)
        if combines:
            self._combine(1)
        return self.groups

    def _grouped(self, position: int, key: Any, value: Any) -> int:
        """Map a record and group its pairs. Returns how many there are; 0 if it is left out."""
        guard = self._guard
        if (known := guard.known("map", position)) is not None:
            guard.leave_out("map", known.bad)
            return 0
        if type(value) is Undecodable or type(value) is Unread:
            record = shown(value.data) if type(value) is Undecodable else ""
            guard.leave_out("map", BadRecord(self._name(), record, value.reason))
            return 0
        if self._note is not None:
            note_record(self._note, position, self._name(), value)
        counted = guard.counts()
        pair = NO_PAIR
        try:
            pairs = snapshot(iter(self._functions.map(key, value)))
            for pair in pairs:
                self._check(pair)
            lists = self._lists_of([pair[0] for pair in pairs])
        except BaseException as error:  # noqa: BLE001  the guard raises it or notes it
            stopped = error if isinstance(error, Stopped) else self._stopped(error, pair)
            guard.uncount(counted)
            # Positions shift on a node that cannot read an earlier file of the split.
            guard.failed("map", self._name() if self._batch.path else position, stopped)
            return 0
        finally:
            if self._note is not None:
                self._note("", -1, "", "")
        for values, (_, of_pair) in zip(lists, pairs, strict=True):
            values.append(of_pair)
        return len(pairs)

    def _lists_of(self, keys: list[Any]) -> list[list[Any]]:
        """The lists for the values of these keys. If a key cannot be compared, its record is left
        out, and the record's new keys are removed again, which needs no comparison."""
        groups = self.groups
        before = len(groups), len(groups.irregular)
        try:
            return [groups[key] for key in keys]
        except BaseException:
            for held, known in zip((groups, groups.irregular), before, strict=True):
                while len(held) > known:
                    held.popitem()
            raise

    def _check(self, pair: Any) -> None:
        """Raise an error if this is no pair, or its key is unusable."""
        if not isinstance(pair, tuple | list) or len(pair) != 2:
            raise BadPairError
        key, value = pair
        hash(key)
        form_of(key)
        if self._functions.sorts:
            compare(key)
        if self._guard.pickling:
            if type(key) not in SCALARS and (why := pickles(key)):
                raise self._stop(BadKeyError, told_of_unpicklable(key, "key", why))
            if type(value) not in SCALARS and (why := pickles(value)):
                raise self._stop(BadPairError, told_of_unpicklable(value, "value", why))

    def _combine_lists(self, length_max: int) -> None:
        combine = self._functions.combine
        assert combine is not None
        for key, values in self.groups.items():
            if len(values) <= length_max:
                continue
            try:
                combined = combine(key, values[:])
            except BaseException as error:
                stopped = combine_stopped(key, error)
                if stopped.is_out_of_memory or stopped.is_about_the_job:
                    raise stopped from error
            else:
                values[:] = [combined]


class GuardedReduceSide(ReduceSide):
    """Reduces key by key."""

    def __init__(
        self,
        functions: LoadedFunctions,
        tracker: Tracker,
        note: TakeNote | None,
        results: ResultWriter,
        gauge: Gauge,
        folder: Path,
        guard: Guard,
    ) -> None:
        super().__init__(functions, tracker, note, results, gauge, folder)
        self._guard = guard

    def _reduce_some(
        self, keys: list[Any], lists: list[list[Any]], bytes_before: int, bytes_to: int
    ) -> None:
        taken = iter(keys)
        self._enter(keys, taken, bytes_before, bytes_to)
        for at, key in enumerate(taken):
            self._reduce_one(keys, at, key, lists)

    def _reduce_one(self, keys: list[Any], at: int, key: Any, lists: list[list[Any]]) -> None:
        guard = self._guard
        known = guard.known("reduce", position_of(key))
        if known is not None and _is_about(known, key):
            guard.leave_out("reduce", known.bad)
            return
        if self._note is not None:
            note_key(self._note, self.keys + at, key)
        counted = guard.counts()
        try:
            result = read_iterator(self._functions.reduce(key, lists[at]))
            if guard.pickling and type(result) not in SCALARS and (why := pickles(result)):
                kind = type(result).__name__
                raise self._stop(keys, at, f"the result, a {kind}, cannot be pickled: {why}")
        except BaseException as error:  # noqa: BLE001  the guard raises it or notes it
            stopped = error if isinstance(error, Stopped) else None
            stopped = stopped or self._stop(keys, at, original=error, lists=lists)
            guard.uncount(counted)
            guard.failed("reduce", position_of(key), stopped)
        else:
            self.results.keys.append(key)
            self.results.values.append(result)
        finally:
            if self._note is not None:
                self._note("", -1, "", "")


def _is_about(known: Suspect, key: Any) -> bool:
    """Whether this is the same key, and not another with the same hash. Checked only if the key's
    text is the same in every process."""
    where = known.bad.where
    return not are_plain([key]) or where == sendable(f"key {shown(key)}")
