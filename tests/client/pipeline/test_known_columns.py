"""A pipeline's schema is propagated through its steps, without running the pipeline."""

import re
from datetime import date
from decimal import Decimal

import pytest

from map_reduce import Csv, Options, Parquet, ServerInterface, reducers
from map_reduce.client.inputs.discovery import listing
from map_reduce.errors import ConfigError

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

ROWS = [{"id": 1, "city": "Rome", "amount": 5}, {"id": 2, "city": "Rome", "amount": 7}]


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "orders.csv"
    path.write_text("id,City,amount\n1,Rome,5.5\n2,Oslo,7\n")
    return path


@pytest.fixture
def orders(read, path):
    return read(Csv(path, types={"id": int, "amount": Decimal}))


def test_schema_is_propagated_through_steps(read, orders, path):
    whole = {"id": int, "City": str, "amount": Decimal}
    inferred = read(Csv(path, types="infer"))
    figures = {
        "n": reducers.count,
        "total": ("amount", reducers.sum),
        "mean": ("id", reducers.mean),
        "last": ("city", reducers.max),
        "own": (len, reducers.sum),
    }
    results = {"n": int, "total": Decimal, "mean": float, "last": str, "own": None}
    for pipeline, expected in [
        (orders.filter(bool).sort("id").limit(1).persist(), whole),
        (inferred, {**whole, "amount": float}),
        (read(Csv(path, types={"id": len}, columns=["city", "id"])), {"city": str, "id": None}),
        (orders.select("city", n="id", f=len), {"city": str, "n": int, "f": None}),
        (orders.assign(id=len, a="id", b="amount"), {**whole, "id": None, "a": None, "b": Decimal}),
        (orders.drop("city").rename(id="n"), {"n": int, "amount": Decimal}),
        (orders.aggregate(["id", "City"], **figures), {"id": int, "City": str, **results}),
        (orders.aggregate(**figures), results),
        (orders.join(inferred.drop("City"), "id", merge=True), {**whole, "amount_right": float}),
        (orders.concat(inferred), {**whole, "amount": None}),
        (orders.concat(orders.map(dict)), dict.fromkeys(whole)),
        (orders.map(dict).select("id"), {"id": None}),
        (read(ROWS), dict.fromkeys(ROWS[0])),
    ]:
        assert [*pipeline.schema().items()] == [*expected.items()]
    assert orders.map(dict).schema() is None


@pytest.mark.long
def test_empty_join_has_same_arrow_schema_as_non_empty_join(orders):
    pytest.importorskip("pyarrow")
    pairs = orders.select("id", "City").join(orders.select("id", "City"), "id")
    assert pairs.filter(lambda pair: False).to_arrow().schema == pairs.to_arrow().schema
    assert pairs.schema() is None


def test_schema_includes_parquet_and_partition_column_types(read, tmp_path):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    table = pa.table({"n": pa.array([1], pa.int8()), "note": pa.array([None], pa.string())})
    (folder := tmp_path / "day=2026-03-01").mkdir()
    parquet.write_table(table, folder / "a.parquet")
    assert read(table).schema() == {"n": int, "note": str}
    files = Parquet(tmp_path, partitions={"day": date})
    assert read(files).schema() == {"n": int, "note": str, "day": date}


def test_parquet_input_is_detected_from_its_path(read, tmp_path):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    (folder := tmp_path / "all.parquet").mkdir()
    parquet.write_table(pa.Table.from_pylist(ROWS), file := folder / "a.parquet")
    (text := tmp_path / "query.pq").write_text("let\n")
    inputs = [str(file), [file], f"{folder}/", f"{folder}/*.parquet", text]
    assert read([*map(read, inputs)]).collect() == [*ROWS * 4, "let"]


@pytest.mark.long
def test_excel_workbook_is_detected_from_path(read, tmp_path):
    book = pytest.importorskip("openpyxl").Workbook()
    for row in (["city", "amount"], ["Rome", 5]):
        book.active.append(row)
    book.save(tmp_path / "a.xlsx")
    assert read(tmp_path / "a.xlsx").collect() == [{"city": "Rome", "amount": 5}]


def test_drop_and_rename_preserve_column_order_and_do_not_mutate_input(read, orders):
    changed = orders.drop("city").rename({"id": "amount"}, amount="id")
    assert [[*row.items()] for row in changed.take(1)] == [[("amount", 1), ("id", Decimal("5.5"))]]
    rows = read(ROWS).map(lambda row: row)
    assert rows.drop("id", "city").concat(rows).collect() == [{"amount": 5}, {"amount": 7}, *ROWS]


def test_drop_and_rename_read_only_the_columns_that_are_needed(orders):
    renamed = orders.rename(amount="paid").drop("id").aggregate(total=("paid", reducers.sum))
    assert "2 of 3 columns: id, amount" in renamed.explain()
    assert renamed.collect() == [{"total": Decimal("12.5")}]


def test_cache_distinguishes_different_renames(read):
    rows = read(ROWS[:1], options=Options(cache=True)).drop("city", "amount")
    assert [rows.rename(id=name).collect() for name in "ab"] == [[{"a": 1}], [{"b": 1}]]


@pytest.mark.long
def test_invalid_drop_and_rename_arguments_raise(read, orders):
    with pytest.raises(KeyError, match=r"no column 'amont'.*amount"):
        orders.drop("amont").count()
    with pytest.raises(ValueError, match="two columns the name 'City'"):
        orders.rename(id="City").count()
    with pytest.raises(TypeError, match="rename needs rows that are dicts"):
        read([1]).rename(a="b").count()
    for add_step in (
        orders.drop,
        orders.rename,
        lambda: orders.drop(["id"]),
        lambda: orders.rename(columns={"id": "n"}),
        lambda: orders.rename(id="n", amount="n"),
    ):
        with pytest.raises(ConfigError):
            add_step()


def test_aggregate_after_group_by_is_rejected_with_hint(read):
    groups = read(ROWS).group_by("city")
    with pytest.raises(ConfigError, match=re.escape("write aggregate('city', …)")):
        groups.aggregate(n=reducers.count)
    groups.aggregate(largest=(lambda group: len(group[1]), reducers.max))


def test_save_lists_files_once_for_planning_and_sees_new_files_later(tmp_path, monkeypatch):
    pytest.importorskip("pyarrow")
    listings = []
    list_files = listing.list_files
    monkeypatch.setattr(listing, "list_files", lambda *a: listings.append(a) or list_files(*a))
    with ServerInterface("inline") as server:
        rows = server.read(Csv(tmp_path / "*.csv")).assign(size=len)
        for name, header in (("b", "x"), ("a", "y")):
            for old in tmp_path.glob("*.csv"):
                old.unlink()
            (tmp_path / f"{name}.csv").write_text(f"{header}\n1\n")
            listings.clear()
            rows.save(tmp_path / name, format="parquet")
            assert len(listings) == 2
            saved = server.read(Parquet(tmp_path / name)).collect()
            assert saved == [{header: "1", "size": 1}]
