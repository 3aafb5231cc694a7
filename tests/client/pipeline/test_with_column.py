"""``with_column`` and ``default=``: results stay with their rows, and are cached by input value."""

import os
import threading

import pytest

from map_reduce import Csv, Options, ServerInterface, maps
from map_reduce.errors import BadRecordsError, ConfigError, FunctionError, MapError

pytestmark = pytest.mark.filterwarnings("ignore")

TEXTS = ["x", "1", "2", "x", "1", "y", "3"]
NUMBERS = [None, 1, 2, None, 1, None, 3]
ROWS = [{"id": at, "text": text} for at, text in enumerate(TEXTS)]
LABELLED = [{**row, "n": number} for row, number in zip(ROWS, NUMBERS, strict=True)]
GIVEN = r"^3 bad records .*were given the default\. The most"
CACHED = Options(cache=True)

LIMITS = [{}, {"concurrency": 3}, {"dedupe": True}]
BATCHES = [{"batch_size": 3}, {"batch_size": 3, "dedupe": True}]


@pytest.fixture
def fresh(tmp_path, monkeypatch):
    """A server with an empty cache."""
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    with ServerInterface("inline") as server:
        yield server


def parse(given):
    return [*map(int, given)] if isinstance(given, list) else int(given)


def repeat(text, times):
    return [*map(repeat, text, times)] if isinstance(text, list) else text * times


async def repeat_later(text, times):
    return repeat(text, times)


@pytest.mark.long
@pytest.mark.parametrize("limits", LIMITS, ids=str)
def test_default_replaces_result_of_failed_item(server, limits):
    results = server.map(int, TEXTS, default=None, options=Options(on_bad_record="skip"), **limits)
    assert len(results) == len(TEXTS)
    with pytest.warns(Warning, match=GIVEN):
        assert [*results] == [*server.map(int, TEXTS, default=None, **limits)] == NUMBERS
    run = server.read(TEXTS).map(int, default=None, **limits).start()
    with pytest.warns(Warning, match=GIVEN):
        assert run.result() == NUMBERS
    assert sorted(bad.record for bad in run.bad_records()) == ["x", "x", "y"]


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"seed": 1}, {"cache": True}], ids=str)
@pytest.mark.parametrize("limits", LIMITS + BATCHES, ids=str)
def test_a_failed_row_gets_the_default_and_is_reported_whole(fresh, limits, options):
    rows = fresh.read(ROWS, options=Options(**options))
    labelled = rows.with_column("n", parse, "text", default=None, **limits)
    run = labelled.start()
    with pytest.warns(Warning, match=GIVEN):
        assert run.result() == LABELLED
    records = [bad.record for bad in run.bad_records()]
    failed = [row for one in records for row in (one if isinstance(one, list) else [one])]
    assert sorted(failed, key=str) == [ROWS[0], ROWS[3], ROWS[5]]
    assert labelled.take(5) == LABELLED[:5]
    for default in 0, 10:
        other = rows.with_column("n", parse, "text", default=default, **limits)
        assert sum(other.map(lambda row: row["n"]).collect()) == 7 + 3 * default


@pytest.mark.parametrize("limits", LIMITS + BATCHES, ids=str)
def test_failed_row_is_skipped_without_default(read, limits):
    rows = read(ROWS, options=Options(on_bad_record="skip"))
    kept = rows.with_column("n", parse, "text", **limits).collect()
    assert kept == [row for row in LABELLED if row["n"]]


def test_every_row_of_failed_batch_gets_default(read):
    rows = read(ROWS).with_column("n", lambda texts: [], "text", batch_size=3, default=0)
    assert rows.collect() == [{**row, "n": 0} for row in ROWS]


def test_warning_mentions_default_only_if_it_was_used(read):
    texts = read([*TEXTS, 0], options=Options(on_bad_record="skip")).map(str.strip)
    with pytest.warns(Warning, match="was skipped, as on_bad_record allows(?!.*the default)"):
        texts.collect()
    with pytest.warns(Warning, match=r"4 bad records were given the default \(3\) or skipped"):
        texts.map(int, default=0).sort().collect()


@pytest.mark.long
def test_defaults_count_toward_bad_record_limit(server):
    options = Options(on_bad_record="skip:2")
    results = []
    with pytest.raises(BadRecordsError):
        results += server.map(int, ["1"] * 50 + TEXTS, default=None, options=options)
    assert results[50:] == NUMBERS[:5]
    with pytest.raises(BadRecordsError):
        server.read(TEXTS, options=options).map(int, default=None).collect()


@pytest.mark.long
@pytest.mark.parametrize("limits", LIMITS, ids=str)
def test_default_does_not_hide_failure_of_another_step(read, limits):
    with pytest.raises(MapError, match="step 2"):
        read(TEXTS).map(int, default=None, **limits).map(abs).collect()
    with pytest.raises(MapError, match="column 'txet'"):
        read(ROWS).with_column("n", int, "txet", default=None, **limits).collect()


@pytest.mark.long
@pytest.mark.workers
@pytest.mark.parametrize(
    "fail", [lambda: os._exit(1), lambda: threading.Lock()], ids=["crash", "lock"]
)
def test_call_that_returns_no_usable_result_gets_default(server, fail):
    def call(text):
        return fail() if text == "2" else int(text)

    expected = [None if number == 2 else number for number in NUMBERS]
    assert server.read(TEXTS).map(call, default=None).collect() == expected
    assert [*server.map(call, TEXTS, default=None)] == expected


@pytest.mark.parametrize("function", [repeat, repeat_later])
@pytest.mark.parametrize("batch_size", [None, 3])
def test_several_columns_are_passed_as_arguments_and_one_can_be_replaced(
    read, function, batch_size
):
    rows = read(ROWS).with_column("id", function, "text", "id", batch_size=batch_size)
    assert rows.collect() == [{**row, "id": row["text"] * row["id"]} for row in ROWS]


@pytest.mark.long
@pytest.mark.parametrize("version", [None, "1"])
@pytest.mark.parametrize(
    ("function", "names"),
    [(str.upper, ["text"]), (repeat, ["text", "id"]), (repeat_later, ["text", "id"])],
)
def test_server_map_and_with_column_share_cached_results(fresh, function, names, version):
    def in_loop(rows, calls_max):
        columns = ([row[name] for row in rows] for name in names)
        return [
            *fresh.map(function, *columns, version=version, calls_max=calls_max, options=CACHED)
        ]

    def in_column(rows, calls_max):
        read = fresh.read(rows, options=CACHED)
        added = read.with_column("new", function, *names, version=version, calls_max=calls_max)
        return [row["new"] for row in added.collect()]

    paid = in_loop(ROWS[:3], 3) + in_column(ROWS[3:], 4)
    changed = [{"other": 1, **row} for row in reversed(ROWS)]
    assert in_column(changed, 0) == in_loop(changed, 0) == paid[::-1]


@pytest.mark.long
def test_next_run_repeats_only_failed_calls(fresh, calls):
    call = calls.wrap("call", int)
    assert [*fresh.map(call, TEXTS, default=None, options=CACHED)] == NUMBERS
    rows = fresh.read(ROWS, options=CACHED).with_column("n", call, "text", default=None)
    for _ in range(2):
        before = calls.count("call")
        assert rows.sort("id").collect() == LABELLED
        assert calls.count("call") - before == 3


def test_an_estimate_counts_values_and_batches(read):
    (entry,) = read(ROWS).with_column("n", parse, "text", batch_size=9, dedupe=True).estimate()
    assert entry[:5] == ("parse", 7, 5, 0, 1)


@pytest.mark.long
def test_other_columns_keep_their_types_and_unused_ones_are_not_read(read, tmp_path):
    path = tmp_path / "rows.csv"
    path.write_text("id,text,note,spare\n1,ab,c,\n")
    rows = read(Csv(path, types={"id": int, "spare": float})).with_column("note", len, "text")
    assert rows.schema() == {"id": int, "text": str, "note": None, "spare": float}
    narrow = rows.with_column("size", len, "text").select("id", "size")
    assert "2 of 4 columns: id, text" in str(narrow.explain())
    assert narrow.collect() == [{"id": 1, "size": 2}]
    (bad,) = rows.with_column("n", int, "text", default=0).select("n").start().bad_records()
    assert bad.record == {"id": 1, "text": "ab", "note": 2, "spare": None}


def test_a_replay_calls_the_function_with_the_value(read):
    run = read(ROWS).with_column("n", int, "text", default=None).start()
    run.wait()
    with pytest.raises(ValueError, match="'x'"):
        run.replay()


def test_invalid_arguments_raise_with_hints(read):
    rows = read(ROWS)
    with pytest.raises(FunctionError, match=r'with_column\("label", .*concurrency=20\)'):
        rows.assign(label=len, concurrency=20)
    for columns in (), (["id", "text"],):
        with pytest.raises(ConfigError, match="names of the columns"):
            rows.with_column("n", len, *columns)
    with pytest.raises(ConfigError, match="batch_size"):
        rows.with_column("n", len, "text", batch_size=0)
    with pytest.raises(ConfigError, match="default"):
        rows.map(maps.fields("id"), default=None)
    with pytest.raises(MapError, match="with_column needs rows that are dicts"):
        read([1]).with_column("n", len, "text").collect()
