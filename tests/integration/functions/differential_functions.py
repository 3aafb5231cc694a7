"""Keys and functions for ``test_differential.py``, kept apart so workers do not import pytest."""

from __future__ import annotations

import enum
import itertools
from dataclasses import dataclass


@dataclass(frozen=True)
class Point:
    x: int
    name: str | None


class Colour(enum.Enum):
    RED = 1
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


def map_to_itself(number, pair):
    return [pair]


def map_by_yield(number, pair):
    key, value = pair
    yield key, (number, value)
    if number % 2:
        yield key, (number, "again")


def map_to_many(number, pair):
    return [(pair[0], number), (number % 3, pair[1]), ((number % 2, None), 1)]


def map_some(number, pair):
    return [pair] if number % 3 else ()


def reduce_to_list(key, values):
    return list(values)


def reduce_to_first(key, values):
    return values[0]


def reduce_to_last(key, values):
    return values[-1]


def reduce_to_count(key, values):
    return len(values)


def map_to_lists(number, pair):
    return [(pair[0], [(number, pair[1])])]


def join_lists(key, values):
    return list(itertools.chain.from_iterable(values))
