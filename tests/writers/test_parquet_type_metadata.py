"""Saved Parquet files have stable column types, and metadata restores the original types."""

from decimal import Decimal
from itertools import groupby

import pytest

from map_reduce import Parquet
from map_reduce.client.pipeline.saving import save_items
from map_reduce.client.pipeline.source_columns import read_schema
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save import save
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.testing.input_records import read_records
from map_reduce.util.schema import Column, Schema
from map_reduce.writers.arrow_rows import ArrowRows
from map_reduce.writers.arrow_table import TableTypes
from map_reduce.writers.items import items_to_table

pa = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")

MONEY = pa.decimal128(38, 9)


@pytest.fixture(autouse=True)
def working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_values(values, known=None, folder="out", mode="error"):
    destination = open_destination(folder, None, SaveOptions(mode), "parquet")
    schema = Schema((known,) if known else ())
    rows = [{"x": value} for value in values]
    return save_items(rows, destination, "parquet", None, (), lambda: schema)


def stored(kind):
    return Column("x", "", pa.schema([("", kind)]).serialize().to_pybytes())


def read_values(folder="out", name="x"):
    return [record.value[name] for record in read_records(Parquet(folder))]


def read_types(folder="out"):
    batches = read_records(Parquet(folder, batches=True))
    return [kind for kind, _ in groupby(record.value.schema.types[-1] for record in batches)]


@pytest.mark.parametrize(
    ("values", "known", "in_file", "in_frames"),
    [
        ([Decimal("12.99"), Decimal("0.00")], None, MONEY, pa.decimal128(4, 2)),
        (
            [Decimal("1.50")],
            stored(pa.decimal128(38, 2)),
            pa.decimal128(38, 2),
            pa.decimal128(3, 2),
        ),
        ([[Decimal("1.5")], None], None, pa.list_(MONEY), pa.list_(pa.decimal128(2, 1))),
        (
            [{"a": Decimal("1.5")}],
            None,
            pa.struct([("a", MONEY)]),
            pa.struct([("a", pa.decimal128(2, 1))]),
        ),
        ([20_000, None], stored(pa.int32()), pa.int32(), pa.int64()),
        ([1], stored(pa.uint64()), pa.uint64(), pa.int64()),
        ([Decimal(2**63)], stored(pa.uint64()), pa.uint64(), pa.decimal128(19, 0)),
        ([0.5], stored(pa.float32()), pa.float32(), pa.float64()),
        ([[1]], stored(pa.list_(pa.int8(), 1)), pa.list_(pa.int8(), 1), pa.list_(pa.int64())),
        ([None], stored(pa.int8()), pa.int8(), pa.int64()),
        ([None], Column("x", "Decimal"), MONEY, pa.decimal128(18, 9)),
        ([None], Column("x", "str", is_unseen=True), pa.null(), pa.null()),
    ],
)
def test_saved_values_round_trip_with_their_types(values, known, in_file, in_frames):
    save_values(values, known)
    [column] = read_schema(Parquet("out"), with_types=True).columns
    save_values(read_values(), column, "again")
    for folder in ("out", "again"):
        assert parquet.read_table(folder).schema.types == [in_file]
        assert (repr(read_values(folder)), read_types(folder)) == (
            repr(values),
            [in_frames],
        )


@pytest.mark.parametrize("single_file", [False, True])
@pytest.mark.parametrize("in_one_task", [False, True])
def test_all_parts_get_the_largest_decimal_scale(single_file, in_one_task):
    batches = [[("a", Decimal("1.5"))], [("b", None)], [("c", Decimal("100.25"))]]
    parts = [batches] if in_one_task else [[batch] for batch in batches]
    options = SaveOptions(single_file=single_file)
    save(parts, open_destination("out", None, options, "parquet"), "parquet")
    assert repr(read_values(name="value")) == repr([Decimal("1.50"), None, Decimal("100.25")])
    assert read_types() == [pa.decimal128(5, 2)]


def test_append_does_not_rewrite_files_to_update_type_metadata():
    [first] = save_values([Decimal("12.99")], mode="append")
    written = first.read_bytes()
    for text in ("5.5", "100.125"):
        save_values([Decimal(text)], mode="append")
    assert first.read_bytes() == written
    assert [*map(str, read_values())] == ["12.99", "5.50", "100.125"]


def test_files_rewritten_by_append_keep_type_metadata():
    save_values([1], stored(pa.int8()), mode="append")
    save_values([300], stored(pa.int16()), mode="append")
    assert parquet.read_table("out").schema.types == [pa.int16()]
    assert (read_values(), read_types()) == ([1, 300], [pa.int64()])


def test_invalid_or_missing_type_metadata_does_not_change_values():
    field = parquet.read_schema(save_values([Decimal("1.5")])[0]).field("x")
    damaged = field.with_metadata(dict.fromkeys(field.metadata, b"?"))
    cases = [
        (field, Decimal("123.456000000")),
        (field.with_type(pa.string()), "1.5"),
        (damaged, Decimal("1.500000000")),
        (field.remove_metadata(), Decimal("1.500000000")),
    ]
    for edited, value in cases:
        parquet.write_table(pa.table([[value]], schema=pa.schema([edited])), "edited.parquet")
        assert repr(read_values("edited.parquet")) == repr([value])


def test_frame_with_only_nulls_does_not_affect_decimal_scale():
    types = TableTypes("frame", Schema((Column("x", "Decimal"),)))
    frames = [items_to_table([{"x": value}], None, types) for value in (None, Decimal("1.5"))]
    assert frames[0].schema.types == [pa.decimal128(18, 9)]
    assert items_to_table(map(ArrowRows, frames)).schema.types == [pa.decimal128(2, 1)]


@pytest.mark.parametrize("in_list", [False, True])
@pytest.mark.parametrize(("value", "is_restored"), [(0.5, True), (0.1, False), (1e300, False)])
def test_stale_type_metadata_does_not_round_floats(value, is_restored, in_list):
    from map_reduce.writers.type_metadata import restore_batch, with_original_type

    own, kind = pa.float32(), pa.float64()
    if in_list:
        own, kind, value = pa.list_(own), pa.list_(kind), [value]
    schema = pa.schema([with_original_type(pa.field("x", kind), own)])
    column = restore_batch(pa.record_batch([pa.array([value], kind)], schema=schema))[0]
    assert (column.type, column.to_pylist()) == (own if is_restored else kind, [value])


@pytest.mark.parametrize(
    ("value", "saved", "fits"),
    [
        (Decimal(2**63 + 1), pa.uint64(), True),
        (Decimal(-(2**63) - 1), pa.uint64(), False),
        (12, pa.decimal128(6, 2), True),
        (12_000, pa.decimal128(6, 2), False),
    ],
)
def test_numeric_column_is_cast_to_saved_type_if_values_fit(value, saved, fits):
    from map_reduce.writers.column_types import cast_to_saved_type

    array = pa.array([value, None])
    column = cast_to_saved_type(array, saved)
    assert (column.type, column.to_pylist()) == (saved if fits else array.type, [value, None])
