"""With fixed chunks, a file's bytes do not depend on how many rows were written at a time."""

import datetime
import hashlib
from contextlib import closing
from decimal import Decimal

import pytest

pytest.importorskip("pyarrow")

import pyarrow as pa
from pyarrow import parquet

from map_reduce.client.results.file_merging import merge_files
from map_reduce.client.results.save import finish_file
from map_reduce.execution.outputs.file_writers import open_file_writer
from map_reduce.util.schema import UNKNOWN, Column, Schema
from map_reduce.writers import parquet as parquet_files
from map_reduce.writers.arrow_rows import ArrowRows
from map_reduce.writers.chunking import fixed_chunks
from map_reduce.writers.columns import PIPELINE
from map_reduce.writers.formats import item_encoder
from map_reduce.writers.row_groups import FixedRowGroups

ZONE = datetime.timezone(datetime.timedelta(hours=5, minutes=30))


def flat_row(number):
    return {"n": number, "text": hashlib.sha256(b"%d" % number).hexdigest() * 5}


def mixed_row(number):
    return {
        **flat_row(number),
        "late": None if number < 1500 else number if number < 3000 else number / 7,
        "price": Decimal(number) / 100,
        "time": datetime.datetime(2026, 1, 1, tzinfo=ZONE) + datetime.timedelta(seconds=number),
        "nested": {"tags": ["a"] * (number // 2000), "flag": number % 2 == 0},
    }


def write(path, format, rows, size, schema=UNKNOWN):
    writer = open_file_writer(format, PIPELINE, path, digests=False, schema=schema)
    with closing(writer):
        for start in range(0, len(rows), size):
            writer.values += map(item_encoder(format), rows[start : start + size])
            writer.keys += [None] * len(writer.values)
            writer.flush()
        finish_file(writer, path)
    return path


@pytest.mark.parametrize(
    ("format", "make_row", "group_rows", "group_bytes"),
    [
        ("csv.gz", flat_row, 0, 0),
        ("jsonl.gz", flat_row, 0, 0),
        ("parquet", mixed_row, 1 << 17, 32 << 20),
        ("parquet", mixed_row, 1 << 10, 32 << 20),
        ("parquet", mixed_row, 1 << 17, 200_000),
    ],
)
def test_chunked_and_joined_files_equal_a_file_written_at_once(
    format, make_row, group_rows, group_bytes, tmp_path, monkeypatch
):
    monkeypatch.setattr(parquet_files, "GROUP_ROWS_MIN", group_rows)
    monkeypatch.setattr(parquet_files, "GROUP_BYTES", group_bytes)
    rows = [*map(make_row, range(5000))]
    with fixed_chunks():
        whole = write(tmp_path / "whole", format, rows, len(rows))
        chunked = write(tmp_path / "chunked", format, rows, 333)
        starts = range(0, len(rows), 1100)
        parts = [write(tmp_path / str(at), format, rows[at : at + 1100], 500) for at in starts]
        if format == "parquet":
            parquet_files.align_schemas(parts)
        merge_files([parts], tmp_path / "joined", format, has_header=format == "csv.gz")
    assert chunked.read_bytes() == whole.read_bytes()
    assert (tmp_path / "joined").read_bytes() == whole.read_bytes()


def at_offset(hours):
    return datetime.datetime(2026, 1, 1, tzinfo=datetime.timezone(datetime.timedelta(hours=hours)))


@pytest.mark.parametrize(
    "values",
    [
        [{"language": "en"}, {"author": "a", "language": "en"}, {"editor": "b"}],
        [[{"z": {"y": 1}}], [], [{"a": 2, "z": {"x": 1.5}}]],
        [None, [{}], [None]],
        [{"z": Decimal("1.5")}, {"a": Decimal("10.25"), "b": [None, None]}, None],
        [0, Decimal("0.001"), 70],
        [Decimal("1.5"), 2.25, None],
        [Decimal(10**15), Decimal("1e-20"), Decimal(1)],
        [at_offset(5.5), at_offset(1), at_offset(0)],
        [{"z": at_offset(2)}, {"a": at_offset(1), "z": at_offset(3)}, {"a": at_offset(0)}],
    ],
)
def test_parquet_types_do_not_depend_on_where_tables_and_tasks_end(values, tmp_path):
    rows = [{"value": value} for value in values]
    with fixed_chunks():
        whole = write(tmp_path / "whole", "parquet", rows, len(rows))
        chunked = write(tmp_path / "chunked", "parquet", rows, 1)
        parts = [write(tmp_path / str(at), "parquet", [row], 1) for at, row in enumerate(rows)]
        parquet_files.align_schemas(parts, splits=[parts])
        merge_files([parts], tmp_path / "joined", "parquet", has_header=False)
    assert chunked.read_bytes() == whole.read_bytes()
    assert (tmp_path / "joined").read_bytes() == whole.read_bytes()
    earlier = write(tmp_path / "earlier", "parquet", rows, len(rows))
    assert parquet.read_schema(whole) == parquet.read_schema(earlier)


def write_tables(path, columns):
    with fixed_chunks():
        tables = [pa.table({"value": column}) for column in columns]
        parquet_files.write_parquet(path, lambda: tables)
    return path


def test_frames_with_different_scales_stay_within_38_digits(tmp_path):
    columns = [pa.array([Decimal(1)], pa.decimal128(38, scale)) for scale in (2, 3, 0)]
    whole = write_tables(tmp_path / "whole", columns)
    parts = [write_tables(tmp_path / "a", columns[:2]), write_tables(tmp_path / "b", columns[2:])]
    with fixed_chunks():
        parquet_files.align_schemas(parts, splits=[parts])
    assert {parquet.read_schema(path)[0].type for path in (whole, *parts)} == {pa.decimal128(38, 9)}


def test_column_without_values_does_not_decide_the_zone(tmp_path):
    columns = [pa.array([None], pa.timestamp("us", "UTC")), pa.array([at_offset(9)])]
    assert parquet.read_schema(write_tables(tmp_path / "file", columns))[0].type.tz == "+09:00"


def test_frame_with_string_views_in_a_struct_is_saved(tmp_path):
    pytest.importorskip("pyarrow", minversion="18")  # Older versions cannot cast views.
    rows = [{"value": {"text": str(number)}} for number in range(3000)]
    kind = pa.struct([("text", pa.string_view())])
    frame = ArrowRows(pa.Table.from_pylist(rows, pa.schema([("value", kind)])))
    writer = open_file_writer("parquet", PIPELINE, tmp_path / "file", digests=False)
    with closing(writer):
        writer.keys.append(None)
        writer.values.append(frame)
        finish_file(writer, tmp_path / "file")
    assert parquet.read_table(tmp_path / "file").to_pylist() == rows


def test_column_declared_as_decimal_holds_tables_of_ints_and_floats(tmp_path):
    rows = [{"value": 2.5}, {"value": 1}]
    with fixed_chunks():
        path = write(tmp_path / "file", "parquet", rows, 1, Schema((Column("value", "Decimal"),)))
    assert parquet.read_table(path).to_pylist() == rows


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (pa.string(), "x" * 100),
        (pa.large_binary(), b"x" * 100),
        (pa.list_(pa.float32(), 25), [1.0] * 25),
        (pa.large_list(pa.struct([("a", pa.string())])), [{"a": "x" * 100}]),
        (pa.map_(pa.string(), pa.string()), [("a", "x" * 100)]),
        (pa.binary(104), b"x" * 104),
    ],
)
@pytest.mark.parametrize("size", [7, 100])
def test_row_groups_are_halved_until_they_fit(kind, value, size, tmp_path):
    table = pa.table({"value": pa.array([value] * 100, kind)})
    groups = FixedRowGroups(rows_max=64, bytes_max=2000)
    full = [one for at in range(0, 100, size) for one in groups.add(table[at : at + size])]
    assert [*map(len, full + groups.take_rest())] == [16] * 6 + [4]
    with fixed_chunks():
        parquet_files.write_parquet(tmp_path / "file", lambda: [table])
    assert parquet.read_table(tmp_path / "file").to_pylist() == table.to_pylist()


@pytest.mark.parametrize("is_fixed", [True, False])
def test_only_distinct_vectors_in_fixed_chunks_have_no_dictionary(tmp_path, is_fixed):
    vectors = [[row + at / 200 for at in range(200)] for row in range(200)]
    table = pa.table(
        {
            "vector": [None, *vectors],
            "matrix": [None, *([vector, None] for vector in vectors)],
            "sparse": [[0.0] * 200] * 201,
            "tags": [["a"]] * 201,
        }
    )
    with fixed_chunks(is_fixed):
        parquet_files.write_parquet(tmp_path / "whole", lambda: [table])
        parquet_files.write_parquet(tmp_path / "parts", lambda: [table[:3], table[3:]])
    group = parquet.read_metadata(tmp_path / "whole").row_group(0)
    has_dictionary = [group.column(index).has_dictionary_page for index in range(4)]
    assert has_dictionary == [not is_fixed, not is_fixed, True, True]
    assert parquet.read_table(tmp_path / "whole").to_pylist() == table.to_pylist()
    if is_fixed:
        assert (tmp_path / "whole").read_bytes() == (tmp_path / "parts").read_bytes()
