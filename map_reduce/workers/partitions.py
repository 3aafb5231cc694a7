"""Encodes a map task's groups or pairs as segments, by partition; ranges of keys can be partitions.

A partition's groups are one segment, or several if they are many: a reader holds one at a time, so
a segment has at most ``VALUES_MAX`` values and about ``PIECE_BYTES`` bytes. A key's values can be
cut, and then the key is in both segments.
"""

from __future__ import annotations

import signal
import threading
import time
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import accumulate, chain, compress, count, islice, pairwise, repeat, zip_longest
from operator import eq, itemgetter, ne
from typing import Any, Protocol

from map_reduce.counters import Begun, PerTask
from map_reduce.errors import BadKeyError, BadPairError
from map_reduce.messages.work import BOUNDS_BYTES_MAX, Sampled
from map_reduce.util.native import compiled, kinds_of
from map_reduce.util.ordering import (
    PLAIN,
    IncomparableError,
    Key,
    by_rank,
    in_order,
    less,
    ranks_of,
)
from map_reduce.workers.functions import LoadedFunctions, begun
from map_reduce.workers.keys import PRIMES, Groups, hashes_of, partitions_of
from map_reduce.workers.reading import Batch
from map_reduce.workers.segments import (
    Segment,
    at_a_time,
    dump_lists,
    encoded,
    load,
    pickles,
    told_of_unpicklable,
)
from map_reduce.workers.telling import Stopped, shown

# ----------------------------------------------------------------------
# Sorts keys, and chooses the ranges of keys that are a sorting job's partitions.
#
# In a job that sorts, a partition is a range of keys, not of hashes::
#
#     bounds            "f"          "m"          "t"
#     partitions   0     │     1      │     2      │     3
#     keys         … "e" │ "f" … "lz" │ "m" … "sz" │ "t" …
#
# The *bounds* come from a sample of the input that a worker maps before the job begins
# (:func:`sample_bounds`), and are part of the job's specification. They only decide how evenly
# the work is divided: any bounds give the same result. A map task sorts its keys and cuts them at
# the bounds. A reduce task gets its keys as several sorted runs, one after another, which
# Python's sort merges very quickly; then it reduces the keys in order. Partitions are in order,
# and so are their reduce tasks and the parts of the result.
#
# ``util/ordering.py`` defines the order. Keys that are not equal, but neither smaller nor larger than
# one another, are in the same range and stay in the order of the sequential run: a map task's
# sort is stable, and its keys come before those of later tasks.


SAMPLE_S_MAX = 1.0
"""After this time no more records of a sample are mapped, if there are any keys."""

MAPPING_S_MAX = 1.5
"""A record that is still being mapped after this time is interrupted, since a client waits."""

SAMPLE_PAIRS_MAX = 1 << 16
SAMPLE_RECORDS_MAX = 4096
"""For each input."""

PAIRS_OF_RECORD_MAX = 1 << 12


class Indexed(Protocol):
    """Something with a length and an index."""

    def __getitem__(self, at: int, /) -> Any: ...

    def __len__(self) -> int: ...


class RangePartitioner:
    """Chooses partitions by ranges of keys.

    Args:
        bounds: sorted keys; a key belongs to the partition after the last bound that is not larger.
    """

    def __init__(self, bounds: list[Any]) -> None:
        self._bounds = bounds

    @classmethod
    def loaded(cls, pickled: bytes) -> RangePartitioner:
        """Load the result of :func:`sample_bounds`; b"" means no bounds.

        Raises:
            FunctionError: a key does not unpickle in this process.
        """
        return cls(load(pickled, "keys of the job")[0] if pickled else [])

    @classmethod
    def cut(cls, ordered: list[Any], ranges: int) -> RangePartitioner:
        """``ranges`` ranges of about equally many of these sorted keys, some perhaps repeated."""
        firsts = [len(ordered) * cut // ranges for cut in range(1, ranges)] if ordered else []
        return cls([ordered[first] for first in firsts])

    def stretches(self, keys: Iterable[Any]) -> list[list[Any]]:
        """Sort keys and divide them by partition.

        Raises:
            Stopped: two keys have no order.
        """
        ordered = sorted_keys(keys)
        return [ordered[first:last] for first, last in pairwise(self.cuts(ordered))]

    def cuts(self, ordered: list[Any]) -> list[int]:
        """The positions in sorted keys where each partition begins, and where the last one ends.

        Raises:
            Stopped: a key and a bound have no order.
        """

        def ends(ranked: Key | None) -> list[int]:
            found = [0]
            for bound in self._bounds:
                rank = bound if ranked is None else ranked(bound)
                found.append(bisect_left(ordered, rank, found[-1], key=ranked))
            return [*found, len(ordered)]

        try:
            return by_rank(ends, ordered + self._bounds)
        except IncomparableError as error:
            raise Unsortable(error) from error

    def cuts_of_one_type(self, ordered: Indexed) -> list[int] | None:
        """Like :meth:`cuts`, for keys that are all str or all ints. Returns None if a bound has
        another type."""
        kind = type(ordered[0])
        if any(type(bound) is not kind for bound in self._bounds):
            return None
        found = [0]
        for bound in self._bounds:
            found.append(bisect_left(ordered, bound, found[-1]))
        return [*found, len(ordered)]


def sorted_keys(keys: Iterable[Any]) -> list[Any]:
    """Sort keys.

    Raises:
        Stopped: two of them have no order.
        Exception: whatever a class's own ``<`` raises.
    """
    try:
        return in_order(keys)
    except IncomparableError as error:
        raise Unsortable(error) from error


class Unsortable(Stopped):
    """Two keys have no order."""

    def __init__(self, error: IncomparableError, whence: str = "") -> None:
        self.error = error
        one, other = map(shown, error.values)
        super().__init__(
            BadKeyError,
            f"in sorting by keys{': ' if whence else ''}{whence}",
            f"the keys {one} and {other} cannot be sorted, which sort=True requires: "
            f"{error.reason}; return keys that can be compared, such as only strings, or tuples "
            "of the same types",
        )

    @property
    def keys(self) -> tuple[Any, Any]:
        return self.error.values

    def told_from(self, whence: str) -> Unsortable:
        """The same error, with the origin of the keys."""
        return Unsortable(self.error, whence)


# ---------------------------------------------------------------------- the sample


Begin = Callable[[int, Batch, int], object]
"""Called before a record is mapped, with the input's number, the batch and the place in it."""


def sample_bounds(
    inputs: Sequence[Iterator[Batch]],
    functions: LoadedFunctions,
    ranges: int,
    begin: Begin = lambda number, batch, at: None,
) -> Sampled:
    """Map some records of each input, and cut their keys into ranges of about equal weight.

    Records that cannot be mapped are left out: the job itself will report them.

    Raises:
        Stopped: two keys have no order.
        InputError: the records cannot be read.
    """
    with _time_limit(MAPPING_S_MAX) as limit:
        groups, origins = _mapped(inputs, functions.map, limit, begin)
    try:
        keys = in_order(groups)
    except IncomparableError as error:
        whence = " and ".join(
            f"{shown(key)} is from the record {shown(origins[id(key)])}" for key in error.values
        )
        raise Unsortable(error, whence) from error
    combines = functions.combine is not None
    weights = [1 if combines else len(groups[key]) for key in keys]
    bounds = _quantiles(keys, weights, ranges)
    try:
        while len(pickled := dump_lists(bounds)) > BOUNDS_BYTES_MAX:
            bounds = bounds[1::2]
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  the job will report keys that do not pickle
        return Sampled(b"", 0, limit.is_over)
    return Sampled(pickled, len(bounds), limit.is_over)


class _TimeIsOver(BaseException):
    """Raised in user code. Not an Exception, since user code catches those."""


class _TimeLimit:
    """A signal handler that raises only in user code, and otherwise notes that time is over."""

    is_over = False
    _is_kept = False

    def __call__(self, *_: object) -> None:
        self.is_over = True
        if self._is_kept:
            raise _TimeIsOver

    def keep(self, call: Callable[..., list[Any]], *arguments: Any) -> list[Any]:
        """Call a function and return its result. Raises _TimeIsOver."""
        self._is_kept = True
        try:
            return call(*arguments)
        finally:
            self._is_kept = False


@contextmanager
def _time_limit(limit_s: float) -> Iterator[_TimeLimit]:
    """Call the limit after this time, but never outside the main thread."""
    limit = _TimeLimit()
    if threading.current_thread() is not threading.main_thread():
        yield limit
        return
    before = signal.signal(signal.SIGALRM, limit)
    signal.setitimer(signal.ITIMER_REAL, limit_s)
    try:
        yield limit
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def _mapped(
    inputs: Sequence[Iterator[Batch]],
    map: Callable[[Any, Any], Any],
    limit: _TimeLimit,
    begin: Begin,
) -> tuple[Groups, dict[int, Any]]:
    """The keys of the records' pairs, each with one value for each pair; and for each key, by its
    identity, a record that gave it."""
    made = _SampledPairs(limit)
    tasks: dict[int, Begun] = {}  # one for each input
    may_give_late = isinstance(map, PerTask)
    end_s = time.monotonic() + SAMPLE_S_MAX
    try:
        for number, batch, at in _in_turn(inputs):
            is_enough = made.pairs or may_give_late
            if made.pairs >= SAMPLE_PAIRS_MAX or (is_enough and time.monotonic() > end_s):
                break
            if limit.is_over:
                break
            begin(number, batch, at)
            if number not in tasks:
                tasks[number] = begun(map)
            made.take(batch.values[at], tasks[number].call, batch.keys[at], batch.values[at])
        for task in tasks.values():
            if not limit.is_over:
                made.take("the last one", task.end)
    except _TimeIsOver:
        pass
    return made.groups, made.origins


def _in_turn(inputs: Sequence[Iterator[Batch]]) -> Iterator[tuple[int, Batch, int]]:
    """Yield a record of each input, then the next of each: input number, batch and place in it."""
    for records in zip_longest(*(_records(batches) for batches in inputs)):
        for number, record in enumerate(records):
            if record:
                yield number, *record


class _SampledPairs:
    """The pairs of a sample."""

    def __init__(self, limit: _TimeLimit) -> None:
        self.groups = Groups()
        self.origins: dict[int, Any] = {}
        self.pairs = 0
        self._limit = limit

    def take(self, record: Any, call: Callable[..., Any], *arguments: Any) -> None:
        """Add the pairs of a call for this record. Raises _TimeIsOver."""
        groups = self.groups
        try:
            for key in self._limit.keep(_keys, call, *arguments):
                known = len(groups)
                groups[key].append(None)
                self.pairs += 1
                if len(groups) > known:
                    self.origins[id(key)] = record
        except (MemoryError, OSError):
            raise
        except Exception:  # noqa: BLE001  the job will report it
            return


def _keys(call: Callable[..., Any], *arguments: Any) -> list[Any]:
    """The keys of a call's first pairs. All pairs are read first, because a record that raises is
    left out, and its other keys may not be comparable with the rest."""
    made = [key for key, _ in islice(call(*arguments), PAIRS_OF_RECORD_MAX)]
    for key in made:
        hash(key)
        compare(key)
    return made


def compare(key: Any) -> None:
    """Raise what the key's own ``<`` raises even for itself. If the key has no order, raise
    nothing: that is the job's fault, not the record's."""
    if type(key) not in PLAIN:
        with suppress(IncomparableError):
            less(key, key)


def _records(batches: Iterator[Batch]) -> Iterator[tuple[Batch, int]]:
    """The first records, each as its batch and its place there."""
    records = ((batch, at) for batch in batches for at in range(len(batch.values)))
    return islice(records, SAMPLE_RECORDS_MAX)


def _quantiles(keys: list[Any], weights: list[int], ranges: int) -> list[Any]:
    """The first keys of ranges of about equal weight.

    There are at most ``ranges`` - 1. A key with the weight of several ranges gets its own.
    """
    ends = list(accumulate(weights))
    if not ends:
        return []
    marks = Counter(bisect_left(ends, ends[-1] * cut / ranges) for cut in range(1, ranges))
    cuts = {at + 1 for at in marks} | {at for at, many in marks.items() if many > 1}
    return [keys[cut] for cut in sorted(cuts) if 0 < cut < len(keys)]


# ------------------------------------------------------------------ segments by partition


VALUES_MAX = 1 << 16
"""Values in a segment. Small ones need a hundred times as much room in memory as in the file."""


def written(
    groups: dict[Any, Any],
    partitions: int,
    *,
    plain: bool,
    listed: bool = True,
    level: int = 0,
    ranges: RangePartitioner | None = None,
) -> Iterator[tuple[int, bytes, int]]:
    """Yield (partition, segment, number of values) for partitions 0 … ``partitions`` - 1 in turn.

    Args:
        groups: for each key its list of values, or its only value if not ``listed``.
        plain: whether no key needs care (see ``keys.py``).
        level: how often the keys were already divided by their hashes.
        ranges: the ranges that decide a key's partition; None: its hash decides.

    Raises:
        Stopped: a key or a value does not pickle, or two keys have no order.
    """
    keys: list[list[Any]]
    held: list[list[Any]]
    held_of_all: Iterable[Any] = groups.values()
    if listed and sum(map(len, groups.values())) == len(groups):
        # One value each: take them out in the order in which their lists were made, which is their
        # order in memory. Taking them by partition would be slower.
        held_of_all, listed = chain.from_iterable(groups.values()), False
        if ranges is not None:
            groups = dict(zip(groups, held_of_all, strict=True))
    if ranges is not None:
        keys = ranges.stretches(groups)
        held = []
    else:
        keys = [[] for _ in range(partitions)]
        held = [[] for _ in range(partitions)]
        _deal_out(list(groups), list(held_of_all), plain, level, keys, held)
    for partition in range(len(keys)):
        if not keys[partition]:
            continue
        pieces = _pieces if listed else _single
        of_keys = held[partition] if held else list(map(groups.__getitem__, keys[partition]))
        for piece in pieces(keys[partition], of_keys):
            yield partition, _encoded(partition, *piece), len(piece[2])
        keys[partition] = []
        if held:
            held[partition] = []


def _deal_out(
    keys: list[Any],
    held: list[Any],
    plain: bool,
    level: int,
    hands_of_keys: list[list[Any]],
    hands_of_held: list[list[Any]],
) -> None:
    """Divide keys and values by partition. The arguments are those of :func:`written`."""
    if compiled is not None and plain:
        done = compiled.deal_out(keys, held, PRIMES[level], hands_of_keys, hands_of_held)
        if done is None:
            return
        keys, held = keys[done:], held[done:]
    homes = partitions_of(hashes_of(keys, plain), len(hands_of_keys), level)
    add_key, add_held = [[hand.append for hand in some] for some in (hands_of_keys, hands_of_held)]
    for home, key, values in zip(homes, keys, held, strict=True):
        add_key[home](key)
        add_held[home](values)


def written_as_they_came(pairs: Pairs, partitions: int) -> Iterator[tuple[int, bytes, int]]:
    """The same for pairs that are not grouped: a key is in a segment once for each value."""
    keys: list[list[Any]] = [[] for _ in range(partitions)]
    values: list[list[Any]] = [[] for _ in range(partitions)]
    _deal_out(pairs.keys, pairs.values, True, 0, keys, values)
    pairs.clear()
    for partition in range(partitions):
        yield from encoded_pieces(partition, _single(keys[partition], values[partition]))
        keys[partition] = values[partition] = []


def written_in_order(pairs: Pairs, ranges: RangePartitioner) -> Iterator[tuple[int, bytes, int]]:
    """The same for sorted pairs. They are not grouped either: their reader sorts them again."""
    cuts = ranges.cuts(pairs.keys)
    for partition, (first, last) in enumerate(pairwise(cuts)):
        pieces = _single(pairs.keys[first:last], pairs.values[first:last])
        yield from encoded_pieces(partition, pieces)


def encoded_in_order(
    partition: int, chunks: Iterable[tuple[list[Any], list[Any]]]
) -> Iterator[tuple[int, bytes]]:
    """Yield segments of sorted keys and values, each with the partition."""
    for keys, values in chunks:
        for some, _, of_some in _single(keys, values):
            yield partition, _encoded(partition, *grouped(some), of_some)


_Piece = tuple[list[Any], list[int], list[Any]]
"""Keys, the number of values of each, and all these values."""


def _single(keys: list[Any], values: list[Any]) -> Iterator[_Piece]:
    """Pieces of pairs: each key has one value."""
    first = 0
    while first < len(keys):
        most = min(at_a_time(values, first, VALUES_MAX), at_a_time(keys, first, VALUES_MAX))
        whole = most == len(keys)
        cut = slice(first, first + most)
        yield keys if whole else keys[cut], [1] * most, values if whole else values[cut]
        first += most


def _pieces(keys: list[Any], held: list[list[Any]]) -> Iterator[_Piece]:
    counts = list(map(len, held))
    ends = list(accumulate(counts))
    first = 0
    while first < len(keys):
        before = ends[first - 1] if first else 0
        last = max(first + 1, bisect_right(ends, before + VALUES_MAX, first))
        some = held[first:last]
        values = some[0] if len(some) == 1 else _joined(some)
        most = at_a_time(values, 0, VALUES_MAX)
        most_keys = at_a_time(keys, first, last - first)
        if most_keys < last - first:
            most = min(most, most_keys)
        if len(values) <= most:
            whole = first == 0 and last == len(keys)
            cut = slice(first, last)
            yield (
                keys if whole else keys[cut],
                counts if whole else counts[cut],
                values,
            )
        else:
            yield from _cut(keys[first:last], counts[first:last], values, most)
        first = last


def pieces_of(keys: list[Any], counts: list[int], values: list[Any]) -> Iterator[_Piece]:
    """Pieces of groups whose values are already in one list."""
    most = at_a_time(values, 0, VALUES_MAX)
    most_keys = at_a_time(keys, 0, len(keys))
    if most_keys < len(keys):
        most = min(most, most_keys)
    if len(values) <= most:
        yield keys, counts, values
    else:
        yield from _cut(keys, counts, values, most)


def encoded_pieces(partition: int, pieces: Iterable[_Piece]) -> Iterator[tuple[int, bytes, int]]:
    """Encode pieces as segments, as :func:`written` does."""
    for piece in pieces:
        yield partition, _encoded(partition, *piece), len(piece[2])


def _joined(lists: list[list[Any]]) -> list[Any]:
    joined = None if compiled is None else compiled.joined(lists)
    return list(chain.from_iterable(lists)) if joined is None else joined


def _cut(keys: list[Any], counts: list[int], values: list[Any], most: int) -> Iterator[_Piece]:
    """Pieces with at most ``most`` values each."""
    ends = list(accumulate(counts))
    first, start = 0, 0
    while start < len(values):
        end = min(len(values), start + most)
        last = bisect_left(ends, end)  # the key of the last value
        some = counts[first : last + 1]
        some[0] = ends[first] - start
        some[-1] -= ends[last] - end
        yield keys[first : last + 1], some, values[start:end]
        first = last + (ends[last] == end)
        start = end


def _encoded(partition: int, keys: list[Any], counts: list[int], values: list[Any]) -> bytes:
    try:
        return encoded(partition, keys, counts, values)
    except MemoryError:
        raise
    except Exception as error:  # a user's __reduce__ can raise anything
        raise _unpicklable(keys, counts, values, error) from error


def _unpicklable(
    keys: list[Any], counts: list[int], values: list[Any], error: Exception
) -> Stopped:
    rest = iter(values)
    for key, its_count in zip(keys, counts, strict=True):
        if why := pickles(key):
            return Stopped(
                BadKeyError,
                f"from map, the key {shown(key)}",
                told_of_unpicklable(key, "key", why),
                unpicklable=True,
            )
        for _ in range(its_count):
            value = next(rest)
            if why := pickles(value):
                return Stopped(
                    BadPairError,
                    f"from map, the value {shown(value)} of key {shown(key)}",
                    told_of_unpicklable(value, "value", why),
                    unpicklable=True,
                )
    return Stopped(BadPairError, "from map", f"its output cannot be pickled: {error}")


# ----------------------------------------------------------------------
# Sorting pairs by their keys, without a dict.
#
# A job that sorts has mostly different keys. Grouping them first, with a list and a dict entry for
# each, would be most of the work. Sorting alone is enough, because equal keys become neighbours::
#
#     keys     "b"  "a"  "c"  "a"            "a"  "a"  "b"  "c"
#     values    1    2    3    4     sort     2    4    1    3
#                                             └── one ──┘
#
# This requires that the order treats exactly those keys as equal that a dict treats as equal. So it
# is done only for keys of a few types (:func:`are_in_one_order`): keys that need no care, have the
# same hash in every process, and are ordered by their own ``<`` (``util/ordering.py``). The sort is
# stable. So a key's values stay in the order in which they came, and of equal keys (``1``,
# ``True``, ``1.0``) the first is kept, as in ``keys.py``. Tests compare both ways.
#
# The positions are sorted by the keys, and then keys and values are picked in this order. That is
# faster than sorting pairs, and creates no objects for the garbage collector. But positions need 52
# bytes a pair, and the pairs themselves 24. So if there are many pairs, keys and values are sorted
# separately, both by the keys.


_KINDS = frozenset((str, bytes, int, bool, float, tuple))

PICKED_MAX = 1 << 18
"""With more pairs, the positions would need too much memory."""

SAMPLE = 1 << 12

KEYS_SHARE_MIN = 0.5
"""If the share of different keys is smaller, a dict groups the pairs faster."""


class NotInOrder(Exception):
    """Keys cannot be compared, at least not directly."""


class Pairs:
    """Pairs in two lists: ``values[i]`` belongs to ``keys[i]``."""

    __slots__ = ("keys", "values")

    def __init__(self) -> None:
        self.keys: list[Any] = []
        self.values: list[Any] = []

    def __len__(self) -> int:
        return len(self.keys)

    def add(self, keys: list[Any], values: list[Any]) -> bool:
        """Add pairs. Returns False if pairs with these keys must not be sorted."""
        self.keys += keys
        self.values += values
        return are_in_one_order(keys)

    def take(self, segment: Segment) -> bool:
        """Add a segment's pairs. Returns the same as :meth:`add`."""
        keys, counts, values = segment.lists
        if counts is not None:
            keys = list(chain.from_iterable(map(repeat, keys, counts)))
        return self.add(keys, values)

    def sort(self) -> None:
        """Sort by keys. Pairs with equal keys stay in the order in which they came.

        Raises:
            NotInOrder: some keys cannot be compared. Nothing is changed.
        """
        keys = self.keys
        try:
            if len(keys) > PICKED_MAX:
                ordered = sorted(keys)
                self.values.sort(key=partial(next, iter(keys)))
                self.keys = ordered
                return
            if compiled is not None and compiled.sort_pairs(keys, self.values):
                return
            order = sorted(range(len(keys)), key=keys.__getitem__)
        except TypeError as error:
            raise NotInOrder from error
        if len(order) > 1:  # for one position, itemgetter would return the item itself
            pick = itemgetter(*order)
            self.keys, self.values = list(pick(keys)), list(pick(self.values))

    def clear(self) -> None:
        """Free the pairs."""
        self.keys, self.values = [], []


def are_in_one_order(keys: list[Any]) -> bool:
    """Whether these keys need no care, and any that are neither smaller nor larger are equal.

    Keys for which this is True can still fail to compare, which the sort finds out. It can be False
    for keys that would be fine.
    """
    kinds = kinds_of(keys)
    if len(kinds) <= 1 and kinds <= PLAIN:
        return True
    return kinds <= _KINDS and ranks_of(keys) is None


def are_mostly_different(keys: Indexed) -> bool:
    """Estimate from a sample whether most keys are different, so that a dict does not help.

    In a sample, that share of the repeated keys meets an equal one. Its distances vary, or else it
    could miss keys that come in turn.
    """
    step = max(1, len(keys) // SAMPLE)
    sample = [keys[at + hash((at,)) % step] for at in range(0, len(keys) - step + 1, step)]
    twice = len(sample) - len(set(sample))
    return twice * len(keys) <= (1 - KEYS_SHARE_MIN) * len(sample) ** 2


def grouped(keys: list[Any]) -> tuple[list[Any], list[int]]:
    """The different keys among sorted ``keys``, and how often each occurs."""
    if not any(map(eq, keys, islice(keys, 1, None))):
        return keys, [1] * len(keys)
    firsts = [0, *compress(count(1), map(ne, keys, islice(keys, 1, None)))]
    counts = [last - first for first, last in pairwise([*firsts, len(keys)])]
    return list(map(keys.__getitem__, firsts)), counts
