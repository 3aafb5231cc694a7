"""Workers' writes to the script's memmaps and log files are not lost."""

import os
import subprocess
import sys
import warnings
from functools import partial
from itertools import repeat
from types import SimpleNamespace

import pytest
from waiting import eventually, take_time

from map_reduce import Options
from map_reduce.errors import FunctionError

np = pytest.importorskip("numpy")

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("error:.*memmap")]


@pytest.fixture
def output(tmp_path):
    return np.memmap(tmp_path / "output", float, "w+", offset=5000, shape=(4, 40_000))


@pytest.fixture
def fill():
    def fill_row(array, row):
        array[row] = row + 1

    return fill_row


def submit_all(server, fill, output):
    with server.executor() as pool:
        list(pool.map(fill, repeat(output), range(4)))


def shuffle_first(server, fill, output):
    rows = server.read([(row, output[row:]) for row in range(4)]).reduce_by_key(lambda _, v: v[0])
    rows.map(lambda pair: pair[1][0].fill(pair[0] + 1)).collect()


def as_attribute(server, fill, output):
    holder = SimpleNamespace(array=output)
    job = server.startup(range(4), lambda _, n: [(n, fill(holder.array, n))], lambda key, _: key)
    job.result(60)


WAYS = {
    "executor": submit_all,
    "shuffle": shuffle_first,
    "startup": as_attribute,
    "repeat": lambda server, fill, out: list(server.map(fill, repeat(out), range(4))),
    "view": lambda server, fill, out: list(server.map(fill, repeat(np.asarray(out)), range(4))),
    "small": lambda server, fill, out: list(server.map(fill, repeat(out[:, -2:]), range(4))),
    "rows": lambda server, _, out: list(server.map(lambda r, n: r.fill(n + 1), out, range(4))),
    "lanes": lambda server, fill, out: list(
        server.map(partial(fill, out), range(4), concurrency=3)
    ),
}


@pytest.mark.parametrize("way", WAYS)
def test_worker_writes_to_memmap_are_flushed_to_file(server, fill, output, way):
    WAYS[way](server, fill, output)
    assert output[:, -1].tolist() == [1, 2, 3, 4]


@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize("dtype", ["i2", "c16", "i1,f8"])
def test_writes_through_memmap_views_of_any_layout_are_flushed(server, tmp_path, order, dtype):
    array = np.memmap(tmp_path / "array", dtype, "w+", offset=3, shape=(5, 6), order=order)
    expected = np.zeros((5, 6), dtype)

    def list_views(of):
        return [of[:2, ::-2], np.asarray(of).T[0], of[4, 1:3], of[3, 3, ...]]

    def change(view):
        view[...] = np.arange(1, view.size + 1).reshape(view.shape)

    list(server.map(change, list_views(array)))
    list(map(change, list_views(expected)))
    assert array.tolist() == expected.tolist()


def test_concurrent_writes_to_same_memmap_element_fail(server, output, tmp_path):
    def use(scratch, number):
        scratch[0] = number
        (tmp_path / "began").touch()
        if number == 1:
            eventually((tmp_path / "overtaken").exists)
        return scratch[0, 0]

    with server.executor() as pool:
        first = pool.submit(use, output, 1)
        eventually((tmp_path / "began").exists)
        assert pool.submit(use, output, 2).result(60) == 2
        (tmp_path / "overtaken").touch()
        with pytest.raises(FunctionError, match="different values to the same element"):
            first.result(60)
        assert pool.submit(use, output, 3).result(60) == 3


@pytest.mark.parametrize("limits", [{}, {"retry": 2}])
@pytest.mark.parametrize("is_loop", [False, True])
def test_overwritten_memmap_element_is_never_skipped(server, output, limits, is_loop):
    def add(pair):
        pair[0][0, 0] += pair[1]

    items = [(output[:1, :1], 1), (output[:1, :1], 2)]
    options = Options(on_bad_record="skip")
    with pytest.raises(FunctionError, match="different values to the same element"):  # noqa: PT012
        if is_loop:
            list(server.map(add, items, options=options, **limits))
        else:
            server.read(items, options=options).map(add, **limits).collect()


def test_retried_task_can_replace_its_own_memmap_writes(server, output, tmp_path):
    def write_and_fail_once(row):
        row[0] = 2 if (tmp_path / "failed").exists() else 1
        if row[0] == 1:
            (tmp_path / "failed").touch()
            raise ConnectionError

    server.read([output[0, :1]]).map(write_and_fail_once).collect()
    assert output[0, 0] == 2


def test_lost_memmap_update_warns(server, output):
    def add_one(total, _):
        total[0, 0] += 1
        return total[0, 0]

    with warnings.catch_warnings(record=True) as caught, server.executor(1) as pool:
        warnings.simplefilter("always")
        assert list(pool.map(partial(add_one, output), "ab")) == [1, 1]
    assert any("the same element" in str(warning.message) for warning in caught)


def test_joblib_calls_memory_map_the_original_file(server, output, tmp_path):
    joblib = pytest.importorskip("joblib")

    def add_and_look(row):
        row[0] += 1
        return np.fromfile(tmp_path / "output", offset=5000)[79_999]

    def change_and_name(array):
        array[1, -1] += 1
        return array[1, -1], os.path.basename(array.filename)

    read_only = np.memmap(tmp_path / "output", float, "r", offset=5000, shape=output.shape)
    with joblib.Parallel(2, backend=server.joblib_backend()) as parallel:
        assert parallel([joblib.delayed(add_and_look)(np.asarray(output)[1, ::-1])]) == [1]
        assert parallel([joblib.delayed(change_and_name)(read_only)]) == [(2, "output")]
        (tmp_path / "output").unlink()
        assert parallel([joblib.delayed(np.sum)(output)]) == [1]


def test_memmap_of_replaced_file_is_readable_and_writes_fail(server, fill, output, tmp_path):
    output[:] = 2
    (tmp_path / "output").unlink()
    (tmp_path / "output").write_bytes(other := bytes(2 * output.nbytes))
    assert list(server.map(lambda row: output[row, 0], [0])) == [2]
    with pytest.raises(FunctionError, match="do not reach the file"):
        list(server.map(partial(fill, output), [0]))
    assert (tmp_path / "output").read_bytes() == other


def test_writes_to_copy_on_write_memmaps_and_results_do_not_change_file(
    server, fill, output, tmp_path
):
    private = np.memmap(tmp_path / "output", float, "c")
    list(server.map(fill, [private], [1000]))
    [result] = server.map(lambda row: row, [output[0]])
    result[:] = 1
    assert not output.any()


@pytest.mark.parametrize(
    ("is_item", "blank", "limits"), [(False, -1, {}), (True, 0, {}), (False, 0, {"retry": 1})]
)
def test_cached_rerun_repeats_writes_to_memmap(server, output, is_item, blank, limits):
    def fill_slowly(array, row):
        # Only slow calls are cached by item.
        take_time(0.05)
        array[row] = 1

    arguments = (fill_slowly, [output], [0]) if is_item else (partial(fill_slowly, output), [0])
    for _ in range(2):
        output[:] = blank
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            list(server.map(*arguments, options=Options(cache=True), **limits))
        assert output[0, 0] == 1


MODULE = """
import logging, numpy
output = numpy.memmap("output", int, "w+", shape=3)
own = logging.getLogger("own")
own.propagate = False
own.addHandler(logging.FileHandler("module.log", "w"))
"""

SCRIPT = """
import logging, shared
from map_reduce import ServerInterface

logging.basicConfig(format="%(message)s", handlers=[
    logging.FileHandler("file.log", "w"), logging.StreamHandler(open("stream.log", "w"))])
late = logging.getLogger("late")
late.addHandler(logging.FileHandler("late.log", "w", delay=True))
late.propagate = False

def log(text, loggers=(logging.root, shared.own, late)):
    for logger in loggers:
        logger.warning(text)

def work():
    log("work")
    shared.output[1] = 5

log("begin", [logging.root, shared.own])
shared.output[0] = 4
with ServerInterface(quiet=True, slots=1) as server, server.executor() as pool:
    for _ in range(2):
        shared.output[1] = 0
        pool.submit(work).result(60)
        print(*shared.output)
log("the end")
"""


def test_worker_writes_to_logs_and_module_level_files_are_not_lost(tmp_path):
    (tmp_path / "shared.py").write_text(MODULE)
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=120
    )
    assert done.stdout == "4 5 0\n" * 2, done.stderr
    for name in ("file", "stream", "module"):
        assert (tmp_path / f"{name}.log").read_text() == "begin\nwork\nwork\nthe end\n", name
    assert (tmp_path / "late.log").read_text() == "work\nwork\nthe end\n"
