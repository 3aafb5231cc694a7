"""The group questions as folds, for PySpark and dask.bag.

A fold turns each line into a key and a state, and merges the states of equal keys. The states have
the form that ``functions.FINISHERS`` expects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from operator import add, iadd
from typing import Any, NamedTuple

from table_jobs import functions
from table_jobs.functions import Row


class Fold(NamedTuple):
    to_pair: Callable[[list[str]], tuple[Any, Any]]
    merge: Callable[[Any, Any], Any]
    separator: str = ","

    def to_pairs(self, lines: Iterable[str]) -> Iterator[tuple[Any, Any]]:
        to_pair, _, separator = self
        return (to_pair(line.split(separator)) for line in functions.without_header(lines))


def add_each(left: Row, right: Row) -> Row:
    return tuple(map(add, left, right))


def merge_extremes(left: Row, right: Row) -> Row:
    return left[0] if left[0] > right[0] else right[0], left[1] if left[1] < right[1] else right[1]


def to_moments(cells: list[str]) -> tuple[Any, Row]:
    x, y = int(cells[6]), int(cells[7])
    return (cells[1], cells[3]), (1, x, y, x * x, y * y, x * y)


def to_station(cells: list[str]) -> tuple[str, Row]:
    temperature = float(cells[1])
    return cells[0], (temperature, temperature, temperature, 1)


def merge_stations(left: Row, right: Row) -> Row:
    lowest = left[0] if left[0] < right[0] else right[0]
    highest = left[1] if left[1] > right[1] else right[1]
    return lowest, highest, left[2] + right[2], left[3] + right[3]


FOLDS = {
    "g1": Fold(lambda cells: (cells[0], int(cells[6])), add),
    "g2": Fold(lambda cells: ((cells[0], cells[1]), int(cells[6])), add),
    "g3": Fold(lambda cells: (cells[2], (int(cells[6]), float(cells[8]), 1)), add_each),
    "g4": Fold(
        lambda cells: (cells[3], (int(cells[6]), int(cells[7]), float(cells[8]), 1)), add_each
    ),
    "g5": Fold(lambda cells: (cells[5], (int(cells[6]), int(cells[7]), float(cells[8]))), add_each),
    "g6": Fold(lambda cells: ((cells[3], cells[4]), [float(cells[8])]), iadd),
    "g7": Fold(lambda cells: (cells[2], (int(cells[6]), int(cells[7]))), merge_extremes),
    "g8": Fold(lambda cells: (cells[5], [float(cells[8])]), iadd),
    "g9": Fold(to_moments, add_each),
    "g10": Fold(lambda cells: (tuple(cells[:6]), (float(cells[8]), 1)), add_each),
    "brc_columns": Fold(to_station, merge_stations, ";"),
    "brc_parse": Fold(to_station, merge_stations, ";"),
}
