"""The Dask engine's decisions, with a mock client and fake workers."""

import asyncio
import pickle
import sys
import zlib
from concurrent.futures import CancelledError
from types import SimpleNamespace
from unittest import mock

import pytest
from manual_engine import concatenate, load_with_stubs

from map_reduce.engines import EngineCall, Slice
from map_reduce.errors import BlockMissingError, ClusterError


class Result:
    """A Dask future whose callback runs when the test calls ``finish``."""

    status = "finished"

    def __init__(self, key, value=None):
        self.key, self.value = key, value

    def add_done_callback(self, callback):
        self.finish = lambda: callback(self)

    def result(self):
        if isinstance(self.value, Exception):
            raise self.value
        return self.value


class Spilling(dict):
    """A worker's results, of which those in ``disk`` are spilled."""

    n = 100
    fast = disk = ()


def complete(coroutine):
    """Run a coroutine that waits for nothing."""
    while True:
        try:
            coroutine.send(None)
        except StopIteration as stop:
            return stop.value


@pytest.fixture(scope="module")
def module():
    distributed = mock.Mock(TimeoutError=TimeoutError, Future=lambda key, client: Result(key))
    stubs = {
        "distributed": distributed,
        "distributed.comm.addressing": SimpleNamespace(get_address_host=lambda at: at[0]),
        "distributed.spill": SimpleNamespace(SpillBuffer=Spilling),
        "distributed.utils": SimpleNamespace(sync=lambda loop, f, *args: complete(f(*args))),
        "distributed.worker": None,
    }
    cluster = load_with_stubs("dask_cluster", stubs)
    module = load_with_stubs("on_dask", stubs | {"map_reduce.engines.dask_cluster": cluster})
    module.random = SimpleNamespace(choice=min)
    return module


@pytest.fixture
def on_dask(module, monkeypatch):
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return module


@pytest.fixture
def client():
    """A client whose workers are named by host and number. Those in ``broken`` have no package."""
    client = mock.Mock(threads={"a1": 2, "a2": 1, "b1": 1}, broken=set(), submitted=[])
    client.nthreads = lambda: dict(client.threads)
    client.run.side_effect = lambda *args, workers=(), **options: {
        worker: ImportError() if worker in client.broken else None for worker in workers
    }
    client.map = mock.Mock(side_effect=lambda function, numbers, **options: [*numbers])

    def submit(function, expression, _, variables, key, workers):
        client.submitted.append(future := Result(key))
        future.variables, future.workers, future.cancel = variables, workers, mock.Mock()
        return future

    client.submit = submit
    return client


@pytest.fixture
def engine(on_dask, client):
    return on_dask.DaskEngine(client)


def test_workers_without_the_package_are_checked_once_and_get_no_tasks(engine, client):
    assert engine.evaluate("task", "1").workers is None
    client.threads["c1"], client.broken = 8, {"c1"}
    assert (engine.slots, engine.slots_per_process, engine.workers) == (4, 2, {"a1", "a2", "b1"})
    assert [len(call.kwargs["workers"]) for call in client.run.call_args_list] == [3, 1]
    future = engine.evaluate("task", "1")
    assert sorted(future.workers) == ["a1", "a2", "b1"]
    for threads, is_cancelled in [({"a1": 2, "c1": 8}, False), ({"c1": 8}, True)]:
        client.threads = threads
        engine.survey()
        engine.follow_backlog(0)
        assert future.cancel.called == is_cancelled
    with pytest.raises(ClusterError, match="no Dask worker can import"):
        engine.evaluate("task", "1")
    client.broken = set()
    assert (engine.evaluate("task", "1").workers, engine.slots) == (None, 8)
    client.threads["d1"], client.broken = 1, {"d1"}
    engine.survey()
    del client.threads["d1"]
    engine.survey()
    assert engine.evaluate("task", "1").workers is None


def test_placeholders_exist_while_two_of_three_samples_have_a_backlog(engine, client):
    engine.survey()
    added = []
    for calls in (5, 4, 5, 5, 4, 4, 5, 5, "close", 5, 5):
        client.map.reset_mock()
        engine.close() if calls == "close" else engine.follow_backlog(calls)
        added.append(len(client.map.call_args.args[1]) if client.map.called else None)
    assert added == [None, None, 120, 0, 0, None, None, 120, None, 120, 120]
    assert not client.close.called


def test_engine_is_busy_if_other_tasks_fill_all_slots(engine, client):
    for others, is_busy in [(3, False), (4, True)]:
        client.processing.return_value = {"a1": ["map_reduce-1"], "b1": ["other"] * others}
        assert engine.is_busy() == is_busy


def test_future_reports_reply_or_error_and_stops_a_cancelled_call(engine, client):
    calls = [EngineCall(concatenate, b"", is_replicated=number == 1) for number in range(4)]
    plain, replicated, failed, cancelled = engine.submit(calls)
    results, replies = client.submitted[::2], client.submitted[1::2]
    assert cancelled.cancel()
    engine.survey, replies[2].status = mock.Mock(), "error"
    for reply, value in zip(replies, [(b"a", 5), (b"b", 6), ValueError(), (b"", 0)], strict=True):
        reply.value = value
        reply.finish()
    assert plain.result(0) == (b"a", ((results[0],), 5, False, None))
    assert replicated.result(0).kept.checksum == zlib.crc32(b"b")
    assert isinstance(failed.exception(0), ValueError)
    engine.survey.assert_called_once()
    assert not plain.cancel()
    client.cancel.assert_called_once_with([replies[3], results[3]])
    assert client.run.call_args.args == (calls[3].stop,)
    client.submit = mock.Mock(side_effect=CancelledError)
    assert isinstance(engine.submit(calls[:1])[0].exception(0), CancelledError)


def test_only_large_arguments_are_scattered(on_dask, engine, client):
    for missing in (1, 0):
        engine.submit([EngineCall(concatenate, bytes(on_dask.SCATTERED_BYTES_MIN - missing))])
        assert client.scatter.called != bool(missing)


def make_workers(folder, data):
    """Return workers with the given outputs by key, and a list of the requests between them."""
    workers, requests = {}, []

    async def who_has(keys):
        return {key: [at for at, one in workers.items() if key in one.data] for key in keys}

    def rpc(address):
        async def run(function, args, kwargs):
            requests.append(address)
            result = await pickle.loads(function)(*pickle.loads(args), workers[address])
            return {"status": "OK", "result": result}

        return SimpleNamespace(run=run)

    for address, outputs in data.items():
        worker = mock.Mock(address=address, local_directory=folder, rpc=rpc)
        worker.data = Spilling({key: (b"reply", output) for key, output in outputs.items()})
        worker.scheduler.who_has = who_has
        workers[address] = worker
    return workers, requests


def test_call_depends_on_whole_results_and_fetches_other_slices(on_dask, engine, client, tmp_path):
    data = {"a1": {"x": b"abc", "y": b"def", "z": b"ghi"}, "b1": {"z": b"ghi"}}
    workers, requests = make_workers(tmp_path, data)
    on_dask.distributed.get_worker.return_value = workers["b1"]
    x, y, z = (on_dask.DaskOutputRef((Result(k, (b"", v)),), 3) for k, v in data["a1"].items())
    replica = on_dask.DaskOutputRef((Result("lost"), *z.futures), 3, is_replicated=True)

    def run(*slices):
        requests.clear()
        engine.submit([EngineCall(concatenate, b"output", tuple(Slice(*one) for one in slices))])
        task = client.submitted[-2].variables
        argument, plan, *needed = task["inputs"]
        reply, output = pickle.loads(task["function"])(argument, plan, *(f.value for f in needed))
        assert output == b"output"
        return reply, [future.key for future in needed], requests

    assert run((x, 1, 2)) == (b"b", ["x"], [])
    assert run((replica, 0, 3)) == (b"ghi", [], [])
    assert run((x, 1, 3), (y, 0, 3), (z, 0, 1), (x, 0, 1)) == (b"bc|def|g|a", ["y"], ["a1"])
    del workers["a1"]
    with pytest.raises(ClusterError, match="no Dask worker has"):
        run((x, 1, 3), (z, 0, 1))


def test_spilled_result_is_loaded_once_and_memory_is_freed_first(on_dask, tmp_path):
    worker = make_workers(tmp_path, {"a1": {"x": b""}})[0]["a1"]
    data = worker.data
    data.disk, data.fast = {"x": (b"", b"abcdef")}, [1] * 20
    data.evict = data.fast.pop
    worker.state.tasks = {"x": SimpleNamespace(nbytes=6)}
    worker.monitor.get_process_memory = lambda: 90 + len(data.fast)
    assert (on_dask._read_range(worker, ["x"], 1, 3), len(data.fast)) == (b"bc", 4)
    data.disk, data.fast[:] = {}, [1] * 20
    assert (on_dask._read_range(worker, ["x"], 2, 5), len(data.fast)) == (b"cde", 7)


def test_data_is_copied_locally_and_then_preferably_to_another_machine(on_dask, engine, client):
    holders = {"x": ["a1"]}
    engine.survey()
    client.sync = lambda function, keys: holders
    kept = on_dask.DaskOutputRef((Result("x"),), 3, checksum=7)

    def replicate(kept):
        client.run.reset_mock()
        kept = engine.replicate(kept)
        copies = [(call.kwargs["workers"], *call.args[1:4]) for call in client.run.call_args_list]
        holders.update({key: workers for workers, _, _, key in copies})
        return kept, [copy[:3] for copy in copies]

    kept, copies = replicate(kept)
    assert copies == [(["a1"], (("x",), 0, 3), 7), (["b1"], (kept.keys[:1], 0, 3), None)]
    assert replicate(kept) == (kept, [])
    holders[kept.keys[1]] = []
    del client.threads["b1"]
    repaired, copies = replicate(kept)
    assert (repaired.keys[0], copies) == (kept.keys[0], [(["a2"], (kept.keys[:1], 0, 3), None)])
    holders.clear()
    with pytest.raises(BlockMissingError):
        engine.replicate(repaired)


def test_recomputed_result_is_not_copied(on_dask, tmp_path):
    worker = make_workers(tmp_path, {"a1": {"x": b"abc"}})[0]["a1"]
    worker.update_data = lambda data: worker.data.update(data) or {"nbytes": {}}
    worker.scheduler.update_data = lambda **fields: asyncio.sleep(0)
    whole = ("x",), 0, 3
    for key, checksum in [("fetched", None), ("checked", zlib.crc32(b"reply"))]:
        complete(on_dask._store_copy(whole, checksum, key, "client", worker))
        assert worker.data[key] == (b"", b"abc")
    with pytest.raises(BlockMissingError):
        complete(on_dask._store_copy(whole, 0, "rejected", "client", worker))
