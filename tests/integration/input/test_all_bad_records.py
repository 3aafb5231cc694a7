"""Every skipped record can be retrieved afterwards: once, in order, and as the original object."""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
import threading

import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Options, ServerInterface, SkippedRecord, reducers
from map_reduce.errors import BadRecordsError, JobError, OutputError
from map_reduce.scheduling.master import journal
from map_reduce.testing import ChaosCluster

ANY = Options(on_bad_record="skip")


def parse(number, text):
    return [("sum", int(text))]


def texts(count):
    return [f"bad {n} {'x' * 300}" if n % 3 == 0 else str(n) for n in range(count)]


@pytest.mark.long
def test_bad_records_stay_available_after_server_closes():
    data = texts(3000)
    with ServerInterface(slots=2, quiet=True) as server:
        job = server.startup(data, parse, reducers.sum, options=ANY)
        with warns_of_skipped("1,000 bad records"):
            job.result()
    bad = job.bad_records()
    assert [(one.key, one.number, one.record) for one in bad] == [
        (n, n, data[n]) for n in range(0, 3000, 3)
    ]
    assert (len(bad), job.skipped_total, len(job.skipped)) == (1000, 1000, 100)
    assert {(one.step, one.error_type) for one in bad} == {("map", "ValueError")}


def test_bad_lines_and_keys_are_saved_to_file(server, tmp_path):
    path = tmp_path / "in.txt"
    path.write_bytes(b"1\n\xff\xfe\n0\nx\n0\n")
    job = server.startup(
        path, lambda n, line: [(int(line), n)], lambda key, values: 1 / key, options=ANY
    )
    assert job.save_bad_records(tmp_path / "bad.jsonl") == 3
    with warns_of_skipped("2 bad records and 1 key"):
        assert job.result() == {1: 1.0}
    undecodable, word, key = job.bad_records()
    assert (undecodable.record, undecodable.step) == (b"\xff\xfe", "read")
    assert (word.record, word.file, word.number) == ("x", str(path), 3)
    error = "ZeroDivisionError", "ZeroDivisionError: division by zero"
    assert key == SkippedRecord([2, 4], 0, [2, 4], "", None, "reduce", *error)
    rows = [*map(json.loads, (tmp_path / "bad.jsonl").read_text().splitlines())]
    assert [(row["key"], row["error"]) for row in rows][2] == (0, error[1])
    job.save_bad_records(tmp_path / "new" / "folder" / "bad.jsonl")
    assert (tmp_path / "new/folder/bad.jsonl").read_text() == (tmp_path / "bad.jsonl").read_text()
    with pytest.raises(OutputError, match="cannot be saved"):
        job.save_bad_records(path / "bad.jsonl")


@pytest.mark.long
def test_bad_records_of_all_stages_can_be_input_of_next_job(server):
    pipeline = server.read(["1 a", "2", "0"], options=ANY).flat_map(str.split).map(int)
    job = pipeline.sort().map(lambda n: 4 // n).start()
    with warns_of_skipped("2 bad records"):
        assert job.result() == [4, 2]
    word, zero = job.bad_records()
    assert (word.record, word.source, word.number, zero.record) == ("a", "1 a", 0, 0)
    assert "map(int)" in word.step
    assert server.read(job.bad_records()).map(lambda bad: bad.record).collect() == ["a", 0]
    again = server.startup(job.bad_records(), lambda n, bad: [(bad.error_type, 1)], reducers.sum)
    assert again.result() == {"ValueError": 1, "ZeroDivisionError": 1}


@pytest.mark.slow
@pytest.mark.workers
def test_unpicklable_bad_record_is_reported_as_none(server):
    job = server.read([7], options=ANY).map(lambda n: threading.Lock()).map(int).start()
    assert [(bad.record, bad.source) for bad in job.bad_records()] == [(None, 7)]


@pytest.mark.long
@pytest.mark.workers
def test_record_that_crashes_worker_is_listed(server):
    job = server.startup(
        [1, 2, 3], lambda _, n: os._exit(1) if n == 2 else [], reducers.sum, options=ANY
    )
    assert [(bad.record, bad.error_type) for bad in job.bad_records()] == [(2, "WorkerDiedError")]


@pytest.mark.long
def test_bad_records_is_empty_for_clean_job_and_raises_if_failed_or_released(server):
    assert list(server.startup(["1"], parse, reducers.sum).bad_records()) == []
    failed = server.startup(["a", "b"], parse, reducers.sum, options=Options("skip:1"))
    with pytest.raises(BadRecordsError):
        failed.bad_records()
    released = server.startup(["a"], parse, reducers.sum, options=ANY)
    with warns_of_skipped("1 bad record"):
        released.wait()
    released.release()
    with pytest.raises(JobError, match="released"):
        released.bad_records()


def test_block_list_for_bad_records_is_stored_separately_if_too_long(server, monkeypatch):
    monkeypatch.setattr(journal, "BAD_BLOCKS_MAX", 0)
    job = server.startup(texts(30), parse, reducers.sum, options=ANY)
    assert [bad.key for bad in job.bad_records()] == [*range(0, 30, 3)]
    tally = job._monitor.status().tally
    assert tally.bad_list is not None
    assert not tally.bad_blocks


CACHED = """
import dataclasses
from map_reduce import Options, ServerInterface

@dataclasses.dataclass
class Row:
    n: int

def run(server, wrap, unwrap):
    numbers = server.read(list(range(900)), options=Options(on_bad_record="skip", cache=True))
    pairs = numbers.map(wrap).map(lambda item: (2 // (unwrap(item) % 3), 1))
    job = pairs.reduce_by_key(lambda key, ones: sum(ones)).sort().start()
    assert job.result() == [(1, 300), (2, 300)]
    assert [bad.record for bad in job.bad_records()] == [*map(wrap, range(0, 900, 3))]
    is_reused = job.progress.stages[0].is_reused
    print(wrap.__name__, is_reused, job._monitor.status().figures.records_reused)

with ServerInterface(slots=2, quiet=True) as server:
    run(server, int, int)
    run(server, Row, lambda row: row.n)
"""


@pytest.mark.long
def test_cached_rerun_returns_all_bad_records(tmp_path):
    script = tmp_path / "job.py"
    script.write_text(CACHED)
    environment = {**os.environ, "XDG_CACHE_HOME": str(tmp_path / "cache")}
    for expected in (["int False 0", "Row False 0"], ["int True 900", "Row False 900"]):
        command = [sys.executable, script]
        ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100)
        assert ran.stdout.splitlines() == expected, ran.stderr


@pytest.mark.long
def test_cli_saves_all_bad_records(tmp_path):
    (tmp_path / "in.txt").write_text("a 1\nb\n" * 150)
    command = [sys.executable, "-m", "map_reduce", "run", "in.txt", "--map", "fields(2)"]
    command += ["--reduce", "count", "--on-bad-record", "skip", "--bad-records", "bad.jsonl"]
    subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, timeout=100)
    rows = map(json.loads, (tmp_path / "bad.jsonl").read_text().splitlines())
    assert [(row["number"], row["record"]) for row in rows] == [(n, "b") for n in range(1, 300, 2)]


@pytest.mark.slow
def test_bad_records_survive_master_death(tmp_path):
    gate = tmp_path / "gate"

    def parse_at_gate(number, text):
        if number == 599:
            with open(gate) as file:
                fcntl.flock(file, fcntl.LOCK_SH)
        return [("sum", int(text))]

    with ChaosCluster(3) as cluster, cluster.server() as server, open(gate, "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        job = server.startup(texts(600), parse_at_gate, reducers.sum, options=ANY)
        cluster.await_report(lambda _: job.skipped_total > 0, "a task has ended", 60)
        cluster.kill(cluster.master_of(job.id))
        fcntl.flock(lock, fcntl.LOCK_UN)
        job.result(100)
        assert [bad.key for bad in job.bad_records()] == [*range(0, 600, 3)]
