"""Broadcast joins and shuffle joins both match a nested-loop join."""

import dataclasses
import math
from collections import Counter, namedtuple
from decimal import Decimal

import pytest

from map_reduce import Options
from map_reduce.errors import ConfigError, MapError
from map_reduce.scheduling.jobs import stages

KINDS = ["inner", "left", "right", "outer", "semi", "anti"]
SMALL_MEMORY = Options(memory_mb_max=128)


def nested_loops(lefts, rights, how):
    def match(left, right):
        return left[0] is not None and left[0] == right[0]

    if how in ("semi", "anti"):
        return [a for a in lefts if any(match(a, b) for b in rights) is (how == "semi")]
    pairs = [(a, b) for a in lefts for b in rights if match(a, b)]
    if how in ("left", "outer"):
        pairs += [(a, None) for a in lefts if not any(match(a, b) for b in rights)]
    if how in ("right", "outer"):
        pairs += [(None, b) for b in rights if not any(match(a, b) for a in lefts)]
    return pairs


def same_items(one, other):
    return Counter(map(repr, one)) == Counter(map(repr, other))


LEFTS = [(key, f"l{n}") for n, key in enumerate([1, 1, 1.0, 2, None, math.nan, "x", 5])]
RIGHTS = [(key, f"r{n}") for n, key in enumerate([1.0, True, 1, 3, None, math.nan, 5])]


@pytest.mark.long
@pytest.mark.parametrize("how", KINDS)
def test_every_join_type_matches_nested_loop_result(read, how):
    for lefts, rights in [(LEFTS, RIGHTS), (RIGHTS, LEFTS), (LEFTS, []), ([], RIGHTS)]:
        joined = read(lefts).join(read(rights), on=0, how=how)
        assert same_items(joined, nested_loops(lefts, rights, how))


@pytest.mark.long
@pytest.mark.parametrize("how", KINDS)
@pytest.mark.workers
def test_every_shuffled_join_type_matches_nested_loop_result(read, how):
    def padded(items):
        padding = read(range(700), options=SMALL_MEMORY).map(lambda n: (f"n{n:10000}", ""))
        return read(items).concat(padding)

    def is_real(item):
        return all(side is None or side[1] for side in ([item] if how in KINDS[4:] else item))

    handle = padded(LEFTS).join(padded(RIGHTS), on=0, how=how).filter(is_real).start()
    assert same_items(handle.result(), nested_loops(LEFTS, RIGHTS, how))
    assert handle._monitor.status().progress.stages[2].items, "the shuffle was skipped"


@pytest.mark.long
@pytest.mark.parametrize("on", [0, -2, [0, 1], [-2, 1]])
def test_join_by_position_works_on_tuples_lists_and_dicts(read, on):
    matching = [(1, 2), [1, 2], namedtuple("Edge", "a b")(1, 2), (1.0, 2), {0: 1, 1: 2, -2: 1}]
    missing = [(None, 2), [math.nan, 2]]
    rights = read([(1, 2), *missing])

    def join(items):
        lefts = read([0]).flat_map(lambda _: [(9, 9), *items])
        return lefts.join(rights, on=on, how="semi").map(repr).collect()

    assert join(matching + missing) == [*map(repr, matching)]
    for bad, message in [((), "has no column"), (5, "has no column"), (([], 2), "cannot be used")]:
        with pytest.raises(MapError, match=message):
            join([bad])


def test_multi_column_key_containing_none_does_not_match(read):
    lefts = [{"a": 1, "b": 2}, {"a": 1, "b": None}]
    rights = [{"x": 1, "y": 2}, {"x": 1, "y": None}]
    joined = read(lefts).join(read(rights), left_on=["a", "b"], right_on=["x", "y"])
    assert joined.collect() == [(lefts[0], rights[0])]


def test_joined_pairs_can_be_grouped_by_column_name(read):
    orders, customers = read([{"c": 1}, {"c": 1}, {"c": 2}]), read([{"c": 1, "land": "PE"}])
    counts = orders.join(customers, on="c", how="left").count_by("land")
    assert dict(counts) == {"PE": 2, None: 1}


@pytest.mark.long
@pytest.mark.parametrize(("key", "is_left"), [(0, True), (0, False), (None, True)])
@pytest.mark.workers
def test_one_key_can_have_more_rows_than_fit_in_memory(read, key, is_left):
    many = read(range(16_000), options=SMALL_MEMORY).map(lambda n: (key, f"{n:10000}"))
    few = read([(0, ""), (1, "")])
    left, right = (many, few) if is_left else (few, many)
    handle = left.join(right, on=0, how="outer").start()
    assert handle.count() == (16_001 if key == 0 else 16_002)
    parts = [part.records for part in handle._monitor.status().parts]
    handle.release()
    assert max(parts) < 12_000


def test_invalid_join_arguments_are_rejected(read):
    rows = read([{"a": 1}])
    for arguments, message in [
        ({}, "needs a key for both sides"),
        ({"on": "a", "left_on": "a"}, "needs a key for both sides"),
        ({"on": "a", "how": "left_anti"}, "one of inner, .*anti, got 'left_anti'$"),
        ({"left_on": "a", "right_on": ["a", "b"]}, "different numbers of columns"),
    ]:
        with pytest.raises(ConfigError, match=message):
            rows.join(rows, **arguments)
    with pytest.raises(ConfigError, match=r"server\.read\(data\)"):
        rows.join([{"a": 1}], on="a")


@dataclasses.dataclass(frozen=True)
class Reading:
    level: float


KEYS_WITH_A_LEVEL = {
    "tuple": lambda level: ("Rome", level),
    "nested tuple": lambda level: (None, (level,)),
    "decimal": lambda level: ("Rome", Decimal(level)),
    "frozenset": lambda level: frozenset([level]),
    "dataclass": Reading,
}


@pytest.mark.sampled
@pytest.mark.parametrize("is_shuffled", [False, True])
@pytest.mark.parametrize("how", KINDS)
@pytest.mark.parametrize("kind", KEYS_WITH_A_LEVEL)
def test_function_key_that_contains_nan_matches_nothing(read, monkeypatch, kind, how, is_shuffled):
    if is_shuffled:
        monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", 0)
    make_key = KEYS_WITH_A_LEVEL[kind]
    lefts = [(level, f"l{n}") for n, level in enumerate([1.0, math.nan, 2.0, math.nan])]
    rights = [(level, f"r{n}") for n, level in enumerate([math.nan, 1.0, math.nan, 3.0])]
    joined = read(lefts).join(read(rights), on=lambda item: make_key(item[0]), how=how)
    assert same_items(joined, nested_loops(lefts, rights, how))
