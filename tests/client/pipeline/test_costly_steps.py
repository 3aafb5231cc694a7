"""A step is classified as cheap only if it contains no explicit or implicit loop."""

import math
import re
from datetime import date
from decimal import Decimal
from functools import partial
from itertools import product
from operator import itemgetter

import pytest

from map_reduce import maps, reducers
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.costly_steps import find_costly_steps
from map_reduce.client.pipeline.sources import PipelineSource
from map_reduce.plan import plan

START, RATES, PATTERN = date(2026, 1, 1), {"EUR": Decimal("1.1")}, re.compile("a+b")
TABLE, BOOK = [*range(5000)], "word " * 5000


def revenue(row, factor=1):
    return row["price"] * RATES[row["currency"]] * factor


def count_down(number):
    while number > 0:
        number -= 1


def is_even(number):
    return number == 0 or is_odd(number - 1)


def is_odd(number):
    return number != 0 and is_even(number - 1)


def with_inner_recursion(number):
    def count(rest):
        return rest < 2 or count(rest - 1) + count(rest - 2)

    return count(number)


CHEAP = {
    "comparison": lambda row: row["day"] >= START and row["mode"] in ("air", "sea"),
    "conversions": lambda row: f"{abs(int(row['a']))} {round(float(row.get('b')))}",
    "methods": lambda row: row["name"].lower().startswith("a"),
    "helper": lambda row: revenue(row) + revenue(row, 2),
    "partial": partial(revenue, factor=2),
    "itemgetter": itemgetter("a"),
    "method": str.upper,
}

COSTLY = {
    "while": count_down,
    "comprehension": lambda row: [cell for cell in row],  # noqa: C416
    "generator": lambda number: any(one == number for one in (1, 2)),
    "key function": lambda rows: min(rows, key=revenue),
    "map": lambda rows: [*map(revenue, rows)],
    "builtin as the step": sorted,
    "range": lambda number: [*range(number)],
    "product": lambda words: [*product(words, words)],
    "math": lambda number: math.factorial(number),
    "pattern": lambda text: PATTERN.search(text),
    "method of a pattern": PATTERN.search,
    "re": lambda text: re.search("a+b", text),
    "table": lambda number: number in TABLE,
    "long text": lambda word: BOOK.count(word),
    "mutual recursion": is_even,
    "inner recursion": with_inner_recursion,
    "helper with a loop": lambda number: count_down(number),
    "file": lambda name: open(name),  # noqa: SIM115
}


def read(data):
    return steps.ReadStep("read", "job.py:1", (), (PipelineSource(data, None),))


def is_costly(operation):
    step = steps.ItemStep("map", "job.py:2", (read(range(3)),), operation)
    return find_costly_steps(step) == [step]


@pytest.mark.parametrize("name", CHEAP)
def test_a_function_without_a_loop_is_cheap(name):
    assert not is_costly(plan.MapItems(CHEAP[name]))


@pytest.mark.parametrize("name", COSTLY)
def test_function_with_any_loop_is_costly(name):
    assert is_costly(plan.MapItems(COSTLY[name]))


def test_builtin_regex_map_is_costly_but_builtin_sum_is_not():
    assert is_costly(plan.ApplyReadyMade(maps.groups("(a+) (b)")))
    total = steps.ReduceStep("reduce", "job.py:2", (read([(1, 2)]),), reducers.sum, None)
    assert not find_costly_steps(total)


@pytest.mark.parametrize("item", [PATTERN, count_down])
def test_pipeline_is_costly_if_input_items_have_code_that_can_loop(item):
    assert find_costly_steps(read([item]))
