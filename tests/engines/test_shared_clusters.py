"""Clusters that are busy, adaptive or short of memory, or whose workers do not have map-reduce."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from changing_engines import dask_cluster
from engines_here import ENGINES, REAL, Threads, need
from waiting import eventually, take_time

from map_reduce import Options, ServerInterface
from map_reduce.engines import EngineCall, Slice, connect, size
from map_reduce.engines.stored_objects import keep
from map_reduce.errors import ClusterError
from map_reduce.util.scratch import remove_abandoned

WAIT_S = 100


@pytest.fixture(autouse=True)
def _remove_folders_of_killed_workers():
    yield
    remove_abandoned()


@pytest.mark.long
def test_script_waits_for_busy_engine_and_says_so(monkeypatch, caplog, tmp_path):
    monkeypatch.setattr(connect, "FIRST_WORKER_WARNING_S", 0)
    monkeypatch.setattr(size, "BUSY_WARNING_S", 0.05)
    (tmp_path / "lines.txt").write_text("a\nb\n")

    def occupy_until_warning():
        caplog.clear()
        return executor.submit(eventually, lambda: "all slots are busy" in caplog.text)

    with ThreadPoolExecutor(1) as executor:
        other_work = occupy_until_warning()
        with ServerInterface(executor, quiet=True) as server:
            other_work.result()
            other_work = occupy_until_warning()
            assert server.read(tmp_path / "lines.txt").map(str.upper).collect() == ["A", "B"]
            other_work.result()


def run_natively(name, engine, functions):
    """Run each function as a task of the engine, as another program would."""
    if name == "dask":
        engine.client.gather([engine.client.submit(each, pure=False) for each in functions])
    elif name == "ray":
        import ray

        ray.get([ray.remote(each).remote() for each in functions])
    else:
        engine.context.parallelize(functions, len(functions)).foreach(lambda each: each())


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", REAL)
def test_engine_is_busy_only_with_other_programs_tasks(name, monkeypatch, caplog, tmp_path):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    monkeypatch.setattr(size, "BUSY_POLLS", 5)

    @contextlib.contextmanager
    def occupy_slots(label, run):
        gate = tmp_path / label

        def block():
            gate.with_suffix(f".{os.getpid()}").touch()
            eventually(gate.exists, 3 * WAIT_S)

        work = threads.submit(run, [block, block])
        try:
            eventually(lambda: len([*tmp_path.glob(f"{label}.*")]) == 2, WAIT_S)
            caplog.clear()
            yield
        finally:
            gate.touch()
        work.result(WAIT_S)

    with ENGINES[name]() as target, ThreadPoolExecutor() as threads:
        engine = connect.resolve_engine(target)
        with ServerInterface(engine, quiet=True) as server:
            with occupy_slots("own", lambda calls: [*server.map(lambda call: call(), calls)]):
                assert not engine.is_busy()
            actions = {
                "loop": lambda: [*server.map(abs, [-1])],
                "job": lambda: server.read([-1]).map(abs).collect(),
            }
            for label, action in actions.items():
                with occupy_slots(label, lambda calls: run_natively(name, engine, calls)):
                    result = threads.submit(action)
                    eventually(lambda: "all slots are busy" in caplog.text, WAIT_S)
                assert result.result(WAIT_S) == [1]


@pytest.mark.parametrize("is_busy", [False, True])
def test_busy_warning_is_logged_once_per_stall(is_busy, monkeypatch, caplog):
    monkeypatch.setattr(size, "POLL_S", 0)
    polls = 3 * size.BUSY_POLLS
    idle, progressing, stalled = [[]] * polls, [[n] for n in range(polls)], [["a"]] * polls
    samples = idle + stalled + progressing + stalled

    def list_attempts():
        if len(samples) == 1:
            tracker.close()
        return samples.pop(0)

    engine = Threads()
    engine.is_busy = lambda: is_busy
    tracker = size.EngineSize(engine, list_attempts)
    tracker.follow(lambda: None)
    eventually(lambda: not samples)
    assert caplog.text.count("all slots are busy") == (2 if is_busy else 0)


@pytest.mark.parametrize("first_response", [False, AttributeError("the stage has finished")])
def test_busy_warning_is_logged_if_only_a_later_check_finds_no_slot(
    first_response, monkeypatch, caplog
):
    monkeypatch.setattr(size, "POLL_S", 0)
    engine = Threads()
    engine.is_busy = mock.Mock(side_effect=[first_response, True])
    tracker = size.EngineSize(engine, lambda: ["a"])
    tracker.follow(lambda: None)
    with contextlib.closing(tracker):
        eventually(lambda: "all slots are busy" in caplog.text)
    assert engine.is_busy.call_count == 2


@pytest.mark.engines
def test_closing_removes_dask_placeholders_despite_late_poll():
    with (
        dask_cluster(n_workers=1, processes=False, protocol="tcp") as cluster,
        cluster.get_client() as client,
    ):
        engine = connect.resolve_engine(client)
        for _ in range(3):
            engine.follow_backlog(engine.slots + 1)
        eventually(lambda: cluster.scheduler.tasks)
        engine.close()
        engine.follow_backlog(0)
        eventually(lambda: not client.futures and not cluster.scheduler.tasks)


@pytest.fixture
def start_dask(tmp_path):
    """Return a function that starts a Dask scheduler or worker, with or without map-reduce."""
    need("distributed")

    def start(kind, *flags, has_package):
        hide = "" if has_package else "import sys; sys.modules['map_reduce'] = None;"
        code = f"{hide}from distributed.cli.dask_{kind} import main; main()"
        flags += ("--host=127.0.0.1", "--no-dashboard", "--dashboard-address=127.0.0.1:0")
        flags += ("--no-nanny", "--nthreads=1") if kind == "worker" else ("--port=0",)
        command = [sys.executable, "-c", code, f"--scheduler-file={tmp_path}/scheduler", *flags]
        process = stack.enter_context(subprocess.Popen(command))
        stack.callback(process.kill)
        return process

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.engines
@pytest.mark.timeout(600)
def test_dask_processes_without_the_package_survive(start_dask, tmp_path, caplog):
    from distributed import Client

    started = tmp_path / "started"
    moved = tmp_path / "moved"

    def count_after_move(group):
        started.touch()
        eventually(moved.exists, 3 * WAIT_S)
        return len(group[1])

    def add_worker(has_package):
        before = client.nthreads().keys()
        start_dask("worker", has_package=has_package)
        client.wait_for_workers(len(before) + 1, WAIT_S)
        return (client.nthreads().keys() - before).pop()

    start_dask("scheduler", has_package=False)
    with Client(scheduler_file=str(tmp_path / "scheduler"), timeout=WAIT_S) as client:
        early = add_worker(False)
        with pytest.raises(ClusterError, match=r"no Dask worker can import.*install map-reduce"):
            ServerInterface(client)
        first = add_worker(True)
        with ServerInterface(client, quiet=True) as server:
            items = server.read(range(3000)).map(lambda n: (n % 100, os.urandom(2000))).sort()
            job = items.group_by(lambda pair: pair[0]).map(count_after_move).start()
            eventually(started.exists, WAIT_S)
            late = add_worker(False)
            second = add_worker(True)
            client.retire_workers([first])
            assert client.has_what()[early] or client.has_what()[late]
            moved.touch()
            assert list(job.result(WAIT_S)) == [30] * 100
        assert client.nthreads().keys() == {early, late, second}
    assert f"{late} is not used" in caplog.text


@pytest.mark.engines
@pytest.mark.timeout(600)
def test_adaptive_dask_cluster_grows_from_zero_and_shrinks_again():
    with dask_cluster(n_workers=0, processes=False, protocol="tcp") as cluster:
        cluster.adapt(minimum=0, maximum=4)
        with ServerInterface(cluster.scheduler_address, quiet=True) as server:
            job = server.read([0.3] * 3000).map(take_time).start()
            eventually(lambda: len(cluster.scheduler.workers) == 4, WAIT_S)
            job.cancel()
            eventually(lambda: not cluster.scheduler.workers, WAIT_S)


def concatenate(argument, inputs):
    return b"".join(inputs), b""


@pytest.mark.engines
def test_dask_loads_spilled_output_once_and_deletes_its_file():
    data = os.urandom(1000)
    with dask_cluster(n_workers=1, processes=False, protocol="tcp") as cluster:
        worker = cluster.workers[0]
        engine = connect.resolve_engine(cluster)
        kept = engine.submit([EngineCall(keep, data)])[0].result(WAIT_S).kept
        [key] = kept.keys
        worker.data.fast.evict(key)
        worker.data.disk.data.load = mock.Mock(wraps=worker.data.disk.data.load)
        for n in range(5):
            call = EngineCall(concatenate, b"", (Slice(kept, n, 9), Slice(kept, 9, 20)))
            assert engine.submit([call])[0].result(WAIT_S).told == data[n:20]
        assert worker.data.disk.data.load.call_count == 1
        assert key in os.listdir(worker.local_directory)
        engine.close()
        eventually(lambda: key not in os.listdir(worker.local_directory), WAIT_S)


@pytest.mark.engines
def test_dask_spills_before_loading_output_and_does_not_copy_it():
    size_bytes = 20 << 20
    with dask_cluster(n_workers=1, processes=False, protocol="tcp") as cluster:
        from map_reduce.engines.on_dask import _read_range

        worker = cluster.workers[0]
        engine = connect.resolve_engine(cluster)
        calls = [EngineCall(keep, os.urandom(size_bytes)), EngineCall(keep, b"other")]
        large, other = (future.result(WAIT_S).kept for future in engine.submit(calls))
        worker.data.fast.evict(*large.keys)
        worker.monitor.get_process_memory = lambda: worker.data.n - size_bytes // 2
        tracemalloc.start()
        try:
            output = _read_range(worker, large.keys, 0, size_bytes)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert output == calls[0].argument
        assert peak_bytes < 1.5 * size_bytes
        assert other.keys[0] in worker.data.disk
        engine.close()


@pytest.mark.engines
def test_dask_reports_memory_per_thread():
    with dask_cluster(n_workers=1, processes=False, protocol="tcp", memory_limit="4GB") as cluster:
        engine = connect.resolve_engine(cluster)
        assert engine.slot_memory_bytes == cluster.workers[0].memory_manager.memory_limit
        engine.close()


@pytest.mark.long
def test_memory_limit_changes_tasks_only_if_allowed(tmp_path):
    path = tmp_path / "lines.txt"
    path.write_text("".join(f"{os.urandom(5000).hex()}\n" for _ in range(2000)))

    def run(memory_bytes):
        engine = Threads()
        engine.slot_memory_bytes = memory_bytes
        folder = tmp_path / str(memory_bytes)
        with ServerInterface(engine, quiet=True) as server:
            batches = server.read(path).map_batches(lambda batch: [len(batch)], size=77).collect()
            server.read(path).sort().save(folder / "fixed", "text")
            divided = server.read(path, options=Options(divide_by_time=True))
            divided.sort().save(folder / "divided", "text")
        return batches, len(os.listdir(folder / "fixed")), len(os.listdir(folder / "divided"))

    batches, fixed_files, divided_files = zip(*map(run, (0, 32 << 20, 10 << 20)), strict=True)
    assert batches[0] == batches[1] == batches[2]
    assert fixed_files[0] == fixed_files[1] == fixed_files[2]
    assert divided_files[0] < divided_files[1]
