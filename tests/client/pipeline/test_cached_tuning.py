"""With a cache, cheap steps are still optimized, and expensive steps keep their cached results."""

import pytest

from map_reduce import Cache, Options, Parquet, reducers
from map_reduce.client.pipeline.planning import reduce_fusion
from map_reduce.scheduling.jobs import stages

pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")

pytestmark = pytest.mark.long

CACHE = Options(cache=True)
ROWS = [{"id": n, "shop": n % 3, "price": 10 * n, "note": f"n{n}"} for n in range(12)]
SHOPS = [{"shop": n, "city": "ab"[n % 2], "size": n} for n in range(3)]


@pytest.fixture
def sales(read, tmp_path):
    """Return a factory for a Parquet pipeline. The file is unique, because tests share a cache."""
    table = pa.Table.from_pylist(ROWS).replace_schema_metadata({"test": str(tmp_path)})
    parquet.write_table(table, tmp_path / "sales.parquet")
    return lambda options=CACHE: read(Parquet(tmp_path / "sales.parquet"), options=options)


def run(pipeline):
    """Return the items, and whether each user-visible stage was served from the cache."""
    handle = pipeline.start()
    items = handle.result()
    return items, [stage.is_reused for stage in handle.progress.stages if stage.label]


def test_cheap_steps_have_same_plan_with_and_without_cache(read, sales):
    def explain(options):
        joined = sales(options).filter(lambda row: row["id"]).join(read(SHOPS), "shop", merge=True)
        return joined.aggregate("city", total=("price", reducers.sum)).sort("city").explain()

    assert "3 of 4 columns" in explain(None)
    assert explain(CACHE).partition("\ncache")[0] == explain(None)


@pytest.mark.parametrize("is_broadcast", [True, False])
def test_pruned_rows_in_cache_are_not_reused_if_more_columns_are_needed(
    read, sales, monkeypatch, is_broadcast
):
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", 1 << 20 if is_broadcast else -1)
    rows = (
        sales().filter(lambda row: row["id"] > 9).join(read(SHOPS), "shop", merge=True).sort("id")
    )
    assert rows.select("price").collect() == [{"price": 100}, {"price": 110}]
    items, reused = run(rows.select("price"))
    assert (items, all(reused[:-1])) == ([{"price": 100}, {"price": 110}], True)
    assert rows.select("note").collect() == [{"note": "n10"}, {"note": "n11"}]
    assert rows.collect() == [ROWS[10] | SHOPS[1], ROWS[11] | SHOPS[2]]


def test_cache_entries_of_input_depend_on_columns_read(sales):
    rows = sales().filter(lambda row: row["id"] == 1).rebalance()
    assert rows.select("price").collect() == [{"price": 10}]
    assert rows.collect() == [ROWS[1]]


def test_changing_fused_steps_invalidates_cached_stage(sales, monkeypatch):
    monkeypatch.setattr(reduce_fusion, "ITEMS_MIN", 0)
    counts = sales().count_by("shop")
    doubled = counts.map(lambda pair: ("all", 2 * pair[1]))
    assert "fused into the reduce tasks" in doubled.explain()
    assert doubled.count() == 3
    assert doubled.collect() == [("all", 8)] * 3
    assert doubled.reduce_by_key(reducers.sum).collect() == [("all", 24)]
    assert doubled.reduce_by_key(reducers.max).collect() == [("all", 8)]
    assert counts.map(lambda pair: ("all", pair[1])).collect() == [("all", 4)] * 3


def test_costly_step_stays_cached_when_later_steps_use_other_columns(sales, calls):
    ask = calls.wrap("ask")
    rows = sales().filter(lambda row: ask(row["id"]) == 1).sort("id")
    assert "all columns, needed by the cache, since filter(" in rows.select("price").explain()
    assert rows.select("price").collect() == [{"price": 10}]
    assert rows.select("note").collect() == [{"note": "n1"}]
    assert calls.count("ask") == len(ROWS)


def test_adding_branch_does_not_repeat_calls_of_costly_map(sales, calls):
    ask, rows = calls.wrap("ask"), sales()
    notes = rows.map(lambda row: ask(row["note"]))
    assert "1 of 4 columns" in notes.explain()
    assert notes.collect() == [row["note"] for row in ROWS]
    assert notes.concat(rows).collect()[len(ROWS) :] == ROWS
    assert calls.count("ask") == len(ROWS)


def test_cache_version_disables_column_pruning_of_stored_rows(sales):
    rows = sales(Options(cache=Cache(version="1"))).sort("id").select("price")
    assert "all columns, needed by the version" in rows.explain()


def test_costly_step_reads_all_columns_even_if_pruned_stages_are_cached(sales):
    rows = sales().sort("price")
    rows.select("id").collect()
    searched = rows.filter(lambda row: any(row["id"] == one for one in (1, 2))).sort("id")
    assert "all columns, needed by the cache, since filter(" in searched.select("id").explain()


def test_second_job_on_sorted_handle_reuses_cached_calls(server, sales, calls):
    ask = calls.wrap("ask")
    for _ in range(2):
        handle = sales().sort("shop").start()
        job = server.startup(
            handle, lambda _, row: [(0, ask(row["id"]))], reducers.sum, options=CACHE
        )
        assert job.result() == {0: 66}
    assert calls.count("ask") == len(ROWS)
