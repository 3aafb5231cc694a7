"""Every engine returns the same results as a sequential loop."""

from __future__ import annotations

import itertools
import json
import os

import psutil
import pytest
from engines_here import ENGINES, REAL
from expected_warnings import may_skip_records, warns_of_skipped
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from random_pipelines import draw_case
from waiting import eventually, hang, take_time

from map_reduce import Options, ServerInterface, Source, counter, reducers
from map_reduce.errors import JobCancelledError, TaskTimeoutError, WorkerDiedError
from map_reduce.testing import sequential
from map_reduce.util.scratch import remove_abandoned

pytestmark = pytest.mark.long

WAIT_S = 100


@pytest.fixture(scope="module", params=["small", *REAL])
def engine(request):
    """A server that runs its tasks on each engine in turn."""
    with ENGINES[request.param]() as given, ServerInterface(given, quiet=True) as server:
        yield server
    remove_abandoned()  # Engines kill their workers, which leaves temporary folders behind.


def map_to_itself(number, pair):
    counter("records").add()
    return [pair]


def map_to_many(number, pair):
    counter("records").add()
    return [(pair[0], number), (number % 3, pair[1]), ((number % 2, None), 1)]


def reduce_to_list(key, values):
    counter("keys").add()
    return list(values)


def add(key, values):
    return sum(values)


def reduce_to_last(key, values):
    counter("keys").add()
    return values[-1]


keys = st.one_of(
    st.sampled_from([1, 1.0, True, 0, False, -0.0, None, "1", b"1", (1, None), (1.0, None)]),
    st.text(max_size=2),
    st.integers(),
)
few = settings(
    max_examples=6,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)


def exactly(results):
    """Return the results as a list of reprs, so that comparisons check types and order."""
    return [(repr(key), repr(value)) for key, value in results.items()]


@given(
    items=st.lists(st.tuples(keys, st.integers(0, 9)), min_size=17, max_size=70),
    map=st.sampled_from([map_to_itself, map_to_many]),
    reduce=st.sampled_from([reduce_to_list, reduce_to_last]),
)
@few
def test_arbitrary_keys_give_same_result_as_sequential_run(engine, items, map, reduce):
    job = engine.startup(items, map, reduce)
    expected = sequential(items, map, reduce)
    assert sorted(exactly(job.result(WAIT_S))) == sorted(exactly(expected))
    assert job.counters == {"records": len(items), "keys": len(expected)}


@given(
    items=st.lists(st.tuples(st.text("abc", max_size=2), st.integers(0, 9)), max_size=70),
    reduce=st.sampled_from([add, reducers.sum, reducers.mean, reducers.top(2), reduce_to_list]),
    combines=st.booleans(),
    sort_values=st.booleans(),
)
@few
def test_sorting_and_combining_match_sequential_run(engine, items, reduce, combines, sort_values):
    combine = add if combines and reduce is add else None
    how = {"sort": True, "sort_values": sort_values}
    results = engine.startup(items, map_to_itself, reduce, combine, **how).result(WAIT_S)
    assert exactly(results) == exactly(sequential(items, map_to_itself, reduce, **how))


def test_nan_keys_are_grouped_together(engine):
    items = [float("nan"), (1, float("nan"))] * 20
    results = engine.startup(items, lambda n, x: [(x, n)], lambda key, ns: list(ns)).result(WAIT_S)
    assert sorted(exactly(results)) == [
        ("(1, nan)", repr([*range(1, 40, 2)])),
        ("nan", repr([*range(0, 40, 2)])),
    ]


def test_bad_records_are_skipped_and_reported_once(engine):
    def inverse(number, item):
        counter("records").add()
        return [(number % 5, 1 // (item % 50))]

    job = engine.startup(
        range(120), inverse, lambda k, v: len(v), options=Options(on_bad_record="skip:3")
    )
    with warns_of_skipped("3 bad records"):
        assert sum(job.result(WAIT_S).values()) == 117
    assert [bad.where for bad in job.skipped] == ["item 0", "item 50", "item 100"]
    assert job.counters == {"records": 117}


def test_error_keeps_its_type_and_names_failing_record(engine):
    with pytest.raises(ZeroDivisionError, match="at item 33"):
        engine.startup(range(40), lambda n, x: [(x, 1 // (x - 33))], max).result(WAIT_S)


def test_worker_crash_is_reported_with_failing_record(engine):
    def crash(number, item):
        if item == 50:
            os.abort()
        return [(1, 1)]

    with pytest.raises(WorkerDiedError, match="at item 50"):
        engine.startup(range(64), crash, add).result(WAIT_S)


@pytest.mark.slow
def test_timeout_and_memory_limit_are_enforced(engine):
    def takes_for_ever(number, item):
        if item == 50:
            hang()
        return [(1, 1)]

    def takes_all(number, item):
        return [(1, len(bytes(1 << 30)) if item == 50 else 1)]

    # These functions need no slow imports, which would count towards the timeout.
    job = engine.startup(range(64), takes_for_ever, reducers.sum, options=Options(timeout_s=2))
    with pytest.raises(TaskTimeoutError, match="item 50"):
        job.result(WAIT_S)
    job = engine.startup(range(64), takes_all, add, options=Options(memory_mb_max=256))
    with pytest.raises(MemoryError, match="at item 50"):
        job.result(WAIT_S)


def test_cancel_stops_running_tasks(engine, tmp_path, request):
    def wait_for_ever(number, item):
        (tmp_path / str(os.getpid())).touch()
        hang()

    job = engine.startup(range(2), wait_for_ever, add)
    eventually(lambda: os.listdir(tmp_path))
    job.cancel()
    with pytest.raises(JobCancelledError):
        job.result(WAIT_S)
    if "spark" not in request.node.name:
        eventually(lambda: not any(psutil.pid_exists(int(pid)) for pid in os.listdir(tmp_path)))
    assert engine.startup(range(64), lambda n, x: [(x % 3, 1)], add).result(WAIT_S) == {
        0: 22,
        1: 21,
        2: 21,
    }


def test_chained_jobs_handle_file_input_and_large_results(engine, tmp_path):
    # This is too large to be sent inline in a message.
    text = "".join(f"{n} {'x' * 90}\n" for n in range(20_000))
    (tmp_path / "lines.txt").write_text(text)
    first = engine.startup(tmp_path / "lines.txt", lambda n, line: [(n, line)], lambda k, v: v[0])
    second = engine.startup(first, lambda n, line: [(n % 3, len(line))], lambda k, v: sum(v))
    expected = [0, 0, 0]
    for number, line in enumerate(text.splitlines()):
        expected[number % 3] += len(line)
    assert second.result(WAIT_S) == dict(enumerate(expected))


def test_dataset_is_reusable_across_jobs(engine):
    items = [f"{n:>200}" for n in range(3_000)]
    with engine.dataset(items) as data:
        for factor in (1, 2):
            job = engine.startup(
                data, lambda n, x, f=factor: [(n % 2, f * int(x))], lambda k, v: sum(v)
            )
            assert job.result(WAIT_S) == {
                0: factor * sum(range(0, 3000, 2)),
                1: factor * sum(range(1, 3000, 2)),
            }


def test_results_are_saved_as_files(engine, tmp_path):
    job = engine.startup(
        range(100), lambda n, x: [(x % 4, x)], lambda k, v: sum(v), sort=True, save_as="text"
    )
    paths = job.save(tmp_path / "out", timeout_s=WAIT_S)
    lines = itertools.chain.from_iterable(path.read_text().splitlines() for path in paths)
    assert list(lines) == ["0\t1200", "1\t1225", "2\t1250", "3\t1275"]


def test_pipeline_with_broadcast_and_shuffle_joins_saves_sorted_files(engine, tmp_path):
    orders = [{"id": n, "customer": n % 60, "item": n % 7, "note": "x" * 200} for n in range(3_000)]
    customers = [{"customer": n, "name": f"customer {n}"} for n in range(500) if n % 10]
    prices = [{"item": n, "price": 10 * n} for n in range(1, 9)]

    def to_row(pair):
        counter("rows").add()
        order, price = (side or {} for side in pair)
        return {"id": order.get("id", -1), "name": order.get("name"), "price": price.get("price")}

    handle = (
        engine.read(orders)
        .join(engine.read(customers), on="customer")
        .map(lambda pair: pair[0] | pair[1])
        .join(engine.read(prices), on="item", how="outer")
        .map(to_row)
        .sort(["id", "price"], reverse=True)
        .start(save_as="jsonl")
    )
    paths = handle.save(tmp_path / "out", timeout_s=WAIT_S)
    expected = [
        {"id": n, "name": f"customer {n % 60}", "price": n % 7 * 10 or None}
        for n in reversed(range(3_000))
        if n % 10
    ] + [{"id": -1, "name": None, "price": price} for price in (80, 70)]
    lines = itertools.chain.from_iterable(path.read_text().splitlines() for path in paths)
    assert [*map(json.loads, lines)] == expected
    assert handle.counters == {"rows": len(expected)}
    stages = handle._monitor.status().progress.stages
    assert sum(stage.is_broadcast and stage.phase != "skipped" for stage in stages) == 1


@may_skip_records
def test_random_pipelines_give_expected_results(engine):
    for seed in range(4):
        problem, _ = draw_case(engine, seed, options=("seed", "on_bad_record")).run(WAIT_S)
        assert problem is None, seed


def test_bad_records_returns_all_skipped_records(engine):
    options = Options(on_bad_record="skip")
    job = engine.startup(range(600), lambda _, n: [(n % 2, 1 // (n % 3))], add, options=options)
    with warns_of_skipped("200 bad records"):
        job.result(WAIT_S)
    assert [bad.record for bad in job.bad_records()] == [*range(0, 600, 3)]


def test_slow_steps_share_one_read_of_a_source(engine, tmp_path):
    def read(count):
        (tmp_path / f"read-{os.urandom(4).hex()}").touch()
        yield from range(count)

    def step(number):
        take_time(0.005)
        return number

    handle = engine.read(Source([400], read)).map(step).start()
    assert handle.result(WAIT_S) == [*range(400)]
    assert (len([*tmp_path.iterdir()]), handle.progress.tasks_total > 1) == (1, True)
