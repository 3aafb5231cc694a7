"""Inside a chain, only a result that cannot be told from its copy is stored."""

import datetime
import re
from collections import Counter, namedtuple
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from map_reduce.execution.cache.by_item.copies import is_like_its_copy, is_yielded_like_its_copy

Pair = namedtuple("Pair", "left right")


@dataclass(frozen=True, slots=True)
class Score:
    values: list


class Plain:
    def __init__(self):
        self.values = []


class Forgetful:
    def __getstate__(self):
        return {}


SHARED = {"list": [], "tuple": ([],), "plain": Plain(), "table": np.ones((2, 2))}
CONSTANTS = (Path("a"), re.compile("a"), ("a", 1), datetime.date(2020, 1, 1), Plain)


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda row: {"n": [1, {2}], "counts": Counter("ab"), "pair": Pair([], b"")}, True),
        (lambda row: [Score([1.5]), Plain(), *CONSTANTS], True),
        (lambda row: [[]] * 2, True),
        (lambda row: {**row, "n": 1}, True),
        (lambda row: (row, 1), True),
        (lambda row: [np.ones(4), np.ones(4).reshape(2, 2), np.float32(1)], True),
        (lambda row: pd.DataFrame({"text": ["a"]}), True),
        (lambda row: {"n": SHARED["list"]}, False),
        (lambda row: SHARED["tuple"], False),
        (lambda row: SHARED["plain"], False),
        (lambda row: SHARED["table"][0], False),
        (lambda row: [*np.ones((2, 2))], True),
        (lambda row: [table := np.ones((2, 2)), table[0]], False),
        (lambda row: [Forgetful()], False),
        (lambda row: lambda: 1, False),
    ],
)
def test_result_is_like_its_copy_unless_it_is_shared_or_incomplete(function, expected):
    row = {"tags": ["a"]}
    assert is_like_its_copy([function(row)], [row]) == expected


def test_part_of_an_item_is_shared_if_the_step_keeps_the_item():
    row = {"tags": ["a"]}
    assert not is_like_its_copy([row["tags"]])


def test_variables_of_a_generator_do_not_share_its_items():
    def generate():
        own = Plain()
        yield own
        yield from [{"n": 1}]
        yield SHARED["plain"]

    items = generate()
    found = [is_yielded_like_its_copy([next(items)], items) for _ in range(3)]
    assert found == [True, True, False]
