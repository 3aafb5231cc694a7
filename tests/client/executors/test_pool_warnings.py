"""``Pool`` reports lost calls and writes, and falls back to the standard class for locks."""

import ctypes
import mmap
import multiprocessing
import operator
import subprocess
import sys
import warnings
from functools import partial
from multiprocessing.shared_memory import SharedMemory
from types import SimpleNamespace

import pytest

from map_reduce import ServerInterface
from map_reduce.errors import FunctionError, InputTypeError, MapReduceWarning
from map_reduce.pickling.shared_objects import holds_shared_object
from map_reduce.pickling.shared_views import is_shared_memory_view
from map_reduce.session.local_cluster import LocalCluster

numpy = pytest.importorskip("numpy")


class Unloadable:
    def __reduce__(self):
        return int, ("x",)


def list_warnings(recorded):
    return [str(item.message) for item in recorded if item.category is MapReduceWarning]


@pytest.fixture
def recorded():
    """Record every warning, including repetitions."""
    with warnings.catch_warnings(record=True) as recorded:
        warnings.simplefilter("always")
        yield recorded


@pytest.fixture
def shared_array():
    return numpy.frombuffer(multiprocessing.RawArray("d", 4))


@pytest.mark.parametrize("method", ["apply_async", "map_async", "imap"])
def test_unsendable_calls_warn_once(server, recorded, method):
    with server.pool() as pool:
        for _ in range(3):
            getattr(pool, method)(id, [multiprocessing.Lock()])
        pool.close()
        pool.join()
    [text] = list_warnings(recorded)
    assert "multiprocessing.synchronize.Lock" in text
    assert recorded[0].filename == __file__


@pytest.mark.long
@pytest.mark.parametrize(
    ("initializer", "argument", "reason"),
    [(None, Unloadable(), "cannot be unpickled"), (partial(int, "x"), 1, "initializer failed")],
)
def test_pool_warns_once_if_worker_cannot_start_calls(
    server, recorded, initializer, argument, reason
):
    with server.pool(1, initializer) as pool:
        for _ in range(3):
            pool.apply_async(id, [argument]).wait()
    [text] = list_warnings(recorded)
    assert reason in text


def test_delivered_errors_and_user_exceptions_do_not_warn(server, recorded):
    lock = multiprocessing.Lock()
    errors = []
    with server.pool() as pool:
        with pytest.raises(InputTypeError):
            pool.map(id, [lock])
        pool.apply_async(id, [lock], error_callback=errors.append).wait()
        pool.apply_async(int, ["x"]).wait()
    assert len(errors) == 1
    assert list_warnings(recorded) == []


@pytest.mark.long
@pytest.mark.filterwarnings("error")
def test_warnings_as_errors_are_printed_and_results_still_finish(server, capsys):
    with server.pool() as pool:
        results = pool.imap(len, ["four", multiprocessing.Lock()])
        assert results.next(60) == 4
        with pytest.raises(InputTypeError):
            results.next(60)
    assert capsys.readouterr().err.count("MapReduceWarning") == 1


@pytest.mark.long
@pytest.mark.parametrize("length", [4, 1 << 18])
@pytest.mark.parametrize("location", ["global", "closure", "argument"])
@pytest.mark.parametrize("door", ["pool", "executor"])
def test_view_of_shared_memory_is_read_only(server, recorded, door, location, length):
    array = numpy.frombuffer(multiprocessing.RawArray("d", length))
    array[:] = 2

    def run(method, *arguments):
        use = operator.methodcaller(method, *arguments)
        function = {
            "global": eval("lambda _: use(array)", {"use": use, "array": array}),
            "closure": lambda _: use(array),
            "argument": use,
        }[location]
        return [*workers.map(function, [array if location == "argument" else None])]

    with getattr(server, door)() as workers:
        assert run("sum") == [2 * length]
        with pytest.raises(ValueError, match="read-only") as raised:
            run("fill", 1)
    assert "view of shared memory" in str(raised.value.__cause__)
    assert array.flags.writeable
    assert list_warnings(recorded) == []


@pytest.mark.long
@pytest.mark.parametrize("limits", [{}, {"retry": 3}])
def test_default_does_not_hide_write_to_shared_memory(server, shared_array, limits):
    with pytest.raises(ValueError, match="view of shared memory"):
        list(server.map(lambda n: shared_array.fill(n), [1, 2], default=None, **limits))


@pytest.mark.long
def test_failed_write_to_shared_memory_warns_if_nobody_reads_its_result(
    server, recorded, shared_array
):
    with server.pool() as pool:
        pool.apply_async(shared_array.fill, [1]).wait()
    [text] = list_warnings(recorded)
    assert "read-only" in text


@pytest.mark.long
@pytest.mark.posix
def test_view_in_initargs_is_shared_by_standard_class(tmp_path):
    script = tmp_path / "fill.py"
    script.write_text(
        """
import multiprocessing, numpy
from map_reduce import Pool

def keep(array):
    global cells
    cells = array

def square(index):
    cells[index] = index * index

shared = numpy.frombuffer(multiprocessing.RawArray("d", 4))
with Pool(2, keep, [shared], context=multiprocessing.get_context("fork")) as pool:
    pool.map(square, range(4))
print(shared.tolist())
"""
    )
    output = subprocess.check_output([sys.executable, script], text=True, timeout=120)
    assert output == "[0.0, 1.0, 4.0, 9.0]\n"


def test_writable_views_of_shared_memory_are_detected(shared_array):
    views = [
        shared_array[1:].view(numpy.recarray),
        numpy.lib.stride_tricks.as_strided(shared_array),
        numpy.frombuffer(multiprocessing.Array("d", 4).get_obj()),
        numpy.ctypeslib.as_array(multiprocessing.RawArray("i", 4)),
        numpy.ctypeslib.as_array(multiprocessing.RawArray(ctypes.c_int * 2, 2)[1]),
        numpy.frombuffer(mmap.mmap(-1, 8)),
    ]
    assert [*map(is_shared_memory_view, views)] == [True] * len(views)
    memory = SharedMemory(create=True, size=8)
    try:
        assert is_shared_memory_view(numpy.ndarray(1, buffer=memory.buf))
    finally:
        memory.unlink()


def test_safe_array_views_are_not_flagged_as_shared_memory(shared_array, tmp_path):
    shared_array.flags.writeable = False
    views = [
        shared_array,
        numpy.zeros(4)[1:],
        numpy.frombuffer(bytearray(8)),
        numpy.ctypeslib.as_array((ctypes.c_int * 2)()),
        numpy.memmap(tmp_path / "file", mode="w+", shape=4),
        numpy.memmap(tmp_path / "file", mode="c"),
    ]
    assert [*map(is_shared_memory_view, views)] == [False] * len(views)


@pytest.mark.parametrize(
    "create",
    [
        multiprocessing.RLock,
        multiprocessing.Event,
        multiprocessing.Queue,
        multiprocessing.SimpleQueue,
        partial(multiprocessing.Value, "i"),
        partial(multiprocessing.RawArray, "i", 2),
    ],
)
def test_nested_shared_object_is_found(create):
    shared = create()
    assert holds_shared_object([{"key": SimpleNamespace(part=shared)}])
    assert holds_shared_object(lambda: shared)
    assert not holds_shared_object(eval("lambda: shared", {"shared": shared}))


def test_generator_in_initargs_raises_function_error(server):
    with pytest.raises(FunctionError, match="generator"):
        server.pool(1, id, [(n for n in "ab")])


@pytest.mark.long
@pytest.mark.posix
def test_lock_in_initargs_is_an_error_on_a_cluster():
    with (
        LocalCluster(1) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
        pytest.raises(FunctionError, match="Lock"),
    ):
        server.pool(1, id, [multiprocessing.Lock()])
