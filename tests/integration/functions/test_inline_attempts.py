"""Inline mode returns the same results as workers, and leaves the script's state unchanged."""

from __future__ import annotations

import asyncio
import bdb
import contextvars
import gc
import os
import random
import signal
import sys
import threading
import warnings

import pytest
from expected_warnings import may_start_over

from map_reduce import Options, Retry, ServerInterface, counter, origin, per_worker, reducers
from map_reduce.errors import FunctionError
from map_reduce.execution import inline

pytestmark = pytest.mark.filterwarnings("ignore:.*bad record")

SKIP = Options(on_bad_record="skip")
LIMITS = pytest.mark.parametrize("limits", [{}, {"concurrency": 8}], ids=["plain", "limits"])


@pytest.fixture
def script():
    with ServerInterface("inline", quiet=True) as interface:
        yield interface


def describe_process():
    return (
        (os.getcwd(), dict(os.environ), [*sys.path], [*sys.meta_path], [*warnings.filters]),
        (gc.get_threshold(), gc.get_freeze_count(), gc.isenabled(), sys.stdout, sys.stderr),
        [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)],
    )


@pytest.mark.long
@LIMITS
@pytest.mark.usefixtures("unfrozen_heap")
def test_process_state_is_unchanged_during_and_after_run(script, limits):
    before, seen = describe_process(), []
    numbers = script.read(range(4)).map(lambda n: seen.append(describe_process()) or n, **limits)
    assert numbers.sort(reverse=True).collect() == [3, 2, 1, 0]
    assert [*seen, describe_process()] == [before] * 5


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("way", ["pipeline", "loop"])
def test_limited_calls_run_in_order_in_calling_thread(script, way, is_async):
    seen, request = [], contextvars.ContextVar("request")
    request.set("mine")

    def call(number):
        seen.append((number, origin().number, threading.current_thread(), request.get()))
        if len(seen) == 2:
            raise OSError("try again")
        return number if is_async else asyncio.run(asyncio.sleep(0, number))

    async def call_later(number):
        await asyncio.sleep(0)
        return call(number)

    function = call_later if is_async else call
    limits = {"concurrency": 8, "retry": Retry(2, backoff_s=0)}
    if way == "loop":
        assert [*script.map(function, range(3), **limits)] == [0, 1, 2]
    else:
        assert script.read(range(3)).map(function, **limits).collect() == [0, 1, 2]
    assert seen == [(n, n, threading.current_thread(), "mine") for n in (0, 1, 1, 2)]


@pytest.mark.long
@pytest.mark.parametrize("limits", [{}, {"concurrency": 1}], ids=["plain", "limits"])
def test_seeded_run_gives_same_random_numbers_inline_and_in_workers(script, server, limits):
    numpy = pytest.importorskip("numpy")
    own, arrays = random.Random(1), numpy.random.default_rng(1)

    def draw(_):
        return random.random(), own.random(), arrays.random(), numpy.random.rand()

    def run(on):
        return on.read(range(3), options=Options(seed=7)).map(draw, **limits).collect()

    def get_states():
        legacy = repr(numpy.random.get_state())
        return random.getstate(), own.getstate(), arrays.bit_generator.state, legacy

    before = get_states()
    drawn = run(script)
    assert get_states() == before
    assert drawn == run(server) == run(script)


def test_unseeded_run_uses_scripts_random_generator(script):
    script.read([1], options=Options(seed=7)).map(lambda _: random.random()).collect()
    random.seed(3)
    drawn = [*script.read(range(3)).map(lambda _: random.random()).collect(), random.random()]
    random.seed(3)
    assert drawn == [random.random() for _ in range(4)]
    random.seed()


@pytest.mark.parametrize("is_async", [False, True])
def test_per_worker_values_are_created_and_cleaned_up_per_job(script, is_async):
    events = []

    @per_worker
    def connection():
        events.append("open")
        yield 10
        events.append("close")

    @per_worker
    async def client():
        events.append("open")
        yield 10
        events.append("close")

    async def ask(number):
        return number + await client()

    numbers = script.read(range(3)).map(ask if is_async else lambda n: n + connection())
    for runs in (1, 2):
        assert numbers.rebalance().collect() == [10, 11, 12]
        assert events == ["open", "close"] * runs


@LIMITS
def test_per_worker_setup_error_fails_job_even_if_user_code_catches_it(script, limits):
    @per_worker
    def model():
        raise ValueError("no weights")

    def predict(number):
        try:
            return model()
        except Exception:  # noqa: BLE001
            return None

    with pytest.raises(FunctionError, match=r"model failed: ValueError: no weights"):
        script.read(range(3), options=SKIP).map(predict, **limits).collect()


@LIMITS
@pytest.mark.parametrize("kind", [KeyboardInterrupt, bdb.BdbQuit, pytest.fail.Exception])
def test_interrupt_is_not_skipped_as_bad_record(script, kind, limits):
    seen = []

    def interrupt(number):
        seen.append(number)
        raise kind

    with pytest.raises(kind):
        script.read(range(3), options=SKIP).map(interrupt, **limits).collect()
    assert seen == [0]


def test_bad_record_is_not_retried(script):
    seen = []

    def fetch(number):
        seen.append(number)
        if number % 10:
            raise ConnectionError
        return number

    assert script.read(range(11), options=SKIP).map(fetch).collect() == [0, 10]
    assert seen == [*range(11)]


@pytest.mark.long
@LIMITS
def test_a_nested_job_has_its_own_counters(script, limits):
    def count(number):
        counter("inner").add()
        return number

    def run_job(size):
        counter("outer").add()
        job = script.read(range(size)).map(count, **limits).start()
        return job.result(), job.counters

    outer = script.read([1, 2]).map(run_job, **limits).start()
    assert outer.result() == [([0], {"inner": 1}), ([0, 1], {"inner": 2})]
    assert outer.counters == {"outer": 2}


def test_memory_gauge_ignores_memory_allocated_before_the_run(monkeypatch):
    used = [1 << 50]
    monkeypatch.setattr(inline, "choose_memory_probe", lambda: lambda: used[0])
    gauge = inline.create_gauge()
    assert not gauge.is_over()
    used[0] += gauge.bound_bytes // 2
    assert not gauge.is_over()
    used[0] += gauge.bound_bytes
    assert gauge.is_over()


@pytest.mark.long
@pytest.mark.parametrize("limits", [{}, {"retry": 2}], ids=["outputs", "answers"])
@pytest.mark.parametrize("script_first", [True, False])
@may_start_over
def test_inline_mode_and_workers_share_cache(script, server, tmp_path, script_first, limits):
    """Unless PYTHONHASHSEED is 0, the script and the workers partition the words differently."""
    log, words = str(tmp_path / "calls"), [f"word {number % 50}" for number in range(200)]

    def pair(word):
        with open(log, "a") as file:
            file.write(".")
        return word, 1

    for on in (script, server) if script_first else (server, script):
        pairs = on.read(words, options=Options(cache=True)).map(pair, **limits)
        # Use a different reducer in the second run, so that it has to read the cached pairs.
        reduce = (lambda _, ones: sum(ones)) if on is script else (lambda _, ones: len(ones))
        assert dict(pairs.reduce_by_key(reduce).collect()) == dict.fromkeys(words, 4)
        assert os.path.getsize(log) == 200


@pytest.mark.parametrize("way", ["pipeline", "job", "loop"])
def test_result_is_not_cached_if_script_changes_variable_during_run(script, way):
    settings, seen = {"factor": 2, "way": way}, []

    def scale(number):
        # Changes that the function itself makes to its variables are allowed.
        seen.append(number)
        return number * settings["factor"]

    def start():
        seen.clear()
        options = Options(cache=True)
        if way == "pipeline":
            return script.read(range(3), options=options).map(scale).sort().start().result
        if way == "job":
            job = script.startup(
                range(3), lambda _, n: [(scale(n), 1)], reducers.sum, options=options
            )
            return lambda: sorted(job.result())
        results = script.map(scale, range(3), retry=2, options=options)
        first = next(results)
        return lambda: [first, *results]

    finish = start()
    settings["factor"] = 3
    with pytest.raises(FunctionError, match=r"changed since this run began"):
        finish()
    settings["factor"] = 2
    assert start()() == [0, 2, 4]
