"""``write`` commits only after its workers have cleaned up their ``per_worker`` values."""

import asyncio
import os
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import pytest
from waiting import WAIT_S, eventually, hang, take_time
from write_log import is_first_time

from map_reduce import Options, ServerInterface, per_worker
from map_reduce.errors import FunctionError, WorkerBrokenError
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

pytestmark = pytest.mark.long

NUMBERS = range(200)
SKIP = Options(on_bad_record="skip")


@pytest.fixture(
    scope="module", params=["embedded", "inline", pytest.param("ring", marks=pytest.mark.posix)]
)
def any_server(request, worker_server):
    if request.param == "embedded":
        yield worker_server
    elif request.param == "inline":
        with ServerInterface("inline", quiet=True) as server:
            yield server
    else:
        with ChaosCluster(2, settings=SETTINGS) as ring, ring.server() as server:
            yield server


def make_appender(folder, before_close=lambda: take_time(0.1), before_append=len):
    """Return a function that buffers its batches in one file for each worker."""

    @per_worker
    def output():
        with open(folder / f"{os.getpid()}-{uuid4().hex}.txt", "w") as file:
            yield file
            before_close()

    def append(batch):
        file = output()
        before_append(batch)
        file.writelines(f"{number}\n" for number in batch)
        return file.name

    return append


def read_numbers(names):
    return sorted(int(line) for name in set(names) for line in Path(name).read_text().split())


def fill_disk():
    raise OSError("the disk is full")


@pytest.mark.parametrize("options", [None, SKIP, Options(cache=True)])
def test_commit_sees_closed_files_and_each_worker_sets_up_once(any_server, tmp_path, options):
    numbers = any_server.read(NUMBERS, options=options).map(abs)
    assert numbers.write(make_appender(tmp_path), size=10, commit=read_numbers) == [*NUMBERS]
    pids = [path.name.partition("-")[0] for path in tmp_path.glob("*.txt")]
    assert len(pids) == len(set(pids))


def test_write_of_frames_without_commit_returns_after_the_clean_up(any_server, tmp_path):
    append = make_appender(tmp_path)
    rows = any_server.read([{"n": number} for number in NUMBERS]).sort("n")
    names = rows.write(lambda table: append(table["n"].to_pylist()), size=50, format="arrow")
    assert read_numbers(names) == [*NUMBERS]


def test_write_after_a_step_with_call_limits_waits_for_the_clean_up(any_server, tmp_path):
    numbers = any_server.read(NUMBERS).map(abs, concurrency=4)
    assert numbers.write(make_appender(tmp_path), size=10, commit=read_numbers) == [*NUMBERS]


def test_failed_clean_up_fails_the_write_without_commit(any_server, tmp_path):
    commits = []
    with pytest.raises(FunctionError, match=r"output failed.*disk is full"):
        any_server.read(NUMBERS).write(make_appender(tmp_path, fill_disk), commit=commits.append)
    assert not commits


def test_async_value_that_fails_to_close_during_a_call_fails_the_write(any_server):
    @per_worker
    async def client():
        yield None
        fill_disk()

    with pytest.raises(FunctionError, match="disk is full"):
        any_server.read(NUMBERS).write(lambda _: asyncio.run(client()))


@pytest.mark.parametrize(
    ("before_close", "cause"),
    [
        (lambda: os._exit(1), "terminated the worker"),
        pytest.param(hang, "exceeded 10 s", marks=pytest.mark.slow),
    ],
)
def test_unfinished_clean_up_fails_the_write(worker_server, tmp_path, before_close, cause):
    with pytest.raises(FunctionError, match=cause):
        worker_server.read(NUMBERS).write(make_appender(tmp_path, before_close))


def make_model(before_close):
    @per_worker
    def model():
        yield abs
        before_close()

    return model


def test_value_that_a_thread_of_the_function_fetches_fails_the_write(worker_server, tmp_path):
    append = make_appender(tmp_path, fill_disk)

    def append_in_thread(batch):
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(append, batch).result()

    with pytest.raises(FunctionError, match="disk is full"):
        worker_server.read(NUMBERS).write(append_in_thread)


def test_dependency_that_an_earlier_step_has_created_fails_the_write(any_server):
    model = make_model(fill_disk)
    wrapper = per_worker(lambda: [model()])
    numbers = any_server.read(NUMBERS).map(lambda _: len(wrapper()))
    with pytest.raises(FunctionError, match="disk is full"):
        numbers.write(lambda _: len(wrapper()))


def test_value_of_a_step_is_closed_before_the_file_that_it_shares(any_server, tmp_path):
    append = make_appender(tmp_path)
    model = make_model(lambda: append([-1]))

    def infer(number):
        append([])
        return model()(number)

    assert any_server.read([7]).map(infer).write(append, commit=read_numbers) == [-1, 7]


def test_connection_that_only_another_thread_can_close_fails_the_write(worker_server):
    @per_worker
    def database():
        with closing(sqlite3.connect(":memory:")) as connection:
            yield connection

    def insert(batch):
        with ThreadPoolExecutor(1) as thread:
            thread.submit(database).result()
        return len(batch)

    with pytest.raises(FunctionError, match="same thread"):
        worker_server.read(NUMBERS).write(insert)


def write_in_one_worker(server, append):
    """Write several tasks, one after the other."""
    options = Options(workers_per_node=1)
    first = server.read(range(100), options=options)
    numbers = first.concat(server.read(range(100, 200), options=options))
    return numbers.write(append, size=100, commit=read_numbers)


def test_replaced_worker_is_cleaned_up_before_commit(worker_server, tmp_path):
    seen = per_worker(list)

    def break_once(batch):
        if seen() and is_first_time(tmp_path / "broken"):
            raise WorkerBrokenError("the device is lost")
        seen().append(batch)

    append = make_appender(tmp_path, before_append=break_once)
    assert write_in_one_worker(worker_server, append) == [*NUMBERS]
    assert len([*tmp_path.glob("*.txt")]) == 2


@pytest.mark.parametrize("has_receipts", [False, True])
def test_dead_worker_fails_the_write_only_if_its_receipts_count(
    worker_server, tmp_path, has_receipts
):
    seen = per_worker(list)

    def die_once(batch):
        if bool(seen()) == has_receipts and is_first_time(tmp_path / "died"):
            os._exit(1)
        seen().append(batch)

    append = make_appender(tmp_path, before_append=die_once)
    if has_receipts:
        with pytest.raises(FunctionError, match="died or stopped responding"):
            write_in_one_worker(worker_server, append)
    else:
        assert write_in_one_worker(worker_server, append) == [*NUMBERS]


def write_and_die_once(server, folder, append):
    seen = per_worker(list)

    def die_once(batch):
        if seen() and is_first_time(folder / "died"):
            os._exit(1)
        seen().append(batch)
        return append(batch)

    return write_in_one_worker(server, die_once)


def test_dead_worker_with_a_returned_buffer_fails_the_write(worker_server, tmp_path):
    class Buffer(list):
        def __del__(self):
            (tmp_path / "rows").write_text(str(self))

    buffers = per_worker(dict)
    with pytest.raises(FunctionError, match="died or stopped responding"):
        write_and_die_once(worker_server, tmp_path, lambda batch: buffers().update(a=Buffer(batch)))


def test_dead_worker_with_a_returned_parquet_writer_fails_the_write(worker_server, tmp_path):
    arrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    schema = arrow.schema({"n": arrow.int64()})
    writer = per_worker(lambda: parquet.ParquetWriter(tmp_path / uuid4().hex, schema))
    with pytest.raises(FunctionError, match="died or stopped responding"):
        write_and_die_once(worker_server, tmp_path, lambda n: writer().write(arrow.table({"n": n})))


def test_write_with_a_returned_file_and_connections_survives_its_worker(worker_server, tmp_path):
    @per_worker
    def outputs():
        # An event loop stands for a package's client with a finalizer.
        file = (tmp_path / uuid4().hex).open("w")
        return file, sqlite3.connect(":memory:"), asyncio.new_event_loop()

    def append(batch):
        outputs()[0].writelines(f"{number}\n" for number in batch)
        return outputs()[0].name

    assert write_and_die_once(worker_server, tmp_path, append) == [*NUMBERS]


@pytest.mark.posix
def test_node_that_dies_during_the_clean_up_fails_the_write(tmp_path):
    def report_and_hang():
        (tmp_path / "closing").touch()
        hang()

    with ChaosCluster(1, settings=SETTINGS) as ring, ring.server() as server:
        numbers = server.read(NUMBERS)

        def kill_node():
            eventually((tmp_path / "closing").exists)
            eventually(lambda: numbers._last_run.monitor.final_status)
            ring.kill(ring.running[0])

        with ThreadPoolExecutor(1) as thread:
            killing = thread.submit(kill_node)
            with pytest.raises(FunctionError, match="died or stopped responding"):
                numbers.write(make_appender(tmp_path, report_and_hang))
            killing.result(WAIT_S)


@pytest.mark.slow
def test_all_of_32_slots_are_cleaned_up_before_commit(tmp_path):
    append = make_appender(tmp_path, before_append=lambda _: take_time(0.1))
    with ServerInterface(slots=32, quiet=True) as server:
        assert server.read(range(2000)).write(append, size=5, commit=read_numbers) == [*range(2000)]


def test_write_on_an_engine_commits_only_after_the_clean_up(tmp_path):
    with ThreadPoolExecutor(1) as executor, ServerInterface(executor, quiet=True) as server:
        numbers = server.read(NUMBERS)
        assert numbers.write(make_appender(tmp_path), commit=read_numbers) == [*NUMBERS]
        with pytest.raises(FunctionError, match="disk is full"):
            numbers.write(make_appender(tmp_path, fill_disk))


def test_failed_clean_up_of_a_step_keeps_to_sql_from_committing(worker_server, tmp_path):
    model = make_model(fill_disk)
    rows = worker_server.read(NUMBERS).map(lambda number: {"n": model()(number)})
    with closing(sqlite3.connect(tmp_path / "rows.db")) as database:
        database.execute("create table rows (n integer)")
        with pytest.raises(FunctionError, match="disk is full"):
            rows.to_sql(f"sqlite:///{tmp_path}/rows.db", "rows")
        assert database.execute("select count(*) from rows").fetchone() == (0,)


@pytest.mark.posix
def test_clean_up_that_interrupts_a_message_does_not_deadlock(worker_server, tmp_path):
    def delay_last_message(batch):
        """Make the main thread hold the connection until the node has requested the clean-up."""
        from map_reduce.pickling import PROCESS

        connection = PROCESS.notify_node.__self__
        sock = connection.socket

        class SlowSocket:
            def __getattr__(self, name):
                return getattr(sock, name)

            def sendall(self, data):
                sock.sendall(data)
                if b"MapOutput" in data:
                    take_time(1)

        connection.socket = SlowSocket()

    append = make_appender(tmp_path, before_append=delay_last_message)
    assert worker_server.read([7]).write(append, commit=read_numbers) == [7]
