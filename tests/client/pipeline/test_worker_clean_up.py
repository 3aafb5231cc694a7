"""An action succeeds only after its workers have flushed and cleaned up."""

import atexit
import gzip
import logging
import multiprocessing
import os
import signal
import sqlite3
import subprocess
import tempfile
import threading
import weakref
import zipfile
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing
from logging.handlers import MemoryHandler
from multiprocessing.util import Finalize

import pytest
from waiting import take_time
from write_log import is_first_time

from map_reduce import Options, ServerInterface, per_worker
from map_reduce.errors import FunctionError, WorkerBrokenError
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

pytestmark = pytest.mark.long

NUMBERS = range(40)

ACTIONS = {
    "collect": lambda server, f: server.read(NUMBERS).map(f).collect(),
    "iterate": lambda server, f: list(server.read(NUMBERS).map(f)),
    "earlier stage": lambda server, f: server.read(NUMBERS).map(f).sort().count(),
    "step with limits": lambda server, f: server.read(NUMBERS).map(f, concurrency=1).count(),
    "startup": lambda server, f: server.startup(
        NUMBERS, lambda _, n: [(f(n), 1)], lambda *_: 0
    ).result(),
    "map": lambda server, f: list(server.map(f, NUMBERS)),
    "map with limits": lambda server, f: list(server.map(f, NUMBERS, concurrency=1)),
    "map with cache": lambda server, f: list(server.map(f, NUMBERS, options=Options(cache=True))),
    "executor": lambda server, f: run_in_executor(server, f),
    "pool": lambda server, f: run_in_pool(server, f),
}


def run_in_executor(server, function):
    with server.executor() as executor:
        return list(executor.map(function, NUMBERS))


def run_in_pool(server, function, initializer=None):
    pool = server.pool(2, initializer)
    pool.map(function, NUMBERS)
    pool.close()
    pool.join()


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


def new_path(folder):
    return folder / f"{os.urandom(8).hex()}.part"


def read_numbers(folder, open_file=open):
    lines = []
    for path in folder.glob("*.part"):
        with open_file(path, "rt") as file:
            lines += file
    return sorted(map(int, lines))


def make_logger(folder, open_file=open):
    output = per_worker(lambda: open_file(new_path(folder), "wt"))

    def log(number):
        output().write(f"{number}\n")
        return number

    return log


def fill_disk():
    raise OSError("the disk is full")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("action", ACTIONS)
def test_returned_gzip_file_is_complete_after_the_action(any_server, tmp_path, action):
    ACTIONS[action](any_server, make_logger(tmp_path, gzip.open))
    assert {*read_numbers(tmp_path, gzip.open)} == {*NUMBERS}


@pytest.mark.parametrize("action", ACTIONS)
def test_failed_clean_up_fails_the_action(any_server, action):
    # A cached result of another test would need no worker.
    unique = os.urandom(8)

    @per_worker
    def model():
        yield abs
        take_time(0.05)
        fill_disk()

    with pytest.raises(FunctionError, match="model failed to clean up: OSError: the disk is full"):
        ACTIONS[action](any_server, lambda number: unique and model()(number))


@pytest.mark.parametrize("action", ["collect", "map", "map with limits"])
def test_archive_that_a_function_keeps_is_closed(worker_server, tmp_path, action):
    archives = {}

    def add(number):
        if not archives:
            archives["own"] = zipfile.ZipFile(new_path(tmp_path), "w")
        archives["own"].writestr(str(number), "")

    ACTIONS[action](worker_server, add)
    names = []
    for path in tmp_path.glob("*.part"):
        with zipfile.ZipFile(path) as archive:
            names += archive.namelist()
    assert sorted(map(int, names)) == [*NUMBERS]


def test_returned_parquet_writer_is_closed(worker_server, tmp_path):
    arrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    schema = arrow.schema({"n": arrow.int64()})
    writer = per_worker(lambda: parquet.ParquetWriter(new_path(tmp_path), schema))
    worker_server.read(NUMBERS).write(lambda batch: writer().write(arrow.table({"n": batch})))
    assert sorted(parquet.read_table(tmp_path)["n"].to_pylist()) == [*NUMBERS]


def test_returned_value_is_finalized_but_a_copy_of_a_global_is_not(any_server, tmp_path):
    class Buffer(list):
        def __del__(self):
            new_path(tmp_path).write_text("".join(f"{number}\n" for number in self))

    own = Buffer([-1])
    buffer = per_worker(lambda: Buffer())
    shared = per_worker(lambda: own)
    any_server.read(NUMBERS).map(lambda n: buffer().append(n * len(shared()))).count()
    assert read_numbers(tmp_path) == [*NUMBERS]


@pytest.mark.parametrize("register", [atexit.register, lambda f: Finalize(None, f, exitpriority=1)])
def test_exit_handler_of_an_initializer_has_run_after_join(worker_server, tmp_path, register):
    def seen():
        return vars(threading.main_thread()).setdefault("numbers", [])

    def save():
        take_time(0.05)
        new_path(tmp_path).write_text("".join(f"{number}\n" for number in seen()))

    uses_atexit = register is atexit.register

    def initialize():
        if uses_atexit:
            atexit.register(save)
        else:
            register(save)

    run_in_pool(worker_server, lambda number: seen().append(number), initialize)
    assert read_numbers(tmp_path) == [*NUMBERS]


def test_failed_finalizer_fails_join(worker_server):
    with pytest.raises(FunctionError, match=r"Finalize failed to clean up.*disk is full"):
        run_in_pool(worker_server, abs, lambda: Finalize(None, fill_disk, exitpriority=0))


def test_exit_handler_of_an_import_does_not_run(worker_server, tmp_path):
    ran = tmp_path / "ran"
    (tmp_path / "tidy.py").write_text(f"import atexit\natexit.register(open, {str(ran)!r}, 'w')")
    log = make_logger(tmp_path)

    def import_and_log(number):
        import sys

        sys.path.append(str(tmp_path))
        __import__("tidy")
        log(number)

    ACTIONS["map"](worker_server, import_and_log)
    assert not ran.exists()


def test_file_is_flushed_while_its_executor_stays_open(worker_server, tmp_path):
    with worker_server.executor() as executor:
        executor.submit(make_logger(tmp_path), 7).result()
        assert read_numbers(tmp_path) == [7]


@pytest.mark.posix
@pytest.mark.parametrize("open_file", [open, gzip.open])
def test_file_that_cannot_be_completed_fails_the_action(worker_server, tmp_path, open_file):
    log = make_logger(tmp_path, open_file)

    def log_on_full_disk(number):
        import resource

        log(number)
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1, 1))

    with pytest.raises(FunctionError, match="File too large"):
        list(worker_server.map(log_on_full_disk, [10]))


def die_in_second_task(server, folder, function):
    """Run two tasks in one worker, which dies when the second one starts."""

    def call(number):
        if number == len(NUMBERS) // 2 and is_first_time(folder / "died"):
            os._exit(1)
        return function(number)

    with server.executor(1) as executor:
        for number in NUMBERS:
            executor.submit(call, number).result()


def test_plain_file_survives_its_worker(worker_server, tmp_path):
    die_in_second_task(worker_server, tmp_path, make_logger(tmp_path))
    assert read_numbers(tmp_path) == [*NUMBERS]


def test_generator_outside_a_write_survives_its_worker(worker_server, tmp_path):
    @per_worker
    def model():
        yield make_logger(tmp_path)

    die_in_second_task(worker_server, tmp_path, lambda number: model()(number))
    assert read_numbers(tmp_path) == [*NUMBERS]


def test_compressed_file_of_a_dead_worker_fails_the_action(worker_server, tmp_path):
    with pytest.raises(FunctionError, match="died or stopped responding before its clean-up"):
        die_in_second_task(worker_server, tmp_path, make_logger(tmp_path, gzip.open))


def test_failed_clean_up_of_a_broken_worker_does_not_fail_the_action(worker_server, tmp_path):
    @per_worker
    def connection():
        errors = []
        yield errors
        if errors:
            raise ConnectionError("the connection is closed")

    def query(number):
        if connection() == [] and number == 1 and is_first_time(tmp_path / "broken"):
            connection().append(number)
            raise WorkerBrokenError("the connection is lost")
        return number

    with worker_server.executor(1) as executor:
        assert [executor.submit(query, number).result() for number in range(3)] == [0, 1, 2]


def test_object_with_a_finalizer_and_a_plain_file_survives_its_worker(worker_server, tmp_path):
    class Log:
        def __init__(self, path, mode):
            self.file = path.open(mode)
            self.write = self.file.write

        def __del__(self):
            self.file.close()

    die_in_second_task(worker_server, tmp_path, make_logger(tmp_path, Log))
    assert read_numbers(tmp_path) == [*NUMBERS]


@pytest.mark.parametrize("place", ["step", "async step", "earlier step", "loop", "one call"])
def test_value_is_cleaned_up_in_the_thread_that_created_it(any_server, tmp_path, place):
    @per_worker
    def database():
        with closing(sqlite3.connect(new_path(tmp_path))) as connection:
            connection.execute("create table numbers (n)")
            yield connection
            connection.commit()

    def insert(number):
        database().execute("insert into numbers values (?)", [number])

    async def insert_async(number):
        insert(number)

    numbers = any_server.read(NUMBERS)
    if place == "loop":
        list(any_server.map(insert, NUMBERS, retry=2))
    elif place == "one call":
        numbers.map(insert, concurrency=1).count()
    elif place == "earlier step":
        numbers.map(insert).map(str, retry=2).count()
    else:
        numbers.map(insert if place == "step" else insert_async, retry=2).count()
    rows = []
    for path in tmp_path.glob("*.part"):
        with closing(sqlite3.connect(path)) as connection:
            rows += connection.execute("select n from numbers")
    assert sorted(rows) == [(number,) for number in NUMBERS]


def test_value_of_one_of_many_threads_is_finalized_in_it(worker_server, tmp_path):
    class Owned:
        def __init__(self):
            self.thread = threading.get_ident()

        def __del__(self):
            new_path(tmp_path).write_text(str(int(self.thread == threading.get_ident())))

    owned = per_worker(lambda: [Owned()])
    worker_server.read(NUMBERS).map(lambda _: take_time(0.01 * len(owned())), concurrency=8).count()
    assert set(read_numbers(tmp_path)) == {1}


def test_contained_cyclic_and_temporary_objects_are_finalized(any_server, tmp_path):
    class Buffer(list):
        def __del__(self):
            new_path(tmp_path).write_text("".join(f"{number}\n" for number in self))

    @per_worker
    def state():
        buffer = Buffer()
        buffer.add = buffer.append
        folder = tempfile.mkdtemp(dir=tmp_path)
        weakref.finalize(buffer, os.rmdir, folder)
        return {"buffer": buffer}

    any_server.read(NUMBERS).map(lambda number: state()["buffer"].add(number)).count()
    assert read_numbers(tmp_path) == [*NUMBERS]
    assert not any(path.is_dir() for path in tmp_path.iterdir())


def test_value_is_released_before_one_that_its_set_up_has_used(any_server, tmp_path):
    class Spool:
        def __init__(self, folder):
            self.folder = folder

        def __del__(self):
            new_path(tmp_path).write_text(str(int(os.path.isdir(self.folder))))

    folder = per_worker(lambda: tempfile.TemporaryDirectory(dir=tmp_path))
    spools = per_worker(lambda: [Spool(folder().name)])
    any_server.read(NUMBERS).map(lambda _: len(spools())).count()
    assert set(read_numbers(tmp_path)) == {1}


def test_exit_handler_can_still_fetch_a_returned_value(worker_server, tmp_path):
    @per_worker
    def lines():
        atexit.register(lambda: new_path(tmp_path).write_text("".join(lines())))
        return []

    ACTIONS["collect"](worker_server, lambda number: lines().append(f"{number}\n"))
    assert read_numbers(tmp_path) == [*NUMBERS]


def test_buffering_log_handler_is_flushed(worker_server, tmp_path):
    @per_worker
    def logger():
        target = logging.FileHandler(new_path(tmp_path))
        own = logging.getLogger("buffered")
        own.propagate = False
        own.addHandler(MemoryHandler(1000, target=target))
        return own

    ACTIONS["collect"](worker_server, lambda number: logger().warning("%d", number))
    assert read_numbers(tmp_path) == [*NUMBERS]


@pytest.mark.posix
def test_child_process_finishes_its_input(worker_server, tmp_path):
    @per_worker
    def child():
        command = ["sh", "-c", 'sleep 0.2; gzip > "$0"', new_path(tmp_path)]
        return subprocess.Popen(command, stdin=subprocess.PIPE, text=True)

    ACTIONS["collect"](worker_server, lambda number: child().stdin.write(f"{number}\n"))
    assert read_numbers(tmp_path, gzip.open) == [*NUMBERS]


def keep_dead_child(tmp_path):
    """Return a function that gets a child's input pipe, in a worker that needs a clean-up."""
    children = []
    log = per_worker(lambda: new_path(tmp_path).open("w"))

    def get_pipe():
        log()
        if not children:
            children.append(subprocess.Popen(["true"], stdin=subprocess.PIPE, text=True))
            children[0].wait()
        return children[0].stdin

    return get_pipe


@pytest.mark.posix
@pytest.mark.parametrize("action", ["collect", "map with limits"])
def test_handled_broken_pipe_does_not_fail_the_clean_up(worker_server, tmp_path, action):
    get_pipe = keep_dead_child(tmp_path)

    def send(number):
        with pytest.raises(BrokenPipeError):
            print(number, file=get_pipe(), flush=True)

    ACTIONS[action](worker_server, send)


@pytest.mark.posix
def test_input_that_a_dead_child_loses_unnoticed_fails_the_clean_up(worker_server, tmp_path):
    get_pipe = keep_dead_child(tmp_path)
    with pytest.raises(FunctionError, match=r"(?s)a child process.*BrokenPipeError"):
        ACTIONS["collect"](worker_server, lambda number: print(number, file=get_pipe()))


@pytest.fixture(scope="module", params=["threads", "processes"])
def engine_server(request):
    if request.param == "threads":
        executor = ThreadPoolExecutor(1)
    else:
        executor = ProcessPoolExecutor(2, multiprocessing.get_context("spawn"))
    with executor, ServerInterface(executor, quiet=True) as server:
        yield server


@pytest.mark.parametrize("action", ["collect", "earlier stage", "map", "map with limits"])
def test_engine_sets_up_once_and_waits_for_the_clean_up(engine_server, tmp_path, action):
    @per_worker
    def output():
        with gzip.open(tmp_path / f"{os.getpid()}.part", "wt") as file:
            yield file
            take_time(0.1)

    def log(number):
        take_time(0.005)
        output().write(f"{number}\n")
        return number

    ACTIONS[action](engine_server, log)
    assert {*read_numbers(tmp_path, gzip.open)} == {*NUMBERS}
    assert len([*tmp_path.glob("*.part")]) <= 4


def test_failed_clean_up_on_an_engine_fails_the_action(engine_server):
    @per_worker
    def model():
        yield abs
        fill_disk()

    with pytest.raises(FunctionError, match="disk is full"):
        ACTIONS["collect"](engine_server, lambda number: model()(number))


def test_compressed_file_of_a_dead_worker_on_an_engine_fails_the_action(engine_server, tmp_path):
    @per_worker
    def output():
        with gzip.open(new_path(tmp_path), "wt") as file:
            yield file
            os._exit(1)

    with pytest.raises(FunctionError, match="terminated the worker"):
        ACTIONS["collect"](engine_server, lambda number: output().write("1"))
