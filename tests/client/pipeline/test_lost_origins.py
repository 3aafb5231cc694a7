"""``origin()`` returns an item's true origin or raises an error. It never invents one."""

from __future__ import annotations

import pytest

from map_reduce import JsonLines, Options, origin
from map_reduce.errors import FunctionError


def same(value):
    return value


def locate(row):
    return row["n"], origin()


def add_column(rows, **arguments):
    return rows.with_column("copy", same, "n", **arguments)


KEEPING = {
    "column": add_column,
    "calls": lambda rows: add_column(rows, concurrency=2),
    "dedupe": lambda rows: add_column(rows, concurrency=2, dedupe=True),
    "deduplicated batches": lambda rows: add_column(rows, concurrency=2, dedupe=True, batch_size=2),
    "rebalance": lambda rows: rows.map(same).rebalance(),
}
LOSING = {
    "batches": lambda rows: add_column(rows, batch_size=2),
    "batched calls": lambda rows: add_column(rows, batch_size=2, concurrency=2),
    "stored batches": lambda rows: rows.map_batches(same, 2).rebalance(),
    "sort": lambda rows: rows.sort("n", reverse=True),
    "top": lambda rows: rows.sort("n", reverse=True).limit(2),
    "distinct": lambda rows: rows.distinct("n"),
    "limit": lambda rows: rows.filter(lambda row: row["n"]).limit(2),
    "persist": lambda rows: rows.persist(),
    "groups": lambda rows: rows.group_by("n").map(lambda group: {"n": group[0]}).rebalance(),
    "stored again": lambda rows: rows.sort("n").map(same).rebalance(),
    "dedupe after sort": lambda rows: add_column(rows.sort("n"), concurrency=2, dedupe=True),
}
CALLS = [{}, pytest.param({"concurrency": 2}, marks=pytest.mark.long)]


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(f'{{"n": {n}}}\n' for n in range(4)))
    return path


@pytest.mark.long
@pytest.mark.parametrize("calls", CALLS)
@pytest.mark.parametrize("steps", KEEPING)
def test_origin_survives_steps_that_store_it(read, path, steps, calls):
    for data, file in (JsonLines(path), str(path)), ([{"n": n} for n in range(4)], ""):
        located = KEEPING[steps](read(data)).map(locate, **calls)
        assert located.collect() == located.take(9) == [(n, (file, n)) for n in range(4)]


@pytest.mark.parametrize("calls", CALLS)
@pytest.mark.parametrize(
    "steps", [pytest.param(name, marks=[pytest.mark.long] * (name != "sort")) for name in LOSING]
)
def test_lost_origin_is_an_error_that_is_never_skipped(read, path, steps, calls):
    rows = read(JsonLines(path), options=Options(on_bad_record="skip:99"))
    located = LOSING[steps](rows).map(locate, **calls)
    for action in (located.collect, lambda: located.take(1)):
        with pytest.raises(FunctionError, match=r"origin\(\) works only inside map"):
            action()


@pytest.mark.parametrize("calls", CALLS)
def test_origin_after_a_join_is_never_that_of_the_right_item(read, path, tmp_path, calls):
    large = tmp_path / "large.jsonl"
    large.write_text("".join(f'{{"n": {n}}}\n' for n in range(200)))
    few = read(JsonLines(path))
    many = read(JsonLines(large)).assign(line=lambda row: origin().number)
    pairs = few.join(many, on="n", merge=True)
    assert sorted(pairs.map(lambda row: row["line"], **calls).collect()) == [0, 1, 2, 3]
    for located in pairs.map(locate, **calls), pairs.count_by(locate):
        with pytest.raises(FunctionError, match=r"origin\(\) works only inside map"):
            located.collect()
    located = many.join(few, on="n", merge=True).map(locate)
    assert sorted(located.collect()) == [(n, (str(large), n)) for n in range(4)]


@pytest.mark.long
@pytest.mark.parametrize("calls", [{}, {"retry": 1}, {"batch_size": 2, "concurrency": 2}])
def test_lost_origin_gets_no_default(read, path, calls):
    rows = read(JsonLines(path)).sort("n")
    with pytest.raises(FunctionError, match=r"origin\(\) works only inside map"):
        rows.with_column("file", lambda _: origin().file, "n", default="?", **calls).collect()


@pytest.mark.long
def test_lost_origin_is_an_error_after_cached_stages(read, path):
    rows = read(JsonLines(path), options=Options(cache=True)).sort("n").map(same).rebalance()
    assert rows.count() == 4
    with pytest.raises(FunctionError, match=r"origin\(\) works only inside map"):
        rows.map(locate).collect()


@pytest.mark.long
def test_bad_record_without_origin_has_its_item_but_no_number(read):
    run = (
        read([2, 1, 0], options=Options(on_bad_record="skip:1")).sort().map(lambda n: 1 / n).start()
    )
    with pytest.warns(UserWarning, match="item 0"):
        run.result()
    [bad] = run.bad_records()
    assert (bad.record, bad.file, bad.number, bad.error_type) == (0, "", None, "ZeroDivisionError")


@pytest.mark.long
def test_results_of_a_job_get_no_number_from_call_limits(server):
    job = server.startup(["a"], lambda _, word: [(word, 1)], lambda _, values: 1)
    limited = Options(concurrency=2)
    second = server.startup(job, lambda *_: [(tuple(origin()), 1)], lambda *_: 1, options=limited)
    assert second.result() == {("", None): 1}


@pytest.mark.long
@pytest.mark.workers
@pytest.mark.parametrize("steps", ["sort", "persist", "batches"])
def test_lost_origin_is_not_skipped_after_a_retry_of_its_task(read, path, steps):
    rows = read(JsonLines(path), options=Options(on_bad_record="skip"))
    with pytest.raises(FunctionError, match=r"origin\(\) works only inside map"):
        LOSING[steps](rows).map(locate).count()
