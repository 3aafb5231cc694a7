"""Parquet and Arrow files: splits, frames, column selection and coalesced requests."""

import gzip
import io
import json
import os
import random
from contextvars import copy_context
from datetime import datetime
from itertools import pairwise, product
from unittest.mock import Mock, call

import pyarrow as pa
import pytest
from direct_reading import (
    NO_WARNINGS,
    chunked,
    format_of,
    numbered,
    raises,
    read_split,
    read_stream,
    write_split,
)
from msgspec.structs import replace
from pyarrow import parquet

from map_reduce.errors import InputChangedError, InputUnreadableError
from map_reduce.messages.splits import FileText
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.split_reader import read_pipe_streams, read_text_streams
from map_reduce.readers.tables import chunk_reader, files, int96
from map_reduce.readers.tables import rows as table_rows
from map_reduce.readers.tables.chunk_reader import ChunkReader
from map_reduce.readers.tables.partition_columns import TYPES_KEY
from map_reduce.readers.text.lines import Lines
from map_reduce.util.running_task import DOWNLOADS

pytestmark = NO_WARNINGS

TABLE = pa.table({"n": range(24), "Text": [f"t{number}" for number in range(24)], "x": [0.5] * 24})
ROWS = TABLE.to_pylist()
KIND = get_record_kind(format_of("table"))
INVALID_TEXT = pa.array([b"a", b"b", b"c", b"\xff"]).view(pa.string())


def as_parquet(table, rows=8, **options):
    file = io.BytesIO()
    parquet.write_table(table, file, row_group_size=rows, **options)
    return file.getvalue()


def as_arrow(table, rows=8):
    file = io.BytesIO()
    with pa.ipc.new_file(file, table.schema) as writer:
        for batch in table.to_batches(rows):
            writer.write_batch(batch)
    return file.getvalue()


both_formats = pytest.mark.parametrize("encode", [as_parquet, as_arrow])


class MemoryFile:
    """A remote file that records the requested ranges."""

    def __init__(self, data, path="f", kind="table", **options):
        self.data = data
        self.split = FileText(path, 0, len(data), 0, len(data), 0, format_of(kind, **options))
        self.requests = []
        self.shared = []

    def read_at(self, offset, size):
        if size:
            self.requests.append(range(offset, offset + size))
        return self.data[offset : offset + size]

    def read_shared(self, whole, offset, size):
        self.shared.append(whole)
        return self.data[offset : min(offset + size, whole.stop)]

    def open(self, *columns):
        return files.open_table(self, self.split, columns)

    def frames(self, size=9999, **options):
        return [*get_record_kind(self.split.format).read_frames(self, self.split, size, **options)]

    def batches(self, size=9999, **options):
        lines = Lines("f", self.split.format)
        return [
            batch
            for batch, _ in table_rows.read_record_batches(lines, self.frames(size, **options))
        ]


def to_rows(batches):
    return [row for batch in batches for row in batch.to_pylist()]


def with_index(name, stop=82):
    index = {"kind": "range", "name": name, "start": 10, "stop": stop, "step": 3}
    return TABLE.replace_schema_metadata({"pandas": json.dumps({"index_columns": ["n", index]})})


@both_formats
def test_any_offsets_divide_rows_without_loss_or_overlap(encode):
    file = MemoryFile(encode(with_index("id")))
    table = file.open()
    rng = random.Random(0)
    for rows_max in (1, 2, 3, 100):
        offsets = sorted(
            {*rng.sample(range(len(file.data)), 9), 0, table.places[1], len(file.data)}
        )
        rows = []
        for start, end in pairwise(offsets):
            for batch, offset in table.batches(start, end, 9999, rows_max):
                assert 0 < len(batch) <= rows_max
                assert start <= offset <= end
                rows += batch.to_pylist()
        assert rows == [row | {"id": 10 + 3 * row["n"]} for row in ROWS]


@both_formats
def test_planned_splits_number_their_rows(encode, tmp_path):
    file = MemoryFile(encode(TABLE))
    whole = write_split(tmp_path / "f", file.data, format_of("table"))
    parts = KIND.parts(file, whole, 5)
    assert len(parts) == 5
    splits = [
        replace(whole, start=start, end=end, first_line=row)
        for (start, row), (end, _) in pairwise([*parts, (whole.end, 0)])
    ]
    assert [pair for split in splits for pair in read_split(split, 60)] == [*enumerate(ROWS)]
    groups = [*zip(file.open().places, [0, 8, 16], strict=False)]
    assert (
        KIND.parts(file, whole, 99, whole_groups=True)
        == KIND.parts(file, whole, 99, merges=True)
        == groups
    )
    assert get_record_kind(format_of("batches")).parts(file, whole, 99) == groups
    assert [number for number, _ in read_split(replace(whole, format=format_of("batches")))] == [
        0,
        8,
        16,
    ]
    assert [*map(read_stream, read_pipe_streams(whole.path, whole.format, 999))] == [
        [*enumerate(ROWS)]
    ]
    for empty in (b"", encode(TABLE.slice(0, 0))):
        assert read_split(write_split(tmp_path / "e", empty, whole.format)) == []


def test_split_offsets_are_stable_because_cache_keys_contain_them():
    table = files.TableFile(1000, [4, 0, 4, 0])
    table.row_count = [8, 0, 2, 0].__getitem__
    assert table.places == [0, 400, 500, 900, 1000]
    assert table.parts(99, 4) == [(0, 0), (100, 2), (200, 4), (300, 6), (400, 8), (700, 9)]
    assert table.parts(5, 4) == [(0, 0), (200, 4), (400, 8), (700, 9)]


@both_formats
def test_range_index_is_added_only_if_named_wanted_and_complete(encode):
    for table in (
        with_index(None),
        with_index("n"),
        with_index("id", 99),
        TABLE.replace_schema_metadata({"pandas": "{"}),
    ):
        assert to_rows(MemoryFile(encode(table)).batches()) == ROWS
    for name, value in [("n", 1), ("id", 13)]:
        assert to_rows(MemoryFile(encode(with_index("id")), columns=(name,)).batches())[1] == {
            name: value
        }


@both_formats
def test_columns_are_selected_renamed_and_taken_from_folders(encode):
    data = encode(TABLE.slice(0, 1))
    full = ROWS[0] | {"k": 7}
    for options, needed, expected in [
        ({}, None, full),
        ({}, ("n", "absent"), full),
        ({}, ("text", "Text"), {"Text": "t0"}),
        ({}, ("n", "k"), {"n": 0, "k": 7}),
        ({"kind": "batches", "unread": ("x",)}, ("n",), full),
        ({"columns": ("x", "text", "k")}, None, {"x": 0.5, "text": "t0", "k": 7}),
        ({"columns": ("x", "text"), "unread": ("text",)}, None, {"x": 0.5}),
        ({"unread": ("n", "Text", "x")}, None, {"n": 0, "k": 7}),
        ({"unread": ("n", "Text"), "decodes_unread": True}, None, {"x": 0.5, "k": 7}),
        ({"texts": ("k",)}, None, full | {"k": "7"}),
        ({"partitions": (("k", "float"), ("n", "int"))}, None, full | {"k": 7.0}),
    ]:
        assert repr(
            to_rows(MemoryFile(data, "k=7/n=9/f", **options).batches(needed=needed))
        ) == repr([expected]), options


def test_partition_type_is_restored_from_metadata():
    table = TABLE.replace_schema_metadata({TYPES_KEY: '[["k", "str"]]'})
    assert to_rows(MemoryFile(as_parquet(table), "k=7/f").batches())[0]["k"] == "7"


def test_frames_can_be_read_in_chunks_of_any_size(monkeypatch):
    file = MemoryFile(as_arrow(TABLE.select(["n"]), 4))
    start = file.open().places[1]
    file.split = replace(file.split, start=start)
    frames = file.frames(64)
    lines = Lines("f", file.split.format)
    assert [KIND.count(lines, frame) for frame, _ in frames] == [8, 8, 4]
    assert [start + read for _, read in frames] == [file.open().places[at] for at in (3, 5, 6)]
    data = b"".join(frame for frame, _ in frames)
    assert KIND.count(lines, data) == 20
    monkeypatch.setattr(table_rows, "ROWS_MAX", 3)
    for size in (7, 500, len(data)):
        assert numbered(KIND.read(lines, chunked(data, size), 4)) == [
            (n, {"n": n}) for n in range(4, 24)
        ]


def test_batches_shrink_if_decoded_rows_are_large():
    file = MemoryFile(as_parquet(pa.table({"a": ["x" * 1000] * 400}), 400))
    _, *later = file.batches(1000, may_grow=True)
    assert max(map(len, later)) <= table_rows.ROWS_FACTOR
    assert pa.types.is_dictionary(
        MemoryFile(as_parquet(pa.table({"a": ["x"] * 400}), 400))
        .batches(needed=("a",))[0]["a"]
        .type
    )


def test_invalid_value_makes_only_its_row_bad(tmp_path):
    data = as_arrow(pa.table({"n": range(4), "s": INVALID_TEXT}), 2)
    split = write_split(
        tmp_path / "f", data, format_of("table", unread=("s",), decodes_unread=True)
    )
    with raises("row 3 of", "column 's'"):
        read_split(split)
    *good, (number, bad) = read_split(split, keep_bad=True)
    assert [row["n"] for _, row in good] == [0, 1, 2]
    assert (number, bad.data) == (3, "{'n': 3}")
    texts = read_text_streams(split, needed=("n",))
    assert read_stream(next(texts))[3] == (3, {"n": 3})
    os.utime(split.path, (1, 1))
    with pytest.raises(InputChangedError):
        next(texts)


def test_unreadable_table_is_diagnosed():
    for data, message in [
        (b"a,b", "pass Csv"),
        (gzip.compress(b""), "with gzip"),
        (b"ORC", "an ORC file"),
        (b"FEA1", "Feather"),
        (b"\xff" * 4, "Arrow stream"),
        (b"PAR1xx", "damaged"),
        (as_arrow(TABLE.rename_columns(["a", "b", "b"])), "named 'b'"),
        (as_arrow(TABLE), "no column 'z'"),
    ]:
        with raises(message):
            MemoryFile(data).open("n", "z")
    with raises("no column 'N'"):
        MemoryFile(as_arrow(TABLE)).open("n", "N")
    for error, expected in [
        (OSError(5, "x"), raises("cannot read")),
        (OSError("x"), raises("damaged")),
        (MemoryError(), pytest.raises(MemoryError)),
        (InputChangedError("x"), pytest.raises(InputChangedError)),
    ]:
        with expected, files.translating_arrow_errors("f"):
            raise error


def test_int96_timestamps_keep_distant_years(tmp_path):
    times = [
        datetime(9999, 1, 2),
        None,
        datetime(2026, 1, 2),
        datetime(2263, 1, 1),
        datetime(1500, 1, 1),
    ]
    pairs = pa.array([[("k", one)] for one in times], pa.map_(pa.string(), pa.timestamp("us")))
    table = pa.table(
        {"n": range(5), "t": times, "nested": [[{"n": 1, "t": one}] for one in times], "map": pairs}
    )
    data = as_parquet(table, 2, use_deprecated_int96_timestamps=True)
    for options, names in [
        ({}, table.column_names),
        ({"columns": ("t", "n")}, ["t", "n"]),
        ({"unread": ("t", "map")}, ["n", "nested"]),
    ]:
        split = write_split(tmp_path / "f", data, format_of("table", **options))
        assert read_split(split) == [*enumerate(table.select(names).to_pylist())]


def test_int96_repair_chooses_unit_for_each_row():
    exact = [1, 10**20, 2001, -(10**20), 10**20 + 1]
    wrapped = [(value + 2**63) % 2**64 - 2**63 for value in exact]
    fine = pa.table({"t": pa.array(wrapped, pa.timestamp("ns"))})
    coarse = pa.table({"t": pa.array([value // 1000 for value in exact], pa.timestamp("us"))})
    for from_pyarrow, last in [(False, 10**17), (True, wrapped[-1])]:
        for sizes in [(5, 5), (2, 3), (3, 2)]:
            repaired = int96.repair_overflows(
                fine.to_batches(sizes[0]),
                iter(coarse.to_batches(sizes[1])),
                from_pyarrow=from_pyarrow,
            )
            assert [cell.value for batch in repaired for cell in batch["t"]] == [
                1,
                10**17,
                2001,
                -(10**17),
                last,
            ]


def test_adjacent_chunks_are_fetched_together_and_freed(monkeypatch):
    monkeypatch.setattr(chunk_reader, "GAP_BYTES_MAX", 2)
    file = MemoryFile(bytes(range(100)))
    chunks = [
        range(10, 14),
        range(16, 20),
        range(20, 22),
        range(22, 24),
        range(27, 29),
        range(3, 6),
    ]
    reader = ChunkReader(file, chunks, [[range(50, 58), range(58, 75)]], 10)
    for offset, size in [
        (16, 1),
        (17, 3),
        (10, 4),
        (20, 2),
        (22, 2),
        (27, 4),
        (3, 3),
        (10, 4),
        (55, 5),
        (58, 14),
        (73, 4),
    ]:
        assert reader.read_at(offset, size) == file.data[offset : offset + size]
    assert file.requests == [
        range(10, 20),
        range(20, 24),
        range(27, 29),
        range(29, 31),
        range(3, 6),
        range(10, 14),
        range(75, 77),
    ]
    assert file.shared == [
        range(50, 60),
        range(50, 60),
        range(60, 70),
        range(70, 75),
        range(70, 75),
    ]


def test_failed_request_stops_coalescing():
    file = Mock(read_at=Mock(side_effect=[InputUnreadableError("slow"), b"a", b"b", b"c"]))
    reader = ChunkReader(file, [range(1), range(1, 2)], [[range(2, 9)]], 10)
    assert [reader.read_at(at, 1) for at in range(3)] == [b"a", b"b", b"c"]
    assert file.read_at.mock_calls == [call(0, 2), call(0, 1), call(1, 1), call(2, 1)]


def test_only_selected_chunks_are_requested_and_partial_groups_are_shared(monkeypatch, tmp_path):
    monkeypatch.setattr(files, "SHARED_BYTES_MIN", 0)
    monkeypatch.setattr(chunk_reader, "GAP_BYTES_MAX", 0)
    data = as_parquet(TABLE)
    group = parquet.read_metadata(io.BytesIO(data)).row_group(1)
    wanted = [range(group.column(0).dictionary_page_offset, group.column(2).dictionary_page_offset)]
    for folder, left, right in product([None, tmp_path], [0, 9], [0, 9]):
        file = MemoryFile(data)
        table = file.open("n", "Text")
        file.requests.clear()
        bounds = table.places[1] + left, table.places[2] - right
        context = copy_context()
        context.run(DOWNLOADS.set, folder)
        context.run(table.plan_requests, file, *bounds, 9999)
        list(table.batches(*bounds, 9999, 99))
        assert (file.requests, [*{*file.shared}]) == (
            ([], wanted) if folder and (left or right) else (wanted, [])
        )


def test_int96_timestamps_are_repaired_without_stored_schema():
    table = pa.table({"t": [datetime(9999, 1, 2)]})
    data = as_parquet(table, use_deprecated_int96_timestamps=True, store_schema=False)
    assert to_rows(MemoryFile(data).batches()) == table.to_pylist()


def test_batch_length_depends_on_how_rows_are_used(monkeypatch):
    monkeypatch.setattr(table_rows, "ROWS_MAX", 2)
    monkeypatch.setattr(table_rows, "BATCH_ROWS_MAX", 4)
    for kind, needed, length in [
        ("table", None, 2),
        ("table", ("absent",), 2),
        ("table", (), 4),
        ("table", ("n",), 4),
        ("batches", None, 4),
    ]:
        assert {*map(len, MemoryFile(as_parquet(TABLE), kind=kind).batches(needed=needed))} == {
            length
        }


def test_frames_grow_only_without_explicit_chunk_size(tmp_path, monkeypatch):
    monkeypatch.setattr("map_reduce.readers.split_reader.CHUNK_BYTES", 64)
    split = write_split(tmp_path / "f", as_arrow(TABLE.select(["n"]), 4), format_of("table"))
    assert [len([*text.pieces]) for size in (0, 64) for text in read_text_streams(split, size)] == [
        1,
        3,
    ]


def test_requests_cover_only_own_groups_and_large_groups_go_to_disk(tmp_path):
    data = as_parquet(TABLE)
    start = parquet.read_metadata(io.BytesIO(data)).row_group(2).column(0).dictionary_page_offset
    for run_bytes in (9999, 50):
        file = MemoryFile(data)
        table = file.open()
        file.requests.clear()
        context = copy_context()
        context.run(DOWNLOADS.set, tmp_path)
        context.run(table.plan_requests, file, *table.places[2:], run_bytes)
        assert (
            to_rows(batch for batch, _ in table.batches(*table.places[2:], 9999, 99)) == ROWS[16:]
        )
        assert [one.start for one in file.requests] == ([start] if run_bytes == 9999 else [])


def test_int96_row_that_needs_both_units_uses_microseconds():
    def batches(values, unit):
        return iter([pa.record_batch({"t": pa.array([values], pa.list_(pa.timestamp(unit)))})])

    repaired = int96.repair_overflows(
        batches([1, 0], "ns"), batches([0, 10**17], "us"), from_pyarrow=False
    )
    assert [*repaired] == [*batches([0, 10**17], "us")]


def test_scanner_cannot_read_a_column_that_was_not_selected():
    assert to_rows(MemoryFile(as_parquet(TABLE), columns=("n",)).batches(needed=("x",)))[0] == {
        "n": 0
    }
