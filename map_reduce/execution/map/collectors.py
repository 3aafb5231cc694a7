"""Runs common jobs faster: those that add up, that have different keys, or ready-made maps.

If the combiner, or without one the reducer, is ``reducers.sum`` or a user's ``return sum(values)``
(``shipping/functions.py``), pairs are not collected into lists: ``sums[key] += value`` gives the same
numbers in two thirds of the time, and needs memory for only one number a key. This is exact only
for ints. Sums of floats depend on how they are grouped, newer Pythons' ``sum`` corrects their
errors, and an object's own ``__radd__`` can return an int that is no sum. So if any value is not an
int, or a key or pair needs care, the split is mapped again in the ordinary way (``mapper.py``).
Tests compare both ways.

While keys are str, a table written in C calls map and adds up in a third of that time
(``execution/shuffle/spill.py``). A dict takes over at the first pair that the table does not accept.

``reducers.count`` always adds 1 for each pair.

Without a combiner, a job must give what ``sum`` gives for all values in their order. Sums of ints
can replace the ints only if all values of the partition are ints. Other numbers before them make a
difference: 1e16 + 1 + 1 is another float than 1e16 + 2. So do numbers after them: since Python 3.12
``sum`` corrects the errors of floats, unless the ints before them have exceeded 64 bits. Only the
reduce task sees all values. So a segment says that its ints were added up. If other numbers turn up
(``Sources.segments``), these map outputs are as good as lost, and a map task that runs ``again``
does not add.

If the reducer adds up, the sums of the map tasks are added up as well, without a list and a call
for each key. The partition must be known to have only ints, or a combiner must have added. A sum
can replace the values that it was made from. So if a segment has anything else, or memory runs
short, the ordinary way (:class:`PairReduceSide`) continues from there. If only the combiner adds
up, the sums are added in the same way, and reduce gets each key's total as its only value.

**Ready-made maps run on whole text** (:class:`ReadySide`), without a call for each line. If a job
only counts what ``map_reduce.maps`` finds in the lines of files, or adds up numbers there, the text
need not be divided into lines::

    in the ordinary way   bytes ─▶ lines ─▶ map ─▶ pairs ─▶ table
    here                  bytes ──────────────────────────▶ table       (``native/maps.c``)

``matches`` searches for a literal part of its pattern, and then looks only at the lines that have
it. If anything unusual comes, the split is mapped in the ordinary way: bytes that are not UTF-8, a
line without the field, a number with a sign.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain, islice, repeat
from typing import Any

from map_reduce.errors import BadKeyError
from map_reduce.execution.batches import Batch, is_numbered
from map_reduce.execution.failures import Stopped
from map_reduce.execution.functions import LoadedFunctions, Ones
from map_reduce.execution.map.mapper import NO_PAIR, MapSide, NotPlain, is_other_pair
from map_reduce.execution.map.unfinished import take_from_pairs
from map_reduce.execution.shuffle.keys import are_plain, form_of
from map_reduce.execution.shuffle.pairs import (
    SAMPLE,
    NotInOrder,
    Pairs,
    are_mostly_different,
)
from map_reduce.execution.shuffle.references import can_change, has_repeated_objects
from map_reduce.execution.shuffle.spill import HeldPairs
from map_reduce.execution.shuffle.tables import (
    KEYS_MOVED_MAX,
    GroupTable,
    PackedPairs,
    SumTable,
    moved,
)
from map_reduce.util.native import compiled

# ----------------------------------------------------------------------
# A shortcut for jobs that have mostly different keys.
#
# Without a combiner, a map task does not need to group its pairs. Finding each key in a dict that
# is too large for the processor's cache, and making a list for it, would take longer than
# everything else::
#
#     map task       map ─▶ keys, values ─▶ segments by the keys' hashes
#     reduce task    segments ─▶ groups, few enough for the cache ─▶ reduce
#
# While keys are str that repeat, a table written in C takes the pairs (``execution/shuffle/spill.py``). If they
# hardly repeat, or are ints, or the job sorts, pairs are stored as bytes, in the form that segments
# have. The reduce task sorts these bytes and creates the objects of a few keys at a time. A pair
# with a list that map still holds waits until map has released the list, or has ended.
#
# In a job that sorts, pairs do not need grouping before they are sorted (``execution/shuffle/partitions.py``)::
#
#     map task       map ─▶ keys, values ─▶ sort ─▶ segments by ranges of keys
#     reduce task    segments ─▶ keys, values ─▶ sort: a merge of runs ─▶ one for each key ─▶ reduce
#
# If memory runs short, either side writes its pairs to disk as a run, which is sorted if the job
# sorts. The reduce side merges its runs at the end (``execution/shuffle/spill.py``).
#
# A task changes to the ordinary way if keys need care, or repeat too often. Then the map side
# groups its pairs and continues with groups (``mapper.py``). If that fails, the split is mapped
# once more, to find the record to blame. The reduce side groups the segments that it holds and
# those that follow (``mapper.py``). Tests compare both ways.


PAIRS_AT_A_TIME = 1 << 10
"""How many pairs a table takes at a time if map yields them."""

TABLE_SAMPLE = 4
"""A table is judged when it has so many times ``SAMPLE`` keys."""

LOOK_AT_PAIRS_LATER = 4
"""After each look at how many keys are different, the next comes at this many times the pairs."""

LOOK_AT_TEXTS_LATER = 2
"""The same for texts that are held as bytes. All so far are moved if they repeat."""


def goes_by_pairs(functions: LoadedFunctions) -> bool:
    """Whether the map side can hold pairs instead of groups."""
    return functions.combine is None


def pair_side_of(functions: LoadedFunctions) -> type[PairSide]:
    """The class that is fastest for these functions."""
    return PairSide if compiled is None else TableSide


class PairSide(MapSide):
    """A MapSide that holds pairs until it is better to group them."""

    _look_at = SAMPLE
    """The number of pairs at which to look how many keys are different."""

    pairs: Pairs | None

    def run(self) -> HeldPairs:
        """Map everything. Returns groups or pairs; pairs are sorted if the job sorts. Raises as a
        MapSide does."""
        self.pairs = Pairs()
        self._collect()
        return self.groups if self.pairs is None else self._sorted(self.pairs)

    def _spill(self) -> None:
        pairs = self.pairs
        if pairs is None or self._sorted(pairs) is not pairs:
            del pairs  # its references would count as those of user code
            super()._spill()
            return
        unfinished, can_stay = take_from_pairs(pairs)
        self._spiller.spill(pairs)
        self._look_at = SAMPLE
        if can_stay:
            self.pairs = unfinished
        else:
            pairs.add(unfinished.keys, unfinished.values)
            self._spiller.spill(pairs)
            self._changes.watch(unfinished.values)

    def _sorted(self, pairs: Pairs) -> HeldPairs:
        """Sort the pairs if the job sorts. Returns groups if they cannot be sorted."""
        if not self._functions.sorts:
            return pairs
        try:
            pairs.sort()
        except NotInOrder:
            self._regroup(pairs)
            return self.groups
        return pairs

    def _regroup(self, pairs: Pairs) -> None:
        """Continue with groups. Raises NotPlain if a key cannot be used in a dict."""
        self.pairs, groups = None, self.groups
        try:
            for key, value in zip(pairs.keys, pairs.values, strict=True):
                groups[key].append(value)
        except MemoryError:
            raise
        except Exception as error:  # a user's __hash__ or __eq__ can raise anything
            raise NotPlain from error

    def _group_each(self, batch: Batch) -> None:
        """Map the records of a batch and keep their pairs."""
        if self.pairs is None:
            super()._group_each(batch)
            return
        map_ = self._functions.map
        keys: list[Any] = []
        values: list[Any] = []
        add_key, add_value = keys.append, values.append
        pair = NO_PAIR
        records = zip(batch.keys, self._rest, strict=False)
        try:
            if compiled is None:
                for number, record in records:
                    for pair in map_(number, record):
                        key, value = pair + ()  # noqa: RUF005  see calling.py
                        add_key(key)
                        add_value(value)
            else:
                part_pairs = compiled.part_pairs
                for number, record in records:
                    pairs = map_(number, record)
                    if (done := part_pairs(keys, values, pairs)) is not None:
                        for pair in islice(pairs, done, None):
                            key, value = pair + ()  # noqa: RUF005
                            add_key(key)
                            add_value(value)
        except BaseException as error:
            if is_other_pair(pair):
                raise NotPlain from error
            self._keep(keys, values)  # their keys come before this one
            raise self._stopped(error, pair) from error
        self._keep(keys, values)

    def _group(self, pairs: Iterator[Any]) -> bool:
        """Keep the pairs. Returns whether there were any."""
        if self.pairs is None:
            return super()._group(pairs)
        keys: list[Any] = []
        values: list[Any] = []
        add_key, add_value = keys.append, values.append
        pair = NO_PAIR
        try:
            if compiled is not None:
                done = compiled.part_from(keys, values, pairs)
                pairs = chain(() if isinstance(done, int) else done, pairs)
            for pair in pairs:
                key, value = pair + ()  # noqa: RUF005
                add_key(key)
                add_value(value)
        except BaseException as error:
            if self._reading or isinstance(error, Stopped):
                raise
            self._keep(keys, values)
            if is_other_pair(pair):
                if self.pairs is not None:
                    self._regroup(self.pairs)
                return self._group_slowly(chain((pair,), pairs))
            raise self._stopped(error, pair) from error
        self._keep(keys, values)
        return bool(keys)

    def _keep(self, keys: list[Any], values: list[Any]) -> None:
        """Add pairs. Raises NotPlain."""
        pairs = self.pairs
        assert pairs is not None
        if not pairs.add(keys, values):
            self._regroup(pairs)
        elif len(pairs) >= self._look_at:
            self._look_at = LOOK_AT_PAIRS_LATER * len(pairs)
            if not are_mostly_different(pairs.keys):
                self._regroup(pairs)


class TableSide(PairSide):
    """A PairSide that stores pairs in C as long as they are plain: in a table, or as bytes if keys
    are ints, hardly repeat, or the job sorts. Needs the compiled part."""

    _table: GroupTable | PackedPairs | None = None
    _has_texts = False
    """Whether a table of texts was judged: then pairs can move between tables and bytes."""

    _waiting: list[Any]
    """Pairs that follow those in the table. The first has a list that map can still change."""

    def run(self) -> HeldPairs:
        """Map everything. Returns a table, pairs or groups."""
        self._table = PackedPairs() if self._functions.sorts else GroupTable()
        self._waiting = []
        held = super().run()
        return held if self._table is None else self._table

    def _collect(self) -> None:
        super()._collect()
        if self._waiting:
            table, waiting = self._table, self._waiting
            if isinstance(table, PackedPairs) and not has_repeated_objects(waiting):
                del waiting[: table.add_final(waiting)]
            if waiting:
                self._leave_table()

    def _spill(self) -> None:
        table = self._table
        if isinstance(table, GroupTable) and can_change(table.segment().values):
            self._leave_table()
            table.clear()
        elif table is not None:
            spilled = len(table)
            self._spiller.spill(table)
            self._look_at = SAMPLE
            if len(self._waiting) <= spilled:
                return
            self._leave_table()
        super()._spill()

    def _leave_table(self, odd: Any = None) -> None:
        """Move the table's pairs and the waiting ones into lists, and continue with those.

        If the table is empty, and its first pair has an int as key, continue with packed pairs.

        Args:
            odd: the pair that the table did not accept.

        Raises:
            NotPlain: a waiting pair needs care.
        """
        table, self._table = self._table, None
        self._look_at = SAMPLE
        assert self.pairs is not None
        if table:
            self.pairs.take(table.segment())
        elif isinstance(table, GroupTable) and _is_pair(odd) and type(odd[0]) is int:
            self._table = PackedPairs()
            return
        waiting, self._waiting = self._waiting, []
        if not all(map(_is_pair, waiting)):
            raise NotPlain
        if waiting:
            self._keep(_keys_of(waiting), [value for _, value in waiting])

    def _look(self) -> None:
        """Decide from the pairs in memory whether to hold them otherwise. Raises NotPlain."""
        table = self._table
        if table is None or len(table) < self._look_at:
            return
        if isinstance(table, GroupTable):
            if len(table) >= TABLE_SAMPLE * self._look_at:
                self._hold_texts(table.packed() or table)
        elif self._has_texts:  # they can begin to repeat, as the ids of many sensors do
            self._hold_texts(table.tabled() or table)
        else:
            self._look_at = sys.maxsize
            if table.are_better_grouped():
                self._leave_table()
                if self.pairs is not None:
                    self._regroup(self.pairs)

    def _hold_texts(self, table: GroupTable | PackedPairs) -> None:
        """Continue with these pairs. A table stays until it is spilled."""
        self._table, self._has_texts = table, True
        is_packed = isinstance(table, PackedPairs)
        self._look_at = LOOK_AT_TEXTS_LATER * len(table) if is_packed else sys.maxsize

    def _group_each(self, batch: Batch) -> None:
        """Map the records of a batch and take their pairs."""
        if self._table is None:
            super()._group_each(batch)
            return
        if self._waiting:
            self._group(chain.from_iterable(self._results_of(batch)))
            return
        map_, add = self._functions.map, self._table.add
        keys = iter(batch.keys)
        left: Iterator[Any] | None = None
        try:
            for number, record in zip(keys, self._rest, strict=False):
                pairs = map_(number, record)
                if (done := add(pairs)) is not None:
                    left = islice(pairs, done, None)
                    odd = pairs[done] if type(pairs) is list and pairs else None
                    break
        except BaseException as error:
            raise self._stopped(error, NO_PAIR) from error
        if left is None:
            self._look()
            return
        if not _is_waiting(self._table):
            self._leave_table(odd)
        rest = self._results_of(batch._replace(keys=[*keys]))
        self._group(chain(left, chain.from_iterable(rest)))

    def _group(self, pairs: Iterator[Any]) -> bool:
        """Take the pairs. Returns whether there were any."""
        seen = False
        while self._table is not None:
            before = len(self._waiting)
            failed = None
            try:
                self._waiting.extend(islice(pairs, PAIRS_AT_A_TIME))
            except BaseException as error:
                if self._reading or isinstance(error, Stopped):
                    raise
                failed = error
            has_ended = len(self._waiting) == before
            if failed is not None:
                self._add_waiting()
                if not (all(map(_is_pair, self._waiting)) and are_plain(_keys_of(self._waiting))):
                    raise NotPlain from failed  # the ordinary way finds the record to blame
                raise self._stopped(failed, NO_PAIR) from failed
            self._add_waiting()
            if has_ended:
                return seen
            self._look()
            seen = True
        return super()._group(pairs) or seen

    def _add_waiting(self) -> None:
        """Add waiting pairs to the table, up to one that map can still change. Leave the table at
        a pair that it does not accept. Raises NotPlain."""
        while (table := self._table) is not None:
            del self._waiting[: table.add(self._waiting)]  # None: all
            if not self._waiting or _is_waiting(table):
                return
            self._leave_table(self._waiting[0])


def _is_waiting(table: GroupTable | PackedPairs) -> bool:
    return isinstance(table, PackedPairs) and table.is_waiting()


def _keys_of(pairs: list[Any]) -> list[Any]:
    return [key for key, _ in pairs]


def _is_pair(given: Any) -> bool:
    return type(given) is tuple and len(given) == 2


# ----------------------------------------------------------------------

LOOK_LATER = 2
"""The next look at new keys comes after this many times the batches, so most keys that need care
are found early."""

_INTS = frozenset((int, bool))


class NotSums(Exception):
    """The split must be mapped in the ordinary way."""


Sums = defaultdict[Any, int]
"""The sum of the values of each key."""


class SumSide(MapSide):
    """A MapSide that keeps one int for each key instead of a list."""

    sums: Sums
    _table: SumTable | None = None
    """Takes the pairs instead of ``sums``, as long as it can."""

    _aside: SumTable | None = None
    """The table that was used before ``sums``, until they are joined."""

    _judged = 0
    """How many of the first keys are known to need no care."""

    _counts = False
    """Whether each pair counts as 1, whatever its value."""

    _stretches, _look_at = 0, 1
    """Batches so far, or stretches of pairs if map yields them; at how many to look at the keys."""

    def run_sums(self) -> HeldPairs:
        """Map everything and add up. Returns one int for each key.

        Raises:
            NotSums: this split has other values, or keys that need care.
            Stopped: user code raised, or returned something invalid.
            InputError: the split cannot be read.
        """
        self.sums = defaultdict(int)
        if isinstance(self._functions.map, Ones):
            self._functions = self._functions._replace(map=self._functions.map.map)
            self._counts = True
        if compiled is not None and not self._functions.sorts:
            self._table = SumTable(counts=self._counts)
        self._collect()
        self._look()
        return self.sums if self._table is None else self._table

    def _spill(self) -> None:
        self._look()
        held = self.sums if self._table is None else self._table
        self._spiller.spill(held, plain=True, listed=False)
        self._judged = 0

    def _put_aside(self) -> None:
        """Continue with ``sums``. :meth:`_bring_together` joins them with the table."""
        if self._table is not None:
            self._aside, self._table = self._table, None

    def _bring_together(self) -> None:
        """Put the table's sums before the later ones. Raises as a Spiller does."""
        table, self._aside = self._aside, None
        if table is None:
            return
        if len(table) > KEYS_MOVED_MAX:
            self._spiller.spill(table)
            return
        later, self.sums = self.sums, defaultdict(int, moved(table))
        for key, value in later.items():
            self.sums[key] += value

    def _glance(self) -> None:
        """Look at the keys if it is time."""
        self._bring_together()
        self._stretches += 1
        if self._stretches >= self._look_at:
            self._look()
            self._look_at = LOOK_LATER * self._stretches

    def _look(self) -> None:
        """Check the new keys. Raises NotSums if one needs care."""
        new = list(islice(self.sums, self._judged, None))
        self._judged = len(self.sums)
        if are_plain(new):
            return
        try:
            irregular = any(form_of(key) is not key for key in new)
        except BadKeyError as error:
            raise NotSums from error  # the ordinary way finds the record with this key
        if irregular:
            raise NotSums

    def _group_each(self, batch: Batch) -> None:
        """Map the records of a batch and add up."""
        if compiled is None:
            self._group(chain.from_iterable(self._results_of(batch)))
            return
        map_ = self._functions.map
        # Making a number for each line would take a fifteenth of the time of a search.
        keys, values = iter(batch.keys) if is_numbered(self._split) else repeat(0), self._rest
        try:
            left = None if self._table is None else self._table.add_mapped(map_, keys, values)
            if left is not None:
                self._put_aside()
                before, last, at = left
                self._add(chain(before, islice(last, at, None)))
            if self._table is None:
                sums, each = self.sums, 1 if self._counts else None
                add_pairs = compiled.add_pairs
                for number, record in zip(keys, values, strict=False):
                    pairs = map_(number, record)
                    if (done := add_pairs(sums, pairs, each)) is not None:
                        self._add(islice(pairs, done, None))
        except (Stopped, NotSums):
            raise
        except BaseException as error:
            raise self._stopped(error, NO_PAIR) from error
        self._glance()

    def _group(self, pairs: Iterator[Any]) -> bool:
        """Add up the pairs. Returns whether there were any."""
        done: int | tuple[Any, ...] = ()
        try:
            if self._table is not None:
                done = self._table.add_from(pairs)
                if not isinstance(done, int):
                    self._put_aside()
            elif compiled is not None:
                done = compiled.add_from(self.sums, pairs, 1 if self._counts else None)
        except BaseException as error:
            if self._reading or isinstance(error, Stopped | NotSums):
                raise
            raise self._stopped(error, NO_PAIR) from error
        seen = self._add(pairs if isinstance(done, int) else chain(done, pairs))
        self._glance()
        return seen or (isinstance(done, int) and done > 0)

    def _add(self, pairs: Iterable[Any]) -> bool:
        """Add up pairs of any form. Returns whether there were any."""
        sums, ints = self.sums, _INTS
        pair = NO_PAIR
        try:
            if self._counts:
                for pair in pairs:
                    key, _ = pair + ()  # noqa: RUF005  see calling.py
                    sums[key] += 1
            else:
                for pair in pairs:
                    key, value = pair + ()  # noqa: RUF005
                    if type(value) not in ints:
                        raise NotSums
                    sums[key] += value
        except BaseException as error:
            if self._reading or isinstance(error, Stopped | NotSums):
                raise
            if is_other_pair(pair):
                raise NotSums from error
            raise self._stopped(error, pair) from error
        return pair is not NO_PAIR
