"""Idle slots share a slow step, and the saved or stored result does not show how."""

import hashlib
import json
import os
import signal
from decimal import Decimal
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("moto", reason="of the extra test")
pytest.importorskip("pyarrow")

from loopback_only import loopback_only
from store_servers import closing_store_connections, s3_server
from waiting import take_time

from map_reduce import JsonLines, Options, Parquet, ServerInterface, Source, reducers
from map_reduce.client.inputs.shared_parts import merge_shared_parts, store_inline_pieces
from map_reduce.client.results.file_cutting import cut_files
from map_reduce.errors import MapError
from map_reduce.messages import BlockRef, OutputPart, PartSpan, get_split_bytes
from map_reduce.testing import ChaosCluster
from map_reduce.writers.file_limits import FileLimits

ROWS = 12_000


def describe(row):
    number = row["n"]
    return {"n": number, "k": number % 3, "text": hashlib.sha256(b"%d" % number).hexdigest()}


def describe_slowly(pids, row):
    """Take about 0.3 ms per row, which is too fast for tasks to be divided without idle slots."""
    if row["n"] % 20 == 0:
        take_time(0.006)
        Path(pids, str(os.getpid())).touch()
    return describe(row)


def reject_some(function, row):
    if row["n"] % 1001 == 1000:
        raise ValueError("bad row")
    return function(row)


def crash_once(flag, function, row):
    if row["n"] == ROWS // 2 and not flag.exists():
        flag.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return function(row)


def add_late_columns(row):
    """Give later rows more columns, more nested fields and other types."""
    quarter = 4 * row["n"] // ROWS
    late = {f"column {row['k']}": 1} if quarter > 2 - row["k"] else {}
    details = {"z": 1, f"field {9 - quarter}": [None, "a"][quarter % 2]}
    price = [None, 0, Decimal("0.25"), 7][quarter]
    return {**row, **late, "details": details, "price": price}


def is_new(seen, key):
    count = len(seen)
    seen.update([key])
    return len(seen) > count


def read_part(count):
    return ({"n": number} for number in range(count))


@pytest.fixture(scope="module")
def numbers(tmp_path_factory):
    path = tmp_path_factory.mktemp("input") / "numbers.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in read_part(ROWS)))
    return JsonLines(path)


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", slots=32, quiet=True) as server:
        yield server


@pytest.fixture
def pids(tmp_path):
    (tmp_path / "pids").mkdir()
    return tmp_path / "pids"


@pytest.fixture
def slow(pids):
    return partial(describe_slowly, pids)


def list_contents(paths, out):
    return [(os.path.relpath(path, out), path.read_bytes()) for path in paths]


def check_same_files(save, fast_rows, slow_rows, pids):
    undivided = pids.parent / "undivided"
    divided = pids.parent / "divided"
    expected = list_contents(save(fast_rows, undivided), undivided)
    assert list_contents(save(slow_rows, divided), divided) == expected
    assert len(os.listdir(pids)) > 1


SAVES = {
    "parquet": lambda rows, out: rows.save(out, "parquet"),
    "gzip": lambda rows, out: rows.save(out, "csv.gz", header=["a", "b", "c"]),
    "single file": lambda rows, out: rows.save(out, "parquet", single_file=True),
    "partitions": lambda rows, out: rows.save(out, "jsonl.gz", partition_by="k"),
    "row limit": lambda rows, out: rows.save(out, "csv", partition_by="k", rows_per_file=1500),
    "gzip row limit": lambda rows, out: rows.save(out, "csv.gz", rows_per_file=2500),
    "parquet row limit": lambda rows, out: rows.save(out, "parquet", rows_per_file=5000),
    "save_as": lambda rows, out: rows.start(save_as="jsonl.gz").save(out),
    "sort": lambda rows, out: rows.sort("text").save(out, "csv.gz", single_file=True),
    "groups": lambda rows, out: rows.count_by("text").save(out, "parquet", single_file=True),
}


@pytest.mark.long
@pytest.mark.parametrize("name", SAVES)
def test_shared_save_writes_the_files_of_an_undivided_run(name, server, numbers, slow, pids):
    rows = server.read(numbers)
    check_same_files(SAVES[name], rows.map(describe), rows.map(slow), pids)


@pytest.mark.long
@pytest.mark.parametrize(
    ("format", "options"),
    [
        ("parquet", {}),
        ("parquet", {"single_file": True}),
        ("parquet", {"partition_by": "k"}),
        ("parquet", {"partition_by": "k", "rows_per_file": 1500}),
        ("csv.gz", {"partition_by": "k"}),
    ],
)
def test_shared_save_of_varying_rows_writes_the_same_files(
    format, options, server, numbers, slow, pids
):
    def save(rows, out):
        return rows.map(add_late_columns).save(out, format, **options)

    rows = server.read(numbers)
    check_same_files(save, rows.map(describe), rows.map(slow), pids)


@pytest.mark.long
@pytest.mark.parametrize("name", ["parquet", "gzip row limit", "sort", "groups"])
def test_cached_rerun_writes_the_files_of_the_shared_run(name, server, numbers, slow, pids):
    rows = server.read(numbers, options=Options(cache=True)).map(slow)
    check_same_files(SAVES[name], rows, rows, pids)


@pytest.mark.long
@pytest.mark.parametrize(("first", "seen"), [(0, {-1}), (ROWS // 2, set())])
def test_step_that_passes_a_set_to_a_helper_stops_the_run(first, seen, server, numbers, slow):
    rows = server.read(numbers).map(slow)
    unique = rows.filter(lambda row: row["n"] >= first and is_new(seen, row["k"]))
    with pytest.raises(MapError, match="depends on the items before it"):
        unique.persist().count()


@pytest.mark.long
def test_cached_rerun_reuses_the_steps_after_shared_items(server, numbers, slow, pids):
    calls = pids.parent / "calls"

    def log_batch(batch):
        with open(calls, "a") as file:
            file.write("x")
        return [len(batch)]

    for _ in range(2):
        rows = server.read(numbers, options=Options(cache=True)).map(slow).persist()
        assert rows.filter(bool).map_batches(log_batch, size=5000).collect() == [5000, 5000, 2000]
        assert calls.read_text() == "xxx"
    assert len(os.listdir(pids)) > 1


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:11 bad records were skipped")
def test_shared_save_with_bad_records_writes_the_same_files(server, numbers, slow, pids):
    rows = server.read(numbers, options=Options(on_bad_record="skip"))
    fast_rows = rows.map(partial(reject_some, describe))
    check_same_files(SAVES["gzip"], fast_rows, rows.map(partial(reject_some, slow)), pids)


@pytest.mark.long
@pytest.mark.skipif(os.name == "nt", reason="Windows has no SIGKILL")
def test_shared_save_with_a_killed_worker_writes_the_same_files(server, numbers, slow, pids):
    rows = server.read(numbers)
    crashing = partial(crash_once, pids.parent / "crashed", slow)
    check_same_files(SAVES["gzip row limit"], rows.map(describe), rows.map(crashing), pids)
    assert (pids.parent / "crashed").exists()


@pytest.mark.long
def test_shared_frames_write_the_same_files(server, numbers, pids):
    def copy_slowly(frame):
        take_time(0.05)
        Path(pids, str(os.getpid())).touch()
        return frame

    [path] = server.read(numbers).map(describe).save(pids.parent / "table", "parquet")
    rows = server.read(Parquet(path))
    fast_rows = rows.map_batches(lambda frame: frame, size=200, format="arrow")
    slow_rows = rows.map_batches(copy_slowly, size=200, format="arrow")
    check_same_files(SAVES["parquet"], fast_rows, slow_rows, pids)


@pytest.mark.long
def test_shared_source_writes_the_same_files(server, slow, pids):
    rows = server.read(Source([ROWS], read_part))
    check_same_files(SAVES["gzip"], rows.map(describe), rows.map(slow), pids)


@pytest.mark.long
@pytest.mark.skipif(os.name == "nt", reason="nodes do not run on Windows")
def test_shared_tasks_on_a_ring_give_the_same_files_and_batches(numbers, slow, pids):
    with ChaosCluster(2, slots=4) as cluster, cluster.server() as server:
        rows = server.read(numbers)
        check_same_files(SAVES["gzip"], rows.map(describe), rows.map(slow), pids)
        shared = start_shared(rows.map(slow))
        assert list_batch_sizes(server, shared) == [5000, 5000, 2000]


@pytest.mark.long
def test_shared_save_in_a_store_writes_one_file(numbers, slow, pids):
    with (
        loopback_only(),
        closing_store_connections(),
        s3_server() as s3,
        ServerInterface("embedded", slots=4, quiet=True) as server,
    ):
        rows = server.read(numbers).map(slow)
        [url] = rows.save("s3://books/shared.parquet", storage_options=s3.options)
        saved = server.read(Parquet(url, storage_options=s3.options)).collect()
    assert saved == [*map(describe, read_part(ROWS))]
    assert len(os.listdir(pids)) > 1


def start_shared(rows):
    """Return a handle whose task was shared. A pause can make its records look slow instead."""
    handles = (rows.start() for _ in range(10))
    return next(one for one in handles if one.as_source().splits[0].pieces)


def list_batch_sizes(server, handle):
    rows = server.read(handle).filter(bool)
    return rows.map_batches(lambda batch: [len(batch)], size=5000).collect()


@pytest.mark.long
def test_later_jobs_read_shared_items_like_undivided_items(server, numbers, slow, tmp_path):
    shared = start_shared(server.read(numbers).map(slow))
    undivided = server.read(numbers).map(describe).start()
    calls = tmp_path / "calls"

    def log_call(row):
        if row["n"] % 6000 == 0:
            with open(calls, "a") as file:
                file.write("x")
        return row["n"]

    for handle in (undivided, shared):
        assert list_batch_sizes(server, handle) == [5000, 5000, 2000]
        assert server.read(handle).concat(server.read(handle)).count() == 2 * ROWS
        cached = server.read(handle, options=Options(cache=True))
        assert cached.map(log_call).collect() == [*range(ROWS)]
        assert calls.read_text() == "xx"
        job = server.startup(handle, lambda _, row: [(row["n"], 1)], reducers.sum, sort=True)
        assert [*job.result()] == [*range(ROWS)]


@pytest.mark.long
def test_cached_job_reuses_the_unchanged_parts_of_a_stored_shuffle(server, numbers, tmp_path):
    calls = tmp_path / "calls"

    def log_batch(batch):
        with open(calls, "a") as file:
            file.write("x" * len(batch))
        return [len(batch)]

    def widen(version, row):
        return row | {"text": row["text"] * 4, "version": version if row["n"] == 500 else 0}

    for version in (1, 2):
        calls.write_text("")
        handle = server.read(numbers).map(describe).map(partial(widen, version)).sort("n").start()
        rows = server.read(handle, options=Options(cache=True))
        assert sum(rows.map_batches(log_batch, size=5000).collect()) == ROWS
    assert 0 < len(calls.read_text()) < ROWS


@pytest.mark.long
def test_handle_of_shared_items_saves_the_same_files(server, numbers, slow, tmp_path):
    def widen(row):
        return row | {"constant": "constant" * 50, "text": row["text"] * 80}

    def save(handle, out):
        return list_contents(handle.save(out, "parquet", bytes_per_file=300_000), out)

    shared = start_shared(server.read(numbers).map(slow).map(widen))
    undivided = server.read(numbers).map(describe).map(widen).start()
    assert save(shared, tmp_path / "shared") == save(undivided, tmp_path / "undivided")


def test_cutting_does_not_inspect_all_earlier_files_for_each_new_file(tmp_path):
    class CountedFile:
        reads = 0
        path = tmp_path / "old"

        @property
        def rows(self):
            CountedFile.reads += 1
            return 3

    CountedFile.path.write_text("1\n2\n3\n")
    new_paths = (tmp_path / str(number) for number in range(300))
    files = [CountedFile()] * 200
    paths = cut_files(files, "jsonl", FileLimits(2), new_paths.__next__, has_header=False)
    assert [path.read_text() for path in paths] == ["1\n2\n", "3\n1\n", "2\n3\n"] * 100
    assert CountedFile.reads < 10 * len(files)


@pytest.mark.long
def test_unshared_save_of_shared_items_writes_the_same_files(server, numbers, slow, tmp_path):
    def save(handle, out):
        rows = server.read(handle)
        stateful = rows.map(lambda row, seen=[]: seen.append(0) or row)
        paths = stateful.save(out / "state", "csv.gz")
        paths += server.read(handle, options=Options(cache=True)).save(out / "cache", "csv.gz")
        paths += rows.save(out / "limit", "csv.gz", bytes_per_file=100_000)
        return list_contents(paths, out)

    shared = start_shared(server.read(numbers).map(slow))
    undivided = server.read(numbers).map(describe).start()
    assert save(shared, tmp_path / "shared") == save(undivided, tmp_path / "undivided")


def test_parts_of_a_shared_task_form_one_split():
    def part(split, first, data, **fields):
        return OutputPart(len(data), data, None, span=PartSpan(split, first, 0), **fields)

    parts = [part(0, 0, b"a"), part(1, 0, b"b"), part(2, 0, b"c"), part(2, 1, b"")]
    parts += [part(2, 5, b"dd", is_shared=True), part(3, 0, b"e")]
    splits = merge_shared_parts(parts)
    assert [(one.first_index, one.count) for one in splits] == [(0, 2), (2, 3), (5, 1)]
    assert splits[1].pieces == (b"c", b"dd")
    stored = store_inline_pieces(splits[1], lambda data: BlockRef("block", len(data), b""), 2)
    assert (len(stored.pieces), get_split_bytes(stored)) == (1, 3)
