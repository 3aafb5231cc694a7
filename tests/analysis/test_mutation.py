"""A function counts as modifying its arguments, unless its code proves that it does not."""

import operator

import pytest

from map_reduce.analysis.mutation import can_modify_arguments

OPERATIONS = {"add": operator.iadd}


def add_in_place(total, value):
    total += value
    return total


def set_attribute(total, value):
    total.count = value.count
    return total


def add_recursively(total, value):
    return [*map(add_recursively, total, value)] if isinstance(total, list) else total + value


def larger(first, second):
    return max(first, second, key=len)


@pytest.mark.parametrize(
    "function",
    [
        operator.iadd,
        add_in_place,
        set_attribute,
        lambda a, b: add_in_place(a, b),
        lambda a, b: a.merge(b),
        lambda a, b: OPERATIONS["add"](a, b),
        lambda a, b: setattr(a, "count", b) or a,
        lambda a, b, add=add_in_place: add(a, b),
        lambda a, b: [add_in_place(x, y) for x, y in zip(a, b, strict=True)],
    ],
)
def test_function_that_can_modify_an_argument_is_detected(function):
    assert can_modify_arguments(function)


@pytest.mark.parametrize(
    "function",
    [
        max,
        operator.add,
        add_recursively,
        lambda a, b: a if a.score > b.score else b,
        lambda a, b: {**a, **b},
        lambda a, b: larger(a, b),
    ],
)
def test_function_without_stores_or_unknown_calls_modifies_nothing(function):
    assert not can_modify_arguments(function)
