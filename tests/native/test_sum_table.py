"""The C sum table matches a dict, or reports the first pair that needs the Python fallback."""

from __future__ import annotations

import ctypes
import pickle
import random
import signal
import sys
import threading
from collections import defaultdict
from enum import IntEnum
from functools import partial
from itertools import chain, islice, repeat, takewhile
from operator import is_, itemgetter
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from map_reduce.execution.shuffle.keys import PRIMES
from map_reduce.util import native

loops: Any = native.compiled
if loops is None:
    pytest.skip("installed without the compiled part", allow_module_level=True)

LOW, HIGH = -(2**63), 2**63 - 1

KEY_TYPES = (str, bytes, int, tuple)


class Text(str):
    __slots__ = ()


class Level(IntEnum):
    ONE = 1


class Odd(int):
    def __radd__(self, other):
        return "odd"


class Pair(tuple):
    __slots__ = ()


def new_table(counts=False):
    return loops.Table(random.randbytes(16), counts)


def fits(pair, counts=False) -> bool:
    if type(pair) is not tuple or len(pair) != 2 or type(pair[0]) not in KEY_TYPES:
        return False
    return counts or (type(pair[1]) is int and LOW <= pair[1] <= HIGH)


def added(sums, pairs, counts=False) -> int | None:
    """A Python reference implementation of ``Table.add``."""
    for number, pair in enumerate(pairs):
        if not fits(pair, counts):
            return number
        total = sums.get(pair[0], 0) + (1 if counts else pair[1])
        if not LOW <= total <= HIGH:
            return number
        sums[pair[0]] = total
    return None


def pieces_of(table, partitions=1, most=1 << 16, most_bytes=1 << 22, counts=True):
    """Return the table's pickled chunks for each partition."""
    first, made = 0, []
    for left in table.deal(partitions, PRIMES[0]):
        made.append([])
        while left:
            data, count = table.pickled(first, min(left, most), most_bytes, counts)
            assert 0 < count <= min(left, most)
            made[-1].append(data)
            first, left = first + count, left - count
    assert first == len(table)
    return made


def items_of(table) -> list[tuple[str, int]]:
    items: list[tuple[str, int]] = []
    for data in chain(*pieces_of(table)):
        keys, counts, values = pickle.loads(data)
        assert counts == []
        items += zip(keys, values, strict=True)
    return items


letters = st.sampled_from(["a", "b", "\0", "~", "\x7f", "\x80", "é", "\xff", "Ā", "漢", "\uffff"])
wide = st.sampled_from(["😀", "\U0010ffff", "\ud800", "\udfff", "a", "\0"])
texts = st.one_of(
    st.text(letters, max_size=5),
    st.text(st.sampled_from("a\0"), max_size=18),
    st.text(letters, max_size=40),
    st.text(wide, max_size=9),
    st.sampled_from(["a" * 255, "a" * 256, "é" * 127, "é" * 128, "漢" * 86, ""]),
)
values = st.one_of(
    st.integers(-2, 300),
    st.integers(LOW, HIGH),
    st.sampled_from([LOW, LOW + 1, HIGH, 2**31, -(2**31), 2**31 - 1, -(2**31) - 1, 65535, 65536]),
)
odd_pairs = st.one_of(
    st.tuples(texts, st.sampled_from([True, 1.0, None, Level.ONE, Odd(1), 2**63, LOW - 1, 2**90])),
    st.tuples(st.sampled_from([1, b"a", None, Text("a"), ("a",), 1j, [1]]), values),
    st.sampled_from([("a",), ("a", 1, 2), ["a", 1], Pair(("a", 1)), "ab", None, 7]),
)
lists_of_pairs = st.lists(
    st.lists(st.one_of(*[st.tuples(texts, values)] * 7, odd_pairs), max_size=40), max_size=5
)


@pytest.mark.long
@given(lists_of_pairs, st.booleans())
@example([[("a", HIGH), ("b", 1), ("a", 1), ("c", 1)]], False)
@example([[("a", LOW), ("a", -1)]], False)
def test_add_stops_at_first_unsupported_pair(lists, counts):
    table, sums = new_table(counts), {}
    for pairs in lists:
        assert table.add(pairs) == added(sums, pairs, counts)
        assert items_of(table) == list(sums.items())
        assert len(table) == len(sums)


@pytest.mark.long
@given(lists_of_pairs, st.booleans())
def test_add_from_iterator_matches_add_and_loses_no_pairs(lists, counts):
    for pairs in lists:
        table, sums = new_table(counts), {}
        rest = iter(pairs)
        done = table.add_from(rest)
        stop = added(sums, pairs, counts)
        assert items_of(table) == list(sums.items())
        if stop is None:
            assert done == len(pairs)
        else:
            assert list(map(id, chain(done, rest))) == list(map(id, pairs[stop:]))
            bad = next((at for at, pair in enumerate(pairs) if not fits(pair, counts)), len(pairs))
            assert stop + len(done) <= bad + 1  # Nothing is consumed after the first invalid pair.


@pytest.mark.long
@given(st.lists(texts, unique=True), st.integers(1, 9))
def test_partitions_match_python_hash(keys, partitions):
    table = new_table()
    assert table.add([(key, 1) for key in keys]) is None
    expected: list[list[str]] = [[] for _ in range(partitions)]
    for key in keys:
        expected[hash((key,)) % PRIMES[0] % partitions].append(key)
    found = [
        [k for data in part for k in pickle.loads(data)[0]] for part in pieces_of(table, partitions)
    ]
    assert (found if partitions > 1 else [keys]) == expected


def sums_of(pairs) -> dict[str, int]:
    sums: dict[str, int] = {}
    assert added(sums, pairs) is None
    return sums


small_pairs = st.lists(st.tuples(texts, st.integers(-(2**55), 2**55)), max_size=60)


@given(small_pairs, small_pairs, st.integers(1, 4), st.integers(1, 9), st.integers(0, 60))
def test_pickled_sums_can_be_merged_into_another_table(pairs, others, partitions, most, most_bytes):
    table, into = new_table(), new_table()
    assert table.add(pairs) is None
    assert into.add(others) is None
    data = list(chain(*pieces_of(table, partitions, most, most_bytes)))
    assert all(into.merge(part) is None for part in data)
    assert dict(items_of(into)) == sums_of(others + pairs)
    assert len(data) >= len(table) / most


def test_merge_stops_at_int64_overflow():
    table, into = new_table(), new_table()
    table.add([("a", 1), ("é", 1), ("b", HIGH), ("c", 1)])
    into.add([("b", 1)])
    ((data,),) = pieces_of(table)
    assert into.merge(data) == 2
    assert items_of(into) == [("b", 1), ("a", 1), ("é", 1)]


@given(small_pairs, st.sampled_from([2, 3, 4, 5]))
def test_regular_pickles_are_not_merged(pairs, protocol):
    sums = sums_of(pairs)
    table = new_table()
    lists = list(sums), [], list(sums.values())
    if len(sums) > 1:
        assert table.merge(pickle.dumps(lists, protocol)) == 0
        assert len(table) == 0
    results: dict[Any, Any] = {}
    assert loops.take_results(results, data := pickle.dumps(lists[::2], protocol), 0) in (
        0,
        len(data),
    )


@given(small_pairs, st.data())
def test_corrupt_pickles_are_read_safely(pairs, data):
    """Even if corruption passes the checksum, it must not cause an out-of-bounds read."""
    table = new_table()
    table.add(pairs)
    for counts in (True, False):
        for whole in chain(*pieces_of(table, counts=counts)):
            changed = bytearray(whole[: data.draw(st.integers(0, len(whole)))])
            if changed:
                changed[data.draw(st.integers(0, len(changed) - 1))] = data.draw(
                    st.integers(0, 255)
                )
            try:
                new_table().merge(bytes(changed))
                loops.take_results({}, bytes(changed), 0)
            except UnicodeDecodeError:
                assert not changed.isascii()


@given(small_pairs, st.integers(1, 20))
def test_take_results_loads_pickled_sums_into_a_dict(pairs, most):
    table = new_table()
    table.add(pairs)
    data = b"".join(chain(*pieces_of(table, most=most, counts=False)))
    odd = pickle.dumps((["a"], [1.5]))
    results = {"first": 0}
    start = loops.take_results(results, odd + data + odd + data, len(odd))
    assert start == len(odd) + len(data)
    assert list(results.items()) == [*{"first": 0, **sums_of(pairs)}.items()]
    assert loops.take_results({}, odd, 0) == 0
    assert loops.take_results({}, odd, len(odd)) == len(odd)
    for outside in (-1, len(odd) + 1):
        with pytest.raises(ValueError, match="within"):
            loops.take_results({}, odd, outside)


@pytest.mark.long
@pytest.mark.parametrize("keys", [str, int, lambda number: (number,)])
def test_a_large_dict_is_filled_in_order(keys):
    expected = {keys(number): -number for number in range(150_000)}
    results: dict[Any, Any] = {}
    data = loops.dump_lists(([*expected], [*expected.values()]))
    assert loops.take_results(results, data, 0) == len(data)
    assert [*results.items()] == [*expected.items()]


def test_an_error_from_comparing_keys_stops_filling_the_dict():
    class Key:
        def __hash__(self):
            return hash("b")

        def __eq__(self, other):
            raise ZeroDivisionError

    results = {Key(): 0}
    with pytest.raises(ZeroDivisionError):
        loops.take_results(results, loops.dump_lists((["a", "b", "c"], [1, 2, 3])), 0)
    assert [*results.values()] == [0, 1]


@pytest.mark.long
@given(lists_of_pairs, st.integers(1, 5))
def test_grouping_keeps_all_values_in_order(lists, partitions):
    table, groups = new_table(counts=True), defaultdict(list)
    for pairs in lists:
        taken = list(takewhile(partial(fits, counts=True), pairs))
        assert table.group(pairs) == (None if taken == pairs else len(taken))
        for key, value in taken:
            groups[key].append(value)
    homes = defaultdict(list)
    for key in groups:
        homes[hash((key,)) % PRIMES[0] % partitions].append(key)
    sizes = table.deal(partitions, PRIMES[0])
    keys, counts, values = table.listed()
    assert sizes == [len(homes[home]) for home in range(partitions)]
    assert keys == [key for home in range(partitions) for key in homes[home]]
    assert counts == [len(groups[key]) for key in keys]
    assert all(map(is_, values, chain.from_iterable(map(groups.get, keys))))
    assert len(values) == sum(counts)
    assert [*map(id, table.values())] == [*map(id, chain(*groups.values()))]


def test_many_values_are_grouped_and_freed_on_clear():
    pairs = [(f"{number % 997:x}" * (1 + number % 9), number) for number in range(50_000)]
    table = new_table(counts=True)
    empty = loops.Table.held_bytes()
    for first in range(0, len(pairs), 100):
        assert table.group(pairs[first : first + 100]) is None
    assert loops.Table.held_bytes() > 12 * len(pairs) + empty
    table.deal(1, 7)
    keys, counts, values = table.listed()
    owners = chain.from_iterable(map(repeat, keys, counts))
    assert sorted(zip(owners, values, strict=True), key=itemgetter(1)) == pairs
    table.clear()
    assert loops.Table.held_bytes() == empty
    table.deal(1, 7)
    assert table.listed() == ([], [], [])


@pytest.mark.long
def test_many_keys_are_summed_and_freed_on_clear():
    chance = random.Random(3)
    keys = [f"{number:0{chance.randrange(1, 30)}x}" for number in range(50_000)]
    pairs = [(chance.choice(keys), number) for number in range(200_000)]
    table = new_table()
    empty = loops.Table.held_bytes()
    assert table.add(pairs) is None
    assert items_of(table) == list(sums_of(pairs).items())
    assert loops.Table.held_bytes() > 32 * len(table) + empty
    table.clear()
    assert (items_of(table), loops.Table.held_bytes()) == ([], empty)
    assert table.add(pairs[:9]) is None
    assert items_of(table) == list(sums_of(pairs[:9]).items())
    del table
    assert loops.Table.held_bytes() < empty


def test_invalid_arguments_are_ignored_or_rejected():
    table = new_table()
    assert [table.add(given_) for given_ in ((("a", 1),), iter([("a", 1)]), None, {})] == [0] * 4
    with pytest.raises(TypeError, match="iterator"):
        table.add_from([("a", 1)])
    with pytest.raises(TypeError):
        table.merge("text")
    with pytest.raises(ValueError, match="deal"):
        table.pickled(0, 0, 1, True)
    table.add([("a", 1)])
    table.deal(1, 7)
    for first, most in ((0, 2), (1, 1), (-1, 1), (0, -1), (2, 0)):
        with pytest.raises(ValueError, match="so many"):
            table.pickled(first, most, 1, True)
    table.add([("b", 1)])
    with pytest.raises(ValueError, match="deal"):
        table.pickled(0, 1, 1, True)
    for partitions, prime in ((0, 7), (1, 0), (2**32, 7)):
        with pytest.raises(ValueError, match="at least"):
            table.deal(partitions, prime)
    with pytest.raises(ValueError, match="16 random bytes"):
        loops.Table(b"short", False)
    assert new_table().group([("a", 1)]) == 0, "it has sums"
    assert new_table(counts=True).group(iter([("a", 1)])) == 0
    with pytest.raises(ValueError, match="deal"):
        new_table(counts=True).listed()


def test_iterator_exception_propagates():
    def failing(values):
        yield from [("a", value) for value in values]
        raise KeyError("here")

    for values in ([1], [1] * 20, [HIGH, 1]):
        with pytest.raises(KeyError, match="here"):
            new_table().add_from(failing(values))


class Interrupted(Exception):
    pass


@pytest.fixture
def interrupt():
    """Provide a C callable that raises a signal without running the Python handler immediately."""

    def handle(*_):
        raise Interrupted

    before = signal.signal(signal.SIGTERM, handle)
    library = ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None)
    yield partial(getattr(library, "raise"), signal.SIGTERM)
    signal.signal(signal.SIGTERM, before)


def test_signal_interrupts_long_iterator_of_pairs(interrupt):
    table = new_table()
    interrupting = filter(None, map(interrupt, [1]))
    with pytest.raises(Interrupted):
        table.add_from(chain([("a", 1)], interrupting, repeat(("a", 1), 10**8)))
    assert 1 < items_of(table)[0][1] < 10**6


def test_other_threads_run_during_long_iteration():
    ran: list[None] = []
    going_on = threading.Event()
    thread = threading.Thread(target=lambda: (going_on.wait(), ran.append(None)))
    thread.start()
    # This iterator yields pairs for as long as `ran` is empty.
    without_end = map([("a", 1)].__getitem__, iter(ran.__len__, 1))
    going_on.set()
    assert new_table().add_from(islice(without_end, 10**8)) < 10**8
    thread.join()


def test_reference_counts_are_unchanged():
    key, long_key, value = "a key", "a key of more than sixteen bytes, é", 1 << 40
    pairs = [(key, value), (long_key, value), ("é", value)]
    held = [sys.getrefcount(thing) for thing in (key, long_key, value, *pairs)]
    for _ in range(1000):
        table = new_table()
        table.add(pairs)
        table.add([*pairs, None])
        table.add_from(iter(pairs * 9))
        table.add_from(iter([*pairs, None, *pairs]))
        table.add([(key, HIGH)])
        table.add_from(iter([(key, HIGH), *pairs]))
        grouping = new_table(counts=True)
        grouping.group([*pairs * 9, None])
        grouping.deal(2, 7)
        grouping.listed()
        grouping.clear()
        for data in chain(*pieces_of(table, 3)):
            new_table().merge(data)
        for data in chain(*pieces_of(table, counts=False)):
            loops.take_results({}, data, 0)
    assert [sys.getrefcount(thing) for thing in (key, long_key, value, *pairs)] == held


@pytest.mark.long
def test_table_leaks_no_memory():
    import tracemalloc

    pairs = [
        (f"{number} is a key {'é' * (number % 3)} that may be long", 1) for number in range(900)
    ]

    def work():
        for _ in range(20):
            table, other = new_table(), new_table()
            table.add(pairs)
            for data in chain(*pieces_of(table, 3)):
                other.merge(data)
            table.clear()
            table.add(pairs)

    work()
    tracemalloc.start()
    try:
        work()
        before, _ = tracemalloc.get_traced_memory()
        work()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert after - before < 10_000
