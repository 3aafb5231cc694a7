"""Column pruning skips unused columns, without changing results or bad records."""

import csv
import os
import random
import warnings
from collections import Counter
from datetime import date
from unittest.mock import Mock

import pytest

from map_reduce import Csv, Options, Parquet, reducers
from map_reduce.client.pipeline.planning import pruning, reduce_fusion, safe_steps
from map_reduce.errors import InputUnreadableError, MapReduceWarning
from map_reduce.scheduling.jobs import stages

pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")

SALES = [
    {"id": n % 7, "city": "AB"[n % 2], "Unit Price": n, "note": f"n{n}", "day": date(2026, 1, 1)}
    for n in range(30)
]
SHOPS = [{"id": n, "city": "CD"[n % 2], "city_right": "E", "size": n} for n in range(3, 10)]


def write(path, rows):
    path.parent.mkdir(exist_ok=True)
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path, row_group_size=8)
        return Parquet(path)
    with open(path, "w", newline="") as file:
        csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
    return Csv(path, types={name: int for name, cell in rows[0].items() if type(cell) is int})


@pytest.fixture(params=["parquet", "csv"])
def ending(request):
    return request.param


@pytest.fixture
def sales(read, tmp_path, ending):
    return read(write(tmp_path / f"sales.{ending}", SALES))


@pytest.fixture
def shops(read, tmp_path, ending):
    return read(write(tmp_path / f"shops.{ending}", SHOPS))


def notes(pipeline):
    lines = (line.strip() for line in pipeline.explain().splitlines() if " columns" in line)
    return sorted({line.partition(" at ")[0] for line in lines if not line.startswith("to read")})


def price(row):
    return row["Unit Price"]


def test_explain_shows_which_columns_are_read(sales, shops):
    cheap = sales.filter(lambda row: price(row) < 9)
    assert notes(cheap.count_by("city")) == ["2 of 5 columns: city, Unit Price"]
    assert notes(cheap) == ["all columns, needed by collect()"]
    assert notes(cheap.map(len)) == ["all columns, needed by map(len)"]
    assert notes(cheap.persist().select("id")) == ["all columns, needed by persist()"]
    assert notes(sales.join(shops, on="id").map(lambda pair: pair[1]["size"])) == [
        "1 of 5 columns: id",
        "2 of 4 columns: id, size",
    ]


def test_explain_says_how_to_read_fewer_columns(sales):
    assert "put select(…) with the columns" in sales.group_by("id").explain()
    assert 'as in row["name"]' not in sales.group_by("id").explain()
    assert 'as in row["name"]' in sales.map(len).explain()
    assert "to read fewer" not in sales.select("id").group_by("id").explain()


def test_workers_get_only_the_columns_that_are_needed(sales, monkeypatch):
    monkeypatch.setattr(pruning.ColumnUsageAnalysis, "find", lambda *_: {("city",)})
    assert sales.map(tuple).distinct().collect() == [("city",)]


def draw_pipeline(chance, sales, shops):
    left = chance.choice(
        [
            sales,
            sales.filter(lambda row: price(row) % 3),
            sales.assign(size=lambda row: row["note"] * 2),
            sales.sample(0.5, seed=1),
            sales.sort("note").limit(9),
            sales.distinct(["id", "city"]),
            sales.concat(sales.filter(lambda row: "day" not in row or row["id"] > 3)),
        ]
    )
    right = shops.filter(chance.choice([lambda row: row["size"] > 4, lambda row: False]))
    how = chance.choice(["inner", "left", "right", "outer", "semi", "anti"])
    if how in ("semi", "anti"):
        return left.join(right, on="id", how=how).select("unit_price")
    if chance.random() < 0.25:
        pairs = left.join(right, on="id", how=how)
        return pairs.map(lambda pair: None if pair[1] is None else pair[1]["city"])
    names = ["city", "city_right", "city_right_right", "size", "UnitPrice", "id"]
    by = chance.sample(names, 2)
    return left.join(right, on="id", how=how, merge=True).aggregate(by, n=reducers.count)


@pytest.mark.long
def test_random_pipelines_return_same_results_with_and_without_pruning(
    sales, shops, ending, monkeypatch
):
    chance = random.Random(ending)
    for number in range(8):
        pipeline = draw_pipeline(chance, sales, shops)
        monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1 if number % 2 else 1 << 20)
        assert all(" of " in note for note in notes(pipeline) if note != "all columns")
        pruned = sorted(map(repr, pipeline.collect()))
        with monkeypatch.context() as patch:
            patch.setattr(pruning, "prune_columns", lambda last, *_, **__: last)
            assert pruned == sorted(map(repr, pipeline.collect())), pipeline


def unite(pair):
    left, right = pair
    return left | right | {"twice": 2 * left["Unit Price"]}


UNIONS = [
    unite,
    lambda pair: {**pair[0], **pair[1], "twice": pair[1]["size"]},
    lambda pair: {"twice": 0, **pair[1], **pair[0]},
    lambda pair: pair[1] | pair[0],
    lambda pair: pair[0],
]


def join_lists(left, right):
    return [(one, other) for one in left for other in right if one["id"] == other["id"]]


@pytest.mark.long
def test_random_dict_unions_match_plain_python_results(sales, shops, ending, monkeypatch):
    chance = random.Random(ending)
    for number, first in enumerate(UNIONS):
        monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1 if number % 2 else 1 << 20)
        pipeline, rows = sales, SALES
        for union in (first, chance.choice(UNIONS))[: chance.randint(1, 2)]:
            pipeline = pipeline.join(shops, on="id").map(union)
            rows = [*map(union, join_lists(rows, SHOPS))]
        look = chance.choice(
            [
                lambda row: (row["city"], row.get("twice"), "size" in row),
                lambda row: (row["note"], row.get("city_right")),
            ]
        )
        assert not any(", for " in note for note in notes(pipeline.map(look)))
        assert Counter(pipeline.map(look).collect()) == Counter(map(look, rows)), pipeline


class Counting:
    def __ror__(self, row):
        return {"n": len(row)}


def test_dict_union_is_pruned_only_if_result_is_unaffected(read, sales, shops):
    others = read([1]).map(lambda _: Counting())
    united = sales.join(others, left_on="id", right_on=lambda _: 1).map(lambda p: p[0] | p[1])
    assert united.map(lambda row: row["n"]).collect() == [5] * 5
    copies = sales.map(lambda row: {**row, "x": 1})
    assert notes(copies) == ["all columns, needed by collect()"]
    assert notes(copies.select("id")) == ["1 of 5 columns: id"]
    assert " of " not in notes(copies.map(price, dedupe=True))[0]


def test_dedupe_compares_columns_that_no_step_reads(sales):
    def draw(row):
        return row["city"], os.urandom(8)

    assert len({*sales.map(draw, dedupe=True).collect()}) == len(SALES)


@pytest.mark.long
def test_pruning_does_not_change_seeded_random_numbers(read, sales, monkeypatch):
    seeded = read(sales, options=Options(seed=3)).filter(price).distinct("id")
    drawn = seeded.map(lambda row: (row["id"], random.random()))
    pruned = drawn.collect()
    monkeypatch.setattr(pruning, "prune_columns", lambda last, *_, **__: last)
    assert pruned == drawn.collect()


@pytest.mark.long
def test_misspelled_column_error_also_considers_pruned_columns(sales, shops):
    joined = sales.filter(price).join(shops, on="id", merge=True)
    with pytest.raises(KeyError, match=r"'note'.*the columns are id, city, Unit Price, note, day"):
        joined.count_by("nots").collect()
    unknown = sales.join(shops.map(dict), on="id", merge=True)
    with pytest.raises(KeyError, match="did you mean 'note'"):
        unknown.count_by("nots").collect()


SKIP = Options(on_bad_record="skip")
STORED = "all columns, needed by on_bad_record, which reports bad rows in full"


@pytest.mark.long
def test_stored_rows_are_not_pruned_if_bad_records_are_skipped(read, sales, shops, monkeypatch):
    sales = read(sales, options=SKIP)
    counts = sales.filter(price).count_by("id")
    assert notes(counts) == ["2 of 5 columns: id, Unit Price"]
    assert notes(sales.sort("id").map(invert)) == [STORED]
    assert notes(sales.join(shops, on="id", how="semi").select("id")) == [
        "1 of 4 columns: id",
        "1 of 5 columns: id",
    ]
    monkeypatch.setattr(pruning.ColumnUsageAnalysis, "find", lambda *_: {("city",)})
    assert {*sales.map(lambda row: tuple(row)).collect()} == {("city",)}


def invert(row):
    return 1 / (row["Unit Price"] % 8)


def run_with_bad_records(pipeline):
    """Return the sorted reprs of the results, of ``bad_records()`` and of ``skipped``."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", MapReduceWarning)
        handle = pipeline.start()
        results, saved = handle.result(), [*handle.bad_records()]
    listed = [(bad.where, bad.record, bad.error) for bad in handle.skipped]
    return [sorted(map(repr, part)) for part in (results, saved, listed)]


FAILING = {
    "filter": lambda sales, _: sales.filter(invert).count_by("city"),
    "assign": lambda sales, _: sales.assign(x=price).select(y=invert),
    "sort": lambda sales, _: sales.filter(price).sort("note").map(invert),
    "merge": lambda sales, shops: sales.join(shops, on="id", merge=True).map(invert),
    "union": lambda sales, shops: sales.join(shops, on="id").map(unite).map(invert),
    "branches": lambda sales, _: (kept := sales.filter(price)).map(invert).concat(kept.map(price)),
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "broadcasts"), [*((name, True) for name in FAILING), ("merge", False)]
)
def test_bad_records_are_the_same_without_pruning(
    read, sales, shops, name, broadcasts, monkeypatch
):
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", 1 << 20 if broadcasts else -1)
    pipeline = FAILING[name](read(sales, options=SKIP), shops)
    _, saved, _ = pruned = run_with_bad_records(pipeline)
    assert saved
    assert all("'day'" in record for record in saved)
    monkeypatch.setattr(pruning, "prune_columns", lambda last, *_, **__: last)
    assert pruned == run_with_bad_records(pipeline)


def merge(sales, shops, how="inner"):
    return sales.filter(invert).join(shops, on="id", how=how, merge=True)


SAFE = {
    "sum": lambda *sides: merge(*sides).aggregate("size", sum=("Unit Price", reducers.sum)),
    "no key": lambda *sides: merge(*sides).aggregate(n=reducers.count),
    "outer": lambda *sides: merge(*sides, "outer").count_by("size").map(lambda pair: 1 / pair[0]),
    "select": lambda *sides: merge(*sides, "left").select("note", "size"),
    "sort": lambda sales, _: sales.assign(x=invert).sort("note").limit(5).select("x"),
}


@pytest.mark.long
@pytest.mark.parametrize("broadcasts", [True, False])
@pytest.mark.parametrize("name", SAFE)
def test_rows_are_pruned_despite_skip_policy_if_later_steps_cannot_fail(
    read, sales, shops, name, broadcasts, monkeypatch
):
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", 1 << 20 if broadcasts else -1)
    monkeypatch.setattr(reduce_fusion, "ITEMS_MIN", 0)
    plain = SAFE[name](sales, shops)
    skipping = read(plain, options=SKIP)
    assert notes(skipping) == notes(plain)
    results, saved, _ = run_with_bad_records(skipping)
    assert sum("'day'" in record for record in saved) == 4
    monkeypatch.setattr(safe_steps, "STEPS_MAX", 0)
    assert STORED in notes(skipping)
    assert [results, saved] == run_with_bad_records(skipping)[:2]


@pytest.mark.parametrize("broadcasts", [True, False])
@pytest.mark.parametrize(("cell", "is_safe"), [("text", True), (b"\xff", False)])
@pytest.mark.filterwarnings("ignore:.*skipped")
@pytest.mark.sampled
def test_rows_are_pruned_despite_skip_policy_if_save_cannot_fail(
    read, tmp_path, cell, is_safe, broadcasts, monkeypatch
):
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", 1 << 20 if broadcasts else -1)
    monkeypatch.setattr(reduce_fusion, "ITEMS_MIN", 0)
    monkeypatch.setattr(pruning, "prune_columns", prune := Mock(wraps=pruning.prune_columns))
    rows = [{"id": 1, "cell": None, "unseen": 0}, {"id": 2, "cell": cell, "unseen": 0}]
    table = read(write(tmp_path / "cells.parquet", rows), options=SKIP)
    cells = table.join(table, on="id", merge=True).select("id", "cell")
    cells.save(tmp_path / "out.jsonl", single_file=True)
    assert bool(prune.call_args.kwargs["whole_for"]) is not is_safe
    assert len((tmp_path / "out.jsonl").read_text().splitlines()) == (2 if is_safe else 1)


def test_skip_policy_disables_pruning_when_csv_is_saved_as_parquet(
    read, sales, ending, tmp_path, monkeypatch
):
    monkeypatch.setattr(pruning, "prune_columns", prune := Mock(wraps=pruning.prune_columns))
    read(sales, options=SKIP).sort("id").select("id").save(tmp_path / "out", format="parquet")
    assert bool(prune.call_args.kwargs["whole_for"]) is (ending == "csv")


def test_rows_are_not_pruned_if_a_column_might_be_missing(read, sales, shops, tmp_path, ending):
    sales = read(sales, options=SKIP)
    write(tmp_path / f"mixed/a.{ending}", SHOPS)
    kind = type(write(tmp_path / f"mixed/b.{ending}", [{"id": 1, "city": "F"}]))
    assert STORED in notes(merge(sales, read(kind(tmp_path / "mixed/*"))).count_by("size"))
    changed = sales.filter(lambda row: row.pop("note"))
    assert STORED in notes(merge(changed, shops).count_by("note"))
    assert STORED in notes(merge(sales.assign(x=lambda row: [row["id"]]), shops).count_by("x"))


def test_filter_before_join_preserves_origin_of_bad_record(read, sales, shops):
    filtered = read(sales, options=SKIP).filter(price).filter(price).filter(price)
    totals = filtered.join(shops, on="id", merge=True).aggregate(total=(invert, reducers.sum))
    _, saved, _ = run_with_bad_records(totals)
    assert len(saved) == 1
    assert "sales." in saved[0].partition("file=")[2]


def test_corrupt_pruned_column_counts_as_bad_record(read, tmp_path):
    pq.write_table(pa.table({"id": range(9), "other": range(9)}), path := tmp_path / "a.parquet")
    with path.open("r+b") as file:
        file.seek(pq.read_metadata(path).row_group(0).column(1).data_page_offset)
        file.write(b"\xff" * 20)
    ids = read(Parquet(path), options=SKIP).map(lambda row: row["id"])
    assert notes(ids) == ["1 of 2 columns: id"]
    kept, saved, _ = run_with_bad_records(ids)
    assert (kept, len(saved)) == ([], 1)


@pytest.mark.long
@pytest.mark.workers
def test_record_that_crashes_worker_is_saved_with_all_columns(read, sales):
    ending = read(sales, options=SKIP).map(lambda row: price(row) != 3 or os._exit(1))
    _, [saved], [shown] = run_with_bad_records(ending)
    assert "'note': 'n3'" in saved
    assert "n3" in shown


@pytest.mark.long
def test_pruning_handles_nested_partition_and_file_specific_columns(read, tmp_path):
    write(tmp_path / "year=1/a.parquet", [{"user": {"id": 1}, "x": 1.5, "y": "y"}])
    write(tmp_path / "year=2/b.parquet", [{"user": {"id": 2}, "x": 2.5, "late": 3}])
    write(tmp_path / "year=3/c.parquet", [{"user": {"id": 3}}])
    table = read(Parquet(tmp_path))
    assert notes(table.select("user.id", "year")) == ["2 of 4 columns: user, year"]
    assert table.select("user.id", "year").collect() == [
        {"user.id": n, "year": n} for n in (1, 2, 3)
    ]
    assert table.map(lambda row: row.get("late")).collect() == [None, 3, None]
    assert table.map(lambda row: row["year"]).collect() == [1, 2, 3]
    assert table.count() == 3


FAR_DAYS = pa.array([0, 3_000_000], pa.int32()).view(pa.date32())
BAD_COLUMNS = {
    "date": FAR_DAYS,
    "timestamp": pa.array([0, 1 << 60]).view(pa.timestamp("us")),
    "text": pa.array([b"a", b"\xff"]).view(pa.string()),
    "repeated text": pa.array([b"a", b"\xff", *[b"a"] * 998]).view(pa.string()),
    "nested": pa.ListArray.from_arrays([0, 1, 2], pa.StructArray.from_arrays([FAR_DAYS], ["d"])),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", BAD_COLUMNS)
def test_bad_value_in_pruned_column_is_detected_only_when_skipping(read, tmp_path, kind):
    other = BAD_COLUMNS[kind]
    pq.write_table(pa.table({"id": range(len(other)), "other": other}), tmp_path / "a.parquet")
    table = read(Parquet(tmp_path / "a.parquet"))
    ids = table.select("id")
    assert notes(ids) == ["1 of 2 columns: id"]
    for pipeline in (ids, table.aggregate("id", n=reducers.count)):
        assert len(pipeline.collect()) == len(other)
    with pytest.raises(InputUnreadableError, match=r"row 1 of .* column 'other'"):
        table.collect()
    kept, [saved], _ = run_with_bad_records(read(ids, options=SKIP))
    assert len(kept) == len(other) - 1
    assert "column 'other'" in saved


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b"2,x,b", "'x' in column 'n'"),
        (b"2,2,b,c", "number of columns"),
        (b"2,2,\xff", "not utf-8"),
    ],
    ids=["type", "cells", "encoding"],
)
def test_bad_csv_row_is_detected_even_in_pruned_column(read, tmp_path, line, problem):
    (tmp_path / "a.csv").write_bytes(b"id,n,text\n" + b"1,1,a\n" * 100 + line + b"\n")
    ids = read(Csv(tmp_path / "a.csv", types={"n": int}, encoding="utf-8")).select("id")
    with pytest.raises(Exception, match=problem):
        ids.collect()
    kept, [saved], _ = run_with_bad_records(read(ids, options=SKIP))
    assert len(kept) == 100
    assert problem in saved


@pytest.mark.long
def test_typed_csv_row_of_empty_cells_becomes_none_values(read, tmp_path):
    (path := tmp_path / "a.csv").write_text("id,text\n1,a\n,\n\n2,b\n,\n")
    rows = read(Csv(path, types={"id": int, "text": str}, empty_rows="keep")).collect()
    empty = None, None
    assert [tuple(row.values()) for row in rows] == [(1, "a"), empty, (2, "b"), empty]
    assert read(Csv(path, types="infer", empty_rows="keep")).count() == 4
    assert read(Csv(path, types="infer", empty_rows="skip")).count() == 2
    assert read(Csv(path, columns=["id"])).count() == 2


def test_pruning_does_not_make_csv_rows_look_blank_or_like_headers(read, tmp_path):
    (tmp_path / "a.csv").write_text("id,text\n1,a\n,b\n,\nid,text\nid,é\n", encoding="utf-8")
    rows = read(Csv(tmp_path / "a.csv", header=["id", "text"]))
    assert rows.map(lambda row: row["id"]).collect() == ["1", "", "id"]
    assert sorted(rows.count_by("id").collect()) == [("", 1), ("1", 1), ("id", 1)]
