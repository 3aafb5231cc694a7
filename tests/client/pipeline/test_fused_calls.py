"""``with_column`` and ``per_item`` without call limits run in the stage of their neighbours."""

import json
import os
import random
import sys
import threading
import uuid

import pytest

from map_reduce import Cache, JsonLines, Options, ServerInterface, counter
from map_reduce.errors import BadRecordsError, FunctionError, InputError, MapError, WorkerDiedError

pytestmark = pytest.mark.filterwarnings("ignore::map_reduce.errors.MapReduceWarning")

ROWS = [{"n": number} for number in range(20)]


def double(given):
    return [2 * number for number in given] if isinstance(given, list) else 2 * given


def exit_at_four(given):
    if 4 in (given if isinstance(given, list) else [given]):
        os._exit(1)
    return given


@pytest.mark.parametrize("batch_size", [None, 8])
def test_rows_need_not_be_picklable_around_the_step(read, batch_size):
    rows = read(ROWS).assign(lock=lambda _: threading.Lock())
    rows = rows.with_column("m", double, "n", batch_size=batch_size, default=None).select("m")
    assert "stage 2" not in str(rows.explain())
    assert rows.collect() == [{"m": 2 * number} for number in range(20)]


@pytest.mark.parametrize("batch_size", [None, 1, 8])
def test_changes_reach_neither_another_column_nor_a_row_with_a_default(read, batch_size):
    def spoil(given, fails):
        for cell in given if batch_size else [given]:
            cell.append("junk")
        if fails:
            raise ValueError
        return [0] * len(given) if batch_size else 0

    rows = read([{"a": [1]}]).assign(b=lambda row: row["a"])
    added = rows.with_column("m", lambda x: spoil(x, False), "b", batch_size=batch_size)
    assert added.drop("b").collect() == [{"a": [1], "m": 0}]
    added = rows.with_column("m", lambda x: spoil(x, True), "a", batch_size=batch_size, default=1)
    assert added.collect() == [{"a": [1], "b": [1], "m": 1}]


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="the order check needs Linux")
@pytest.mark.parametrize("batch_size", [None, 4])
def test_result_that_depends_on_earlier_rows_is_rejected(batch_size):
    seen = []

    def number(given):
        seen.append(given)
        return [len(seen)] * len(given) if batch_size else len(seen)

    with ServerInterface("embedded", slots=2, quiet=True) as server:
        rows = server.read([{"n": n} for n in range(400)])
        with pytest.raises(FunctionError, match="depends on the items before it"):
            rows.with_column("m", number, "n", batch_size=batch_size, default=None).collect()


def check_random_pipeline(server, seed, folder):
    """Compare three runs over changing rows with a plain loop."""
    choose = random.Random(seed)
    size = choose.choice([None, 1, 3, 16, 64])
    is_column = size is None or choose.random() < 0.7
    has_default = is_column and choose.random() < 0.6
    columns = choose.choice([("n",), ("n", "tags")]) if is_column else ()
    is_cached = choose.random() < 0.7
    expands = choose.random() < 0.3
    # With many bad rows, the search can take a batch for a victim of an outage.
    bad = {*range(choose.randrange(7), 300, choose.choice([41, 67, 1000]))}
    log = folder / f"calls-{seed}"

    def predict(given, tags=None):
        numbers = [one["n"] if isinstance(one, dict) else one for one in given] if size else [given]
        counter("rows").add(len(numbers))
        has_failed = not bad.isdisjoint(numbers)
        with open(log, "a") as file:
            file.write(json.dumps([has_failed, numbers]) + "\n")
        if has_failed:
            raise ValueError("a bad row")
        results = [[number, number % 3] for number in numbers]
        return results if size else results[0]

    options = Options(
        cache=is_cached and Cache(values=uuid.uuid4().hex),
        on_bad_record="fail" if has_default and choose.random() < 0.5 else "skip",
    )
    known = set()
    numbers = []
    for _ in range(3):
        numbers = choose.choice([numbers, choose.sample(range(300), choose.randrange(150))])
        given = [{"n": number, "tags": [number]} for number in numbers]
        rows = server.read(given, options=options)
        rows = rows.flat_map(lambda row: [row]) if expands else rows.filter(lambda row: True)
        if is_column:
            default = {"default": None} if has_default else {}
            rows = rows.with_column("y", predict, *columns, batch_size=size, **default)
            rows = rows.map(lambda row: (row["n"], row["y"]))
        else:
            rows = rows.map_batches(predict, size, per_item=True).map(lambda y: (y[0], y))
        log.write_text("")
        run = rows.start()

        kept = [number for number in numbers if has_default or number not in bad]
        assert run.result() == [(n, None if n in bad else [n, n % 3]) for n in kept]
        good = {*numbers} - bad
        assert run.counters.get("rows", 0) == len(good)
        failed = [(at, row) for at, row in enumerate(given) if row["n"] in bad]
        reported = [(one.number, one.record) for one in run.bad_records()]
        assert reported == [(at, [row] if size else row) for at, row in failed]
        calls = [*map(json.loads, log.read_text().splitlines())]
        assert all(0 < len(sent) <= (size or 1) for _, sent in calls)
        succeeded = [number for has_failed, sent in calls if not has_failed for number in sent]
        assert sorted(succeeded) == sorted(good - known)
        assert {n for _, sent in calls for n in sent} == {*numbers} - known
        known |= good if is_cached else set()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(30))
def test_random_pipeline_equals_plain_loop(server, seed, tmp_path):
    check_random_pipeline(server, seed, tmp_path)


@pytest.mark.long
def test_random_pipeline_equals_plain_loop_in_workers(tmp_path):
    with ServerInterface("embedded", slots=3, quiet=True) as server:
        for seed in range(30, 36):
            check_random_pipeline(server, seed, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("batch_size", [None, 8])
def test_results_are_shared_with_limits_and_previews(read, calls, batch_size):
    function = calls.wrap("call", double)
    rows = read(ROWS, options=Options(cache=True))

    def add(**limits):
        return rows.with_column("m", function, "n", batch_size=batch_size, **limits)

    assert add().collect() == add().take(20)
    before = calls.count("call")
    assert before == (3 if batch_size else 20)
    assert add(calls_max=0).collect() == add().sort("m").collect()
    assert add().estimate()[0].calls == 0
    assert calls.count("call") == before


@pytest.mark.parametrize("batch_size", [None, 8])
@pytest.mark.parametrize(
    "add_failure",
    [
        lambda rows: rows.map(lambda row: 1 / row["n"]),
        lambda rows: rows.map_batches(lambda batch: [1 / row["n"] for row in batch], 4),
        lambda rows: rows.with_column("x", lambda n: 1 / n, "n"),
        lambda rows: rows.map_groups("n", lambda group: [1 / group[0]["n"]]),
        lambda rows: rows.map(lambda row: (0, row["n"])).fold_by_key(lambda a, b: b / a),
    ],
)
def test_default_does_not_allow_failures_of_later_steps(read, batch_size, add_failure):
    rows = read(ROWS).with_column("m", double, "n", batch_size=batch_size, default=None)
    with pytest.raises(
        Exception, match=r"(?s)step [23].*ZeroDivisionError|ZeroDivisionError.*step"
    ):
        add_failure(rows).collect()


def test_default_does_not_allow_failures_of_earlier_steps(read, tmp_path):
    with pytest.raises(MapError, match="step 1"):
        read([0]).map(lambda n: {"n": 1 / n}).with_column("m", double, "n", default=0).collect()
    path = tmp_path / "rows.jsonl"
    path.write_text('{"n": 1}\n{"n": \n{"n": 2}\n')
    with pytest.raises(InputError, match="line 2"):
        read(JsonLines(path)).with_column("m", double, "n", default=0).collect()


@pytest.mark.long
@pytest.mark.workers
@pytest.mark.parametrize("batch_size", [None, 8])
def test_crash_gets_the_default_only_in_its_own_step(read, batch_size):
    rows = read(ROWS).with_column("m", exit_at_four, "n", batch_size=batch_size, default=-1)
    assert [row["m"] for row in rows.collect()] == [-1 if n == 4 else n for n in range(20)]
    rows = read(range(20)).map(lambda n: {"n": exit_at_four(n)})
    with pytest.raises(WorkerDiedError):
        rows.with_column("m", double, "n", batch_size=batch_size, default=-1).collect()


def test_exit_of_the_function_gets_the_default(read):
    rows = read(ROWS[:2]).with_column("m", lambda n: n or sys.exit(), "n", default=-1)
    assert [row["m"] for row in rows.collect()] == [-1, 1]


def test_preview_repeats_no_call(read, calls):
    rows = read(ROWS).with_column("m", calls.wrap("call"), "n")
    assert rows.filter(lambda row: row["m"] > 15, retry=1).take(1) == [{"n": 16, "m": 16}]
    assert calls.count("call") <= len(ROWS)


def test_outage_stops_the_run_despite_the_default(read):
    def connect(_):
        raise ConnectionRefusedError

    with pytest.raises(BadRecordsError, match="100 records in a row"):
        read([{"n": 1}] * 2000).with_column("m", connect, "n", default=None).collect()


@pytest.mark.parametrize("batch_size", [None, 8])
def test_write_follows_a_default(read, batch_size, tmp_path):
    def parse(given):
        return [*map(int, given)] if batch_size else int(given)

    def append(batch):
        with open(tmp_path / "written", "a") as file:
            file.writelines(f"{row['n']}\n" for row in batch)

    rows = read([{"text": text} for text in "1x3"])
    rows.with_column("n", parse, "text", batch_size=batch_size, default=0).write(append)
    assert sorted((tmp_path / "written").read_text().split()) == ["0", "1", "3"]


def test_stage_names_the_step_once():
    with ServerInterface("inline") as server:
        text = server.read(ROWS).with_column("twice", double, "n").explain()
    assert "with_column(double)" in text
    assert "with_column(double), with_column(double)" not in text
