"""Tests the analysis that proves that a value cannot generate random numbers."""

import math
import random
import re
from datetime import date
from functools import partial
from operator import itemgetter
from random import gauss

import pytest

from map_reduce.analysis.column_usage import ColumnUsageAnalysis
from map_reduce.analysis.harmless import HarmlessValues, is_flat

WORD = re.compile(r"\w+")
RATES = {"a": [1.5, date(2026, 1, 1)]}
HOOKS = {"a": [random.random]}
LIMIT = 3


class Noisy(float):
    def __mul__(self, other):
        return random.random()


def root(x):
    return math.sqrt(x) if x < LIMIT else root(x / 2)


def noise():
    return gauss(0, 1)


def imports(_):
    import random

    return random.random()


def rebinds(_):
    global LIMIT
    LIMIT = Noisy()


def closing_over(value):
    return lambda x: value * x


def is_harmless(value, others=None):
    return HarmlessValues(lambda _: None, others).find_reachable(value) is not None


HARMLESS = {
    "helper": lambda row: root(row["x"]),
    "tables": lambda row: [len(word) * RATES["a"][0] for word in WORD.findall(row)],
    "module": lambda text: sorted(re.split(",", text), key=str.lower),
    "cell": closing_over(2.5),
    "partial": partial(max, 1, key=itemgetter(0)),
    "method": RATES.get,
}

UNSURE = {
    "module": lambda _: random.random(),
    "whole module": lambda x: (math if x else re).pi,
    "helper": lambda _: noise(),
    "inner code": lambda xs: [lambda: noise() for _ in xs],
    "import": imports,
    "table": lambda x: HOOKS[x][0](),
    "method of a table": HOOKS.get,
    "operator of a cell": closing_over(Noisy()),
    "class": lambda x: Noisy(x) * 2,
    "default": lambda _, draw=random.random: draw(),
    "named default": lambda _, *, draw=noise: draw(),
    "partial": partial(sorted, key=noise),
    "eval": lambda text: eval(text),
    "getattr": lambda x: getattr(x, x),
    "globals of a helper": lambda _: root.__globals__["noise"](),
    "frame": lambda xs: (x for x in xs).gi_frame.f_globals["noise"](),
    "undefined": lambda _: set_later(),  # noqa: F821
}


@pytest.mark.parametrize("name", HARMLESS)
def test_plain_functions_are_proven_not_to_use_randomness(name):
    assert is_harmless(HARMLESS[name])


@pytest.mark.parametrize("name", UNSURE)
def test_functions_that_might_reach_a_random_generator_are_not_harmless(name):
    assert not is_harmless(UNSURE[name])


def test_monkeypatched_stdlib_function_is_not_trusted(monkeypatch):
    monkeypatch.setattr(re, "split", noise)
    assert not is_harmless(HARMLESS["module"])


def test_function_is_not_harmless_if_other_code_can_rebind_its_globals():
    others = ColumnUsageAnalysis([rebinds])
    assert is_harmless(HARMLESS["cell"], others)
    assert not is_harmless(HARMLESS["helper"], others)
    assert not is_harmless(HARMLESS["tables"], others)


def test_is_flat_rejects_items_containing_user_objects():
    assert all(map(is_flat, (1.5, {"a": None}, ({"a": 1}, {"b": "x"}))))
    assert not any(map(is_flat, (Noisy(), {Noisy(): 1}, ({"a": Noisy()}, 1), iter([]))))
