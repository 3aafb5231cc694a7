"""Polling an engine's capacity, and waiting for its first worker."""

from concurrent.futures import Future
from types import SimpleNamespace
from unittest import mock

import pytest
from manual_engine import ManualEngine, ManualThreads

from map_reduce.engines import EngineCall, ExecutorEngine, Returned, Slice, connect, size
from map_reduce.errors import ConfigError, NoNodeError


def measures(tracker):
    return tracker.slots, tracker.at_once, tracker.slots_per_process, set(tracker.workers)


@pytest.fixture
def follow(monkeypatch):
    def follow(engine, steps, list_attempts=list):
        """Update the engine and poll it once per step. Return the sizes that were reported."""
        remaining = [*steps]

        def wait(timeout_s):
            if remaining:
                vars(engine).update(remaining.pop(0))
                return False
            return True

        threads = ManualThreads()
        threads.Event = lambda: SimpleNamespace(wait=wait, is_set=lambda: False)
        monkeypatch.setattr(size, "threading", threads)
        tracker, reported = size.EngineSize(engine, list_attempts), []
        tracker.follow(lambda: reported.append(measures(tracker)))
        threads.started.pop()()
        return reported

    return follow


def test_engine_without_workers_still_gets_one_call():
    assert measures(size.EngineSize(SimpleNamespace(slots=0), list)) == (0, 1, 1, set())
    assert measures(size.EngineSize(SimpleNamespace(slots=3), list)) == (3, 3, 3, set())


def test_each_change_is_reported_once_even_after_a_failed_poll(follow):
    engine = SimpleNamespace(slots=2, at_once=4, slots_per_process=1, workers=["a"])
    steps = [{}, {"workers": ["b"]}, {}, {"workers": None}, {"workers": ["b"], "slots": 3}]
    assert follow(engine, [*steps, {"at_once": 6}, {"slots_per_process": 2}, {}]) == [
        (2, 4, 1, {"b"}),
        (3, 4, 1, {"b"}),
        (3, 6, 1, {"b"}),
        (3, 6, 2, {"b"}),
    ]


def test_engine_receives_backlog_and_is_checked_only_after_a_full_stall(follow):
    for polls, checks in [(size.BUSY_POLLS, 0), (size.BUSY_POLLS + 1, 1)]:
        backlogs, is_busy = [], mock.Mock(return_value=False)
        engine = SimpleNamespace(slots=1, follow_backlog=backlogs.append, is_busy=is_busy)
        follow(engine, [{}] * polls, lambda: ["a", "b"])
        assert (backlogs, is_busy.call_count) == ([2] * polls, checks)


@pytest.fixture
def waits(monkeypatch):
    """The timeouts of all waits for a future, which return immediately."""
    waits = []

    def wait(futures, timeout_s):
        waits.append(timeout_s)
        return SimpleNamespace(done=[future for future in futures if future.done()])

    monkeypatch.setattr(connect, "wait", wait)
    monkeypatch.setattr(size, "wait", wait)
    return waits


def test_slow_reply_is_awaited_with_a_warning(waits, caplog):
    for is_done in (True, False):
        future = mock.Mock(done=lambda done=is_done: done, result=lambda: Returned(b"reply", None))
        assert size.await_reply(future) == b"reply"
        assert (size.BUSY_WARNING in caplog.text) != is_done


def test_engine_that_never_gets_a_worker_is_closed_and_its_call_cancelled(waits):
    engine, future = ManualEngine(), Future()
    engine.slots, engine.submit = 0, lambda calls: [future]
    with pytest.raises(NoNodeError, match="no workers"):
        connect.open_engine(engine)
    assert waits == [connect.FIRST_WORKER_WARNING_S, connect.FIRST_WORKER_S_MAX]
    assert (future.cancelled(), engine.is_closed) == (True, True)


@pytest.mark.parametrize("constant", ["VERSION", "PYTHON"])
def test_difference_in_either_version_is_rejected(monkeypatch, constant):
    monkeypatch.setattr(connect, constant, "0.0")
    engine = ManualEngine()
    engine.is_eager = True
    with pytest.raises(ConfigError, match="the engine's workers run"):
        connect.open_engine(engine)
    assert engine.is_closed


def test_url_selects_engine_and_address(monkeypatch):
    monkeypatch.setattr(connect, "_get_engine_factory", lambda kind: lambda at: (kind, at))
    expected = {
        "dask://host:1": ("dask", "tcp://host:1"),
        "tcp://host:1": ("dask", "tcp://host:1"),
        "tls://host:1": ("dask", "tls://host:1"),
        "ray://host:1": ("ray", "host:1"),
        "ray://": ("ray", ""),
        "spark://local[2]": ("spark", "local[2]"),
    }
    assert {url: connect.resolve_engine(url) for url in expected} == expected


def test_executor_engine_uses_executors_size_and_passes_slices():
    executor = SimpleNamespace(_max_workers=97, submit=lambda function, *args: function(*args))
    assert (ExecutorEngine(executor).slots, ExecutorEngine(executor, 3).slots) == (97, 3)
    slices = Slice(b"abcd", 1, 3), Slice(b"xy", 0, 1)
    call = EngineCall(lambda argument, inputs: (argument, b"|".join(inputs)), b"reply", slices)
    assert ExecutorEngine(executor).submit([call]) == [Returned(b"reply", b"bc|x")]
