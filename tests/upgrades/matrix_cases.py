"""Draws combinations of the cost matrix's types and operations, and of settings."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from itertools import combinations, product
from typing import Any, NamedTuple

from matrix_operations import ITEM_TYPES, RUNS, UNORDERED, is_defined

from matrix.keys import KEYS


class Case(NamedTuple):
    """One operation with its input and its settings. ``number`` is its position in the list."""

    operation: str
    item: str
    key: str
    cluster: str
    is_compiled: bool
    has_cache: bool
    has_bad_records: bool
    size: int = 0
    number: int = 0

    @property
    def is_ordered(self) -> bool:
        """Whether the order must stay the same. With the cache, later calls can depend on it."""
        return self.has_cache or self.operation not in UNORDERED


CHOICES: list[Sequence[Any]] = [
    list(RUNS),
    list(ITEM_TYPES),
    list(KEYS),
    ("2 slots", "32 slots", "ring"),
    (True, False),
    (False, True),
    (False, True),
]
"""The values of a case's first fields. The first value of each setting is the default."""

SETTINGS = list(product(*CHOICES[3:]))

QUICK_OPERATIONS = "sort", "shuffled_outer", "broadcast_left", "aggregate", "sort_and_save"

LARGE_CASE_INTERVAL = 16
"""One in this many cases has enough items for several reduce tasks."""

Row = tuple[Any, ...]


def list_pairs(row: Row) -> set[Any]:
    return set(combinations(enumerate(row), 2))


def draw_cases(seed: int) -> Iterator[Case]:
    """Yield cases that contain each defined pair of choices. The first are the quick ones."""
    chance = random.Random(seed)
    for number, row in enumerate(_draw_rows(chance)):
        size = 40_000 if number % LARGE_CASE_INTERVAL == 0 else 2_000
        yield Case(*row, size=size + chance.randrange(1000), number=number)


def _draw_rows(chance: random.Random) -> Iterator[Row]:
    cells = [cell for cell in product(*CHOICES[:3]) if is_defined(*cell)]
    chance.shuffle(cells)
    missing = set().union(*map(list_pairs, cells))
    for first, second in combinations(range(len(CHOICES)), 2):
        if second >= 3:
            values = product(CHOICES[first], CHOICES[second])
            missing.update(((first, one), (second, other)) for one, other in values)

    def take_best(candidates: Iterator[Row]) -> Row:
        row = max(candidates, key=lambda row: len(list_pairs(row) & missing))
        missing.difference_update(list_pairs(row))
        return row

    # Items stay serialized only with the C extension, and without the cache and bad records. So
    # each operation runs that way on each cluster.
    for name, cluster in [*product(QUICK_OPERATIONS, ["2 slots"]), *product(RUNS, CHOICES[3])]:
        yield take_best((*cell, cluster, True, False, False) for cell in cells if cell[0] == name)
    # Pairs alone would be covered by changing all settings together.
    for settings in SETTINGS + 5 * [one for one in SETTINGS if one[0] == "2 slots"]:
        yield take_best(cell + settings for cell in chance.sample(cells, 200))
    while missing:
        pair = min(missing)
        fitting = (cell for cell in cells if all(cell[at] == one for at, one in pair if at < 3))
        best = take_best(fitting)
        yield take_best(best + settings for settings in SETTINGS)
