"""Plain Python functions that several contenders share. Rows are tuples."""

from __future__ import annotations

import math
import statistics
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import dropwhile, islice
from operator import itemgetter
from pathlib import Path
from typing import Any

from table_jobs.questions import COLUMNS, FILES, JOINS, QUESTIONS

Row = tuple[Any, ...]
BATCH_ROWS = 20_000


def without_header(lines: Iterable[str]) -> Iterator[str]:
    """Return the lines of a file or of any partition, without the header if they start with one."""
    return dropwhile(lambda line: line.startswith("id1,"), lines)


def parse_measurement(line: str) -> tuple[str, float]:
    station, temperature = line.split(";")
    return station, float(temperature)


def squared_correlation(n: int, x: int, y: int, xx: int, yy: int, xy: int) -> float | None:
    """Return r² from a count and five sums, or None if a variable is constant."""
    variances = (n * xx - x * x) * (n * yy - y * y)
    return (n * xy - x * y) ** 2 / variances if variances else None


def median_and_stdev(values: list[float]) -> tuple[float, float | None]:
    """Return both statistics. ``statistics.stdev`` is exact, but several times slower."""
    mean = sum(values) / len(values)
    squares = sum([(value - mean) ** 2 for value in values])
    stdev = math.sqrt(squares / (len(values) - 1)) if len(values) > 1 else None
    return statistics.median(values), stdev


def finish_station(station: str, state: Sequence[float]) -> list[Row]:
    lowest, highest, total, count = state
    return [(station, lowest, total / count, highest)]


# Each function turns a key and the state of its group into the group's rows. Keys are still
# strings, because converting them once per group is faster than once per line.
FINISHERS: dict[str, Callable[[Any, Any], list[Row]]] = {
    "g1": lambda key, total: [(key, total)],
    "g2": lambda key, total: [(*key, total)],
    "g3": lambda key, sums: [(key, sums[0], sums[1] / sums[2])],
    "g4": lambda key, sums: [(int(key), *(total / sums[3] for total in sums[:3]))],
    "g5": lambda key, sums: [(int(key), *sums)],
    "g6": lambda key, values: [(*map(int, key), *median_and_stdev(values))],
    "g7": lambda key, extremes: [(key, extremes[0] - extremes[1])],
    "g8": lambda key, values: [(int(key), value) for value in sorted(values)[-2:]],
    "g9": lambda key, sums: [(key[0], int(key[1]), squared_correlation(*sums))],
    "g10": lambda key, sums: [(*key[:3], int(key[3]), int(key[4]), int(key[5]), *sums)],
    "brc_columns": finish_station,
    "brc_parse": finish_station,
}


def finish_groups(name: str, groups: Iterable[tuple[Any, Any]]) -> Iterator[Row]:
    finish = FINISHERS[name]
    return (row for key, state in groups for row in finish(key, state))


def parse_large(line: str) -> Row:
    id1, id2, id3, id4, id5, id6, value = line.split(",")
    return int(id1), int(id2), int(id3), id4, id5, id6, float(value)


def parse_medium(line: str) -> Row:
    id1, id2, id4, id5, value = line.split(",")
    return int(id1), int(id2), id4, id5, float(value)


def parse_small(line: str) -> Row:
    id1, id4, value = line.split(",")
    return int(id1), id4, float(value)


def join_lines(name: str, data: Path, lines: Iterable[str]) -> Iterator[Row]:
    """Read the right table into a dict, and join the lines of the left table with it."""
    join = JOINS[name]
    columns = COLUMNS[join.table]
    parse = {"small": parse_small, "medium": parse_medium, "big": parse_large}[join.table]
    key = columns.index(join.key)
    get_others = itemgetter(*map(columns.index, join.right_columns))
    with open(data / FILES[join.table]) as file:
        index = {row[key]: get_others(row) for row in map(parse, without_header(file))}
    key = COLUMNS["left"].index(join.key)
    unmatched = (None,) * len(join.right_columns) if join.how == "left" else None
    for row in map(parse_large, without_header(lines)):
        if (others := index.get(row[key], unmatched)) is not None:
            yield row + others


def list_types(name: str) -> dict[str, str]:
    """Return the Arrow type of each column of an answer."""
    columns = QUESTIONS[name].columns
    strings = ("id4", "id5", "id6") if name in JOINS else ("id1", "id2", "id3", "station")
    ints = ("id", "sum_v1", "sum_v2", "range_v1_v2", "size")
    numbers = {column: "int64" if column.startswith(ints) else "double" for column in columns}
    return numbers | {column: "string" for column in columns if column.startswith(strings)}


def save_rows(name: str, output: Path, rows: Iterable[Row]) -> list[str]:
    """Write rows to a new Parquet file in ``output``, and return a list with the file's path."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    schema = pa.schema(list_types(name).items())
    output.mkdir(exist_ok=True)
    path = output / f"{uuid.uuid4().hex}.parquet"
    remaining = iter(rows)
    with pq.ParquetWriter(path, schema) as writer:
        while batch := [*islice(remaining, BATCH_ROWS)]:
            columns = [[*map(itemgetter(index), batch)] for index in range(len(schema))]
            writer.write_batch(pa.record_batch(columns, schema=schema))
    return [str(path)]
