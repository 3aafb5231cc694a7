"""Features of ``server.executor`` beyond the ``concurrent.futures.Executor`` interface."""

import os
import signal
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import wait
from contextlib import suppress

import pytest
from waiting import eventually, hang

from map_reduce import Options, ServerInterface
from map_reduce.client.executors.call_pickling import CallSerializer
from map_reduce.client.loops import node_links
from map_reduce.errors import (
    ConfigError,
    FunctionError,
    JobCancelledError,
    MapReduceError,
    MapReduceWarning,
    TaskTimeoutError,
    WorkerDiedError,
)

pytestmark = pytest.mark.long

WAIT_S = 30


def run_script(folder, text):
    (folder / "script.py").write_text(textwrap.dedent(text))
    command = [sys.executable, "script.py"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=60)


def record_data_sent(monkeypatch):
    """Return a list that records the size of each payload sent to the node."""
    sizes, put = [], node_links.PutData
    monkeypatch.setattr(
        node_links, "PutData", lambda name, data: sizes.append(len(data)) or put(name, data)
    )
    return sizes


def test_executor_runs_different_functions_in_one_job(server):
    known = {job.id for job in server.history()}
    with server.executor() as pool:
        closures = [pool.submit(lambda n=n: (n, os.getpid())) for n in range(40)]
        others = [pool.submit(abs, -1), pool.submit(lambda: 2)]
    assert [future.result()[0] for future in closures] == [*range(40)]
    assert len({future.result()[1] for future in closures}) <= 2
    assert [future.result() for future in others] == [1, 2]
    (job,) = (job for job in server.history() if job.id not in known)
    assert (job.name, job.phase) == ("executor", "done")


@pytest.mark.filterwarnings("error")
def test_worker_crash_fails_only_the_crashing_call(server):
    def work(number):
        return os._exit(7) if number == 150 else number

    with server.executor() as pool:
        submitted = [pool.submit(work, number) for number in range(300)]
        with pytest.raises(WorkerDiedError, match="7"):
            submitted.pop(150).result(WAIT_S)
        assert pool.submit(work, 1).result(WAIT_S) == 1
    assert [future.result() for future in submitted] == [*range(150), *range(151, 300)]


@pytest.mark.real_time("the time limit holds for the quick call too")
def test_timeout_fails_only_the_slow_call(server):
    with server.executor(options=Options(timeout_s=2)) as pool:
        slow, quick = pool.submit(signal.pause), pool.submit(abs, -1)
    assert isinstance(slow.exception(), TaskTimeoutError)
    assert quick.result() == 1


def test_executor_is_still_usable_after_its_job_is_cancelled(server, gate, tmp_path):
    def cancel():
        (job,) = eventually(lambda: [job for job in server.jobs() if job.phase == "map"])
        server.attach(job.id).cancel()

    began, wait = tmp_path / "began", gate.waiter()
    with server.executor() as pool:
        pool.submit(abs, 1).result(WAIT_S)
        cancel()
        running = pool.submit(lambda: began.touch() or wait())
        eventually(began.exists)
        cancel()
        assert isinstance(running.exception(WAIT_S), JobCancelledError)
        assert pool.submit(abs, -2).result(WAIT_S) == 2


def test_unloadable_function_fails_only_its_own_call(server, gate):
    class Unloadable:
        def __reduce__(self):
            return int, ("x",)

    namespace = {"__name__": "__main__", "value": Unloadable()}
    exec("def use(): return value", namespace)
    with server.executor() as pool:
        before, bad = pool.submit(gate.waiter()), pool.submit(namespace["use"])
        after = [pool.submit(gate.waiter()) for _ in range(5)]
        gate.open()
    assert isinstance(bad.exception(), FunctionError)
    assert all(future.result() for future in (before, *after))


def test_shared_array_is_sent_once_per_version_and_snapshotted_at_submit(server, monkeypatch):
    numpy = pytest.importorskip("numpy")
    stored = record_data_sent(monkeypatch)

    def take(holder):
        holder["array"][1] += 1
        return holder["array"].sum()

    array = numpy.zeros(1 << 19)
    with server.executor() as pool:
        before = [pool.submit(take, {"array": array}) for _ in range(10)]
        array[12345] = 5
        after = [pool.submit(take, {"array": array}).result(WAIT_S) for _ in range(3)]
    assert [future.result() for future in before] + after == [1] * 10 + [6] * 3
    assert sum(stored) // array.nbytes == 2


def test_code_bundle_lists_packages_used_by_call_arguments():
    numpy = pytest.importorskip("numpy")
    bundled = []
    packer = CallSerializer(lambda definitions, function: bundled.append(definitions))
    packer.pack((repr, (numpy.random.SeedSequence(1),), {}))
    assert [[*definitions] for definitions in bundled] == [["numpy"]]


def test_error_names_unpicklable_argument_or_global(server):
    namespace = {"__name__": "__main__", "numbers": (n for n in [1])}
    exec("def take(): return next(numbers)", namespace)
    with server.executor() as pool:
        assert "the argument 'guard'" in str(pool.submit(dict, guard=threading.Lock()).exception())
        with pytest.raises(FunctionError, match=r"take cannot be sent.*'numbers'"):
            pool.submit(namespace["take"]).result()


@pytest.mark.parametrize("option", [{"cache": True}, {"seed": 0}, {"on_bad_record": "skip"}])
def test_options_for_whole_inputs_are_rejected(server, option):
    with pytest.raises(ConfigError, match=f"{next(iter(option))}.*server.map"):
        server.executor(options=Options(**option))


def test_ctrl_c_cancels_running_and_queued_calls(server):
    pool = server.executor()
    running = pool.submit(signal.pause)
    pool.submit(abs, 1).result(WAIT_S)
    later = [pool.submit(signal.pause) for _ in range(10)]
    with pytest.raises(KeyboardInterrupt), pool:
        raise KeyboardInterrupt
    assert isinstance(running.exception(0), JobCancelledError)
    assert later[-1].cancelled()


@pytest.fixture
def press_ctrl_c():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield lambda: signal.raise_signal(signal.SIGINT)
    signal.signal(signal.SIGINT, before)


def test_executor_leaves_default_sigint_handler_and_wakeup_fd_unchanged(server, press_ctrl_c):
    with server.executor() as pool:
        pool.submit(abs, 1)
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert signal.set_wakeup_fd(-1) == -1


@pytest.mark.parametrize("cancels", [False, True])
def test_shutdown_while_handling_ctrl_c_cancels_running_call(server, press_ctrl_c, gate, cancels):
    path = gate.path
    with server.executor(1) as pool:
        running = pool.submit(lambda: path.touch() or hang())
        later = [pool.submit(abs, -1) for _ in range(5)]
        eventually(path.exists)
        try:
            press_ctrl_c()
        except KeyboardInterrupt:
            pool.shutdown(cancel_futures=cancels)
    assert isinstance(running.exception(0), JobCancelledError)
    assert later[-1].cancelled() if cancels else [one.result() for one in later] == [1] * 5


def test_cancel_futures_after_caught_ctrl_c_cancels_running_call(server, press_ctrl_c):
    pool = server.executor()
    running = pool.submit(hang)
    eventually(running.running)
    with suppress(KeyboardInterrupt):
        press_ctrl_c()
    pool.shutdown(wait=False, cancel_futures=True)
    assert isinstance(running.exception(WAIT_S), JobCancelledError)


@pytest.mark.parametrize("way", ["goes on", "submits again", "ignores it in workers"])
def test_running_call_continues_if_ctrl_c_is_caught_or_ignored(server, press_ctrl_c, gate, way):
    ignoring = {"initializer": signal.signal, "initargs": (signal.SIGINT, signal.SIG_IGN)}
    with server.executor(**ignoring if way == "ignores it in workers" else {}) as pool:
        running = pool.submit(gate.waiter())
        eventually(running.running)
        with suppress(KeyboardInterrupt):
            press_ctrl_c()
        if way == "submits again":
            pool.submit(abs, 1)
        pool.shutdown(wait=False, cancel_futures=way != "goes on")
        assert pool._dispatcher._abort_error is None
        gate.open()
    assert running.result()


def test_workers_per_node_limits_processes_across_all_functions(server):
    def others(pids):
        return os.getpid(), [pid for pid in pids if os.path.exists(f"/proc/{pid}")]

    with server.executor(options=Options(workers_per_node=1)) as pool:
        first = pool.submit(os.getpid).result(WAIT_S)
        second, alive = pool.submit(others, [first]).result(WAIT_S)
    assert (first == second, alive) == (False, [])


def test_unpicklable_initargs_and_invalid_chunksize_are_reported(server):
    with server.executor(initializer=print, initargs=[(n for n in [1])]) as pool:
        assert "the initializer with its initargs cannot" in str(pool.submit(abs, 1).exception())
        with pytest.raises(ValueError, match="chunksize must be >= 1"):
            pool.map(abs, [], chunksize=0)


@pytest.mark.filterwarnings("error")
def test_closing_server_shuts_down_its_executors():
    with ServerInterface(slots=1, quiet=True) as server:
        pool = server.executor()
        future = pool.submit(abs, -1)
    assert future.result(0) == 1
    server = ServerInterface(slots=1, quiet=True)
    pool = server.executor()
    future = pool.submit(signal.pause)
    with pytest.warns(MapReduceWarning, match="cancelled calls"):
        server.close()
    assert not wait([future], 0).not_done
    assert future.cancelled() or isinstance(future.exception(), MapReduceError)


def test_script_that_exits_without_shutdown_finishes_its_calls(tmp_path):
    (tmp_path / "helpers.py").write_text("OFFSET = 0\ndef shift(n): return n + OFFSET")
    done = run_script(
        tmp_path,
        """
        import dataclasses, helpers
        from map_reduce import ServerInterface

        @dataclasses.dataclass
        class Point:
            x: int

        def scale(point):
            return Point(helpers.shift(point.x) * factor)

        helpers.OFFSET = 1
        pool = ServerInterface(slots=2, quiet=True).executor()
        for factor in (2, 3):
            print(pool.submit(scale, Point(1)).result() == Point(2 * factor))
        for n in range(20):
            last = pool.submit(helpers.shift, n)
        last.add_done_callback(lambda future: print(future.result()))
        """,
    )
    assert (done.stdout, done.stderr) == ("True\nTrue\n20\n", "")
