"""The questions, the tables that they read, and the columns of their answers."""

from __future__ import annotations

from typing import NamedTuple

COLUMNS = {
    "groups": ("id1", "id2", "id3", "id4", "id5", "id6", "v1", "v2", "v3"),
    "left": ("id1", "id2", "id3", "id4", "id5", "id6", "v1"),
    "small": ("id1", "id4", "v2"),
    "medium": ("id1", "id2", "id4", "id5", "v2"),
    "big": ("id1", "id2", "id3", "id4", "id5", "id6", "v2"),
    "measurements": ("station", "temperature"),
}
"""The columns of each table. Each file has a header, except for the measurements."""

FILES = {table: f"{table}.csv" for table in COLUMNS} | {"measurements": "measurements.txt"}


class Grouping(NamedTuple):
    """A question whose answer has the columns ``keys`` and ``results``."""

    table: str
    keys: tuple[str, ...]
    results: tuple[str, ...]

    @property
    def columns(self) -> tuple[str, ...]:
        return (*self.keys, *self.results)


class Join(NamedTuple):
    """A join of the table ``left`` with ``table``, in which the values of ``key`` are unique."""

    table: str
    key: str
    how: str = "inner"

    @property
    def right_columns(self) -> dict[str, str]:
        """Maps each column of ``table`` except the key to its name in the answer."""
        others = (name for name in COLUMNS[self.table] if name != self.key)
        return {name: f"{name}_right" if name in COLUMNS["left"] else name for name in others}

    @property
    def columns(self) -> tuple[str, ...]:
        return (*COLUMNS["left"], *self.right_columns.values())


GROUPS = {
    "g1": Grouping("groups", ("id1",), ("sum_v1",)),
    "g2": Grouping("groups", ("id1", "id2"), ("sum_v1",)),
    "g3": Grouping("groups", ("id3",), ("sum_v1", "mean_v3")),
    "g4": Grouping("groups", ("id4",), ("mean_v1", "mean_v2", "mean_v3")),
    "g5": Grouping("groups", ("id6",), ("sum_v1", "sum_v2", "sum_v3")),
    "g6": Grouping("groups", ("id4", "id5"), ("median_v3", "stdev_v3")),
    # The largest v1 minus the smallest v2.
    "g7": Grouping("groups", ("id3",), ("range_v1_v2",)),
    # One row for each of the two largest values.
    "g8": Grouping("groups", ("id6",), ("largest_v3",)),
    # The squared correlation of v1 and v2.
    "g9": Grouping("groups", ("id2", "id4"), ("r2",)),
    "g10": Grouping("groups", COLUMNS["groups"][:6], ("sum_v3", "size")),
}
JOINS = {
    "j1": Join("small", "id1"),
    "j2": Join("medium", "id2"),
    "j3": Join("medium", "id2", "left"),
    "j4": Join("medium", "id5"),
    "j5": Join("big", "id3"),
}
# The challenge rounds its means. We do not, since the order of addition could then change a digit.
STATIONS = Grouping("measurements", ("station",), ("lowest", "mean", "highest"))
GROUPINGS = {**GROUPS, "brc_columns": STATIONS, "brc_parse": STATIONS}
QUESTIONS: dict[str, Grouping | Join] = {**GROUPS, **JOINS, **GROUPINGS}

SECTIONS = {
    "group questions": (*GROUPS,),
    "joins": (*JOINS,),
    "1BRC by columns": ("brc_columns",),
    "1BRC with `map(parse)`": ("brc_parse",),
}
"""The questions behind each row of the table of means."""


def list_tables(name: str) -> tuple[str, ...]:
    """Return the tables that a question reads."""
    return ("left", JOINS[name].table) if name in JOINS else (GROUPINGS[name].table,)
