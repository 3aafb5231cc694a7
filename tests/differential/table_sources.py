"""Draws random rows, and writes them as the input of a case."""

from __future__ import annotations

import csv
import json
import math
import pickle
from collections.abc import Callable, Sequence
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import plain_steps
import pyarrow as pa
import pyarrow.parquet as pq
from random_cells import DRAWS
from table_cases import Case, Table

Row = dict[str, Any]

SMALL_SIZES = (0, 1, 5, 30, 30, 60, 200)
LARGE_SIZES = (300, 600, 600, 1000, 1000, 2500)

NEW_YEAR = datetime(2026, 1, 1, tzinfo=timezone(timedelta(hours=5, minutes=30)))


class ColumnKind(NamedTuple):
    """A column's type, a function that draws its usual values, and its rare values."""

    python_type: type
    arrow_type: pa.DataType
    draw: Callable[[Random], Any]
    odd: tuple[Any, ...] = ()


COLUMNS = {
    "id": ColumnKind(int, pa.int64(), lambda chance: chance.randrange(1000), (2**40, -1)),
    "year": ColumnKind(int, pa.int64(), lambda chance: chance.randint(2024, 2026)),
    "tag": ColumnKind(str, pa.string(), DRAWS[str], ("a text of more than sixteen bytes",)),
    "note": ColumnKind(
        str, pa.string(), lambda chance: f"note {chance.randrange(40)}", ("two\nlines", "😀\\")
    ),
    "size": ColumnKind(int, pa.int32(), DRAWS[int], (2**31 - 1,)),
    "weight": ColumnKind(float, pa.float64(), DRAWS[float], (math.nan,)),
    "price": ColumnKind(
        float, pa.float64(), lambda chance: chance.randrange(10_000) / 100, (1e-7, 1e17)
    ),
    "amount": ColumnKind(
        Decimal, pa.decimal128(18, 2), DRAWS[Decimal], (Decimal("9" * 16 + ".99"),)
    ),
    "day": ColumnKind(date, pa.date32(), DRAWS[date], (date(1900, 2, 28),)),
    "seen": ColumnKind(
        datetime,
        pa.timestamp("us", "+05:30"),
        lambda chance: NEW_YEAR + timedelta(minutes=chance.randrange(50)),
    ),
    "paid": ColumnKind(bool, pa.bool_(), lambda chance: chance.random() < 0.5),
}

JSON_TYPES = (int, float, str, bool)


Writer = Callable[[Case, Path, list[Row], list[str]], Table]


def draw_source(case: Case, writers: Sequence[Writer], sizes: Sequence[int]) -> Table:
    """Write a new input, and return the pipeline that reads it."""
    write = case.choose(writers)
    columns = [
        name
        for name, kind in COLUMNS.items()
        if name in ("id", "year", "tag", "note") or case.happens(0.5)
        if write is not write_json_lines or kind.python_type in JSON_TYPES
    ]
    has_nan = write not in (write_csv, write_json_lines)
    rows = draw_rows(case, columns, case.choose(sizes), has_nan)
    folder = case.folder / case.new_name("input")
    folder.mkdir()
    return write(case, folder, rows, columns)


def draw_rows(case: Case, columns: list[str], count: int, has_nan: bool) -> list[Row]:
    rows: list[Row] = [{} for _ in range(count)]
    for name in columns:
        kind = COLUMNS[name]
        odd = [value for value in kind.odd if has_nan or value == value]
        missing_share = case.choose([0, 0, 0, 0, 0.01, 0.2, 0.2, 0.9])
        odd_share = case.choose([0, 0.003, 0.01, 0.02]) if odd else 0
        for row in rows:
            if case.happens(missing_share):
                row[name] = None
            elif case.happens(odd_share):
                row[name] = case.choose(odd)
            else:
                row[name] = kind.draw(case.chance)
    return rows


def read(case: Case, data: str, rows: list[Row], columns: list[str], **fields: bool) -> Table:
    code = f"server.read({data}, options=options)"
    return Table(case.new_name("t"), code, (), rows, columns, **{"is_ordered": True, **fields})


def split_into_files(case: Case, folder: Path, rows: list[Row], suffix: str) -> dict[Path, Any]:
    cuts = sorted(case.chance.randint(0, len(rows)) for _ in range(case.choose([0, 0, 1, 2])))
    ranges = pairwise([0, *cuts, len(rows)])
    return {folder / f"{at}.{suffix}": rows[start:end] for at, (start, end) in enumerate(ranges)}


def write_list(case: Case, folder: Path, rows: list[Row], columns: list[str]) -> Table:
    # A pickle preserves which items are the same object.
    if case.happens(0.5):
        rows = case.chance.choices(rows[:100], k=len(rows))
    (folder / "rows.pickle").write_bytes(pickle.dumps(rows))
    data = f"pickle.loads((folder / '{folder.name}/rows.pickle').read_bytes())"
    return read(case, data, rows, columns)


def write_csv(case: Case, folder: Path, rows: list[Row], columns: list[str]) -> Table:
    line_end = case.choose(["\n", "\r\n"])
    for path, part in split_into_files(case, folder, rows, "csv").items():
        with path.open("w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, columns, lineterminator=line_end)
            writer.writeheader()
            writer.writerows(part)
    types = ", ".join(f"{name!r}: {COLUMNS[name].python_type.__name__}" for name in columns)
    data = f"Csv(folder / '{folder.name}/*.csv', types={{{types}}}, empty_rows='keep')"
    return read(case, data, rows, columns, has_schema=True)


def write_json_lines(case: Case, folder: Path, rows: list[Row], columns: list[str]) -> Table:
    # Only JSON can mix ints with floats in a column, or have ints beyond 64 bits.
    for row in case.chance.sample(rows, len(rows) // case.choose([50, 5000])):
        if "weight" in row:
            row["weight"] = case.chance.randint(-3, 3)
        if "size" in row:
            row["size"] = 2**70
    is_ascii = case.happens(0.5)
    for path, part in split_into_files(case, folder, rows, "jsonl").items():
        lines = (json.dumps(row, ensure_ascii=is_ascii) + "\n" for row in part)
        path.write_text("".join(lines), encoding="utf-8")
    return read(case, f"JsonLines(folder / '{folder.name}/*.jsonl')", rows, columns)


def write_parquet(case: Case, folder: Path, rows: list[Row], columns: list[str]) -> Table:
    for path, part in split_into_files(case, folder, rows, "parquet").items():
        _write_parquet_file(case, path, part, columns)
    return read(case, f"Parquet(folder / '{folder.name}')", rows, columns, has_schema=True)


def _write_parquet_file(case: Case, path: Path, rows: list[Row], columns: list[str]) -> None:
    schema = pa.schema({name: COLUMNS[name].arrow_type for name in columns})
    pq.write_table(
        pa.Table.from_pylist(rows, schema),
        path,
        row_group_size=case.choose([70, 400, 10_000]),
        use_dictionary=case.happens(0.5),
        store_decimal_as_integer=case.happens(0.5),
    )


def write_partitions(case: Case, folder: Path, rows: list[Row], columns: list[str]) -> Table:
    """Write Parquet files whose years are only in the folder names, as other programs do."""
    if not rows:
        return write_parquet(case, folder, rows, columns)
    stored = [name for name in columns if name != "year"]
    for year, part in plain_steps.group(rows, lambda row: row["year"]):
        partition = folder / f"year={year or '__HIVE_DEFAULT_PARTITION__'}"
        partition.mkdir()
        _write_parquet_file(case, partition / "0.parquet", part, stored)
    case.orders_columns = False
    data = f"Parquet(folder / '{folder.name}', partitions={{'year': int}})"
    return read(case, data, rows, columns, is_ordered=False)


def save_partitions(case: Case, folder: Path, rows: list[Row], columns: list[str]) -> Table:
    """Let the library write partitions, because its files also record types and UTC offsets."""
    original = write_list(case, folder, rows, columns)
    if not rows:
        return original
    saved = f"folder / '{folder.name}-saved'"
    by = case.choose([["year"], ["year", "tag"]])
    case.library.prepare(case, original, f"save({saved}, 'parquet', partition_by={by})")
    case.orders_columns = False
    return read(case, f"Parquet({saved})", original.items, columns, is_ordered=False)


SCANNED = (write_csv, write_csv, write_csv, write_json_lines, write_parquet, write_parquet)
PARTITIONED = (write_partitions, save_partitions, save_partitions, save_partitions)
ORDERED = (write_csv, write_json_lines, write_parquet, write_list)
ANY_FORMAT = (*ORDERED, *ORDERED, write_partitions, save_partitions)
