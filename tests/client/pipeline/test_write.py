"""``write`` returns receipts that cover each item once, and commits them only after a success."""

import threading
from functools import partial
from pathlib import Path

import pytest
from write_log import WriteLog, flatten, reject

from map_reduce import Csv, Options, Parquet, counter
from map_reduce.client.cache import unknown_inputs
from map_reduce.client.pipeline import runner
from map_reduce.client.pipeline.planning.task_division import BATCHES, STATE
from map_reduce.errors import (
    BadRecordsError,
    ConfigError,
    FunctionError,
    MapError,
    MapReduceWarning,
)

SKIP = Options(on_bad_record="skip")
CACHE = Options(cache=True)


@pytest.fixture
def log(tmp_path):
    return WriteLog(tmp_path / "written")


@pytest.fixture
def submitted(server, monkeypatch):
    """The handles of the jobs that the test has started."""
    handles = []
    submit = runner.PipelineRunner.submit

    def record(*arguments, **keywords):
        handles.append(submit(*arguments, **keywords))
        return handles[-1]

    monkeypatch.setattr(runner.PipelineRunner, "submit", record)
    return handles


def list_stages(pipeline):
    return [stage.name for stage in pipeline._last_run.monitor.final_status.progress.stages]


def test_write_is_fused_and_returns_receipts_in_order(read):
    texts = read(range(5)).map(str)
    assert texts.write(tuple, size=2) == [("0", "1"), ("2", "3"), ("4",)]
    assert list_stages(texts) == ["map(str), write(tuple)"]
    assert "write(tuple) at test_write.py" in texts.explain()


@pytest.mark.parametrize("options", [None, SKIP])
@pytest.mark.parametrize("receipt", [None, 0, [], [1, 2], "text", {"rows": 1}, (1, 2)])
@pytest.mark.sampled
def test_any_value_is_one_receipt(read, receipt, options):
    assert read(range(3), options=options).write(lambda _: receipt, size=2) == [receipt] * 2


@pytest.mark.parametrize("options", [None, SKIP, CACHE])
def test_empty_pipeline_commits_no_receipts(read, options):
    empty = read([0], options=options).filter(bool)
    assert empty.write(lambda _: 1 / 0, commit=lambda receipts: ("done", receipts)) == ("done", [])


def test_failed_write_names_its_step_and_does_not_commit(read, log):
    commits = []
    with pytest.raises(MapError, match=r"a bad item\n  in write\(insert\) at test_write.py"):
        read(range(9)).write(log.writer(reject([7])), size=2, commit=commits.append)
    assert commits == []


@pytest.mark.parametrize("options", [None, SKIP])
def test_interrupted_write_does_not_commit(read, log, options):
    commits = []
    insert = log.writer(reject([2], KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        read(range(9), options=options).write(insert, size=2, commit=commits.append)
    assert commits == []
    assert log.items == [0, 1]


def test_error_of_commit_propagates_unchanged(read):
    error = LookupError("no such table")

    def commit(receipts):
        raise error

    with pytest.raises(LookupError) as caught:
        read([1]).write(len, commit=commit)
    assert caught.value is error


def generate(batch):
    yield batch


async def send(batch):
    return batch


class Sink:
    def __call__(self, batch):
        yield batch


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"f": None}, FunctionError, "write needs a function, not NoneType"),
        ({"f": "out.csv", "format": "csv"}, FunctionError, r"use save\('out.csv'\)"),
        ({"f": Path("out")}, FunctionError, r"use save\('out'\)"),
        ({"f": generate}, FunctionError, "generator function"),
        ({"f": partial(generate)}, FunctionError, "generator function"),
        ({"f": Sink()}, FunctionError, "generator function"),
        ({"f": Sink}, FunctionError, "write needs a function, but Sink is a class"),
        ({"f": send}, FunctionError, r"asyncio.run\(function\(batch\)\)"),
        ({"f": lambda connection, batch: 0}, FunctionError, r"takes \(connection, batch\)"),
        ({"size": 0}, ConfigError, "the size of write"),
        ({"size": 2.5}, ConfigError, "the size of write"),
        ({"format": "panda"}, ConfigError, "the format of write must be one of"),
        ({"commit": True}, FunctionError, "the commit of write needs a function"),
        ({"commit": lambda: 0}, FunctionError, "one argument, the receipts"),
        ({"commit": send}, FunctionError, "the commit of write cannot call an async"),
    ],
)
def test_bad_argument_is_rejected_before_anything_runs(read, submitted, arguments, error, text):
    with pytest.raises(error, match=text):
        read([1]).persist().write(**{"f": len, **arguments})
    assert submitted == []


@pytest.mark.parametrize(
    ("make_receipt", "text"),
    [(lambda _: threading.Lock(), "cannot be sent to the script"), (generate, "has not run")],
)
def test_unusable_receipt_fails_the_job_and_is_not_a_bad_record(read, log, make_receipt, text):
    insert = log.writer()
    with pytest.raises(MapError, match=text):
        read(range(4), options=SKIP).write(lambda batch: make_receipt(insert(batch)), size=2)
    assert log.items == [0, 1]


STEPS = {
    "sort": lambda numbers: numbers.sort(reverse=True),
    "group": lambda numbers: numbers.group_by(lambda n: n % 4).map(lambda pair: sum(pair[1])),
    "count": lambda numbers: numbers.count_by(lambda n: n % 4),
    "join": lambda numbers: numbers.join(numbers.map(abs), on=lambda n: n // 2),
    "sample": lambda numbers: numbers.sample(0.5, seed=1),
    "limit": lambda numbers: numbers.limit(7),
    "sorted limit": lambda numbers: numbers.sort(reverse=True).limit(7),
    "persist": lambda numbers: numbers.map(str).persist(),
    "concat": lambda numbers: numbers.concat(numbers.map(str)),
    "calls": lambda numbers: numbers.map(str, retry=2),
}


@pytest.mark.parametrize(
    "options",
    [
        None,
        SKIP,
        pytest.param(Options(seed=1), marks=pytest.mark.long),
        pytest.param(CACHE, marks=pytest.mark.long),
        pytest.param(Options(seed=1, cache=True, on_bad_record="skip"), marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.sampled
def test_write_receives_the_items_that_collect_returns(read, step, options):
    items = STEPS[step](read(range(12), options=options))
    receipts = items.write(list, size=3)
    is_unordered = step in ("group", "count", "join") and not (options and options.seed)
    arrange = sorted if is_unordered else list
    assert arrange(flatten(receipts)) == arrange(items.collect())
    assert {*map(len, receipts)} <= {1, 2, 3}


@pytest.mark.parametrize("limits", [{}, {"retry": 2}])
def test_rerun_with_cache_repeats_the_write_but_no_earlier_step(read, calls, log, limits):
    numbers = read(range(4), options=CACHE).map(calls.wrap("step"), **limits)
    for _ in range(2):
        assert flatten(numbers.write(log.writer(), size=3)) == [0, 1, 2, 3]
    assert calls.count("step") == 4
    assert log.items == sorted(2 * [0, 1, 2, 3])


def test_write_directly_after_read_is_not_cached(read, log):
    for _ in range(2):
        read([1], options=CACHE).write(log.writer())
    assert log.items == [1, 1]


def test_write_of_unidentifiable_input_gets_no_cache_warning(read, monkeypatch):
    monkeypatch.setattr(unknown_inputs, "_find_cause", lambda _: "it has no version")
    numbers = read([1], options=CACHE)
    with pytest.warns(MapReduceWarning, match=r"every run repeats step 1, map\(lambda\) at \S+, b"):
        numbers.map(lambda number: number).write(lambda batch: None)


def test_write_disables_backup_attempts(read, monkeypatch):
    jobs = []
    submit = runner.submit
    monkeypatch.setattr(runner, "submit", lambda *given: jobs.append(given[1]) or submit(*given))
    numbers = read([1], options=Options(backups=True))
    numbers.count()
    numbers.write(len)
    assert [job.options.backups for job in jobs] == [True, False]


def test_only_earlier_steps_keep_tasks_from_being_divided(read, monkeypatch):
    reasons = []
    monkeypatch.setattr(runner, "watch_idle_slots", lambda *given: reasons.append(given[3]()))
    seen = []
    numbers = read([1]).filter(bool)
    numbers.write(lambda batch: seen.append(batch))
    numbers.map_batches(list).write(len)
    numbers.map(lambda item: seen.append(item)).write(len)
    assert reasons == [None, BATCHES, STATE]


def test_size_of_write_does_not_shorten_earlier_batches(read):
    sizes = read(range(70)).map_batches(lambda batch: [len(batch)], size=7)
    assert flatten(sizes.write(list, size=9)) == [7] * 10


@pytest.mark.parametrize("options", [None, SKIP])
def test_frames_are_passed_and_can_be_receipts(read, tmp_path, options):
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    table = pyarrow.table({"n": pyarrow.array([None, None, 3], "int64")})
    parquet.write_table(table, tmp_path / "rows.parquet")
    rows = read(Parquet(tmp_path / "rows.parquet"), options=options)
    assert rows.write(lambda frame: frame, size=2, format="arrow") == [table[:2], table[2:]]


def test_failed_batch_is_halved(read, log, calls):
    insert = calls.wrap("insert", log.writer(reject([300])))
    with pytest.warns(MapReduceWarning, match="^1 bad record was skipped"):
        receipts = read(range(1024), options=SKIP).write(insert, size=1024)
    good = [n for n in range(1024) if n != 300]
    assert flatten(receipts) == log.items == good
    assert calls.count("insert") == 1 + 2 * 10


BEFORE = {
    "nothing": lambda pages: pages,
    "map_batches": lambda pages: pages.map_batches(list, size=7),
}


@pytest.mark.parametrize("size", [1, 4, 100])
@pytest.mark.parametrize("before", BEFORE)
@pytest.mark.sampled
def test_bad_item_after_flat_map_costs_only_itself(read, log, before, size):
    bad = {0, 13, 14, 29}
    numbers = read(range(3), options=SKIP).flat_map(lambda page: range(10 * page, 10 * page + 10))
    with pytest.warns(MapReduceWarning, match="^4 bad records were skipped"):
        receipts = BEFORE[before](numbers).write(log.writer(reject(bad)), size=size)
    assert flatten(receipts) == log.items == [n for n in range(30) if n not in bad]


def test_bad_item_is_reported_with_its_origin(read, tmp_path, submitted):
    path = tmp_path / "rows.csv"
    path.write_text("n\n1\nx\n3\n")

    def insert(rows):
        counter("rows").add(len(rows))
        # The halves must not see that this has emptied the rows.
        return [int(row.pop("n")) for row in rows]

    with pytest.warns(MapReduceWarning, match=r"line 3 of .*rows.csv.*, in write\(insert\)"):
        assert read(Csv(path), options=SKIP).write(insert) == [[1], [3]]
    [job] = submitted
    assert job.counters == {"rows": 2}


def test_too_many_bad_items_fail_the_write(read, log):
    numbers = read(range(9), options=Options(on_bad_record="skip:1"))
    with pytest.raises(BadRecordsError):
        numbers.write(log.writer(reject([2, 5])), commit=pytest.fail)
