"""``Pool`` is compatible with ``multiprocessing.Pool``."""

import gc
import itertools
import multiprocessing
import os
import queue
import subprocess
import sys
import textwrap
import threading
from multiprocessing.pool import MaybeEncodingError, RemoteTraceback

import psutil
import pytest
from waiting import eventually, hang

from map_reduce import Pool, ServerInterface
from map_reduce.errors import FunctionError, InputTypeError, MapReduceWarning, WorkerDiedError


@pytest.fixture
def pool(server):
    with server.pool() as pool:
        yield pool


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a script with helper modules, and returns its output lines."""

    def run(script, **modules):
        for name, text in {"script": script, **modules}.items():
            (tmp_path / f"{name}.py").write_text(textwrap.dedent(text))
        done = subprocess.run(
            [sys.executable, "script.py"],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout.splitlines()

    return run


@pytest.mark.long
def test_pool_methods_return_same_results_as_multiprocessing_pool(pool):
    assert pool._processes == len(pool._pool) == 2
    assert pool.map(len, [(1, 2), ()], 1) == [2, 0]
    assert pool.starmap(pow, zip([2, 3], [3, 2], strict=True)) == [8, 9]
    assert pool.apply(func=int, args=["11"], kwds={"base": 2}) == 3
    assert sorted(pool.imap_unordered(abs, range(-5, 0), 2)) == [1, 2, 3, 4, 5]


@pytest.mark.long
def test_module_globals_are_not_sent_back_with_results(run):
    models = """
        TABLE = None

        class Loud:
            def __reduce__(self):
                print("pickled")
                return Loud, ()

        class Model:
            def fit(self):
                global TABLE
                TABLE = TABLE or Loud()
                return self
    """
    script = """
        from map_reduce import Pool
        from models import Model

        with Pool(1) as pool:
            print(type(pool.apply(Model().fit)) is Model)
    """
    assert run(script, models=models) == ["True"]


@pytest.mark.long
def test_inline_pool_runs_calls_in_script_process():
    with ServerInterface("inline", quiet=True) as server, server.pool(4) as pool:
        assert pool.apply(os.getpid) == os.getpid()
        assert [*pool.imap(abs, [-1, -2])] == pool.map(abs, [-1, -2]) == [1, 2]


@pytest.mark.long
def test_imap_continues_after_an_error(pool):
    results = pool.imap(int, "x2")
    with pytest.raises(ValueError, match="invalid literal") as caught:
        next(results)
    assert type(caught.value.__cause__) is RemoteTraceback
    assert [*results] == [2]


@pytest.mark.long
def test_close_lets_pending_work_finish_and_join_waits_for_callbacks(pool, gate):
    items = queue.SimpleQueue()
    called = []
    result = pool.apply_async(gate.waiter(), callback=called.append)
    results = pool.imap(abs, iter(items.get, None))
    pool.close()
    with pytest.raises(multiprocessing.TimeoutError):
        result.get(0)
    items.put(-1)
    assert next(results) == 1
    items.put(None)
    gate.open()
    pool.join()
    assert called == [True]


@pytest.mark.long
def test_imap_reads_only_a_few_large_items_ahead(pool):
    numbers = itertools.count()
    items = ((number, bytes(2 << 20)) for number in numbers)
    results = pool.imap(lambda item: item[0] and hang(), items)
    assert next(results) == 0
    pool.terminate()
    assert next(numbers) < 10


@pytest.mark.long
def test_a_callback_can_terminate_the_running_calls(server, gate):
    path = gate.path
    with server.pool() as pool:
        stuck = pool.apply_async(lambda: path.write_text(str(os.getpid())) and hang())
        pid = int(eventually(lambda: path.exists() and path.read_text()))
        pool.apply_async(int, callback=lambda _: pool.terminate()).get()
        pool.join()
        eventually(lambda: not psutil.pid_exists(pid))
    assert not stuck.ready()


class Unloadable:
    def __reduce__(self):
        return int, ("x",)


@pytest.mark.long
def test_failure_affects_only_its_own_call(pool, capsys):
    with pytest.raises(InputTypeError):
        pool.apply(id, [multiprocessing.Lock()])
    with pytest.raises(MaybeEncodingError):
        pool.apply(threading.Lock)
    with pytest.raises(FunctionError, match="cannot be unpickled"):
        pool.apply(eval("lambda: value", {"value": Unloadable()}))
    with pytest.raises(WorkerDiedError):
        pool.apply(os._exit, [1])
    with pytest.raises(ZeroDivisionError):
        pool.map_async(abs, [1], callback=lambda _: 1 / 0).get()
    assert "ZeroDivisionError" in capsys.readouterr().err
    assert pool.apply(abs, [-1]) == 1


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:the pool could not run a call")
def test_failing_initializer_stops_infinite_imap(server):
    with server.pool(1, int, ["x"]) as pool:
        results = pool.imap(abs, itertools.count())
        with pytest.raises(RuntimeError, match="the initializer failed"):
            next(results)
        pool.close()
        pool.join()


def test_maxtasksperchild_counts_chunks(server):
    with server.pool(1, maxtasksperchild=2) as pool:
        pids = pool.map(lambda _: os.getpid(), range(12), 3)
    assert [len([*same]) for _, same in itertools.groupby(pids)] == [6, 6]


def test_more_processes_than_slots_cause_a_warning(server):
    with pytest.warns(MapReduceWarning, match="only 2 of the pool's 3"):
        server.pool(3).terminate()


@pytest.mark.long
def test_interdependent_calls_run_concurrently_even_after_many_fast_calls(tmp_path):
    def meet(name):
        if name:
            (tmp_path / name).touch()
            eventually(lambda: len([*tmp_path.iterdir()]) == 6)

    with Pool(6) as pool:
        pool.map(meet, [""] * 500, 1)
        pool.map(meet, "abcdef")


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:unclosed running")
def test_unreferenced_pool_finishes_its_calls_and_stops_its_workers():
    pid = Pool(1).apply_async(os.getpid).get()
    eventually(lambda: gc.collect() >= 0 and not psutil.pid_exists(pid))


@pytest.mark.long
def test_terminated_pool_and_its_globals_can_be_garbage_collected(run):
    script = """
        import gc, weakref
        from map_reduce import Pool

        data = set()
        pool = Pool(1)
        references = weakref.ref(pool), weakref.ref(data)
        pool.terminate()
        pool = Pool(1)
        print(references[0]())
        del data
        pool.terminate()
        gc.collect()
        print(references[1]())
    """
    assert run(script) == ["None", "None"]


@pytest.mark.long
def test_later_import_preserves_random_seed_set_by_initializer(run):
    script = """
        import numpy, other
        from map_reduce import Pool

        numpy.random.seed(1)
        with Pool(1, lambda: numpy.random.seed(2)) as pool:
            drawn = [pool.apply(lambda: numpy.random.rand()), pool.apply(other.draw)]
        print(drawn == [*numpy.random.RandomState(2).rand(2)])
    """
    assert run(script, other="import numpy\ndef draw(): return numpy.random.rand()") == ["True"]


@pytest.mark.long
def test_later_import_in_worker_does_not_undo_or_repeat_module_setup(run):
    script = """
        import logging, os, sys
        import base, plugin
        from map_reduce import Pool

        logging.basicConfig(level="INFO", stream=sys.stdout)
        base.Model.mode = base.options["a"]["mode"] = os.environ["MODE"] = "script"
        with Pool(1, lambda: logging.root.setLevel("ERROR")) as pool:
            print(*pool.apply(base.report))
            print(*pool.apply(plugin.report))
            import late
            print(*pool.apply(late.report))
            pool.close()
            pool.join()
    """
    base = """
        import logging, os
        names, options, db = [], {"a": {}}, None
        class Model: pass
        def report():
            return *names, Model.mode, options["a"]["mode"], os.environ["MODE"], logging.root.level
    """
    plugin = """
        import base, os, sqlite3
        base.db = sqlite3.connect(":memory:")
        base.names.append(__name__)
        base.Model.mode = base.options["a"]["mode"] = os.environ["MODE"] = __name__
        def report(): return base.db.cursor() and base.report()
    """
    assert run(script, base=base, plugin=plugin, late=plugin) == [
        "plugin script script script 40",
        "plugin script script script 40",
        "plugin late late late late 40",
    ]


@pytest.mark.long
def test_pool_functions_see_globals_captured_at_pool_creation(run):
    script = """
        import decimal, functools, sys
        import first, second
        from map_reduce import Pool

        def start():
            global seen
            seen = ["started"]
            decimal.getcontext().prec = 3
            first.start()

        def note(text):
            seen.append(text)

        def report():
            return seen, factor, len(tools)

        seen, tools = None, []
        factor = second.factor = 1
        first.large = bytes(17 << 20)
        with Pool(1, start) as pool:
            tools.append(functools.partial(pool.map))
            for factor in 2, 3:
                print(pool.apply(lambda: report()))
            second.factor = None
            pool.apply(note, ["noted"])
            print(pool.apply(report))
            print(pool.apply(second.report))
            print(pool.apply(lambda: str(decimal.Decimal(1) / 3)))
            for text in "ab":  # as in a notebook
                exec(f"def helper(): return {text!r}")
                if text == "a":
                    def later(): return helper(), len(seen)
                print(pool.apply(later))
            pool.apply(print, ["printed"])
    """
    first = """
        calls, large = [], None
        def start():
            calls.append("started")
    """
    second = """
        import decimal, first
        decimal.getcontext().prec = 9
        first.calls = calls = []
        def report():
            return calls, calls is first.calls, factor, len(first.large) >> 20
    """
    assert run(script, first=first, second=second) == [
        "(['started'], 2, 1)",
        "(['started'], 3, 1)",
        "(['started', 'noted'], 1, 1)",
        "(['started'], True, 1, 17)",
        "0.333",
        "('a', 2)",
        "('b', 2)",
        "printed",
    ]


@pytest.mark.long
@pytest.mark.posix
def test_pool_handles_nesting_ctrl_c_and_script_exit(run):
    script = """
        import os, signal, threading, time
        from map_reduce import Pool

        def nested():
            with Pool(2) as inner:
                return inner.map(abs, [-1, -2])

        def interrupt(pid):
            # CPython misses a signal that arrives just before the main thread blocks on a lock.
            for _ in range(3):
                os.kill(pid, signal.SIGINT)
                time.sleep(30)

        def outlive_the_script():
            threading.main_thread().join()
            print(owner.pool.apply(abs, [-3]))

        class Owner:
            def __del__(self):
                self.pool.close()
                self.pool.join()

        signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            with Pool(1) as pool:
                print(pool.apply(nested))
                pool.apply(interrupt, [os.getpid()])
        except KeyboardInterrupt:
            pool.join()
            print("interrupted")
        owner = Owner()
        owner.pool = Pool(2)
        owner.pool.apply_async(time.sleep, [1000])
        threading.Thread(target=outlive_the_script).start()
    """
    assert run(script) == ["[1, 2]", "interrupted", "3"]


@pytest.mark.long
@pytest.mark.parametrize(
    "create",
    ["Pool", "partial(Pool, context=context)", "ServerInterface('embedded', quiet=True).pool"],
)
def test_shared_objects_in_initargs_fall_back_to_multiprocessing_pool(run, create):
    script = f"""
        import multiprocessing, types, warnings
        from functools import partial
        from map_reduce import Pool, ServerInterface

        def start(given):
            global shared
            shared = given

        def add(n):
            with shared.total.get_lock():
                shared.total.value += n
            shared.queues[0].put(n)

        if __name__ == "__main__":
            context = multiprocessing.get_context("spawn")
            total, queue = context.Value("i"), context.SimpleQueue()
            with warnings.catch_warnings(record=True) as recorded:
                warnings.simplefilter("ignore", DeprecationWarning)
                pool = {create}(2, start, [types.SimpleNamespace(total=total, queues=[queue])])
            with pool:
                pool.map_async(add, [1, 2, 3])
                pool.close()
                pool.join()
            print(total.value, sorted(queue.get() for _ in range(3)))
            print(["no fault tolerance" in str(item.message) for item in recorded])
    """
    assert run(script) == ["6 [1, 2, 3]", "[True]"]


@pytest.mark.long
def test_manager_proxy_in_initargs_does_not_cause_fallback(run):
    script = """
        import multiprocessing
        from map_reduce import Pool

        if __name__ == "__main__":
            with multiprocessing.Manager() as manager, Pool(1, id, [manager.Lock()]) as pool:
                print(pool.apply(lambda: 1))
    """
    assert run(script) == ["1"]


@pytest.mark.long
def test_output_of_an_import_is_not_repeated_by_workers(run):
    script = """
        import noisy
        from map_reduce import Pool

        with Pool(2, print, ["ready"], maxtasksperchild=1) as pool:
            pool.map(noisy.work, [1, 2], 1)
    """
    noisy = """
        print("imported")
        def work(_):
            print("called")
    """
    assert sorted(run(script, noisy=noisy)) == ["called", "called", "imported", "ready", "ready"]


@pytest.mark.long
@pytest.mark.parametrize("method", ["map", "imap"])
def test_pool_started_at_import_time_raises_instead_of_recursing(run, method):
    script = """
        import warnings
        from map_reduce.errors import FunctionError

        warnings.simplefilter("ignore")
        try:
            import recursive
        except FunctionError as error:
            print("the module recursive starts a job when it is imported" in str(error))
    """
    recursive = f"""
        import pathlib
        from map_reduce import Pool

        def work(n):
            return n

        # This bounds the depth if the library does not.
        with open("imports", "a") as file:
            file.write("x")
        if len(pathlib.Path("imports").read_text()) < 7:
            with Pool(1) as pool:
                list(pool.{method}(work, [1]))
    """
    assert run(script, recursive=recursive) == ["True"]
