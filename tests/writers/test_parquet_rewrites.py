"""The row groups, encodings and schemas of written and rewritten Parquet files."""

from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from map_reduce.client.results.file_merging import merge_files
from map_reduce.errors import OutputError
from map_reduce.writers import parquet
from map_reduce.writers.column_types import EMPTY_DECIMALS
from map_reduce.writers.type_metadata import restored_type, with_original_type

WIDE = pa.decimal128(38, 9)


@pytest.fixture
def write(tmp_path):
    def write(name, *tables):
        path = tmp_path / name
        parquet.write_parquet(path, lambda: tables, {b"name": name.encode()})
        return path

    return write


def table_of(values, kind=None):
    return pa.table({"a": pa.array(values, kind)})


def saved_decimal(text, kind=WIDE):
    array = pa.array([Decimal(text)])
    field = with_original_type(pa.field("a", kind), array.type)
    return pa.table([array.cast(kind)], schema=pa.schema([field]))


def read(path):
    return pa.concat_tables(parquet.read_tables(path)).to_pydict()


def read_original_type(path):
    return restored_type(parquet.read_schema(path)[0])


def test_row_groups_are_limited_by_rows_and_bytes(write, monkeypatch):
    monkeypatch.setattr(parquet, "GROUP_ROWS_MIN", 6)
    monkeypatch.setattr(parquet, "GROUP_BYTES", 32)
    for kind, lengths, expected in [
        (pa.int8(), [3, 3, 2, 3, 2, 1], [6, 7, 1]),
        (pa.int64(), [2, 2, 1, 3], [4, 4]),
        (pa.int64(), [2, 4, 1], [6, 1]),
        (pa.int64(), [17], [4, 4, 4, 5]),
    ]:
        tables = [table_of(range(length), kind) for length in lengths]
        groups = [*parquet.read_tables(write("file", *tables))]
        assert [*map(len, groups)] == expected
        assert pa.concat_tables(groups) == pa.concat_tables(tables)
    large = table_of(["x" * 99] * 3)
    for table, expected in [(large, 3), (pa.table({"a": large["a"].dictionary_encode()}), 1)]:
        assert pq.read_metadata(write("file", table)).num_row_groups == expected


def test_full_flat_row_groups_use_dictionaries_only_for_repeated_values(write, monkeypatch):
    def list_encoded(table):
        group = pq.read_metadata(write("file", table[:5], table[5:])).row_group(0)
        return [group.column(at).has_dictionary_page for at in range(2)]

    table = pa.table({"a": [*range(8), 0, 0], "b": [*range(9), 0]})
    assert list_encoded(table) == [True, True]
    for limit, value in [("GROUP_ROWS_MIN", 10), ("GROUP_BYTES", 160)]:
        with monkeypatch.context() as patch:
            patch.setattr(parquet, limit, value)
            assert list_encoded(table) == [True, False]
            assert list_encoded(table.append_column("c", pa.array([{"x": 1}] * 10))) == [True, True]


def test_later_tables_widen_the_schema_and_add_columns(write, monkeypatch):
    monkeypatch.setattr(parquet, "GROUP_ROWS_MIN", 2)
    path = write("file", table_of([1, 2]), table_of([3]), pa.table({"a": [0.5], "b": [{}]}))
    assert read(path) == {"a": [1, 2, 3, 0.5], "b": [None, None, None, {}]}
    schema = parquet.read_schema(path)
    assert (schema.types, schema.metadata) == ([pa.float64(), pa.struct([])], {b"name": b"file"})
    assert parquet.read_schema(write("empty")).names == ["key", "value"]


@pytest.mark.parametrize("kind", [WIDE, pa.decimal128(20, 9)], ids=["same", "different"])
def test_original_type_covers_all_tables_that_have_rows(write, monkeypatch, kind):
    monkeypatch.setattr(parquet, "GROUP_ROWS_MIN", 1)
    tables = [saved_decimal("1.5"), saved_decimal("1.25", kind), saved_decimal("100")]
    path = write("file", *tables, saved_decimal("1.23456")[:0])
    assert read_original_type(path) == pa.decimal128(5, 2)
    assert parquet.read_schema(path).metadata == {b"name": b"file"}


def test_column_without_a_storable_type_is_named(write):
    intervals = pa.table({"b": [1], "a": pa.nulls(1, pa.month_day_nano_interval())})
    for tables in (
        [intervals],
        [table_of([1]), table_of(["x"])],
        [table_of([2**53 + 1]), table_of([0.5])],
    ):
        with pytest.raises(OutputError, match="column 'a' cannot hold"):
            write("file", *tables)


def test_alignment_fetches_only_files_that_differ_and_ignores_types_of_empty_ones(write):
    paths = [
        write("wide", saved_decimal("1.25")),
        write("narrow", saved_decimal("1.5")),
        write("empty", table_of([], pa.string())),
    ]
    fetched = []
    parquet.align_schemas(paths[2:], fetch=fetched.append)
    parquet.align_schemas(paths, fetch=fetched.append)
    assert fetched == paths[1:]
    for path in paths:
        assert read_original_type(path) == pa.decimal128(3, 2)
        assert parquet.read_schema(path).metadata == {b"name": path.name.encode()}


def test_alignment_renames_drops_and_orders_columns(write):
    first = write("first", pa.table({"x": [0], "y": [1], "z": pa.nulls(1, pa.string())}))
    second = write("second", pa.table({"x": [2], "y": [3]}))
    fetched = []
    names = {first: [None, "a", "b"], second: ["b", "a"]}
    parquet.align_schemas([first, second], names, ["b", "a"], fetched.append)
    assert [*read(first).items()] == [("b", [None]), ("a", [1])]
    assert [*read(second).items()] == [("b", [2]), ("a", [3])]
    assert fetched == [first, second, first, second]


def test_cast_only_widens_the_original_type_and_cleans_up_after_a_failure(
    write, tmp_path, monkeypatch
):
    monkeypatch.setattr(parquet, "GROUP_ROWS_MIN", 1)
    path = write("file", saved_decimal("1"), saved_decimal("1.25"))
    fetched = []
    parquet.cast_file(path, saved_decimal("1.5").schema, fetched.append)
    assert fetched == []
    parquet.cast_file(path, saved_decimal("100").schema, fetched.append)
    assert (fetched, read_original_type(path)) == ([path], pa.decimal128(5, 2))
    with pytest.raises(OutputError, match="column 'a'"):
        parquet.cast_file(path, pa.schema({"a": pa.decimal128(3, 0)}), fetched.append)
    assert read(path) == {"a": [1, 1.25]}
    assert [*tmp_path.iterdir()] == [path]


def test_joined_file_keeps_order_and_schema(write, tmp_path):
    joined = tmp_path / "joined"
    paths = [write("b", table_of([1, 2])), write("a", table_of([3]))]
    merge_files([paths], joined, "parquet", has_header=False)
    assert read(joined) == {"a": [1, 2, 3]}
    schema = pa.schema({"a": pa.int8()}, {b"kept": b"yes"})
    pq.ParquetWriter(tmp_path / "empty", schema).close()
    merge_files([[tmp_path / "empty"]], joined, "parquet", has_header=False)
    found = parquet.read_schema(joined)
    assert (found, found.metadata) == (schema, schema.metadata)


def test_concatenated_tables_get_the_narrowest_common_type():
    decimals = table_of([Decimal("1.5"), None])
    empty = table_of([None], EMPTY_DECIMALS)
    for first, second, expected in [
        (empty, decimals, pa.decimal128(2, 1)),
        (empty, table_of([None]), EMPTY_DECIMALS),
        (table_of([1, None], EMPTY_DECIMALS), decimals, EMPTY_DECIMALS),
        (table_of([None], pa.float64()), table_of([1]), pa.float64()),
        (table_of([1], pa.int8()), table_of([1], pa.uint8()), pa.int16()),
        (table_of([1]), table_of([None], pa.string()), pa.int64()),
        (table_of([1], WIDE), table_of([1], pa.decimal128(38, 18)), pa.decimal128(38, 18)),
        (table_of([1], pa.decimal256(50, 1)), decimals, pa.decimal256(50, 1)),
        (table_of([0.1]), decimals, pa.decimal256(76, 56)),
    ]:
        table = parquet.concat_tables([first, second])
        assert table.schema.types == [expected]
        assert table.to_pylist() == first.to_pylist() + second.to_pylist()


def test_unified_schema_does_not_depend_on_the_order_of_the_schemas():
    tables = [pa.table({name: [1]}) for name in "fedcba"]
    assert parquet.unify_schemas({one.schema for one in tables}, list).names == [*"abcdef"]
    assert parquet.field_for_values("c", tables) == pa.field("c", pa.int64())
