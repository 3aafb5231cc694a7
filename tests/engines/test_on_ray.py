"""The Ray engine's decisions, with a fake Ray that runs tasks immediately."""

from concurrent.futures import Future
from types import SimpleNamespace
from unittest import mock

import pytest
from manual_engine import concatenate, load_with_stubs

from map_reduce.engines import EngineCall, Slice
from map_reduce.errors import BlockMissingError, NoNodeError


class Reference:
    def __init__(self, value):
        self.value = value

    def future(self):
        future = Future()
        future.set_result(self.value)
        return future


class Task:
    def __init__(self, log, function, **settings):
        self.log, self.function, self.settings = log, function, settings

    def options(self, **settings):
        return Task(self.log, self.function, **self.settings | settings)

    def remote(self, *args):
        self.log.append((self.function.__name__, self.settings))
        result = self.function(*(one.value if isinstance(one, Reference) else one for one in args))
        is_single = self.settings.get("num_returns", 1) == 1
        return Reference(result) if is_single else [*map(Reference, result)]


@pytest.fixture(scope="module")
def on_ray():
    strategies = SimpleNamespace(NodeAffinitySchedulingStrategy=lambda node, soft: (node, soft))
    return load_with_stubs("on_ray", {"ray": None, "ray.util.scheduling_strategies": strategies})


@pytest.fixture
def ray(on_ray, monkeypatch):
    ray = mock.Mock(log=[], cpus={"a": 2, "head": 0, "b": 2})
    ray.remote = lambda **settings: lambda function: Task(ray.log, function, **settings)
    ray.nodes = lambda: [
        {"NodeID": node, "Resources": {"CPU": ray.cpus.get(node, 2)}, "Alive": node in ray.cpus}
        for node in ("a", "head", "b")
    ]
    ray.get_runtime_context().get_node_id.return_value = "a"
    monkeypatch.setattr(on_ray, "ray", ray)
    monkeypatch.setattr(on_ray, "random", SimpleNamespace(choice=lambda items: items[0]))
    return ray


def run(engine, *calls):
    return [future.result(0) for future in engine.submit(calls)]


def test_slices_are_extracted_by_one_task_per_partly_read_object(on_ray, ray):
    engine = on_ray.RayEngine()
    stored = run(engine, *(EngineCall(concatenate, data) for data in (b"abc", b"def", b"ghi")))
    a, b, c = (one.kept for one in stored)
    ray.log.clear()
    results = run(
        engine,
        EngineCall(concatenate, b"", (Slice(a, 1, 3), Slice(b, 0, 3), Slice(c, 0, 1))),
        EngineCall(concatenate, b"", (Slice(b, 0, 3), Slice(a, 0, 3)), is_replicated=True),
    )
    assert [one.told for one in results] == [b"bc|def|g", b"def|abc"]
    tasks = [(name, settings.get("max_retries")) for name, settings in ray.log]
    assert tasks == [("_read_ranges", None)] * 2 + [("_call", None), ("_call", 0)]


def test_data_is_copied_to_a_second_live_node_preferably_with_cpus(on_ray, ray):
    engine = on_ray.RayEngine()
    kept = run(engine, EngineCall(concatenate, b"abc"))[0].kept
    for gone, nodes in [(None, "a b"), (None, "a b"), ("a", "b head"), ("b", "head")]:
        ray.cpus.pop(gone, None)
        kept = engine.replicate(kept)
        assert [(c.node, c.reference.value, c.size_bytes) for c in kept] == [
            (node, b"abc", 3) for node in nodes.split()
        ]
    targets = [settings["scheduling_strategy"] for _, settings in ray.log[1:]]
    assert (targets, ray.get.call_count) == ([("b", False), ("head", False)], 2)
    kept_with_lost = (on_ray.RayCopy("a", Reference(b"lost"), 3), *kept)
    assert (
        run(engine, EngineCall(concatenate, b"", (Slice(kept_with_lost, 0, 3),)))[0].told == b"abc"
    )
    ray.cpus.clear()
    with pytest.raises(BlockMissingError):
        engine.replicate(kept)


def test_engine_is_busy_only_without_free_cpus_and_own_tasks(on_ray, ray, monkeypatch):
    monkeypatch.setattr(on_ray, "_has_running_task", lambda: None)
    for free, own, is_busy in [(1, False, False), (0.5, False, True), (0, True, False)]:
        ray.available_resources.return_value = {"CPU": free}
        ray.get.return_value = [False, own]
        assert on_ray.RayEngine().is_busy() == is_busy


def test_only_a_connection_that_the_engine_opened_is_closed(on_ray, ray):
    for is_open, address, urls in [(1, "", []), (0, "", [None]), (1, "host:1", ["ray://host:1"])]:
        ray.reset_mock()
        ray.is_initialized.return_value = is_open
        on_ray.RayEngine.at(address).close()
        assert [call.args[0] for call in ray.init.call_args_list] == urls
        assert ray.shutdown.call_count == len(urls)
    ray.init.side_effect = ConnectionError("refused")
    with pytest.raises(NoNodeError, match="at host:1"):
        on_ray.RayEngine.at("host:1")


def test_future_reports_errors_and_cancels_only_an_unfinished_task(on_ray, ray):
    for is_cancelled in (False, True):
        reply = Future()
        reference = SimpleNamespace(future=lambda reply=reply: reply)
        future = on_ray.RayFuture(reference, None)
        assert not is_cancelled or future.cancel()
        reply.set_exception(error := ValueError("failed"))
        assert is_cancelled or (future.exception(0) is error and not future.cancel())
        assert ray.cancel.call_args_list == [mock.call(reference)] * is_cancelled
