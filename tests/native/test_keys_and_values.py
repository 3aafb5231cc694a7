"""The C extension matches dict and pickle for tuple, number and date keys, and for dict values."""

from __future__ import annotations

import gc
import math
import pickle
import random
import subprocess
import sys
import tracemalloc
from collections import Counter, OrderedDict, namedtuple
from contextlib import suppress
from datetime import date, datetime, timezone
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from map_reduce.execution.shuffle.keys import PRIMES, assign_partitions, hash_keys
from map_reduce.util import native

loops: Any = native.compiled
if loops is None:
    pytest.skip("installed without the compiled part", allow_module_level=True)

DAY = date(2024, 2, 29)

texts = st.text("ab\0é漢\ud800", max_size=18)
ints = st.integers(-2, 2) | st.integers(-(2**63), 2**63 - 1) | st.just(2**61 - 1)
times = st.dates() | st.datetimes().map(lambda time: time.replace(fold=0))
floats = st.floats(allow_nan=False).map(lambda number: number + 0.0)
scalars = st.one_of(texts, st.binary(max_size=3), ints, floats, st.booleans(), times)


def tuples_of(parts):
    return st.lists(parts, max_size=3).map(tuple)


keys = scalars | tuples_of(scalars | tuples_of(scalars))
spellings = st.sampled_from([0, 1, 0.0, -0.0, 1.0, False, True, "a"])
often_equal_keys = st.lists(spellings | st.tuples(spellings, spellings | st.tuples(spellings)))
values = st.recursive(
    scalars | st.none(),
    lambda inner: tuples_of(inner) | st.lists(inner, max_size=3) | st.dictionaries(keys, inner),
    max_leaves=4,
)


def new_table(counts=False):
    return loops.Table(random.randbytes(16), counts)


def pickled(table, counts=True):
    table.deal(1, PRIMES[0])
    return table.pickled(0, len(table), 1 << 30, counts)[0]


def taken_part(pairs, stop):
    return pairs if stop is None else pairs[:stop]


def grouped(pairs):
    groups = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups


@given(keys, st.integers(2, 1000))
@example((-1, "", (), 2**61, DAY), 997)
def test_partition_of_key_matches_python_implementation(key, partitions):
    [partition] = assign_partitions(hash_keys([key], False), partitions)
    table, packed = new_table(), loops.Pairs(False)
    for holder in table, packed:
        assert holder.add([(key, 1), (key, 2)]) is None
        sizes = holder.deal(partitions, PRIMES[0])
        assert sizes[partition] == len(holder)
    assert repr(pickle.loads(pickled(table))) == repr(([key], [], [3]))
    assert repr(packed[0]) == repr(key)
    assert table.has_only_ints() == (type(key) is int)


@given(often_equal_keys | st.lists(keys, max_size=8))
@example([(1, "a"), (1.0, "a"), (True, "a")])
def test_key_grouping_matches_python_dict(some_keys):
    pairs = [(key, number) for number, key in enumerate(some_keys)]
    table, packed = new_table(counts=True), loops.Pairs(False)
    expected = grouped(taken_part(pairs, table.group(pairs)))
    table.deal(1, PRIMES[0])
    all_values = [value for some in expected.values() for value in some]
    counts = list(map(len, expected.values()))
    assert repr(table.listed()) == repr((list(expected), counts, all_values))

    expected = grouped(taken_part(pairs, packed.add(pairs)))
    count, _ = packed.group(False)
    found = packed.groups(0, count, 1 << 20) if count else ([], [])
    assert repr(found) == repr((list(expected), list(expected.values())))


@given(often_equal_keys)
def test_equal_keys_from_different_tasks_are_merged_or_rejected(some_keys):
    table, packed = new_table(), loops.Pairs(False)
    merged, taken = Counter(), set()
    for key in some_keys:
        segment = loops.dump_lists(([key], [], [1]))
        if table.merge(segment) is None:
            merged[key] += 1
        if packed.take(segment):
            taken.add(key)
    assert packed.group(False)[0] == len(taken)
    results = {}
    if merged:
        loops.take_results(results, pickled(table, counts=False), 0)
    assert repr(results) == repr(dict(merged))


class Day(date):
    pass


@pytest.mark.parametrize(
    "part",
    [
        *(None, math.nan, -0.0, 1 << 63, [], {}, frozenset(), Day(2024, 1, 1)),
        *(datetime(2024, 1, 1, tzinfo=timezone.utc), datetime(2024, 1, 1, fold=1)),
        *(namedtuple("Point", "x")(1), ("long" * 300,), ((((((((((),),),),),),),),),)),
    ],
    ids=lambda part: repr(part)[:30],
)
def test_unsupported_keys_fall_back_to_python(part):
    for key in part, ("a", part):
        assert new_table().add([(key, 1)]) == 0
        assert loops.Pairs(False).add([(key, 1)]) == 0


def test_pairs_reject_key_if_its_encoding_would_sort_incorrectly():
    assert loops.Pairs(True).add([((256,), 1)]) == 0


def test_grouping_from_iterator_stops_at_first_unsupported_key():
    pairs = [((n % 3, DAY), [n]) for n in range(40)]
    table, rest = new_table(counts=True), iter([*pairs, (None, 1), ("later", 2)])
    assert table.group_from(rest) == ((None, 1),)
    assert table.group_from(rest) == 1
    table.deal(1, PRIMES[0])
    assert table.listed()[1:] == ([14, 13, 13, 1], [[n] for n in sorted(range(40), key=mod3)] + [2])


def mod3(number):
    return number % 3


@pytest.mark.long
@given(st.lists(values, min_size=1, max_size=4))
def test_loaded_values_match_pickle_loads(some_values):
    lists = (list(range(len(some_values))), [], some_values)
    data, packed = loops.dump_lists(lists), loops.Pairs()
    assert repr(pickle.loads(data)) == repr(loops.load_lists(data)) == repr(lists)
    assert packed.take(data)
    count, _ = packed.group(True)
    assert repr(packed.groups(0, count, 99)[1]) == repr([[value] for value in some_values])


def test_strings_differing_in_one_byte_are_not_shared():
    words = ["a" * at + odd + "a" * rest for at in range(17) for rest in range(17) for odd in "b\0"]
    for word in words:
        rows = [("a" * len(word), word, word + "\0")]
        assert loops.load_lists(loops.dump_lists((rows,))) == (rows,)


def test_loaded_dicts_share_their_key_strings():
    [(one, other)] = loops.load_lists(loops.dump_lists(([{"user": 1}, {"user": 2}],)))
    assert next(iter(one)) is next(iter(other))


def test_shared_objects_fall_back_to_pickle():
    row, cycle = {"a": 1}, {}
    cycle["self"] = cycle
    lines = [f"{n:200}" for n in range(1000)]
    for some in [row, (1, row)], [cycle], [OrderedDict()], [(1, line) for line in lines * 3]:
        assert loops.dump_lists((some,)) is None
    assert loops.Pairs().dumped([(1, row)]) is None


def test_serialization_is_deferred_while_dict_is_referenced_elsewhere():
    row, inner, packed = {"a": 1}, [], loops.Pairs()
    for pairs in [("k", row)], [("k", {"items": inner})]:
        assert packed.add(pairs) == 0
        assert packed.is_waiting()
    assert packed.add([("k", {"items": []})]) is None


def test_tuples_containing_mutable_objects_are_gc_tracked():
    results = {}
    loops.take_results(results, loops.dump_lists(([1, 2], [(1, {}), (1, [])])), 0)
    assert all(map(gc.is_tracked, results.values()))


def read_in_every_way(data):
    # Corrupt data can contain month 13, or an unhashable key.
    with suppress(ValueError, TypeError):
        loops.load_lists(data)
    with suppress(ValueError, TypeError):
        table = new_table()
        table.merge(data)
        table.deal(3, PRIMES[0])
    with suppress(ValueError, TypeError):
        packed = loops.Pairs(False)
        if packed.take(data):
            packed.groups(0, packed.group(False)[0], 99)


SEGMENTS = [
    ([(DAY, "city", 1.5), (datetime(2024, 1, 1), "town", 2.5)], [], some)
    for some in ([1, 2], [{"day": DAY, "of": [(1, "text")]}, {}])
]


@pytest.mark.long
@pytest.mark.parametrize("lists", SEGMENTS)
def test_corrupt_bytes_are_read_safely_without_leaking_memory(lists):
    good = loops.dump_lists(lists)

    def work():
        for at in range(11, len(good)):
            assert loops.load_lists(good[:at]) is None
            for opcode in b"(t]e}ucK\x8c\xff":
                read_in_every_way(good[:at] + bytes([opcode]) + good[at + 1 :])
            assert new_table().add([(key, 1) for key in lists[0]]) is None
            assert loops.dump_lists(lists) == good

    tracemalloc.start()
    try:
        work()
        before, _ = tracemalloc.get_traced_memory()
        work()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert after - before < 5000


@pytest.mark.parametrize("lists", SEGMENTS)
def test_failure_of_any_allocation_is_handled(lists):
    pytest.importorskip("_testcapi")
    # This needs a separate process, because the allocation can fail in any thread.
    program = f"""if True:
        import _testcapi, datetime, random
        from map_reduce.util.native import compiled

        lists = {lists!r}
        pairs = list(zip(lists[0], lists[2], strict=True))
        outcomes = set()
        for failing in range(150):
            table, packed = compiled.Table(random.randbytes(16), True), compiled.Pairs(False)
            _testcapi.set_nomemory(failing, failing + 1)
            try:
                table.group(pairs)
                table.deal(3, {PRIMES[0]})
                data = compiled.dump_lists(lists)
                packed.take(data)
                found = compiled.load_lists(data), packed.groups(0, packed.group(False)[0], 99)[0]
            except MemoryError:
                found = None
            finally:
                _testcapi.remove_mem_hooks()
            assert found in (None, (lists, lists[0]))
            outcomes.add(found is None)
        assert len(outcomes) == 2
    """
    subprocess.run([sys.executable, "-c", program], check=True)
