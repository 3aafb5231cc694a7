"""Buffering a Parquet file's rows as columns changes neither the file nor the errors."""

from __future__ import annotations

import random
import sys
from contextlib import closing
from datetime import date, datetime, timezone
from decimal import Decimal

import numpy
import pyarrow as pa
import pytest
from pyarrow import parquet

from map_reduce.errors import OutputError
from map_reduce.execution.outputs.file_writers import open_file_writer
from map_reduce.util.native import compiled
from map_reduce.util.schema import UNKNOWN, Column, Schema
from map_reduce.writers import flat_columns
from map_reduce.writers.chunking import fixed_chunks
from map_reduce.writers.columns import PIPELINE
from map_reduce.writers.flat_columns import FlatColumns, to_flat_columns
from map_reduce.writers.items import item_to_table_row

pytestmark = pytest.mark.skipif(compiled is None, reason="needs the C extension")

FLAT = [
    [None],
    [True, False],
    [0, -1, 300, 2**63 - 1],
    [1, 2],
    [0.5, -0.0, float("nan"), float("inf"), 0.1],
    [1, 2.5],
    [2**60, 0.5],
    ["", "a", "é", "\U0001f600"],
    [b"", b"\xff"],
    [date.min, date.max],
    [datetime.min, datetime(2026, 1, 1, microsecond=1)],
    [datetime(1970, 1, 1, tzinfo=timezone.utc), datetime.max.replace(tzinfo=timezone.utc)],
]
OTHERS = [[2**63], ["\ud800"], ["a" * 2000], [Decimal("1.5")], [[1], []], [{"a": 1}], [1, "a"]]
LIST_OF_DOUBLES = pa.schema([("", pa.list_(pa.float64()))]).serialize().to_pybytes()
TYPES = [
    *(pa.int8(), pa.uint64(), pa.float32(), pa.decimal128(10, 2), pa.large_string()),
    *(pa.binary(1), pa.date64(), pa.timestamp("ms"), pa.timestamp("ns", "Europe/Berlin")),
]


def make_batches(rng):
    pools = {name: rng.choice(FLAT) for name in "abcd"}
    batches = []
    for _ in range(rng.randint(1, 4)):
        if rng.random() < 0.3:
            pools[rng.choice("abcde")] = rng.choice(FLAT + OTHERS)
        none_rate, absent_rate = rng.choice([0, 0.2, 0.8]), rng.choice([0, 0, 0.2])
        batches.append(
            [
                {
                    name: None if rng.random() < none_rate else rng.choice(pool)
                    for name, pool in pools.items()
                    if rng.random() >= absent_rate
                }
                for _ in range(rng.choice([1, 9, 150]))
            ]
        )
    return batches


def make_schema(rng):
    stored = (pa.schema([("", rng.choice(TYPES))]).serialize().to_pybytes() for _ in "ab")
    typed = Column("c", rng.choice(["int", "float", "Decimal", "str"]))
    return Schema((Column("a", arrow=next(stored)), Column("b", arrow=next(stored)), typed))


def save(path, batches, schema=UNKNOWN):
    """Return the file's bytes or the error's message, and the writer's size of the batches."""
    with closing(open_file_writer("parquet", PIPELINE, path, digests=False, schema=schema)) as file:
        for batch in batches:
            file.values += map(item_to_table_row, batch)
            file.keys += [None] * len(batch)
            file.flush()
        try:
            return file.finish().inline or path.read_bytes(), file.encoded_bytes
        except OutputError as error:
            return str(error), file.encoded_bytes


def test_stacked_vectors_give_the_same_file_or_error_as_rows(tmp_path, monkeypatch):
    kinds = ["f2", "f4", ">f4", "f8", "i1", "u8", "?", "U1", "c8"]
    for seed in range(100):
        rng = random.Random(seed)
        batches = []
        for _ in range(rng.randint(1, 2)):
            shape = rng.choice([(3,), (3,), (0,), (2, 2)])
            vector = numpy.full(shape, rng.choice([0.5, 1, 100])).astype(rng.choice(kinds))
            pool = rng.choice([[vector], [vector], [vector, vector[:1]], [vector, None]])
            batches.append([{"a": rng.choice(pool)} for _ in range(5)])
        schema = Schema((Column("a", arrow=LIST_OF_DOUBLES),)) if seed % 3 == 0 else UNKNOWN
        outcomes = []
        for rows_min in (2, sys.maxsize):
            monkeypatch.setattr(flat_columns, "ROWS_MIN", rows_min)
            try:
                outcomes.append(save(tmp_path / f"{seed}-{rows_min}", batches, schema)[0])
            except OutputError as error:
                outcomes.append(str(error))
        assert outcomes[0] == outcomes[1], seed


@pytest.mark.parametrize("is_fixed", [False, True])
def test_random_batches_give_the_same_file_or_error_as_rows(is_fixed, tmp_path, monkeypatch):
    for seed in range(300):
        rng = random.Random(seed)
        batches = make_batches(rng)
        schema = make_schema(rng) if seed % 2 else UNKNOWN
        outcomes = []
        for rows_min in (2, sys.maxsize):
            monkeypatch.setattr(flat_columns, "ROWS_MIN", rows_min)
            with fixed_chunks(is_fixed):
                result, size_bytes = save(tmp_path / "file", batches, schema)
            outcomes.append((result, is_fixed or size_bytes))
        assert outcomes[0] == outcomes[1], seed


@pytest.mark.parametrize("cells", FLAT, ids=repr)
def test_flat_columns_restore_the_original_rows(cells):
    rows = [[cell, at] for at, cell in enumerate([*cells, None] * flat_columns.ROWS_MIN)]
    assert repr([*FlatColumns(to_flat_columns(rows, 2))]) == repr(rows)


@pytest.mark.parametrize("cells", OTHERS, ids=lambda cells: ascii(cells)[:20])
def test_column_of_other_cells_stays_a_list(cells):
    flat, other = to_flat_columns([[1, cell] for cell in cells] * flat_columns.ROWS_MIN, 2)
    assert flat[0] == "int64"
    assert other == cells * flat_columns.ROWS_MIN


def test_sparse_column_stays_a_list():
    assert to_flat_columns([[1]] + [[]] * 999, 1) == [[1] + [None] * 999]


def test_every_cell_counts_towards_the_memory_limit(tmp_path):
    rows = [dict.fromkeys("abcdefgh", True)] * 1000
    with fixed_chunks():
        data, size_bytes = save(tmp_path / "file", [rows])
    assert size_bytes >= 8000
    assert parquet.ParquetFile(pa.BufferReader(data)).read().to_pylist() == rows


def test_conversion_releases_its_references():
    cell = "".join("ab")
    rows = [[cell, None, 1] for _ in range(flat_columns.ROWS_MIN)]
    rows[0][1] = cell
    before = sys.getrefcount(cell), sys.getrefcount(rows[0])
    last_rows = ([cell], ["\ud800", cell, 2**63], "not a row")
    are_converted = [bool(to_flat_columns([*rows, last], 3)) for last in last_rows]
    assert are_converted == [True, True, False]
    del last_rows
    after = sys.getrefcount(cell), sys.getrefcount(rows[0])
    assert before == after
