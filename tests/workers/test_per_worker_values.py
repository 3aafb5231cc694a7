"""The ``per_worker`` decorator, and the life cycle of its values in a simulated worker."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from map_reduce.errors import ConfigError, FunctionError
from map_reduce.pickling import PROCESS
from map_reduce.util.job_local import JobLocal
from map_reduce.workers import values
from map_reduce.workers.frames import CleanUpFailed, SetUpEnded, SetUpFailed, SetUpStarted
from map_reduce.workers.per_worker import TIMEOUT_S, TIMEOUT_S_MAX, PerWorker, per_worker


@pytest.fixture(autouse=True)
def sent(monkeypatch):
    messages = []
    monkeypatch.setattr(values, "_stores", JobLocal(values._Store))
    monkeypatch.setattr(PerWorker, "is_used", False)
    monkeypatch.setattr(PROCESS, "notify_node", messages.append)
    monkeypatch.setattr(PROCESS, "holds_values", False)
    return messages


@pytest.fixture
def timers(monkeypatch):
    """Turn this process into a worker, and return its running timers."""
    running = []

    def create(*arguments):
        return SimpleNamespace(start=lambda: running.append(arguments), cancel=running.clear)

    fake = SimpleNamespace(**vars(values.threading) | {"Timer": create})
    monkeypatch.setattr(values, "threading", fake)
    monkeypatch.setattr(PROCESS, "is_worker", True)
    return running


def test_each_form_of_decorator_reports_its_timeout(sent):
    for decorated, timeout_s in [
        (per_worker(list), TIMEOUT_S),
        (per_worker()(list), TIMEOUT_S),
        (per_worker(timeout_s=0.5)(list), 0.5),
        (per_worker(list, timeout_s=TIMEOUT_S_MAX), TIMEOUT_S_MAX),
    ]:
        sent.clear()
        assert decorated() is decorated()
        number = sent[0].number
        started = SetUpStarted(number, "the per_worker function list", timeout_s)
        assert sent == [started, SetUpEnded(number)]
    assert PerWorker.is_used
    assert PROCESS.holds_values


def test_invalid_arguments_are_rejected():
    for timeout_s in (0, -1, TIMEOUT_S_MAX + 1, math.nan, True, "1"):
        with pytest.raises(ConfigError):
            per_worker(timeout_s=timeout_s)
    for function in (0, 600, lambda argument: 1):
        with pytest.raises(FunctionError):
            per_worker(function)
    assert not PerWorker.is_used


def test_clean_ups_run_once_newest_first_despite_errors(sent, timers):
    closed = []

    @per_worker
    def inner():
        yield None
        closed.append("inner")

    @per_worker
    def outer():
        yield [inner()]
        closed.append("outer")
        yield "extra"

    assert (outer(), inner(), closed) == ([None], None, [])
    values.clean_up()
    values.clean_up()
    assert closed == ["outer", "inner"]
    (failure,) = [message for message in sent if isinstance(message, CleanUpFailed)]
    assert "second value" in failure.text


@pytest.mark.parametrize(("is_worker", "calls"), [(True, 1), (False, 2)])
def test_failed_set_up_is_repeated_only_in_script(sent, timers, monkeypatch, is_worker, calls):
    monkeypatch.setattr(PROCESS, "is_worker", is_worker)
    broken = per_worker(lambda: 1 / 0)
    for _ in range(2):
        with pytest.raises(FunctionError, match="ZeroDivisionError"):
            broken()
    kinds = [type(message) for message in sent]
    assert [*map(kinds.count, (SetUpStarted, SetUpEnded, SetUpFailed))] == [calls, calls, 2]
    assert not sent[-1].is_local


def test_interrupted_set_up_is_repeated_in_worker(timers):
    errors = [KeyboardInterrupt()]

    @per_worker
    def value():
        if errors:
            raise errors.pop()
        return 1

    with pytest.raises(KeyboardInterrupt):
        value()
    assert value() == 1


def test_recursive_exiting_and_empty_set_ups_fail():
    recursive = per_worker(lambda: recursive())
    for function, text in [
        (recursive, "its own value"),
        (per_worker(lambda: (x for x in ())), "before it yielded"),
        (per_worker(lambda: __import__("sys").exit(1)), "SystemExit"),
    ]:
        with pytest.raises(FunctionError, match=text):
            function()


def test_timeout_reports_stack_of_set_up(sent, timers):
    @per_worker(timeout_s=3)
    def slow():
        ((timeout_s, expire, arguments),) = timers
        expire(*arguments)
        return timeout_s

    assert slow() == 3
    assert "took more than 3 s" in sent[1].text
    assert "in slow" in sent[1].text
    assert not timers


def test_async_value_is_shared_within_loop_and_closed_with_it():
    events = []

    @per_worker
    async def client():
        events.append("open")
        yield object()
        events.append("close")

    async def use():
        return {*await asyncio.gather(client(), client()), await client()}

    assert [len(asyncio.run(use())) for _ in range(2)] == [1, 1]
    assert events == ["open", "close"] * 2


def test_declared_error_allows_another_node(sent, timers, monkeypatch):
    monkeypatch.setattr(values.HEALTH, "is_declared", lambda error: True)
    with pytest.raises(FunctionError):
        per_worker(lambda: 1 / 0)()
    assert sent[-1].is_local
