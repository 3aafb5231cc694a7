"""Managed calls under simulated crashes, pauses, network partitions and master takeovers.

Call limits must hold at all times, and each record must have exactly one result, even if the
function is nondeterministic.
"""

from __future__ import annotations

import asyncio
import os
import threading
from bisect import bisect_left
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import accumulate
from typing import NamedTuple

import pytest
from simulated_pipelines import simulate_case

from map_reduce.execution.calls import attempt, invocation
from map_reduce.scheduling.jobs.call_quotas import CallQuotas
from map_reduce.testing.virtual_cluster import pool
from map_reduce.testing.virtual_cluster.plan import JobFault, generate_plan
from simulation.jobs import calls
from simulation.jobs.calls import make_calls
from simulation.jobs.plan import with_restarts

RECORDS, CONCURRENCY, RATE, WINDOW_S = 120, 12, 25, 2.0

LIMITS = (
    {"concurrency": CONCURRENCY},
    {"concurrency": CONCURRENCY, "rate": f"{RATE}/s"},
    {"rate": f"{RATE}/s"},
    {"concurrency": 4 * CONCURRENCY, "rate": f"{RATE}/s"},
)


class Labelling(NamedTuple):
    """A case that groups by random labels, so that a repeated call shows up in a second group."""

    pipeline: object

    @classmethod
    def of(cls, server, limits):
        labelled = server.read([*range(RECORDS)]).map(lambda n: (os.urandom(1), n), **limits)
        return cls(labelled.group_by(lambda pair: pair[0]))

    def find_mismatch(self, items, counters):
        numbers = sorted(number for _, pairs in items for _, number in pairs)
        return None if numbers == [*range(RECORDS)] else f"the result has the records {numbers}"


@pytest.fixture(autouse=True)
def own_threads(monkeypatch):
    """Provide an event loop and a thread pool to stop after the test. Workers never stop theirs."""
    threads = ThreadPoolExecutor(1)
    monkeypatch.setattr(invocation, "ThreadPoolExecutor", lambda *args, **kwargs: threads)
    monkeypatch.setattr(attempt, "_state", type(attempt._state)())
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    monkeypatch.setattr(attempt, "get_event_loop", lambda: loop)
    yield
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()
    threads.shutdown()


@pytest.fixture
def runs(monkeypatch):
    """A list that records each simulated attempt that makes calls."""
    made = []

    def note_calls(run, *arguments):
        made.append(run)
        return make_calls(run, *arguments)

    monkeypatch.setattr(calls, "make_calls", note_calls)
    return made


def find_excess(runs, limits, slots):
    """Describe the exceeded call limit, if any. Each worker can exceed the rate by one call."""
    times = [call for run in runs for call in run.calls]
    changes = sorted([(began, 1) for began, _ in times] + [(ended, -1) for _, ended in times])
    peak = max(accumulate(change for _, change in changes))
    if peak > limits.get("concurrency", peak):
        return f"{peak} calls in flight"
    starts = sorted(began for began, _ in times)
    most = max(bisect_left(starts, at + WINDOW_S) - index for index, at in enumerate(starts))
    if "rate" in limits and most > RATE * WINDOW_S + slots:
        return f"{most} calls in {WINDOW_S} s"
    return None


def simulate(server, runs, plan, limits):
    runs.clear()
    verdict, _ = simulate_case(Labelling.of(server, limits), plan)
    return verdict, verdict.violation or find_excess(runs, limits, plan.nodes * plan.slots)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 20), marks=pytest.mark.slow)])
def test_call_limits_are_respected_under_simulated_faults(server, runs, seeds):
    takeovers = repeats = 0
    for seed in seeds:
        plan = with_restarts(generate_plan(seed)) if seed % 7 == 6 else generate_plan(seed)
        verdict, problem = simulate(server, runs, plan, LIMITS[seed % len(LIMITS)])
        assert problem is None, f"seed {seed}"
        takeovers += verdict.takeovers
        repeats += sum(len(run.calls) for run in runs) - RECORDS
    assert takeovers
    assert repeats


class StreamedLabels(NamedTuple):
    pipeline: object

    def find_mismatch(self, items, counters):
        numbers = [number for _, number in items]
        return None if numbers == [*range(RECORDS)] else f"the result has the records {numbers}"


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 40), marks=pytest.mark.slow)])
def test_streamed_results_never_change_under_simulated_faults(server, runs, seeds):
    takeovers = pieces = 0
    for seed in seeds:
        limits = LIMITS[(0, 1, 3)[seed % 3]]
        labelled = server.read([*range(RECORDS)]).map(lambda n: (os.urandom(8), n), **limits)
        plan = with_restarts(generate_plan(seed)) if seed % 7 == 6 else generate_plan(seed)
        runs.clear()
        verdict, work = simulate_case(StreamedLabels(labelled), plan, streams=True)
        problem = verdict.violation or find_excess(runs, limits, plan.nodes * plan.slots)
        assert problem is None, f"seed {seed}"
        takeovers += verdict.takeovers
        pieces += len(work.ending.parts) - len(runs) if work.ending else 0
    assert takeovers
    assert pieces > len(seeds)


def calm_plan(monkeypatch, *acts):
    monkeypatch.setattr("simulated_pipelines.spread_over_stages", lambda plan, stages: plan)
    return replace(generate_plan(3), calm=False, nodes=5, slots=1, splits=4, heavy=True, acts=acts)


@pytest.mark.long
@pytest.mark.parametrize("limits", LIMITS[2:])
def test_run_without_faults_reaches_rate_limit_and_repeats_no_call(
    server, runs, monkeypatch, limits
):
    monkeypatch.setattr(calls, "CALL_MS", (50, 100))
    monkeypatch.setattr(pool, "WORK_MS", (1, 1))
    monkeypatch.setattr(pool, "DIVIDE_AFTER_MS", (1, 1))
    assert simulate(server, runs, calm_plan(monkeypatch), limits)[1] is None
    starts = sorted(began for run in runs for began, _ in run.calls)
    assert len(starts) == RECORDS
    assert starts[-1] - starts[0] < 1.2 * RECORDS / RATE


@pytest.mark.long
@pytest.mark.parametrize("waits", [True, False])
def test_new_master_waits_for_calls_of_disconnected_master_to_stop(
    server, runs, monkeypatch, waits
):
    """The control case skips the wait for lease expiry, and must exceed the call limit."""
    if not waits:
        monkeypatch.setattr(CallQuotas, "_expiry_s", lambda self, sent_s, now_s: now_s)
    monkeypatch.setattr(calls, "CALL_MS", (600, 600))
    cuts = (JobFault(1_000_000, "cut", (0, other), 12_000_000, stage=1) for other in range(1, 5))
    # Use long attempts, so that calls are still running during the takeover.
    plan = replace(calm_plan(monkeypatch, *cuts), submitted=True, heavy=False)
    verdict, problem = simulate(server, runs, plan, LIMITS[0])
    assert verdict.takeovers
    assert problem is None if waits else problem.endswith("calls in flight")


@pytest.mark.long
@pytest.mark.parametrize("calls_max", [RECORDS // 2, RECORDS, 10 * RECORDS])
def test_calls_never_exceed_calls_max(server, runs, calls_max):
    takeovers = 0
    for seed in range(4):
        limits = {"concurrency": CONCURRENCY, "calls_max": calls_max}
        verdict, problem = simulate(server, runs, generate_plan(seed), limits)
        assert sum(len(run.calls) for run in runs) <= calls_max, f"seed {seed}"
        assert problem is None or (calls_max <= RECORDS and "calls_max" in str(problem))
        takeovers += verdict.takeovers
    assert takeovers or calls_max < RECORDS
