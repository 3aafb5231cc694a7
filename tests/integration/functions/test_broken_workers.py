"""If an error leaves a worker unusable, at most the record that caused it is skipped."""

import sqlite3
from collections import Counter
from contextlib import nullcontext
from functools import partial

import pytest
from waiting import take_time

from map_reduce import Options, Retry, ServerInterface, per_worker

pytestmark = pytest.mark.long

NUMBERS = range(120)
BAD = (0, 20, 21, 70, 118)
GOOD = [number for number in NUMBERS if number not in BAD]
SKIP = Options(on_bad_record="skip:5")


@per_worker
def connect():
    return {"database": sqlite3.connect(":memory:", check_same_thread=False)}


def make_function(fault, log):
    """Return a function that breaks its worker at each bad number, and logs healthy calls."""

    def function(number):
        state = connect()
        if "error" in state:
            raise RuntimeError(state["error"])
        with log.open("a") as file:
            file.write(f"{number}\n")
        if number in BAD and fault == "cuda":
            state["error"] = "CUDA error: device-side assert triggered"
            raise RuntimeError(state["error"])
        if number in BAD and fault == "transaction":
            state["error"] = "current transaction is aborted, commands ignored"
            raise sqlite3.IntegrityError("duplicate key")
        if number in BAD and fault == "data":
            raise sqlite3.IntegrityError("duplicate key 'connection closed'")
        if number in BAD:
            state["database"].close()
        state["database"].cursor()
        return number

    return function


def run_loop(server, function, options=SKIP, **limits):
    return [*server.map(function, NUMBERS, options=options, **limits)]


def run_step(server, function, options=SKIP, **limits):
    return server.read(NUMBERS, options=options).map(function, **limits).collect()


def run_batches(server, function, options=SKIP, **limits):
    numbers = server.read(NUMBERS, options=options)
    return numbers.map_batches(lambda batch: [*map(function, batch)], 16, **limits).collect()


def run_default(server, function, options=None):
    results = [*server.map(function, NUMBERS, default=None, options=options)]
    return [number for number, result in zip(NUMBERS, results, strict=True) if result == number]


def run_column(server, function, **limits):
    rows = server.read([{"a": number} for number in NUMBERS])
    rows = rows.with_column("b", function, "a", default=None, **limits).collect()
    assert len(rows) == len(NUMBERS)
    return [row["a"] for row in rows if row["a"] == row["b"]]


def run_batched_column(server, function):
    return run_column(server, lambda batch: [*map(function, batch)], batch_size=16)


def run_job(server, function):
    job = server.startup(NUMBERS, lambda _, n: [(function(n), 1)], lambda *_: 1, options=SKIP)
    return sorted(job.result())


def run_reduce(server, function):
    pairs = server.read(NUMBERS, options=SKIP).map(lambda number: (number, 1))
    return sorted(dict(pairs.reduce_by_key(lambda key, _: function(key)).collect()))


def run_executor(server, function):
    with server.executor() as executor:
        futures = [executor.submit(function, number) for number in NUMBERS]
        return [future.result() for future in futures if future.exception() is None]


CACHED = Options(on_bad_record="skip:5", cache=True)
RETRY = Retry(attempts=2, backoff_s=0.001)

SERIAL_RUNS = {
    "loop": run_loop,
    "cached loop": partial(run_loop, options=CACHED),
    "default": run_default,
    "step": run_step,
    "cached step": partial(run_step, options=CACHED),
    "column": run_column,
    "job": run_job,
    "executor": run_executor,
}
RUNS = {
    **SERIAL_RUNS,
    "retried loop": partial(run_loop, retry=RETRY),
    "concurrent loop": partial(run_loop, concurrency=8),
    "retried step": partial(run_step, retry=RETRY),
    "concurrent step": partial(run_step, concurrency=8),
    "batches": run_batches,
    "cached batches": partial(run_batches, options=CACHED),
    "concurrent batches": partial(run_batches, per_item=True, concurrency=4),
    "batched column": run_batched_column,
    "reduce": run_reduce,
}


def count_calls(log):
    return Counter(map(int, log.read_text().split()))


def expect_skips(name):
    return nullcontext() if name == "executor" else pytest.warns(UserWarning, match=r"\b5 ")


@pytest.mark.parametrize(
    "fault",
    ["transaction", *(pytest.param(one, marks=pytest.mark.slow) for one in ("cuda", "closed"))],
)
@pytest.mark.parametrize("name", RUNS)
def test_only_records_that_break_workers_are_lost(server, name, fault, tmp_path):
    with expect_skips(name):
        assert RUNS[name](server, make_function(fault, tmp_path / "log")) == GOOD


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.parametrize("fault", ["cuda", "transaction"])
@pytest.mark.parametrize("name", RUNS)
def test_ring_loses_only_records_that_break_workers(local_cluster, name, fault, tmp_path):
    address = str(local_cluster.nodes[0].address)
    with ServerInterface(address, quiet=True) as server, expect_skips(name):
        assert RUNS[name](server, make_function(fault, tmp_path / "log")) == GOOD


@pytest.mark.parametrize("name", SERIAL_RUNS)
def test_broken_worker_repeats_no_successful_call(server, name, tmp_path):
    with expect_skips(name):
        RUNS[name](server, make_function("cuda", tmp_path / "log"))
    assert count_calls(tmp_path / "log") == Counter(NUMBERS)


def fail_slowly_after_culprit(number):
    state = connect()
    if "error" in state:
        # The worker sends the batch's earlier results in the meantime.
        take_time(0.5)
    if number % 1000 == 900 or "error" in state:
        raise RuntimeError(state.setdefault("error", "CUDA error: unknown error"))


def test_executor_repeats_released_call_after_early_results(server):
    with server.executor() as executor:
        futures = [executor.submit(fail_slowly_after_culprit, number) for number in range(2000)]
        failed = [number for number, future in enumerate(futures) if future.exception(60)]
    assert failed == [900, 1900]


@pytest.mark.parametrize("name", ["loop", "step", "concurrent loop", "reduce"])
def test_data_errors_repeat_no_call(server, name, tmp_path):
    with expect_skips(name):
        RUNS[name](server, make_function("data", tmp_path / "log"))
    assert count_calls(tmp_path / "log") == Counter(NUMBERS)


@pytest.mark.parametrize(
    "run", [run_loop, partial(run_loop, concurrency=1), run_reduce, run_executor]
)
def test_function_that_reconnects_repeats_no_call(server, run, tmp_path):
    def function(number):
        connect()
        with (tmp_path / "log").open("a") as file:
            file.write(f"{number}\n")
        if number % 24 == 10:
            raise RuntimeError("connection lost")
        return number

    with nullcontext() if run is run_executor else pytest.warns(UserWarning, match="lost"):
        run(server, function)
    assert count_calls(tmp_path / "log") == Counter(NUMBERS)


def test_consecutive_lost_connections_repeat_no_reduce_call(server, tmp_path):
    def function(number):
        state = connect()
        with (tmp_path / "log").open("a") as file:
            file.write(f"{number}\n")
        state[tmp_path] = state.get(tmp_path, 0) + 1
        if state[tmp_path] in (3, 4):
            raise RuntimeError("connection lost")
        return number

    pairs = server.read(NUMBERS, options=Options(on_bad_record="skip")).map(lambda n: (n, 1))
    with pytest.warns(UserWarning, match="lost"):
        pairs.reduce_by_key(lambda key, _: function(key)).collect()
    assert count_calls(tmp_path / "log") == Counter(NUMBERS)
