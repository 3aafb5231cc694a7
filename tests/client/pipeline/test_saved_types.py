"""Saved tables keep their columns and types across runs, and when other programs read them."""

from __future__ import annotations

import random
import warnings
from datetime import date, datetime, timezone
from decimal import Decimal
from pathlib import Path

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from pyarrow import parquet

from map_reduce import Cache, Csv, Options, Parquet
from map_reduce.client.pipeline.saving import save_items
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save import save
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.errors import InputUnreadableError, MapReduceWarning, OutputError
from map_reduce.util.schema import Column, Schema
from map_reduce.writers.arrow_table import cells_to_array

MONEY = pa.decimal128(38, 9)

KINDS = {
    int: (pa.int64(), lambda draw: draw.randint(-(10 ** draw.randint(0, 15)), 99)),
    float: (pa.float64(), lambda draw: draw.choice([draw.randint(0, 9), draw.random()])),
    Decimal: (MONEY, lambda draw: Decimal(draw.randint(0, 10**6)) / 10 ** draw.randint(0, 6)),
    bool: (pa.bool_(), lambda draw: draw.random() < 0.5),
    date: (pa.date32(), lambda draw: date(2026, 3, draw.randint(1, 31))),
    datetime: (pa.timestamp("us"), lambda draw: datetime(2026, 3, 1, draw.randint(0, 23))),
}

READERS = {
    "pyarrow": parquet.read_table,
    "pandas": lambda folder: pa.table(pd.read_parquet(folder, dtype_backend="pyarrow")),
    "DuckDB": lambda folder: pa.table(duckdb.sql(f"from '{folder}/*/*.parquet'")),
    "Polars": lambda folder: pl.read_parquet(f"{folder}/*/*.parquet").to_arrow(),
}


@pytest.fixture(autouse=True)
def working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def rows_of(table, names):
    return table.select(names).sort_by("id").to_pylist()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_other_libraries_read_appended_files_with_consistent_types(server, seed):
    draw, expected = random.Random(seed), []
    kinds = {f"of_{kind.__name__}": kind for kind in draw.sample([*KINDS], len(KINDS))}
    types = {"id": int, **kinds}
    for day, count in enumerate(draw.sample([0, 1, 2, 5], 4)):
        filled = draw.sample([*kinds], 3)
        rows = [
            {"id": len(expected) + at}
            | dict.fromkeys(kinds)
            | {name: KINDS[kinds[name]][1](draw) for name in filled}
            for at in range(count)
        ]
        expected += rows
        lines = [types, *(["" if cell is None else cell for cell in row.values()] for row in rows)]
        Path("day.csv").write_text("".join(",".join(map(str, line)) + "\n" for line in lines))
        server.read(Csv("day.csv", types=types)).save(f"days/day={day}", "parquet")
    for name, read in READERS.items():
        table = read("days")
        found = [table.schema.field(column).type for column in kinds]
        assert found == [KINDS[kind][0] for kind in kinds.values()], name
        assert rows_of(table, [*types]) == expected, name
    assert rows_of(server.read(Parquet("days")).to_arrow(), [*types]) == expected


PARTITIONERS = {
    "pyarrow": lambda table, by: parquet.write_to_dataset(table, "theirs", by),
    "pandas": lambda table, by: table.to_pandas().to_parquet("theirs", partition_cols=by),
    "DuckDB": lambda table, by: (
        duckdb.connect().from_arrow(table).write_parquet("theirs", partition_by=by)
    ),
    "Polars": lambda table, by: pl.from_arrow(table).write_parquet("theirs", partition_by=by),
}


@pytest.mark.parametrize("program", PARTITIONERS)
def test_partitions_written_by_other_libraries_keep_their_types(server, program):
    draw, kinds = random.Random(program), {"paid": bool, "day": date, "shop": int}
    rows = [
        {"id": at} | {name: KINDS[kind][1](draw) for name, kind in kinds.items()} for at in range(6)
    ]
    table = pa.Table.from_pylist(rows)
    PARTITIONERS[program](table, [*kinds])
    found = server.read(Parquet("theirs", partitions=kinds)).to_arrow()
    assert found.select(table.column_names).sort_by("id") == table


@pytest.mark.long
def test_unmodified_columns_keep_their_original_types(server):
    columns = {
        "id": pa.array([1, 2], pa.int8()),
        "large": pa.array([2**64 - 1, None], pa.uint64()),
        "share": pa.array([float("inf"), None], pa.float32()),
        "price": pa.array([Decimal("5.5"), None], pa.decimal128(18, 2)),
        "note": pa.array(["a", None], pa.large_string()),
        "at": pa.array([5000, None], pa.timestamp("ms", "Europe/Oslo")),
        "tags": pa.array([[("a", "b")], []], pa.map_(pa.string(), pa.string())),
        "sizes": pa.array([[("a", 1)], None], pa.map_(pa.string(), pa.int16())),
        "vector": pa.array([[0.5, 1], [0, 0]], pa.list_(pa.float32(), 2)),
        "parts": pa.array([[{"n": 1}], []], pa.list_(pa.struct([("n", pa.int32())]))),
    }
    parquet.write_table(source := pa.table(columns), "in.parquet")
    for number in (1, 2, 3):
        rows = server.read(Parquet("in.parquet")).filter(lambda row, n=number: row["id"] == n)
        rows.save(f"{number}.parquet")
        assert parquet.read_table(f"{number}.parquet") == source[number - 1 : number]
    assert rows.to_arrow().column_names == source.column_names
    # to_arrow() widens narrow types, because arithmetic on them can overflow.
    for table in (rows.to_arrow(), server.read("in.parquet").to_arrow()):
        assert (table["id"].type, table["share"].type) == (pa.int64(), pa.float64())
    assert (server.read("in.parquet").select("id").to_pandas()["id"] * 100).tolist() == [100, 200]


@pytest.mark.long
def test_select_merges_column_names_that_differ_in_case(server):
    Path("1.csv").write_text("City,price\nRome,1.5\n")
    Path("2.csv").write_text("city,price\nOslo,2\n")
    rows = server.read(Csv("?.csv", types={"price": Decimal}))
    rows.save("both.parquet")
    assert parquet.read_table("both.parquet").column_names == ["City", "price", "city"]
    rows.select("City", "price").map_batches(lambda frame: frame, format="pandas").save("1.parquet")
    table = parquet.read_table("1.parquet")
    assert (table["City"].to_pylist(), table["price"].type) == (["Rome", "Oslo"], MONEY)


def test_empty_inferred_column_is_saved_with_null_type(server):
    Path("1.csv").write_text("id,note\n1,\n")
    Path("2.csv").write_text("id,note\n2,5\n")
    empty, filled = (server.read(Csv(name, types="infer")) for name in ("1.csv", "2.csv"))
    assert parquet.read_schema(empty.save("1.parquet")[0]).field("note").type == pa.null()
    with warnings.catch_warnings():
        warnings.simplefilter("error", MapReduceWarning)
        assert empty.concat(filled).to_arrow()["note"].to_pylist() == [None, 5]


def append(rows, format="parquet", *known, header=None, partition_by=()):
    destination = open_destination("out", None, SaveOptions("append", partition_by), format)
    save_items(rows, destination, format, header, partition_by, lambda: Schema(known))
    return sorted(Path("out").rglob("part-*"))


def stored(kind):
    return Column("x", "", pa.schema([("", kind)]).serialize().to_pybytes())


@pytest.mark.parametrize(
    ("parts", "kind"),
    [
        ([["1.5"], ["0.1234567891"]], pa.decimal128(38, 18)),
        ([["1.5"], ["3." + "3" * 27]], pa.decimal128(38, 28)),
        ([["1" * 30]], pa.decimal128(38, 0)),
        ([["1" * 25], ["0." + "1" * 15]], pa.decimal256(43, 18)),
    ],
)
def test_decimal_scale_is_increased_only_if_needed(parts, kind):
    results = [[[("a", Decimal(text)) for text in part]] for part in parts]
    save(results, open_destination("out"), "parquet")
    column = parquet.read_table("out")["value"]
    assert (column.type, column.to_pylist()) == (kind, [Decimal(text) for [text] in parts])


@pytest.mark.parametrize(
    ("known", "value"),
    [
        (stored(pa.int8()), 300),
        (stored(pa.int64()), 2.0),
        (stored(pa.float32()), 0.1),
        (stored(pa.decimal128(4, 1)), Decimal("0.25")),
        (stored(pa.string()), 12),
        (Column("x", "Decimal"), 0.1),
        (Column("x", "datetime"), datetime(2026, 1, 1, tzinfo=timezone.utc)),
    ],
)
def test_column_type_changes_if_new_values_do_not_fit(known, value):
    append([{"x": None}], "parquet", known)
    append([{"x": value}], "parquet", known)
    gap, found = parquet.read_table("out")["x"].to_pylist()
    assert (gap, found, type(found)) == (None, value, type(value))


@pytest.mark.parametrize(
    ("old", "known", "value"),
    [
        (Decimal("120.5"), Column("x", "Decimal"), Decimal("7.5")),
        (None, Column("x", "str"), None),
        (1.5, Column("x", "Decimal"), None),
        ("a", stored(pa.large_string()), "b"),
    ],
)
def test_append_keeps_type_of_existing_file_if_new_values_fit(old, known, value):
    Path("out").mkdir()
    # This file has none of the metadata that save() adds.
    parquet.write_table(pa.table({"x": [old]}), "out/part-00000.parquet")
    paths = append([{"x": value}], "parquet", known)
    assert len({parquet.read_schema(path).field("x").type for path in paths}) == 1
    assert parquet.read_table("out")["x"].to_pylist() == [old, value]


def test_map_column_can_be_appended_to_existing_list_column():
    append([{"x": [("a", 1)]}])
    append([{"x": [("b", 2)]}], "parquet", stored(pa.map_(pa.string(), pa.int64())))
    cells = parquet.read_table("out")["x"].to_pylist()
    assert [[*entry.values()] for [entry] in cells] == [["a", 1], ["b", 2]]


def test_append_rejects_changed_partition_column_type():
    for shop in (None, 12, None, 13):
        paths = append([{"shop": shop, "n": 1}], partition_by=("shop",))
    with pytest.raises(OutputError, match="'shop' has the type int in its files, but str"):
        append([{"shop": "12", "n": 1}], partition_by=("shop",))
    assert sorted(Path("out").rglob("part-*")) == paths


@pytest.mark.parametrize("partition_by", [(), ("a",)])
def test_appending_no_rows_does_not_restrict_later_columns(partition_by):
    def texts(rows):
        paths = append(rows, "csv", Column("a"), partition_by=partition_by)
        return [path.read_text() for path in paths]

    assert texts([]) == texts([]) == ["a\n"]
    assert texts([{"a": 1, "b": 2}]) == texts([]) == ["a,b\n1,2\n"]


def test_single_row_of_headerless_csv_is_not_mistaken_for_header():
    [path] = append([{"a": 1}], "csv", header=False)
    with pytest.raises(OutputError, match="the columns differ"):
        append([{"a": 2}], "csv")
    assert path.read_text() == "1\n"


@pytest.mark.parametrize("format", ["arrow", "pandas", "polars"])
def test_map_batches_with_frames_preserves_parquet_column_types(server, format):
    append([{"x": 7, "price": Decimal("12.99")}], "parquet", stored(pa.int32()))
    server.read(Parquet("out")).map_batches(lambda frame: frame, format=format).save("2.parquet")
    assert parquet.read_table("2.parquet").schema.types == [pa.int32(), MONEY]
    assert repr(server.read("2.parquet").collect()) == "[{'x': 7, 'price': Decimal('12.99')}]"


@pytest.mark.long
@pytest.mark.parametrize("limits", [{}, {"concurrency": 2}], ids=["plain", "managed"])
@pytest.mark.parametrize("texts", [("12.90", "12.900000000"), ("12.900000000", "12.90")])
def test_equal_decimals_with_different_scales_are_different_items(server, tmp_path, limits, texts):
    def ask(text):
        rows, options = [{"price": Decimal(text)}], Options(cache=Cache(version=str(tmp_path)))
        return [*server.map(lambda row: str(row["price"]), rows, options=options, **limits)]

    assert [*map(ask, (*texts, "12.91"))] == [[texts[0]], [texts[1]], ["12.91"]]


NOON_IN_INDIA = datetime.fromisoformat("2026-01-02T12:00+05:30")


@pytest.mark.sampled
@pytest.mark.parametrize("columns", [None, ["year"]])
@pytest.mark.parametrize("value", [Decimal("1.25"), NOON_IN_INDIA, 1 << 70, {}])
def test_partition_column_alone_keeps_the_rows_of_files_with_recorded_types(
    read, tmp_path, value, columns
):
    rows = [{"year": 2025 + number % 2, "value": value} for number in range(5)]
    read(rows).save(tmp_path / "table", "parquet", partition_by="year")
    saved = read(Parquet(tmp_path / "table", columns=columns))
    assert dict(saved.count_by("year").collect()) == {2025: 3, 2026: 2}
    assert sorted(saved.map(lambda row: row["year"]).collect()) == [2025] * 3 + [2026] * 2


def test_partition_value_beyond_int64_is_read_as_a_decimal(read, tmp_path):
    cards = [-(1 << 63) - 1, 7, (1 << 63) - 1, 1 << 63, 10**75]
    rows = [{"number": number, "card": card} for number, card in enumerate(cards)]
    read(rows).save(tmp_path / "table", "parquet", partition_by="card")
    saved = read(Parquet(tmp_path / "table"))
    assert saved.sort("number").collect() == rows
    assert saved.schema() == {"number": int, "card": Decimal}
    assert dict(saved.count_by("card").collect()) == dict.fromkeys(cards, 1)


def test_partition_value_with_too_many_digits_raises_with_a_working_hint(read, tmp_path):
    (tmp_path / f"card={10**76}").mkdir()
    parquet.write_table(pa.table({"number": [1]}), tmp_path / f"card={10**76}" / "part.parquet")
    with pytest.raises(InputUnreadableError, match=r"pass partitions=\{'card': str\}"):
        read(Parquet(tmp_path, partitions={"card": int})).collect()
    as_text = read(Parquet(tmp_path, partitions={"card": str}))
    assert as_text.collect() == [{"number": 1, "card": str(10**76)}]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("wrap", [lambda fee: fee, lambda fee: [fee], lambda fee: {"fees": [fee]}])
def test_int_with_more_digits_than_the_decimals_of_its_column_is_saved(wrap, order):
    cells = [wrap(fee) for fee in (Decimal("1.5"), -100, 12345)][::order]
    assert cells_to_array(cells).to_pylist() == cells


def test_tuple_of_a_decimal_and_a_longer_int_stays_a_struct():
    cells = cells_to_array([(Decimal("1.5"), 100)]).to_pylist()
    assert cells == [{"field_0": Decimal("1.5"), "field_1": 100}]
