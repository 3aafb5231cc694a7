"""Pipelines with a cache call their functions only for what has changed."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from expected_warnings import warns_of_skipped
from waiting import eventually

from map_reduce import Cache, Options, ServerInterface, counter, origin, reducers
from map_reduce.errors import BadRecordsError, FunctionError, MapError
from map_reduce.testing import ChaosCluster

CACHE = Options(cache=True)
SKIP = Options(cache=True, on_bad_record="skip:5")


@pytest.fixture
def logs(tmp_path):
    """Three files with the numbers 0 … 29."""
    folder = tmp_path / "logs"
    folder.mkdir()
    for number in range(3):
        write(folder / f"{number}.log", range(10 * number, 10 * number + 10))
    return folder


def write(path, lines):
    path.write_text("".join(f"{line}\n" for line in lines))


def run(calls, action):
    """Return the action's result, and how often it has called each function."""
    calls.path.write_text("")
    result = action()
    names = calls.path.read_text().split()
    return result, {name: names.count(name) for name in names}


def pairs_of(numbers):
    return numbers.map(lambda number: (number % 4, number))


ENDINGS = {
    "collect": lambda numbers: numbers.collect(),
    "count": lambda numbers: numbers.count(),
    "top": lambda numbers: numbers.top(3),
    "sample": lambda numbers: numbers.sample(0.5, seed=1).collect(),
    "batches": lambda numbers: numbers.map_batches(lambda some: [-n for n in some], 4).collect(),
    "sort": lambda numbers: numbers.sort(lambda number: number % 7, reverse=True).collect(),
    "group": lambda numbers: sorted(numbers.group_by(lambda number: number % 4).collect()),
    "sum": lambda numbers: sorted(pairs_of(numbers).reduce_by_key(reducers.sum).collect()),
    "count_by": lambda numbers: sorted(numbers.count_by(lambda number: number % 4).collect()),
    "distinct": lambda numbers: sorted(numbers.distinct(lambda number: number % 9).collect()),
    "branch": lambda numbers: numbers.concat(numbers.filter(lambda number: number % 2)).collect(),
}


@pytest.mark.long
@pytest.mark.parametrize("ending", ENDINGS.values(), ids=ENDINGS)
def test_only_a_new_file_is_mapped(read, calls, logs, ending):
    def action(options=CACHE):
        return ending(read(logs / "*", options=options).map(calls.wrap("parse", int)))

    assert run(calls, action)[1] == {"parse": 30}
    write(logs / "1a.log", [100, 101])
    assert run(calls, action) == (action(None), {"parse": 2})


@pytest.mark.long
@pytest.mark.parametrize("how", ["left", "outer"])
def test_cached_join_maps_only_newly_added_file(read, calls, logs, tmp_path, how):
    small = tmp_path / "small"
    small.mkdir()
    write(small / "a", [1, 2, 77])

    def action(options=CACHE):
        left = read(logs / "*").map(calls.wrap("left", int))
        right = read(small / "*", options=options).map(calls.wrap("right", int))
        return sorted(left.join(right, lambda number: number, how).collect(), key=repr)

    first, called = run(calls, action)
    assert called == {"left": 30, "right": 3}
    assert run(calls, action) == (first, {})
    write(logs / "3.log", [77])
    assert run(calls, action) == (action(None), {"left": 1})
    write(small / "b", [5])
    assert run(calls, action) == (action(None), {"right": 1})


@pytest.mark.long
def test_cached_join_side_is_reused_after_other_side_outgrows_it(read, calls, logs, tmp_path):
    def action():
        left = read(logs / "*", options=CACHE).map(calls.wrap("left", int))
        right = read(tmp_path / "*.txt").map(calls.wrap("right", int))
        return sorted(left.join(right, lambda number: number).collect())

    write(tmp_path / "a.txt", [1, 77])
    assert run(calls, action) == ([(1, 1)], {"left": 30, "right": 2})
    write(tmp_path / "b.txt", [2, *range(100, 199)])
    assert run(calls, action) == ([(1, 1), (2, 2)], {"right": 100})


def summed(read, calls, logs, options=CACHE):
    def parse(line):
        counter("lines").add()
        return int(line) % 4, int(line)

    pairs = read(logs / "*", options=options).map(calls.wrap("parse", parse))
    return pairs.reduce_by_key(calls.wrap("add", lambda key, values: sum(values)))


@pytest.mark.long
def test_cached_stage_is_reused_after_later_step_changes(read, calls, logs):
    def action(function, options=CACHE):
        handle = summed(read, calls, logs, options).map(calls.wrap("later", function)).start()
        return sorted(handle.result()), handle.counters, handle.progress.records

    assert run(calls, lambda: action(str))[1] == {"parse": 30, "add": 4, "later": 4}
    assert run(calls, lambda: action(str)) == (action(str, None), {})
    assert run(calls, lambda: action(sum)) == (action(sum, None), {"later": 4})


@pytest.mark.long
def test_map_output_is_reused_after_reducer_changes(read, calls, logs):
    pairs = read(logs / "*", options=CACHE).map(calls.wrap("parse", lambda line: (len(line), line)))
    pairs.reduce_by_key(lambda key, values: values[0]).collect()
    last = pairs.reduce_by_key(lambda key, values: values[-1])
    assert run(calls, lambda: sorted(last.collect())) == ([(1, "9"), (2, "29")], {})


@pytest.mark.long
def test_map_after_group_by_is_cached(read, calls, logs):
    sizes = (
        read(logs / "*", options=CACHE).group_by(len).map(calls.wrap("size", lambda g: len(g[1])))
    )
    assert run(calls, lambda: sorted(sizes.collect())) == ([10, 20], {"size": 2})
    assert run(calls, lambda: sorted(sizes.collect())) == ([10, 20], {})


@pytest.mark.long
def test_two_equal_branches_are_both_reused(read, calls, logs):
    both = summed(read, calls, logs).concat(summed(read, calls, logs))
    totals = both.map(calls.wrap("later", sum))
    expected = totals.collect()
    assert len(expected) == 8
    assert run(calls, totals.collect) == (expected, {})


@pytest.mark.workers
def test_error_names_step_of_unpicklable_function(read, logs):
    unsendable = (letter for letter in "ab")
    with pytest.raises(FunctionError, match="step 1"):
        read(logs / "*", options=CACHE).map(lambda line: unsendable).collect()


def test_items_that_do_not_pickle_can_be_counted(read, logs):
    generators = read(logs / "*", options=CACHE).map(lambda line: (letter for letter in line))
    assert generators.count() == generators.count() == 30


@pytest.mark.long
def test_take_does_not_cache_partial_output_as_complete(read, calls, logs):
    numbers = read(logs / "*", options=CACHE).map(calls.wrap("parse", int))
    assert numbers.take(2) == [0, 1]
    assert numbers.rebalance().concat(numbers).take(2) == [0, 1]
    assert numbers.collect() == list(range(30))


@pytest.mark.long
def test_two_steps_with_same_cache_version_have_separate_results(read, logs):
    options = Options(cache=Cache(version=str(logs)))
    both = (
        read(logs / "*", options=options)
        .map(lambda line: 1)
        .concat(read(logs / "*").map(lambda line: 2))
    )
    assert both.collect() == both.collect() == [1] * 30 + [2] * 30


@pytest.mark.long
def test_origin_reports_new_name_of_renamed_file(read, logs):
    names = (
        read(logs / "*", options=CACHE).map(lambda _: Path(origin().file).name).distinct().sort()
    )
    assert names.collect() == ["0.log", "1.log", "2.log"]
    (logs / "2.log").rename(logs / "3.log")
    assert names.collect() == ["0.log", "1.log", "3.log"]


@pytest.mark.long
def test_cached_stage_still_reports_its_bad_records(read, calls, logs):
    write(logs / "bad.log", ["x", 3, "y"])

    def action(options=SKIP):
        handle = summed(read, calls, logs, options).map(str).start()
        return sorted(handle.result()), handle.counters, handle.skipped

    with warns_of_skipped("2 bad records"):
        expected = action(Options(on_bad_record="skip:5"))
    with warns_of_skipped("2 bad records"):
        assert action() == expected
    with warns_of_skipped("2 bad records"):
        assert run(calls, action) == (expected, {})
    with pytest.raises(BadRecordsError):
        action(Options(cache=True, on_bad_record="skip:1"))
    with pytest.raises(MapError):
        action(CACHE)


@pytest.mark.long
def test_stage_is_not_reused_if_it_skipped_a_transient_failure(read, logs, tmp_path):
    service = tmp_path / "service"

    def parse(line):
        return int(line) + (int(service.read_text()) if line == "7" else 0)

    total = (
        read(logs / "*", options=SKIP)
        .map(parse)
        .count_by(lambda _: "all")
        .map(lambda pair: pair[1])
    )
    with warns_of_skipped("1 bad record"):
        assert total.collect() == [29]
    service.write_text("0")
    assert total.collect() == [30]


@pytest.mark.long
def test_stage_is_not_cached_if_input_changes_during_run(tmp_path):
    first, last, once = tmp_path / "first", tmp_path / "last", tmp_path / "once"
    write(first, [0])
    # Pad the file, so that the edited byte is far from the end.
    write(last, [1, *[0] * 5000])

    def edit(number):
        status = last.stat()
        with open(last, "r+") as file:
            file.write(str(number))
        os.utime(last, ns=(status.st_atime_ns, status.st_mtime_ns))

    def parse(line):
        if not once.exists():
            once.touch()
            edit(2)
        return int(line)

    with ServerInterface(slots=1, quiet=True) as server:
        both = server.read(first, options=CACHE).concat(server.read(last))
        numbers = both.map(parse).distinct().sort()
        assert numbers.collect() == [0, 2]
        edit(1)
        assert numbers.collect() == [0, 1]


@pytest.mark.long
@pytest.mark.workers
def test_rerun_reuses_partial_output_of_failed_stage(read, calls, logs, tmp_path):
    repaired = tmp_path / "repaired"

    def later(text):
        assert int(text) < 29 or repaired.exists()
        return int(text)

    texts = read(logs / "*", options=CACHE).map(calls.wrap("parse", lambda line: line.rjust(999)))
    numbers = texts.rebalance().map(calls.wrap("later", later))
    with pytest.raises(MapError):
        numbers.collect()
    eventually(lambda: re.search(r"would reuse [12]\d of 30 items", numbers.explain()))
    repaired.touch()
    result, called = run(calls, numbers.collect)
    assert result == list(range(30))
    assert called.keys() == {"later"}
    assert called["later"] <= 20


@pytest.mark.long
def test_iterator_is_cached_by_its_items_and_explain_does_not_consume_it(read, calls):
    def numbers():
        return read(iter(range(20)), options=CACHE).map(calls.wrap("negate", lambda n: -n))

    assert "unknown until the pipeline runs" in numbers().explain()
    assert run(calls, numbers().count) == (20, {"negate": 20})
    assert run(calls, numbers().count) == (20, {})


@pytest.mark.long
def test_damaged_cached_stage_is_recomputed(calls, logs, tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    with ServerInterface(slots=1, quiet=True) as server:
        sums = summed(server.read, calls, logs)
        expected = sorted(map(sum, sums.map(tuple).collect()))
        (entry,) = (tmp_path / "cache").glob("entries-*/keys/*/0")
        entry.write_bytes(entry.read_bytes()[:-1] + b"?")
        assert run(calls, lambda: sorted(sums.map(sum).collect())) == (expected, {"add": 4})


@pytest.mark.long
def test_explain_progress_and_report_show_reused_stages(read, calls, logs):
    texts = summed(read, calls, logs).map(str)
    assert "cache" not in summed(read, calls, logs, None).explain()
    texts.collect()
    assert "stage 1" in texts.explain().partition("cache")[2]
    handle = texts.start()
    handle.result()
    assert [stage.is_reused for stage in handle.progress.stages] == [True, False]
    assert "reused stage 1" in str(handle.report)
    write(logs / "3.log", [5])
    assert "3 of 4 files" in texts.explain()
    assert run(calls, texts.explain)[1] == {}


SCRIPT = """
import dataclasses, os, signal, sys
from map_reduce import Options, ServerInterface, counter

@dataclasses.dataclass(frozen=True)
class Box:
    number: int

def note(name):
    with open("calls", "a") as file:
        file.write(name + " ")

def parse(line):
    note("parse")
    counter("lines").add()
    return Box(int(line) % 4), Box(int(line))

def add(key, boxes):
    note("add")
    return Box(sum(box.number for box in boxes))

def label(pair):
    note("label")
    assert type(pair[0]) is type(pair[1]) is Box
    if os.path.exists("kill"):
        os.kill(int(open("kill").read()), signal.SIGKILL)
        os._exit(1)
    return pair[0].number, pair[1]

if "kill" in sys.argv:
    with open("kill", "w") as file:
        file.write(str(os.getpid()))
with ServerInterface(slots=int(sys.argv[1]), quiet=True) as server:
    pairs = server.read("logs/*", options=Options(cache=True)).map(parse)
    handle = pairs.reduce_by_key(add).map(label).sort(0).start()
    assert handle.result() == [(key, Box(sum(range(key, 30, 4)))) for key in range(4)]
    assert handle.counters == {"lines": 30}
"""


@pytest.mark.long
def test_killed_script_with_custom_classes_resumes_at_later_stage(logs, tmp_path):
    def script(*arguments, text=SCRIPT):
        (tmp_path / "job.py").write_text(text)
        (tmp_path / "calls").write_text("")
        (tmp_path / "kill").unlink(missing_ok=True)
        command = [sys.executable, "job.py", *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
        assert done.returncode == (-signal.SIGKILL if "kill" in arguments else 0), done.stderr
        return set((tmp_path / "calls").read_text().split())

    assert script("1", "kill") == {"parse", "add", "label"}
    assert script("2") == {"label"}
    assert script("1", text=f"# a comment\n{SCRIPT}") == set()


@pytest.mark.slow
def test_ring_cache_serves_next_client_even_right_after_node_dies(calls, logs):
    def action(function):
        with ring.server() as server:
            sums = summed(server.read, calls, logs)
            names = server.read([(key, "x" * 9000) for key in range(3)])
            joined = sums.join(names, 0, "left").map(calls.wrap("later", function))
            return sorted(joined.collect())

    totals = [sum(range(key, 30, 4)) for key in range(4)]
    with ChaosCluster(2) as ring:
        assert run(calls, lambda: action(len))[1] == {"parse": 30, "add": 4, "later": 4}
        assert run(calls, lambda: action(len)) == ([2] * 4, {})
        # The surviving node has not yet detected this failure when the next run starts.
        ring.kill(ring.running[-1])
        assert run(calls, lambda: action(lambda row: row[0][1])) == (sorted(totals), {"later": 4})
