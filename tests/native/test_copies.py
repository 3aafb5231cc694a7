"""The C extension copies the values of ``fold_by_key`` as ``deepcopy`` does."""

from __future__ import annotations

import copy
import enum
import pickle
import random
import sys
from collections import Counter
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, NamedTuple

import pytest

from map_reduce.execution.pipeline.value_copies import _choose_rule
from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="needs the C extension")


class Color(enum.Enum):
    RED = 1


class Named(NamedTuple):
    parts: Any


class NamedWithDict(Named):
    pass


@dataclass(frozen=True)
class Record:
    parts: Any


@dataclass(slots=True)
class Slotted:
    parts: Any


@dataclass
class PartlySlotted(Slotted):
    other: int = 0


class OwnCopy(Record):
    def __deepcopy__(self, memo: Any) -> Any:
        return self


class OwnState(Record):
    def __getstate__(self) -> Any:
        return {}


class Sentinel:
    pass


def copy_tree(value: Any) -> Any:
    assert compiled is not None
    return compiled.copy_tree(_choose_rule, lambda _: NotImplemented, value)


def make_value(rng: random.Random, depth: int, lists: list[list[Any]]) -> Any:
    if depth == 0:
        return rng.choice([None, True, 1 << 70, float("nan"), "\ud800", Decimal(1), Color.RED])
    parts = [make_value(rng, rng.randrange(depth), lists) for _ in range(rng.randrange(4))]
    lists.append(parts)
    return rng.choice([parts, tuple(parts), dict(enumerate(parts)), Named(parts), Record(parts)])


def test_copies_of_random_trees_equal_deep_copies_and_are_independent() -> None:
    rng = random.Random(0)
    for _ in range(300):
        lists: list[list[Any]] = []
        value = make_value(rng, 4, lists)
        expected = copy.deepcopy(value)
        copied = copy_tree(value)
        for parts in lists:
            parts.append("changed")
        assert pickle.dumps(copied) == pickle.dumps(expected)


@pytest.mark.parametrize(
    "value",
    [
        *(kind([]) for kind in (NamedWithDict, Slotted, PartlySlotted, OwnCopy, OwnState, Counter)),
        Sentinel(),
        {Record(1): 0},
        [[]] * 2,
        ([],) * 2,
        [([],)] * 2,
        dict.fromkeys("ab", Record(1)),
    ],
)
def test_special_and_repeated_objects_are_passed_to_fallback(value: Any) -> None:
    assert copy_tree([value]) is NotImplemented


def test_only_arrays_without_mutable_objects_are_plain() -> None:
    numpy = pytest.importorskip("numpy")
    vector = numpy.ones(2)
    [copied] = copy_tree([vector])
    vector += 1
    assert copied.tolist() == [1, 1]
    assert copy_tree([vector, vector]) is NotImplemented
    assert copy_tree(numpy.array([Sentinel()])) is NotImplemented


def test_cycle_is_passed_to_fallback() -> None:
    cycle: list[Any] = []
    cycle += cycle, cycle
    assert copy_tree(cycle) is NotImplemented


@pytest.mark.parametrize("last", [None, Sentinel()])
def test_copying_leaks_no_references(last: Any) -> None:
    member = Decimal(1)
    value = Record({member: Named([(member,), (member, [], last)])})
    before = sys.getrefcount(member)
    copy_tree(value)
    assert sys.getrefcount(member) == before
