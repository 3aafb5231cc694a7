"""Direct calls of the built-in reducers. ``tests/execution`` tests them in jobs."""

from __future__ import annotations

import pickle
from fractions import Fraction
from numbers import Integral

import pytest

import map_reduce
from map_reduce import Job, reducers
from map_reduce.cli.functions import load_function
from map_reduce.errors import FunctionError
from map_reduce.pickling import dumps


class Scalar:
    """Mimics an overflowing 8-bit NumPy integer, so that the tests do not need NumPy."""

    def __init__(self, value):
        self.value = value

    def __int__(self):
        return self.value

    def __add__(self, other):
        return type(self)((self.value + int(other)) % 128)

    __radd__ = __add__


Int8 = type("int8", (Scalar,), {"__module__": "numpy"})
Integral.register(Int8)
Bool = type("bool", (Scalar,), {"__module__": "numpy", "__add__": lambda one, other: one or other})


class Narrow:
    """Mimics a low-precision float, by rounding each sum to a multiple of 16."""

    def __init__(self, value):
        self.value = value

    def __float__(self):
        return float(self.value)

    def __add__(self, other):
        return type(self)(16 * round((self.value + float(other)) / 16))

    __radd__ = __add__


Float32 = type("float32", (Narrow,), {"__module__": "numpy"})

SINGLE = [
    name for name in reducers.__all__ if isinstance(getattr(reducers, name), reducers.Reducer)
]


def emit(key, value):
    return [(key, value)]


def test_all_builtin_reducers_are_exported_and_documented():
    assert map_reduce.reducers is reducers
    assert {"sum", "count", "mean", "min", "max", "first", "last", "distinct", "collect"} <= set(
        SINGLE
    )
    for name in reducers.__all__:
        if name != "Reducer":
            assert name in reducers.__doc__
            assert getattr(reducers, name).__doc__


def test_float32_values_do_not_reduce_precision_of_mixed_sum():
    assert reducers.sum("k", [1001, Float32(0.5), 0.25]) == 1001.75
    assert reducers.mean("k", [Float32(0.5), 1001]) == 500.75
    assert type(reducers.sum("k", [Float32(8), Float32(9)])) is Float32


@pytest.mark.parametrize("name", SINGLE)
def test_reducers_are_pickled_by_name(name):
    reducer = getattr(reducers, name)
    assert repr(reducer) == f"reducers.{name}"
    assert pickle.loads(dumps((reducer,)))[0] is reducer


def test_top_reducer_is_pickled_with_its_key_function():
    top = pickle.loads(dumps(reducers.top(2, key=lambda text: -len(text))))
    assert top("k", ["aaa", "b", "cc", "d"]) == ["b", "d"]
    assert repr(top) == "reducers.top(2, key=…)"


@pytest.mark.parametrize(
    ("name", "values", "expected"),
    [
        ("sum", [1, 2, True], 4),
        ("sum", [0.1] * 10, 1.0),
        ("count", [None, "x", 3], 3),
        ("mean", [1, 2], 1.5),
        ("min", ["b", "a"], "a"),
        ("max", [1, 2.0, 2], 2.0),
        ("first", [None, 1], None),
        ("last", [None, 1], 1),
        ("mean", [Fraction(1, 2), Fraction(1, 3)], Fraction(5, 12)),
        ("sum", [Int8(100)] * 3, 300),
        ("mean", [Int8(100)] * 3, 100.0),
        ("sum", [Int8(100), 1.5, 1], 102.5),
        ("sum", [Bool(1), Bool(1), Bool(0)], 2),
        ("distinct", [2, 1, 2.0, 1], [2, 1]),
        ("count_distinct", [2, 1, 2.0, 1], 2),
        ("collect", [2, 1, 2], [2, 1, 2]),
    ],
)
def test_direct_call_returns_expected_value_and_type(name, values, expected):
    got = getattr(reducers, name)("key", values)
    assert got == expected
    assert type(got) is type(expected)


def test_top_and_bottom_keep_order_of_ties():
    words = ["bb", "a", "cc", "d", "eee"]
    assert reducers.top(3, key=len)("k", words) == ["eee", "bb", "cc"]
    assert reducers.bottom(3, key=len)("k", words) == ["a", "d", "bb"]


@pytest.mark.parametrize("make", [lambda: reducers.top(0), lambda: reducers.bottom("3")])
def test_top_rejects_invalid_k_and_key(make):
    with pytest.raises(FunctionError, match="k must be a whole number, at least 1"):
        make()
    with pytest.raises(FunctionError, match="key must be a function, not int"):
        reducers.top(1, key=3)


def test_custom_reduce_accepts_only_compatible_builtin_combiners():
    def reduce(key, values):
        return sum(values)

    for name in ("sum", "min", "max", "first", "last"):
        assert Job(emit, reduce, getattr(reducers, name)).combine is getattr(reducers, name)
    for name in ("count", "mean", "distinct", "collect"):
        with pytest.raises(FunctionError, match=rf"reducers\.{name} cannot be the combiner"):
            Job(emit, reduce, getattr(reducers, name))
    assert Job(emit, reducers.mean, reducers.mean)


def test_command_line_resolves_builtin_reducers_by_name():
    assert load_function("mean", "reduce") is reducers.mean
    assert load_function("top(3)", "reduce")("k", [1, 5, 3, 4]) == [5, 4, 3]
    for text in ("top", "Reducer", "nosuch", "top(x)"):
        with pytest.raises(FunctionError, match=r"write FILE\.py:NAME or MODULE:NAME"):
            load_function(text, "reduce")
    with pytest.raises(FunctionError, match="write FILE"):
        load_function("sum", "map")
