"""Equality, hashes and order of the keys in a shuffle."""

import dataclasses
import enum
import functools
import pickle
from collections import namedtuple
from decimal import Decimal
from operator import itemgetter

import pandas as pd
import pytest
from execution_runs import patch_everywhere
from shuffle_fakes import flat_lists, grouped, random_pairs, unzip

from map_reduce.errors import BadKeyError, ConfigError, ReduceError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.reduce.hash_check import check_hashes
from map_reduce.execution.shuffle import keys, pairs, ranges
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.key_errors import to_key_failure
from map_reduce.execution.shuffle.runs import decode_own_segment
from map_reduce.execution.shuffle.segments import Segment, encode_segment
from map_reduce.plan.labels import StepLabel


@dataclasses.dataclass(frozen=True)
class Box:
    value: object
    comment: object = dataclasses.field(default=None, compare=False)


class Crate(Box):
    pass


def irregular_keys():
    """Return distinct keys that must be canonicalized, with new NaN objects on each call."""
    nan = float("nan")
    scalars = [
        None,
        ...,
        NotImplemented,
        int,
        dict,
        Box,
        functools.wraps,
        enum.Enum,
        pd.NA,
        pd.NaT,
        nan,
        complex(nan),
        range(0),
        range(3),
    ]
    nested = [(1, nan), ((1, (nan,)), 2), ((1, (nan,)), 3), namedtuple("One", "x")(nan)]
    sets = [frozenset([nan]), frozenset([("a", nan)]), frozenset([("a", None)])]
    return [*scalars, *nested, *sets, Box(nan, object()), Crate(nan), Box(None)]


def test_irregular_keys_have_equal_stand_ins_only_if_they_are_the_same_key():
    forms = [*map(keys.canonical_form, irregular_keys())]
    for at, key in enumerate(irregular_keys()):
        form = keys.canonical_form(key)
        assert form is not key
        assert not keys.are_plain([1, (1,), key])
        assert [n for n, other in enumerate(forms) if other == form] == [at]
    assert [*keys.hash_keys(irregular_keys(), False)] == [hash((form,)) for form in forms]
    for same in [
        (range(0), range(5, 2)),
        (range(1, 2), range(1, 3, 7)),
        (Decimal("nan"), float("nan")),
    ]:
        assert len({*map(keys.canonical_form, same)}) == 1


def test_regular_keys_are_their_own_canonical_form():
    for key in [
        "a",
        1.5,
        (1, 1.5),
        ((1, (2.5,)), 3),
        frozenset([1.5]),
        frozenset([("a", 1.5)]),
        Box(1),
    ]:
        assert keys.canonical_form(key) is key
    assert keys.are_plain([1, "a", (b"b", True)])
    with pytest.raises(BadKeyError, match="object has the default hash"):
        keys.canonical_form((1, object()))


def test_each_level_subdivides_the_previous_partition():
    hashes = [*keys.hash_keys(range(0, 64_000, 64), True)]
    for level in range(3):
        targets = keys.assign_partitions(hashes, 4, level)
        assert set(targets) == {0, 1, 2, 3}
        hashes = [one for one, target in zip(hashes, targets, strict=True) if not target]


def test_hash_mismatch_blames_the_seed_or_the_key_type():
    assert keys.fingerprint_keys([1, True]) != keys.fingerprint_keys([1, "a"])
    assert keys.fingerprint_keys([None, 1.5]) == sum(keys.hash_keys([1.5, None], False))
    cases = [
        (["a"], ConfigError, "PYTHONHASHSEED"),
        ([1, Box(1), 2.5], UserCodeFailure, r"Box \(or of float\)"),
    ]
    for some, kind, message in cases:
        header, segment, source = decode_own_segment(encode_segment(0, some, [], some))
        check_hashes(header, segment, source)
        with pytest.raises(kind, match=message):
            check_hashes(header._replace(hashes=5), segment, source)


@pytest.mark.parametrize("in_python", [False, True])
def test_groups_match_dict(monkeypatch, in_python):
    if in_python:
        patch_everywhere(monkeypatch, compiled=None)
    groups = Groups()
    for some in (range(999), [1, 1.0, "a", "b", None, (1, None), 2.5], ["a", None], "ab"):
        groups.clear()
        expected = []
        for seed in range(8):
            chunk = random_pairs(some, 6, seed)
            expected += chunk
            names, values = unzip(chunk)
            groups.take(*(flat_lists(grouped(chunk)) if seed % 2 else (names, None, values)))
        assert repr(groups) == repr(grouped(expected))
    groups.clear()
    for number in range(2):
        for key in irregular_keys():
            groups.take([key], None, [number])
    assert [*groups.values()] == [[0, 1]] * len(irregular_keys())


def test_pairs_sort_stably_with_each_method(monkeypatch):
    monkeypatch.setattr(pairs, "INDEX_SORT_PAIRS_MAX", 20)
    for some in ("abc", [2.5, 1, 0.5], [(1, "b"), (1, "a")]):
        for count in (0, 1, 2, 20, 21):
            given = random_pairs(some, count, 1)[::-1]
            buffer = pairs.Pairs()
            assert buffer.take(Segment(*flat_lists(grouped(given))))
            buffer.sort()
            given.sort(key=itemgetter(0))
            assert (buffer.keys, buffer.values) == unzip(given)
            assert pairs.count_sorted_keys(buffer.keys) == flat_lists(grouped(given))[:2]
    buffer.add(["a"], [0])
    with pytest.raises(pairs.UnorderedKeys):
        buffer.sort()


def test_sorting_is_chosen_only_for_ordered_and_mostly_distinct_keys(monkeypatch):
    for key in (None, float("nan"), frozenset(), (1, None), Box(1)):
        assert not pairs.are_totally_ordered([key])
    assert pairs.are_mostly_distinct([1, 1, 2, 2])
    assert not pairs.are_mostly_distinct([1, 1, 2, 2, 2])
    monkeypatch.setattr(pairs, "SAMPLE", 100)
    assert pairs.are_mostly_distinct(range(1005))
    assert not pairs.are_mostly_distinct([*range(101)] * 10)


def test_range_starts_at_its_bound():
    partitioner = ranges.RangePartitioner.from_sorted_keys([*range(9)], 3)
    assert partitioner.partition_keys([6, 5, 3, 2]) == [[2], [3, 5], [6]]
    assert partitioner.find_cuts_for_same_type_keys([2, 3, 3, 6]) == [0, 1, 3, 4]
    assert ranges.RangePartitioner([1, 2.5]).find_cuts_for_same_type_keys([2]) is None
    assert sorted(map(len, ranges.RangePartitioner([None]).partition_keys([1, 2]))) == [0, 2]
    assert ranges.RangePartitioner.loaded(b"").cuts([1]) == [0, 1]
    assert ranges.RangePartitioner.from_sorted_keys([], 3).cuts([1]) == [0, 1]
    with pytest.raises(ranges.UnsortableKeys, match="sort=True") as caught:
        partitioner.cuts(["a"])
    caught.value.attribute_to_step(StepLabel(1, "step 1"))
    assert (caught.value.step.number, caught.value.where) == (1, "in step 1")
    assert "sort=True" not in caught.value.headline


def test_error_is_attributed_to_a_key_only_if_its_method_raised():
    @functools.total_ordering
    class Key:
        def __gt__(self, other):
            raise ArithmeticError

    ranges.compare_with_itself(object())
    with pytest.raises(ArithmeticError) as caught:
        ranges.compare_with_itself(Key())
    assert to_key_failure(caught.value, ReduceError) is None
    failure = to_key_failure(caught.value.with_traceback(caught.tb.tb_next), ReduceError)
    assert "Key.__gt__, of keys of type" in failure.where
    assert (failure.kind, failure.original, failure.affects_whole_job) == (
        ReduceError,
        caught.value,
        False,
    )


def test_dataclass_with_its_own_hash_rule_is_trusted():
    @dataclasses.dataclass
    class Custom:
        value: object

        def __hash__(self):
            return 5

    @dataclasses.dataclass(frozen=True)
    class Unhashed:
        value: object = dataclasses.field(hash=False)

    for key in (Custom(None), Custom([]), Unhashed(None)):
        assert keys.canonical_form(key) is key


def test_bounds_are_loaded_from_a_pickle():
    assert ranges.RangePartitioner.loaded(pickle.dumps(([5],))).cuts([4, 5]) == [0, 1, 2]
