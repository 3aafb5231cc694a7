"""Errors identify the step, the user's source line and the record. Bad records can be skipped."""

import copy
import os
import re
import socket
import subprocess
import sys
import threading

import pytest
from expected_warnings import warns_of_skipped
from waiting import hang, take_time

from map_reduce import Csv, Options, origin, reducers
from map_reduce.errors import (
    BadRecordsError,
    CombineError,
    FunctionError,
    MapError,
    MapReduceError,
    MapReduceWarning,
    TaskTimeoutError,
    WorkerDiedError,
)

HERE = r"at test_pipeline_errors\.py:\d+"


def refuse_b(item):
    if "b" in str(item).lower():
        raise LookupError("no b")
    return item


def crash_at_b(item):
    return os._exit(3) if "b" in str(item) else item


def invert(n):
    return 1 // n


def allowing(count):
    return Options(on_bad_record=f"skip:{count}")


def error_of(pipeline, kind=MapReduceError):
    with pytest.raises(kind) as info:
        pipeline.collect()
    return str(info.value)


def after_a_branch(lines):
    shared = lines.map(str)
    return shared.concat(shared.map(refuse_b))


@pytest.mark.parametrize(
    ("step", "build"),
    [
        ("2, map", lambda lines: lines.map(str).map(refuse_b)),
        ("1, filter", lambda lines: lines.filter(refuse_b)),
        ("1, sort", lambda lines: lines.sort(refuse_b)),
        ("1, group_by", lambda lines: lines.group_by(refuse_b)),
        ("1, distinct", lambda lines: lines.distinct(refuse_b)),
        ("1, join", lambda lines: lines.join(lines, on=refuse_b)),
        ("2, map", after_a_branch),
    ],
)
def test_an_error_names_step_and_line_and_can_be_replayed(read, letters, step, build):
    handle = build(read(letters)).start()
    with pytest.raises(LookupError) as info:
        handle.result()
    line = re.escape(f"at line 2 of {letters}: 'b'")
    assert re.search(rf"in step {step}\(refuse_b\) {HERE}, {line}\n", str(info.value))
    with pytest.raises(LookupError, match=r"^no b$"):
        handle.replay()


@pytest.mark.parametrize(("size", "last"), [(2, 1), (1000, 2)])
def test_an_error_in_a_batch_names_its_last_line(read, letters, size, last):
    text = error_of(read(letters).map_batches(refuse_b, size=size))
    assert f"at the batch that ends with line {last + 1} of {letters}" in text
    assert "the step got ['a', 'b'" in text


def test_stages_have_the_same_numbers_in_plans_progress_and_errors(read, monkeypatch):
    monkeypatch.setenv("MAP_REDUCE_TRACEBACK", "full")
    joined = read([(1, 0)] * 9).join(read([(1, 2)]), on=0).count_by(lambda pair: 1 / pair[0][1])
    headings = [line for line in joined.explain().splitlines() if line.startswith("stage")]
    assert headings == ["stage 1", "stage 2"]
    handle = joined.sort().start()
    with pytest.raises(MapError, match="stage 2, map task"):
        handle.result()
    assert [stage.label for stage in handle.progress.stages] == [1, 0, 0, 2, 3, 4]
    assert [stage.number for stage in handle.progress.stages] == [1, 2, 3, 4, 5, 6]


def test_an_error_after_a_shuffle_names_the_key(read, letters):
    text = error_of(read(letters).group_by(str).map(refuse_b), LookupError)
    assert re.search(rf"in step 2, map\(refuse_b\) {HERE}, at key 'b'", text)
    text = error_of(read({"k": 0}).reduce_by_key(lambda _, ns: 1 // ns[0]), ZeroDivisionError)
    assert re.search(rf"in step 1, reduce_by_key\(lambda\) {HERE}, at key 'k'", text)


def test_an_item_that_cannot_be_saved_is_named_and_leaves_no_files(read, letters, tmp_path):
    with pytest.raises(MapReduceError, match=rf"in save\('jsonl'\) {HERE}, at line 1 of "):
        read(letters).map(lambda _: object()).save(tmp_path / "out")
    assert not list(tmp_path.glob("out/*"))


@pytest.mark.parametrize(
    ("advice", "build"),
    [
        ("its characters would become", lambda items: items.flat_map(str)),
        ("its keys would become", lambda items: items.flat_map(lambda n: {n: n})),
        ("for none []", lambda items: items.flat_map(lambda n: None)),
        ("make pairs first", lambda items: items.reduce_by_key(reducers.sum)),
        ("with one argument", lambda items: items.map(lambda key, value: 0)),
        ("with one argument", lambda items: items.group_by(str).map(lambda key, values: 0)),
        ("read it as Csv", lambda items: items.map(str).filter(lambda row: row["amount"])),
        ("use a tuple", lambda items: items.group_by(lambda n: [n])),
        ("a number or a tuple", lambda items: items.join(items, on=lambda n: [n])),
        ("has no column 'name'", lambda items: items.sort("name")),
        ("a number first", lambda items: items.map(lambda n: (n, "1")).reduce_by_key(reducers.sum)),
        ("return plain data", lambda items: items.map(lambda n: threading.Lock())),
        ("before any map_batches", lambda items: items.group_by(str).map(lambda _: origin())),
        (
            "before any map_batches",
            lambda items: items.map_batches(lambda _: [origin()], 1),
        ),
    ],
)
def test_error_hints_refer_to_pipeline_steps(read, advice, build):
    text = error_of(build(read([1])))
    assert advice in text
    assert re.search(HERE, text)
    assert "map returned" not in text


def test_misspelled_column_error_suggests_correct_name(read, tmp_path):
    (tmp_path / "t.csv").write_text("city,n\nLima,1\n")
    assert "did you mean 'city'" in error_of(read(Csv(tmp_path / "t.csv")).count_by("citty"))


@pytest.mark.long
@pytest.mark.workers
def test_error_names_step_of_unpicklable_function(read):
    other = read([1])
    with socket.socket() as connection:
        text = error_of(other.map(str).filter(lambda _: connection.fileno()), FunctionError)
    assert re.search(rf"step 2, filter\(lambda\) {HERE} cannot be sent.*'connection'", text)
    text = error_of(other.map(lambda _: other.count()), FunctionError)
    assert "Use join()" in text
    assert "_runner" not in text


@pytest.mark.long
@pytest.mark.parametrize(
    ("place", "build"),
    [
        (r"line 2 of \S+, in step 2, map", lambda lines: lines.map(str).map(crash_at_b).map(str)),
        (r"key 'b', in step 2, map", lambda lines: lines.group_by(str).map(crash_at_b)),
        (
            r"key 'b', in step 2, reduce_by_key",
            lambda lines: lines.count_by().reduce_by_key(lambda key, _: crash_at_b(key)),
        ),
        (r"last batch of its task, in step 1, map_b", lambda lines: lines.map_batches(crash_at_b)),
    ],
)
@pytest.mark.workers
def test_a_crash_names_its_step(read, letters, place, build):
    assert re.search(place, error_of(build(read(letters)), WorkerDiedError))


@pytest.mark.long
@pytest.mark.real_time("a short time limit must not end the work that is in time")
@pytest.mark.workers
def test_a_timeout_names_its_step(read, letters):
    lines = read(letters, options=Options(timeout_s=2))
    text = error_of(lines.map(str).map(lambda _: hang()), TaskTimeoutError)
    # The line number is not checked, because another worker can time out on a later line.
    assert f" of {letters}, in step 2, map(lambda)" in text


def slowly(item):
    take_time(0.3)
    return item


def yield_six(item):
    yield from [item] * 6


def yield_for_ever(item):
    while True:
        yield item


def six_slow_steps(items):
    for _ in range(6):
        items = items.map(slowly)
    return items


def six_copies(item):
    return [item] * 6


@pytest.mark.slow
@pytest.mark.real_time("a short time limit must not end the work that is in time")
@pytest.mark.parametrize(
    ("build", "count"),
    [
        (lambda one: one.flat_map(six_copies).map(slowly), 6),
        (lambda one: one.flat_map(six_copies).filter(lambda item: not slowly(item)), 0),
        (lambda one: one.flat_map(six_copies).map_batches(slowly, size=1), 6),
        (lambda one: one.flat_map(yield_six).map(slowly), 6),
        (lambda one: one.group_by(str).flat_map(six_copies).map(slowly), 6),
        (six_slow_steps, 1),
    ],
)
@pytest.mark.workers
def test_timeout_applies_to_each_call_separately(read, build, count):
    assert build(read(["a"], options=Options(timeout_s=1))).count() == count


@pytest.mark.long
@pytest.mark.workers
def test_infinite_generator_times_out(read):
    endless = read(["a"], options=Options(timeout_s=0.3)).flat_map(yield_for_ever)
    assert "item 0" in error_of(endless.filter(str.isdigit), TaskTimeoutError)


def hang_after_some(_):
    yield from range(40)
    hang()


@pytest.mark.slow
@pytest.mark.real_time("a short time limit must not end the work that is in time")
@pytest.mark.parametrize(
    ("build", "place"),
    [
        (
            lambda one: one.flat_map(range).map(lambda n: n == 3 and hang()),
            rf"in step 2, map\(lambda\) {HERE}, for the item 3",
        ),
        (lambda one: one.flat_map(hang_after_some).map(str), r"in step 1, flat_map\(hang_after"),
    ],
)
@pytest.mark.workers
def test_timeout_error_identifies_hanging_call_among_many(read, build, place):
    pipeline = build(read([5], options=Options(timeout_s=1)))
    assert re.search(place, error_of(pipeline, TaskTimeoutError))


@pytest.mark.long
@pytest.mark.parametrize(
    ("build", "result"),
    [
        (lambda lines: lines.map(refuse_b), ["a", "c"]),
        (lambda lines: lines.map(crash_at_b), ["a", "c"]),
        (lambda lines: lines.map_batches(refuse_b), ["a", "c"]),
        (lambda lines: lines.map_batches(crash_at_b), ["a", "c"]),
        (lambda lines: lines.sort(refuse_b), ["a", "c"]),
        (lambda lines: lines.count_by(refuse_b), [("a", 1), ("c", 1)]),
        (lambda lines: lines.group_by(str).map(refuse_b), [("a", ["a"]), ("c", ["c"])]),
        (lambda lines: lines.group_by(str).map(crash_at_b), [("a", ["a"]), ("c", ["c"])]),
        (lambda lines: lines.join(lines, left_on=refuse_b, right_on=str, how="semi"), ["a", "c"]),
    ],
)
@pytest.mark.workers
def test_bad_record_is_skipped_and_listed_with_its_step(read, build, result):
    handle = build(read(["a", "b", "c"], options=allowing(1))).start()
    with warns_of_skipped("1 (bad record|key)"):
        assert sorted(handle.result()) == result
    [skipped] = handle.skipped
    assert re.match(rf"(item 1|key 'b'), in step \d, .* {HERE}$", skipped.where)


def test_bad_record_limit_applies_across_all_stages(read):
    def twice(options):
        return read([1, 0, 2], options=options).map(invert).sort().map(invert)

    with warns_of_skipped("2 bad records"):
        assert twice(allowing(2)).collect() == [1]
    text = error_of(twice(allowing(1)), BadRecordsError)
    assert "in step 1, map(invert)" in text
    assert "in step 3, map(invert)" in text
    assert "collect()" not in text


def test_combiner_that_fails_after_changing_a_value_does_not_change_the_result(read):
    def extend_first(key, lists):
        for other in lists[1:]:
            lists[0].extend(other)
        return lists[0]

    def count(key, lists):
        return sum(map(len, filter(None, lists)))

    pairs = read([("a", [1]), ("a", [2]), ("a", None)] * 20, options=allowing(1))
    assert pairs.map(copy.deepcopy).reduce_by_key(count, extend_first).collect() == [("a", 40)]


def test_failed_combiner_that_has_consumed_an_iterator_fails_the_run(read):
    def add_up(key, parts):
        return [sum(map(sum, parts))]

    parts = read([[1], [2], None] * 20, options=allowing(1))
    pairs = parts.map(lambda part: ("a", part and (number for number in part)))
    with pytest.raises(CombineError):
        pairs.reduce_by_key(lambda key, parts: len(parts), add_up).collect()


def test_take_and_top_skip_bad_records(read):
    numbers = read([1, 0, 2, 0, 0], options=allowing(1))
    with warns_of_skipped("1 bad record"):
        assert numbers.map(invert).take(2) == [1, 0]
    with warns_of_skipped("1 bad record"):
        assert read([1, 0, 2], options=allowing(1)).top(2, key=invert) == [1, 2]


@pytest.mark.long
@pytest.mark.workers
def test_replay_command_reruns_failed_step(read):
    handle = read([1, 0]).sort().map(lambda n: 1 // n).start()
    with pytest.raises(ZeroDivisionError):
        handle.result()
    command = [sys.executable, "-m", "map_reduce", "replay", handle.id]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert "ZeroDivisionError" in done.stderr
    assert "1 // n" in done.stderr


@pytest.mark.long
def test_bad_parquet_rows_are_reported_with_all_columns(server, tmp_path):
    parquet = pytest.importorskip("pyarrow.parquet")
    rows = [{"a": number, "b": -number} for number in range(3000)]
    parquet.write_table(
        pytest.importorskip("pyarrow").Table.from_pylist(rows), tmp_path / "t.parquet"
    )
    table = server.read(tmp_path / "t.parquet", options=Options(on_bad_record="skip"))
    handle = table.filter(lambda row: 1 / (row["a"] % 700) and row["a"] > 100).start()
    with pytest.warns(MapReduceWarning, match="5 bad records"):
        assert handle.result() == [row for row in rows if row["a"] % 700 and row["a"] > 100]
    assert [bad.record for bad in handle.bad_records()] == rows[::700]
    handle = table.map(lambda row: 1 / (row["a"] % 700)).start()
    with pytest.warns(MapReduceWarning, match="5 bad records"):
        assert len(handle.result()) == 2995
    assert [bad.record for bad in handle.bad_records()] == rows[::700]
