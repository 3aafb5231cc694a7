"""Copies are skipped, and values serialized separately, only if user code cannot observe it."""

from __future__ import annotations

import math
import pickle
import random
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Any

import pytest

from map_reduce.execution.shuffle.packing import pack_nested_rows, unpack_items
from map_reduce.execution.shuffle.serialization import dump_lists
from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="needs the C extension")

SHARED_LIST = [1]
SHARED_TUPLE = ([1],)
LEAVES = [None, True, -0.0, math.inf, math.nan, 7, 1 << 64, "é", "\ud800", b"a", OrderedDict()]


def make_value(generator: random.Random, depth: int) -> Any:
    if not depth:
        return generator.choice(LEAVES)
    parts = [make_value(generator, depth - 1) for _ in range(generator.randrange(3))]
    return generator.choice([parts, tuple(parts), dict(zip("ab", parts, strict=False))])


@pytest.mark.parametrize(
    ("make", "is_private"),
    [
        (lambda: {"a": [1, (2.5, None)], (1, 2): Counter("ab")}, True),
        (lambda: SHARED_LIST, False),
        (lambda: {"a": (SHARED_LIST,)}, False),
        (lambda: SHARED_TUPLE, False),
        (lambda: [iter("a")], False),
        (lambda: {math.nan: 1}, False),
        (OrderedDict, False),
        (set, False),
    ],
)
def test_only_unshared_builtin_data_is_private(make: Callable[[], Any], is_private: bool) -> None:
    values = [1, make()]
    assert compiled is not None
    assert compiled.are_private(values, Counter) == is_private


def test_nested_rows_survive_packing() -> None:
    generator = random.Random(0)
    rows = [{"a": make_value(generator, 2)} for _ in range(500)]
    packed = [pack_nested_rows([row])[0] for row in rows]
    assert {*map(type, packed)} == {bytes, dict}
    assert repr(unpack_items(packed)) == repr(rows)


@pytest.mark.parametrize(
    "rows",
    [
        [{"a": SHARED_LIST}, {"a": SHARED_LIST}],
        [{"a": []}] * 2,
        [{"a": text, "b": []} for text in ["x" * 100] * 2],
    ],
)
def test_packing_preserves_objects_that_rows_share(rows: list[Any]) -> None:
    first, second = unpack_items(pack_nested_rows(rows))
    assert first["a"] is second["a"]


def test_list_inside_repeated_tuple_stays_one_object() -> None:
    [[first, second]] = pickle.loads(dump_lists([[SHARED_TUPLE], [SHARED_TUPLE]]))
    assert first[0][0] is second[0][0]
