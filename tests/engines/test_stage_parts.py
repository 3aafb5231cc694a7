"""The output of stages stays in an engine, and survives the loss of workers."""

from __future__ import annotations

import gc
import os
import weakref

import pytest
from changing_engines import CHANGING, WAIT_S, dask_cluster, meet
from engines_here import Threads
from waiting import eventually

from map_reduce import ServerInterface, counter
from map_reduce.engines import Returned, connect, size
from map_reduce.errors import BlockMissingError
from map_reduce.util.scratch import remove_abandoned

pytestmark = pytest.mark.long

ITEMS = 400
ITEM_BYTES = 10_000


@pytest.fixture(autouse=True)
def _surroundings(monkeypatch):
    monkeypatch.setattr(size, "POLL_S", 0.05)
    # An idle script never triggers garbage collection, so releasing data must not depend on it.
    gc.disable()
    yield
    gc.enable()
    remove_abandoned()  # Killed workers do not remove their folders.


class Kept:
    def __init__(self, data, call):
        self.data, self.holders, self.is_part = data, None, call.is_replicated


class Copying(Threads):
    """An engine that tracks which workers hold each part, and the bytes to and from the script."""

    def __init__(self):
        super().__init__()
        self.workers = {"a", "b"}
        self.kept = weakref.WeakSet()
        self.passed_bytes = 0

    def run(self, call):
        if any(
            kept.holders is not None and not kept.holders & self.workers for kept, *_ in call.slices
        ):
            raise ConnectionError("the workers are gone")
        data = [kept.data[first:last] for kept, first, last in call.slices]
        told, output = call.function(call.argument, data)
        self.passed_bytes += len(call.argument) + len(told)
        return Returned(told, Kept(output, call))

    def replicate(self, kept):
        assert kept.is_part
        workers = self.workers
        if kept.holders is not None and not kept.holders & workers:
            raise BlockMissingError("no worker has it")
        kept.holders = workers
        self.kept.add(kept)
        return kept


@pytest.fixture(scope="module")
def shared():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(size, "POLL_S", 0.05)
        engine = Copying()
        with ServerInterface(engine, quiet=True) as server:
            yield engine, server


@pytest.fixture
def copying(shared, _surroundings):
    engine, _ = shared
    engine.workers, engine.passed_bytes = {"a", "b"}, 0
    yield shared
    eventually(lambda: not engine.kept, WAIT_S)  # all parts are released


def pad(number):
    """Add random padding, so that parts vary in size and differ on every recomputation."""
    return number, os.urandom(1 if 100 <= number < 300 else 2 * ITEM_BYTES)


def record_call(path):
    with open(path, "ab") as file:
        file.write(b".")


def start_stopping(server, folder):
    """Start a pipeline with paid calls, and a random step after them. Two later stages wait for
    the files "go-1" and "go-2". The files "paid" and "drawn" get a byte for each call."""

    def pay(number):
        record_call(folder / "paid")
        return number, os.urandom(ITEM_BYTES)

    def draw(pair):
        record_call(folder / "drawn")
        counter("drawn").add(1)
        return os.urandom(8), *pair

    def wait_to_go(number, item):
        (folder / f"waits-{number}").touch()
        eventually((folder / f"go-{number}").exists, WAIT_S)
        return item

    # Mixing parts from two runs would duplicate numbers, because their random key ranges differ.
    shuffled = server.read(range(ITEMS)).map(pay, concurrency=2).map(draw).sort()
    # Block in the sort key, which runs in a map task. An ordinary step could run in a reduce task,
    # which reads no parts.
    ordered = shuffled.sort(lambda item: wait_to_go(1, item[1]))
    handle = ordered.map(lambda item: wait_to_go(2, item[1])).start()
    eventually((folder / "waits-1").exists, WAIT_S)
    return handle


def finish(handle, folder):
    """Finish the job, check its result, and return how often the random step ran per item."""
    (folder / "go-1").touch()
    (folder / "go-2").touch()
    assert handle.result(WAIT_S) == [*range(ITEMS)]
    assert handle.counters == {"drawn": ITEMS}
    assert (folder / "paid").stat().st_size == ITEMS
    return (folder / "drawn").stat().st_size / ITEMS


def test_sort_and_broadcast_read_stage_output_inside_engine(copying):
    engine, server = copying
    padded = server.read(range(ITEMS)).map(pad)
    joined = (
        padded.sort(lambda pair: -pair[0])
        .join(server.read(range(ITEMS)).map(pad), on=lambda pair: pair[0])
        .map(lambda sides: (sides[0][0], len(sides[1][1])))
    )
    handle = joined.start()
    assert handle.result(WAIT_S) == [(n, len(pad(n)[1])) for n in reversed(range(ITEMS))]
    assert any(stage.is_broadcast for stage in handle._monitor.status().progress.stages)
    assert engine.passed_bytes < 0.1 * ITEMS * ITEM_BYTES


def test_tasks_never_use_stale_broadcast_after_restart(copying, monkeypatch, tmp_path):
    engine, server = copying
    run = engine.run

    def draw(key):
        with open(tmp_path / "drawn", "ab") as file:
            file.write(value := os.urandom(8))
        return key, value

    def take_drawn(sides):
        (tmp_path / "joined").touch()
        return sides[1][1]

    def lose_during_the_join(call):
        returned = run(call)
        if (tmp_path / "joined").exists() and "a" in engine.workers:
            engine.workers = {"c", "d"}
            raise ConnectionError("the workers are gone")
        return returned

    monkeypatch.setattr(engine, "run", lose_during_the_join)
    large = server.read(range(ITEMS)).map(pad).sort().map(lambda pair: (0, pair[1]))
    joined = large.join(server.read([0]).map(draw), on=lambda pair: pair[0]).map(take_drawn)
    assert joined.collect() == [(tmp_path / "drawn").read_bytes()[8:]] * ITEMS


def test_receipts_of_a_write_come_from_one_run_after_restart(copying, monkeypatch, tmp_path):
    engine, server = copying
    run = engine.run
    written = tmp_path / "written"

    def insert(batch):
        record_call(written)
        return [number for _, (number, _) in batch]

    def lose_during_the_write(call):
        returned = run(call)
        if written.exists() and written.stat().st_size > ITEMS / 2 and "a" in engine.workers:
            engine.workers = {"c", "d"}
            raise ConnectionError("the workers are gone")
        return returned

    monkeypatch.setattr(engine, "run", lose_during_the_write)
    # Each run has another order, so mixing the receipts of two runs would duplicate numbers.
    shuffled = server.read(range(ITEMS)).map(lambda number: (os.urandom(8), pad(number))).sort()
    assert sorted(shuffled.write(insert, size=1)) == [[number] for number in range(ITEMS)]
    assert written.stat().st_size > 1.5 * ITEMS


def test_failed_job_releases_its_stage_output(copying):
    engine, server = copying
    with pytest.raises(ZeroDivisionError):
        server.read(range(ITEMS)).map(pad).sort().map(lambda pair: 1 / 0).collect()
    eventually(lambda: not engine.kept, WAIT_S)


def test_replicas_are_recreated_when_worker_is_replaced(copying, tmp_path):
    engine, server = copying
    handle = start_stopping(server, tmp_path)
    for workers in ({"b", "c"}, {"c", "d"}):
        engine.workers = workers
        eventually(lambda now=workers: all(kept.holders == now for kept in engine.kept), WAIT_S)
    assert finish(handle, tmp_path) == 1


def test_stage_output_stays_in_engine_with_single_worker(copying):
    engine, server = copying
    engine.workers = {"a"}
    assert server.read(range(ITEMS)).map(pad).sort().map(len).collect() == [2] * ITEMS
    assert engine.passed_bytes < 0.1 * ITEMS * ITEM_BYTES


def lose_running_calls(engine, monkeypatch):
    """Make running calls fail when the set of workers changes."""
    run = engine.run

    def run_or_fail(call):
        workers, returned = engine.workers, run(call)
        if engine.workers != workers:
            raise ConnectionError("the workers are gone")
        return returned

    monkeypatch.setattr(engine, "run", run_or_fail)


def test_losing_both_replicas_does_not_repeat_completed_calls(
    copying, monkeypatch, tmp_path, caplog
):
    engine, server = copying
    lose_running_calls(engine, monkeypatch)  # Running calls may have read all parts already.
    handle = start_stopping(server, tmp_path)
    engine.workers = {"c", "d"}
    assert finish(handle, tmp_path) == 2
    assert caplog.text.count("starts again at stage 3") == 1


@pytest.mark.parametrize("has_handle", [False, True])
def test_job_does_not_restart_after_streaming_first_items(
    copying, monkeypatch, tmp_path, has_handle
):
    engine, server = copying

    def take_number(pair):
        if pair[0] == ITEMS - 1:
            eventually((tmp_path / "lost").exists)
        return pair[0]

    lose_running_calls(engine, monkeypatch)
    numbers = server.read(range(ITEMS)).map(pad).sort().rebalance().map(take_number)
    items = (numbers.start() if has_handle else numbers).stream(ordered=False)
    got = [next(items)]
    engine.workers = {"c", "d"}
    (tmp_path / "lost").touch()
    if has_handle:
        with pytest.raises(BlockMissingError, match="loop over the pipeline itself"):
            list(items)
    else:
        assert sorted([*got, *items]) == [*range(ITEMS)]


@pytest.mark.parametrize("is_told", [True, False])
def test_job_completes_on_engine_that_loses_all_stage_output(
    copying, monkeypatch, tmp_path, is_told
):
    engine, server = copying

    def lose(kept):
        if is_told and kept.holders is not None:
            raise BlockMissingError("no worker has it")
        kept.holders = set()
        return kept

    monkeypatch.setattr(engine, "replicate", lose)
    items = server.read(range(ITEMS)).map(pad).sort().map(lambda pair: pair[0])
    files = items.save(tmp_path / "out", "jsonl")
    assert [int(line) for file in files for line in file.read_text().split()] == [*range(ITEMS)]


@pytest.mark.engines
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", CHANGING)
def test_job_survives_real_engine_losing_one_worker_and_then_all(
    kind, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(connect, "FIRST_WORKER_WARNING_S", 0)
    monkeypatch.setattr(connect._log, "warning", lambda *message: cluster.add_worker())
    with CHANGING[kind]() as cluster, ServerInterface(cluster.target, quiet=True) as server:
        cluster.add_worker()
        if kind == "spark":  # Spark only adds executors while tasks are pending.
            (tmp_path / "met").mkdir()
            meet(server, tmp_path / "met", 2).result(WAIT_S)
        else:
            # Otherwise, Ray's surviving head node would receive the missing replicas.
            if kind == "ray":
                cluster.add_worker()
            eventually(lambda: server._session.capacity()[0] == (3 if kind == "ray" else 2), WAIT_S)
        handle = start_stopping(server, tmp_path)
        cluster.kill_worker()
        (tmp_path / "go-1").touch()
        eventually((tmp_path / "waits-2").exists, WAIT_S)
        assert "starts again" not in caplog.text
        cluster.replace_workers()
        runs = finish(handle, tmp_path)
        assert ("starts again" in caplog.text) == (runs > 1)
        assert runs > 1 or kind == "ray"  # Ray's head node survives, and may hold every part.
        gc.enable()  # The engine's exceptions can keep its data alive through reference cycles.
        eventually(lambda: gc.collect() >= 0 and not cluster.count_kept(), WAIT_S)


@pytest.mark.engines
def test_dask_keeps_two_replicas_until_no_stage_needs_them(tmp_path):
    with dask_cluster(n_workers=2) as cluster, ServerInterface(cluster, quiet=True) as server:

        def count_copies():
            workers = [*cluster.scheduler.workers.values()]
            return [sum("part" in task.key for task in [*each.has_what]) for each in workers]

        handle = start_stopping(server, tmp_path)
        first, second = count_copies()
        assert first == second > 0
        assert finish(handle, tmp_path) == 1
        eventually(lambda: not cluster.scheduler.tasks, WAIT_S)


@pytest.mark.engines
def test_job_survives_dask_scaling_to_zero_workers_and_back(tmp_path):
    with dask_cluster(n_workers=1) as cluster, ServerInterface(cluster, quiet=True) as server:
        handle = start_stopping(server, tmp_path)
        cluster.scale(0)
        eventually(lambda: not cluster.scheduler.workers and not cluster.workers, WAIT_S)
        cluster.scale(1)
        assert finish(handle, tmp_path) == 2
