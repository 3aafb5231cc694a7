"""The output of stages stays in an engine, and survives the loss of a worker."""

from __future__ import annotations

import gc
import os
import threading
import weakref

import pytest
from changing_engines import CHANGING, WAIT_S, dask_cluster, meet, wait_until
from engines_here import Threads

from map_reduce import ServerInterface
from map_reduce.engines import Replicated, Returned, opening, size
from map_reduce.engines.stage_parts import PartCopier
from map_reduce.errors import BlockMissingError
from map_reduce.util.scratch import remove_abandoned

pytestmark = pytest.mark.long

ITEMS = 400
ITEM_BYTES = 10_000


@pytest.fixture(autouse=True)
def _surroundings(monkeypatch):
    monkeypatch.setattr(size, "POLL_S", 0.05)
    gc.disable()  # a script that only waits collects no garbage, so no release can depend on that
    yield
    gc.enable()
    remove_abandoned()  # killed workers leave their folders


class Kept:
    def __init__(self, data, call):
        self.data, self.holders, self.is_part = data, None, call.is_replicated


class Copying(Threads):
    """Notes which workers have each part, and counts the bytes to and from the script."""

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
        return Replicated(kept, len(workers) > 1)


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
    wait_until(lambda: not engine.kept)  # all parts are released


def pad(number):
    """Neighbours give parts of very different sizes, and no part is made twice alike."""
    return number, os.urandom(1 if 100 <= number < 300 else 2 * ITEM_BYTES)


def start_paid(server, folder):
    """Start a pipeline that stops between its paid calls and the stage that reads their answers,
    until the file "go" exists. The file "calls" gets a byte for each paid call."""

    def pay(number):
        with open(folder / "calls", "ab") as file:
            file.write(b".")
        return number, os.urandom(ITEM_BYTES)

    def wait_to_go(pair):
        (folder / "waits").touch()
        while not (folder / "go").exists():
            threading.Event().wait(0.02)
        return pair

    paid = server.read(range(ITEMS)).map(pay, concurrency=2)
    last = server.read([(ITEMS, b"")]).map(wait_to_go, concurrency=1)
    handle = paid.concat(last).sort().map(lambda pair: pair[0]).start()
    wait_until((folder / "waits").exists)
    assert (folder / "calls").stat().st_size == ITEMS
    return handle


def assert_paid_once(handle, folder):
    (folder / "go").touch()
    assert handle.result(WAIT_S) == [*range(ITEMS + 1)]
    assert (folder / "calls").stat().st_size == ITEMS


def test_sorts_broadcasts_and_calls_read_parts_in_the_engine(copying):
    engine, server = copying
    padded = server.read(range(ITEMS)).map(pad)
    joined = (
        padded.sort(lambda pair: -pair[0])
        .map(lambda pair: pair, concurrency=2)
        .join(server.read(range(ITEMS)).map(pad), on=lambda pair: pair[0])
        .map(lambda sides: (sides[0][0], len(sides[1][1])))
    )
    handle = joined.start()
    assert handle.result(WAIT_S) == [(n, len(pad(n)[1])) for n in reversed(range(ITEMS))]
    assert any(stage.is_broadcast for stage in handle._monitor.status().progress.stages)
    assert engine.passed_bytes < 0.1 * ITEMS * ITEM_BYTES


def test_a_failed_job_releases_its_parts(copying):
    engine, server = copying
    with pytest.raises(ZeroDivisionError):
        server.read(range(ITEMS)).map(pad).sort().map(lambda pair: 1 / 0).collect()
    wait_until(lambda: not engine.kept)


def test_copies_are_made_again_when_a_worker_is_replaced(copying, tmp_path):
    engine, server = copying
    handle = start_paid(server, tmp_path)
    for workers in ({"b", "c"}, {"c", "d"}):
        engine.workers = workers
        wait_until(lambda now=workers: all(kept.holders == now for kept in engine.kept))
    assert_paid_once(handle, tmp_path)


def test_without_a_second_worker_the_script_has_the_copy(copying, tmp_path):
    engine, server = copying
    engine.workers = {"a"}
    handle = start_paid(server, tmp_path)
    engine.workers = {"b"}
    assert_paid_once(handle, tmp_path)


def test_the_loss_of_both_copies_ends_the_job(copying, tmp_path):
    engine, server = copying
    handle = start_paid(server, tmp_path)
    engine.workers = {"c", "d"}
    (tmp_path / "go").touch()
    with pytest.raises(BlockMissingError, match=r"lost all workers that had a copy.*persist"):
        handle.result(WAIT_S)


@pytest.mark.engines
@pytest.mark.real_time("the engine has to notice that its worker was killed")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", CHANGING)
def test_a_real_engine_loses_a_worker_with_parts(kind, tmp_path, monkeypatch):
    saved = []
    monkeypatch.setattr(opening, "FIRST_WORKER_QUIET_S", 0)
    monkeypatch.setattr(opening._log, "warning", lambda *message: cluster.add_worker())
    monkeypatch.setattr(
        PartCopier, "_save", lambda *how, save=PartCopier._save: saved.append(save(*how))
    )
    with CHANGING[kind]() as cluster, ServerInterface(cluster.target, quiet=True) as server:
        cluster.add_worker()
        if kind == "spark":  # it grows only while tasks wait
            (tmp_path / "met").mkdir()
            meet(server, tmp_path / "met", 2).result(WAIT_S)
        else:
            wait_until(lambda: server._session.capacity()[0] == 2)
        handle = start_paid(server, tmp_path)
        assert not saved
        cluster.kill_worker()
        assert_paid_once(handle, tmp_path)
        gc.enable()  # the errors of the engine can refer to its data in cycles
        wait_until(lambda: gc.collect() >= 0 and not cluster.count_kept())


@pytest.mark.engines
def test_dask_has_two_copies_until_no_stage_needs_them(tmp_path):
    with dask_cluster(n_workers=2) as cluster, ServerInterface(cluster, quiet=True) as server:

        def count_copies():
            workers = [*cluster.scheduler.workers.values()]
            return [sum("part" in task.key for task in [*each.has_what]) for each in workers]

        handle = start_paid(server, tmp_path)
        first, second = count_copies()
        assert first == second > 0
        assert_paid_once(handle, tmp_path)
        wait_until(lambda: not cluster.scheduler.tasks)


@pytest.mark.engines
def test_the_script_takes_its_copy_while_the_last_worker_of_dask_is_busy(tmp_path, monkeypatch):
    saved = []
    monkeypatch.setattr(
        PartCopier, "_save", lambda *how, save=PartCopier._save: saved.append(save(*how))
    )
    with dask_cluster(n_workers=2) as cluster, ServerInterface(cluster, quiet=True) as server:
        handle = start_paid(server, tmp_path)
        parts = sum("part" in key for key in [*cluster.scheduler.tasks]) // 2
        [idle] = [each.name for each in cluster.scheduler.workers.values() if not each.processing]
        cluster.sync(cluster.scale_down, [idle])
        wait_until(lambda: len(saved) >= parts > 0)
        assert_paid_once(handle, tmp_path)
