"""Disk-backed lists with tiny chunks, compared with plain lists."""

import copy
import heapq
import operator
import pickle
import random
from collections import namedtuple
from decimal import Decimal
from operator import itemgetter, methodcaller
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from shuffle_fakes import Unpicklable

from map_reduce.execution.shuffle import disk_list, value_file, values_in_use
from map_reduce.execution.user_code.secondary_sort import SortingReduce
from map_reduce.util.ordering import in_order


class Singleton:
    def __reduce__(self):
        return "SINGLETON"


SINGLETON = Singleton()


@pytest.fixture
def file(tmp_path, monkeypatch):
    limits = {
        "VALUES_MAX": 4,
        "INITIAL_BUFFER_VALUES": 8,
        "SORT_BATCH_VALUES": 8,
        "FAN_IN": 2,
        "RUNS_MAX": 8,
    }
    for name, limit in limits.items():
        monkeypatch.setattr(disk_list, name, limit)
    monkeypatch.setattr(value_file, "CACHED_CHUNKS_MAX", 2)
    return value_file.ValueFile(tmp_path, 1600)


def on_disk(file, values):
    builder = disk_list.DiskValuesBuilder(file)
    builder.extend(values)
    return builder.view()


def outcome(operation, values):
    try:
        result = operation(values)
    except (IndexError, ValueError) as error:
        return type(error)
    return [*iter(result)] if isinstance(result, list) else result


def random_operation(rng):
    at, stop = rng.choices(range(-24, 25), k=2)
    span = slice(rng.choice([at, None]), rng.choice([stop, None]), rng.choice([1, 1, -1, 2, -3]))
    value = rng.randrange(9)
    more = rng.choices(range(9), k=rng.randrange(10))
    calls = [
        ("__getitem__", at),
        ("__getitem__", span),
        ("__setitem__", at, value),
        ("__setitem__", span, more),
        ("__setitem__", slice(at, stop), more),
        ("__delitem__", at),
        ("__delitem__", span),
        ("__contains__", value),
        ("__add__", more),
        ("__iadd__", more),
        ("__mul__", value % 3),
        ("__imul__", 2),
        ("index", value, at, stop),
        ("index", value, at),
        ("count", value),
        ("insert", at, value),
        ("pop", at),
        ("pop",),
        ("remove", value),
        ("reverse",),
        ("append", value),
        ("extend", more),
        ("copy",),
    ]
    return methodcaller(*rng.choice(calls))


@pytest.mark.parametrize("seed", range(6))
def test_random_operations_match_list(file, seed):
    rng = random.Random(seed)
    for _ in range(20):
        plain = rng.choices(range(9), k=18)
        values = on_disk(file, plain)
        for _ in range(8):
            operation = random_operation(rng)
            assert outcome(operation, values) == outcome(operation, plain), operation
            assert len(values) == len(plain)
            assert [*iter(values)] == plain, operation
        assert [*reversed(values)] == plain[::-1]


def test_appends_after_slicing_match_list_and_move_to_disk(file):
    for span in [slice(0, 3), slice(7, None), slice(0, 0), slice(None)]:
        for reverses in (False, True):
            both = on_disk(file, range(10)), [*range(10)]
            before = file.bytes
            for values in both:
                del values[span]
                if reverses:
                    values.reverse()
                for number in range(20, 30):
                    values.append(number)
                values.extend(values)
            assert [*both[0]] == both[1]
            assert file.bytes > before


def test_comparisons_and_conversions_match_list(file):
    plain = [1.0, 2, 3, 4, 5]
    values = on_disk(file, plain)
    for other in ([], plain, plain[:4], [*plain, 0], [1, 2, 3, 4, 6], [1, 1, 9, 9, 9], [2]):
        for name in ("eq", "ne", "lt", "le", "gt", "ge", "add"):
            apply = getattr(operator, name)
            assert apply(values, other) == apply(plain, other)
            assert apply(other, values) == apply(other, plain)
    assert values != tuple(plain)
    assert str(values) == repr(values) == repr(plain)
    assert pickle.loads(pickle.dumps(values)) == copy.copy(values) == plain
    alias = target = [0]
    target += values
    values.clear()
    assert (alias, len(values)) == ([0, *plain], 0)


def test_iterator_sees_changes_like_list_iterator(file):
    for change in [
        ("pop", 0),
        ("insert", 2, 99),
        ("append", 99),
        ("__setitem__", slice(0, 9, 2), "abcde"),
    ]:
        for iterate in (iter, reversed):
            seen = []
            for values in (on_disk(file, range(10)), [*range(10)]):
                iterator = iterate(values)
                next(iterator)
                methodcaller(*change)(values)
                seen.append([*iterator])
            assert seen[0] == seen[1]


@pytest.mark.parametrize("reverse", [False, True])
def test_sort_is_stable_across_merge_passes(file, reverse):
    for count in (0, 1, 8, 37):
        plain = [(number * 7 % 5, number * 3 % 37) for number in range(count)]
        values = on_disk(file, plain)
        values.sort(key=itemgetter(0), reverse=reverse)
        assert [*values] == sorted(plain, key=itemgetter(0), reverse=reverse)


def test_sort_values_gives_the_same_order_on_disk_and_in_memory(file):
    for numbers in ([2, 1], [*range(20, 0, -1)], [None, *range(20, 0, -1)]):
        for plain, key in [(numbers, None), ([*enumerate(numbers)], itemgetter(1))]:
            reduce = SortingReduce(lambda name, values: (name, [*values]), key)
            assert (
                reduce("k", on_disk(file, plain))
                == reduce("k", plain)
                == ("k", in_order(plain, key))
            )
    with pytest.raises(TypeError, match="sort_values requires"):
        SortingReduce(max, None)("k", [1, "a"])


def test_builder_counts_buffered_and_written_values(file):
    builder = disk_list.DiskValuesBuilder(file)
    for count in range(1, 15):
        builder.append(count)
        assert (len(builder), file.bytes > 0) == (count, count >= 8)
    assert builder.view().convert(lambda some: [-one for one in some]) == [*range(-1, -15, -1)]


def test_only_large_slices_stay_on_disk(file, monkeypatch):
    values = on_disk(file, range(40))
    monkeypatch.setattr(disk_list, "VALUE_CHUNK_BYTES_MAX", file.bytes // 2)
    assert type(values[:15]) is list
    assert type(values[15:]) is disk_list.DiskListValues


def test_placeholders_are_limited_and_released(file):
    values = on_disk(file, range(100))
    assert type(on_disk(file, [1])) is disk_list.DiskValues
    assert isinstance(on_disk(file, [1]), list)
    del values[:30]
    assert (list.__len__(values), file.cache.references_left) == (70, 30)
    with pytest.raises(TypeError, match="needs a list in memory"):
        heapq.heapify(values)
    del values
    assert file.cache.references_left == 100


@pytest.mark.parametrize("seed", range(3))
def test_changes_through_held_references_survive_eviction(file, seed):
    results = []
    for values in (on_disk(file, ([[n]] for n in range(24))), [[[n]] for n in range(24)]):
        rng = random.Random(seed)
        held = {}
        for step in range(60):
            held[rng.randrange(5)] = values[rng.randrange(24)][0]
            held[rng.choice([*held])].append(step)
        results.append([*values])
    assert results[0] == results[1]


def test_only_referenced_values_stay_in_memory(file):
    values = on_disk(file, ([n] for n in range(120)))
    held = values[5]
    assert [*file.cache.flush().values()] == [held]
    for at in range(8, 120, 4):
        held = values[at]
        file.cache.flush()
        held.append("changed")
    assert len(file.cache.flush()) < 10
    assert values[8::4] == [[n, "changed"] for n in range(8, 120, 4)]


def test_referenced_and_added_values_keep_their_identity_in_a_sort(file):
    values = on_disk(file, ([n] for n in range(12)))
    held = [values[11], *([n] for n in range(12, 18))]
    for value in held[1:]:
        values.append(value)
    values.sort(reverse=True)
    assert [*map(id, values[6::-1])] == [*map(id, held)]


def test_unpicklable_changes_stay_in_memory(file):
    values = on_disk(file, ([n] for n in range(8)))
    values[1].append(Unpicklable())
    values.extend(Unpicklable() for _ in range(9))
    file.cache.flush()
    assert (repr(values[1]), len([*values])) == ("[1, <unpicklable>]", 17)


def test_forked_child_does_not_write_to_the_shared_file(file, monkeypatch):
    values = on_disk(file, ([n] for n in range(4)))
    before = file.bytes
    monkeypatch.setattr(value_file, "os", SimpleNamespace(getpid=lambda: -1))
    values[0].append(9)
    values.extend(range(8))
    file.cache.flush()
    assert (file.bytes, [*values]) == (before, [[0, 9], [1], [2], [3], *range(8)])


@pytest.mark.parametrize("evicts", [False, True])
def test_change_after_sort_makes_the_other_copy_unreadable(file, evicts):
    for changed in (0, 1):
        values = on_disk(file, ([n] for n in range(12)))
        both = values, values * 1
        values.sort()
        values.sort(reverse=True)
        assert [both[0][0][0], both[1][0][0]] == [11, 0]
        both[changed][5].append("changed")
        if evicts:
            file.cache.flush()
        for read in (itemgetter(9), methodcaller("sort")):
            with pytest.raises(RuntimeError, match="changed in one list"):
                read(both[1 - changed])
        assert both[changed][5][1] == "changed"


def test_mutable_values_are_found_at_any_depth():
    class WithAttributes(tuple):
        pass

    point = namedtuple("Point", "x")
    constants = [1, "a", None, Decimal(1), int, len, on_disk, random, point(1), frozenset([(1,)])]
    assert not values_in_use.has_mutable_values(constants)
    for value in ([], {}, set(), bytearray(), ((1, []),), point([]), WithAttributes()):
        assert values_in_use.has_mutable_values([*constants, value])


def test_only_outside_references_put_values_in_use(monkeypatch):
    monkeypatch.setattr(values_in_use, "CHUNK_VALUES", 50)
    values = [[([n],)] for n in range(140)]
    assert not values_in_use.has_repeated_objects(values)
    values[63].append(values[130][0])
    assert values_in_use.has_repeated_objects(values)
    values[3].append(values[3])
    assert values_in_use.objects_in_use(values) == {}
    held = [values[130][0], values[64]]
    in_use = values_in_use.objects_in_use(values)
    assert set(in_use) == {id(held[0][0]), id(held[1]), id(held[1][0][0])}
    assert values_in_use.find_indices_containing(in_use, values) == [63, 64, 130]


def test_sort_loads_batches_of_limited_length_and_size(file, monkeypatch):
    for bytes_max, expected in [(1 << 20, [8, 8, 4]), (1, [4] * 5)]:
        monkeypatch.setattr(disk_list, "SORT_BATCH_BYTES", bytes_max)
        sort = Mock(side_effect=sorted)
        on_disk(file, range(20)).sort_with(sort, lambda: None)
        assert [len(call.args[0]) for call in sort.call_args_list] == expected


def test_conversions_see_unsaved_changes_and_appends(file):
    values = on_disk(file, [[1]])
    values[0].append(2)
    values.append([3])
    values.append([4])
    assert values.convert(lambda some: [*map(sum, some)]) == [3, 3, 4]
    assert list.__len__(values) == 3
    with pytest.raises(IndexError, match="pop index out of range"):
        values.pop(3)
    with pytest.raises(TypeError, match="needs a list in memory"):
        str(on_disk(file, range(101)))


def test_objects_that_are_pickled_by_name_need_no_pin(file):
    values = on_disk(file, [[SINGLETON]])
    assert values[0][0] is SINGLETON
    assert file.cache.flush() == {}
