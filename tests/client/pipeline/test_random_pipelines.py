"""Random pipelines match plain Python on lists, and call each function once per item.

They run inline, embedded, on a ring, with spilling, and in the simulator with injected faults.
"""

from __future__ import annotations

import os
import random
from dataclasses import replace
from itertools import count, islice

import pytest
import random_pipelines
from expected_warnings import may_skip_records, may_start_over
from msgspec import structs
from random_pipelines import JOINS, OPTIONS, Case, draw_case, draw_options, join_lists
from simulated_pipelines import full_memory, simulate_case
from waiting import take_time

from map_reduce import Options, ServerInterface
from map_reduce.client.pipeline import runner
from map_reduce.client.pipeline.planning import join_planner, reduce_fusion
from map_reduce.scheduling.jobs import stages, task_divider
from map_reduce.testing import ChaosCluster
from map_reduce.testing.virtual_cluster import pool
from map_reduce.testing.virtual_cluster.plan import JobFault, generate_plan
from simulation.jobs.mutants import STAGE_MUTANTS, mutated
from simulation.jobs.plan import with_cancels, with_restarts

WAIT_S = 60
SMALL = (0, 1, 5, 40, 40, 150)
SIMULATED = ("seed",)
"""The optional features that the simulator supports. It has no cache or task policies."""


def seeds(everyday, others, are_costly=False):
    """Parametrize a test with three ranges of seeds.

    The first ``everyday`` seeds always run. A third of the ``others`` are marked ``long``, or
    ``slow`` if ``are_costly`` is set. The rest are marked ``slow``.
    """
    middle, end = everyday + others // 3, everyday + others
    few = pytest.param(range(everyday), id="few")
    # Running many seeds can take minutes on a busy machine.
    timeout = pytest.mark.timeout(360)
    mark = pytest.mark.slow if are_costly else pytest.mark.long
    more = pytest.param(range(everyday, middle), marks=(mark, timeout), id="more")
    most = pytest.param(range(middle, end), marks=(pytest.mark.slow, timeout), id="most")
    return pytest.mark.parametrize("seeds", [few, more, most])


@pytest.fixture(params=[True, False], ids=["broadcast", "shuffled"])
def broadcasts(request, monkeypatch):
    if not request.param:
        monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1)
    return request.param


def check(case, seed=None):
    """Run the case, and return its last status."""
    problem, handle = case.run(WAIT_S)
    assert problem is None, f"seed {seed}: {problem}"
    return handle._monitor.status()


def test_the_cases_have_all_combinations_of_options():
    assert len({draw_options(seed) for seed in range(112)}) == 2 ** len(OPTIONS)


@pytest.mark.long
@seeds(6, 50)
@may_skip_records
def test_results_match_plain_python_inline(server, broadcasts, seeds):
    for seed in seeds:
        seed = 2 * seed + broadcasts
        check(draw_case(server, seed), seed)


@pytest.mark.long
@seeds(2, 27, are_costly=True)
@may_skip_records
def test_results_match_plain_python_on_embedded_node(worker_server, broadcasts, seeds):
    for seed in seeds:
        seed = 6000 + 2 * seed + broadcasts
        check(draw_case(worker_server, seed), seed)


@pytest.mark.long
@may_skip_records
def test_inline_and_worker_runs_share_cache_entries(inline_server, worker_server):
    for seed in (seed for seed in range(7000, 7008) if "cache" in draw_options(seed)):
        first, second = (inline_server, worker_server)[:: 1 if seed % 2 else -1]
        check(draw_case(first, seed), seed)
        case = draw_case(second, seed)
        handle = case.pipeline.start()
        problem = case.find_mismatch(handle.result(WAIT_S), handle.counters, handle.skipped_total)
        assert problem is None, f"seed {seed}: {problem}"
        calls = handle._monitor.status().figures.calls_started
        assert calls <= handle.skipped_total, f"seed {seed}: only failed calls are made again"


@pytest.mark.long
@seeds(6, 40)
@may_skip_records
@may_start_over
def test_results_match_plain_python_with_bad_records(server, seeds):
    drawn = (seed for seed in count(5000) if "on_bad_record" in draw_options(seed))
    for seed in islice(drawn, seeds.start, seeds.stop):
        check(draw_case(server, seed), seed)


@pytest.fixture(autouse=True)
def steps_in_small_reduce_tasks(monkeypatch):
    monkeypatch.setattr(reduce_fusion, "ITEMS_MIN", 0)


@pytest.mark.long
@seeds(2, 10)
@may_skip_records
def test_results_match_plain_python_without_reduce_fusion(server, broadcasts, seeds, monkeypatch):
    monkeypatch.setattr(reduce_fusion, "fuse_into_reduce_tasks", lambda plan, **_: plan)
    for seed in seeds:
        check(draw_case(server, 3000 + 2 * seed + broadcasts), 3000 + 2 * seed + broadcasts)


@pytest.mark.long
@seeds(4, 30)
@may_skip_records
def test_results_match_plain_python_with_tiny_join_thresholds(server, seeds, monkeypatch):
    """The low thresholds make small inputs use the code paths for large joins."""
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", 600)
    monkeypatch.setattr(join_planner, "PACKED_SIDE_BYTES_MIN", 0)
    monkeypatch.setattr(join_planner, "NARROWED_BYTES_MIN", 0)
    for seed in seeds:
        check(draw_case(server, 4000 + seed), 4000 + seed)


@pytest.mark.long
@pytest.mark.parametrize("how", JOINS)
@pytest.mark.workers
def test_every_join_type_handles_hot_key_and_none_keys(server, broadcasts, how):
    left = [((1, None, 1, number)[number % 4], number) for number in range(400)]
    right = [((None, 1, 3 * number)[min(number % 10, 2)], -number) for number in range(150)]
    pipeline = server.read(left).join(server.read(right), on=0, how=how)
    status = check(Case(pipeline, join_lists(left, right, how), False, {}))
    assert status.progress.stages[0].is_broadcast == (broadcasts and how != "outer")


@pytest.mark.long
@seeds(2, 16, are_costly=True)
def test_results_match_plain_python_on_ring(seeds):
    with ChaosCluster(3) as cluster, cluster.server() as server:
        for seed in seeds:
            check(draw_case(server, 1000 + seed), 1000 + seed)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("slots", [1, 3, 32])
def test_results_match_plain_python_with_forced_task_division(slots, monkeypatch):
    """Work stealing is forced, regardless of idle slots and of the amount of remaining work."""
    script = os.getpid()
    counted = random_pipelines.counted
    requeue_released = task_divider.TaskDivider.requeue_released
    start = runner.PipelineRunner.start
    rests = []

    def sharing(name, function):
        def call(*arguments):
            from map_reduce.execution.tracking import work_stealing

            if os.getpid() != script:
                work_stealing.should_release = lambda *_: False
                work_stealing.is_worth_sharing = lambda spent_s, started, left, _: started and left
                # Keep the task running long enough for the monitoring thread to divide it.
                take_time(0.004)
            return function(*arguments)

        return counted(name, call)

    def record_returned_records(divider, task, rest, *others):
        rests.append(rest)
        requeue_released(divider, task, rest, *others)

    def start_dividing(self, planned, options, *others, **keywords):
        return start(
            self, planned, structs.replace(options, divide_by_time=True), *others, **keywords
        )

    # The cases use start(), and their functions modify a module. Both would prevent task division.
    monkeypatch.setattr(runner.PipelineRunner, "start", start_dividing)
    monkeypatch.setattr(random_pipelines, "counted", sharing)
    monkeypatch.setattr(task_divider, "count_parts", lambda tasks, slots: max(2, slots // tasks))
    monkeypatch.setattr(task_divider, "PART_S_MIN", 1e-6)
    monkeypatch.setattr(task_divider.TaskDivider, "requeue_released", record_returned_records)
    with ServerInterface("embedded", slots=slots, quiet=True) as server:
        for seed in range(8000 + 20 * slots, 8012 + 20 * slots):
            check(draw_case(server, seed, (5, 40, 150)), seed)
    assert any(rest.is_for_idle_slots for rest in rests)


@pytest.mark.slow
@pytest.mark.workers
def test_results_match_plain_python_with_spilling(server):
    spilled_bytes = 0
    for seed in range(6):
        case = draw_case(server, 2000 + seed, (40, 3000), SIMULATED)
        plan = replace(generate_plan(3 * seed), acts=(), nodes=3, slots=1, splits=2, heavy=False)
        verdict, work = simulate_case(case, plan, full_memory)
        assert verdict.violation is None, f"seed {seed}: {verdict.violation}"
        spilled_bytes += work.ending.figures.spilled_bytes
    assert spilled_bytes


@pytest.mark.slow
@pytest.mark.workers
def test_join_and_sort_succeed_with_data_larger_than_worker_memory(server):
    def pad(number):
        return number * 7919 % 30_000, random.Random(number).randbytes(5000)

    side = server.read(range(30_000), options=Options(memory_mb_max=128)).map(pad)
    pipeline = side.join(side, on=0).sort(lambda pair: 0).map(lambda pair: pair[0][0]).sort()
    status = check(Case(pipeline, [*range(30_000)], True, {}))
    assert status.figures.spilled_bytes
    assert not any(stage.is_broadcast for stage in status.progress.stages)


def simulate_seed(server, seed):
    """Simulate a random case. Odd seeds leave no free memory, which forces shuffle joins."""
    case, plan = draw_case(server, seed, SMALL, SIMULATED), with_cancels(generate_plan(seed))
    return simulate_case(case, plan, full_memory if seed % 2 else None)


@pytest.mark.long
@seeds(8, 26, are_costly=True)
@pytest.mark.workers
def test_results_are_correct_under_simulated_faults(server, seeds):
    verdicts = {seed: simulate_seed(server, seed)[0] for seed in seeds}
    assert {seed: v.violation for seed, v in verdicts.items() if v.violation} == {}
    assert sum(verdict.takeovers for verdict in verdicts.values()) >= 3


@pytest.mark.long
@seeds(2, 12)
@pytest.mark.workers
def test_results_are_correct_under_simulated_node_restarts(server, seeds):
    for seed in seeds:
        verdict, _ = simulate_case(
            draw_case(server, seed, SMALL, SIMULATED), with_restarts(generate_plan(seed))
        )
        assert verdict.violation is None, f"seed {seed}"


@pytest.mark.workers
def test_master_notices_cancellation_despite_many_short_stages(server, monkeypatch):
    """Each finished stage renews the master's lease, so the periodic renewal never runs."""
    monkeypatch.setattr(pool, "WORK_MS", (40, 40))
    pipeline = server.read([1])
    for _ in range(40):
        pipeline = pipeline.map(abs).rebalance()
    plan = replace(generate_plan(360), acts=(JobFault(500_000, "cancel", (2,)),), submitted=True)
    monkeypatch.setattr("simulated_pipelines.spread_over_stages", lambda plan, stages: plan)
    verdict, work = simulate_case(Case(pipeline, [1], True, {}), plan)
    assert verdict.violation is None
    assert work.ending is None, "it has a result"


@pytest.mark.long
@pytest.mark.parametrize("name", STAGE_MUTANTS)
@pytest.mark.workers
def test_simulation_checker_detects_injected_bugs(server, name):
    def is_caught(seed):
        try:
            return simulate_seed(server, seed)[0].violation
        except TypeError:  # a task received another stage's data, so the checker never ran
            return False

    with mutated(name):
        assert any(map(is_caught, range(2, 60, 2)))
