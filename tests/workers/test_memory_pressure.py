"""How a node's queue limits a job whose workers were killed for lack of memory."""

from itertools import count

import pytest

from map_reduce.messages import AttemptId, Functions, MapWork, StartAttempt, TaskRules
from map_reduce.messages.identifiers import Address
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.work import Cause, Failed, Failure
from map_reduce.workers.interface import Assignment
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.kills import charge_kill
from map_reduce.workers.pool.memory_pressure import (
    HOLD_S_MIN,
    Kill,
    count_records_that_fit,
    is_crowded,
)

SLOTS = 8
_numbers = count()


def make_task(job="job", *, is_traced=False):
    order = StartAttempt(
        attempt=AttemptId(job, "map", next(_numbers), 0),
        epoch=1,
        master=Address("master", 1),
        functions=Functions(b"", None, b""),
        work=MapWork(InlineItems(b"", 1, 0, False), 1),
        rules=TaskRules(),
        careful=is_traced,
    )
    return Assignment(order, LocalInput(), lambda outcome, output: None)


class BusyNode:
    """A queue in virtual time, with one job that fills all slots."""

    def __init__(self):
        self.now_s = 0.0
        self.queue = FairQueue(lambda: self.now_s, slots=SLOTS)
        self.running = []
        for _ in range(100):
            self.queue.put(make_task())
        self.fill()

    def fill(self):
        self.running += iter(self.queue.take, None)
        return len(self.running)

    def kill(self, times=1, *, by_guard=True, was_crowded=True):
        for _ in range(times):
            self.queue.record_kill(
                self.running[-1], by_guard=by_guard, was_crowded=was_crowded, is_severe=True
            )
            self.finish()

    def finish(self):
        self.queue.end(self.running.pop())
        self.fill()


@pytest.fixture
def node():
    return BusyNode()


def test_limit_falls_with_each_kill_and_rises_over_time(node):
    node.kill(6)
    limits = []
    for _ in range(4):
        limits.append(node.fill())
        node.now_s += HOLD_S_MIN
    assert limits == [2, 3, 6, SLOTS]


def test_limit_is_held_longer_for_long_tasks(node):
    node.now_s += 600
    node.kill()
    node.now_s += 600
    assert node.fill() == SLOTS - 1


def test_only_repeated_sigkill_lowers_limit(node):
    node.kill(by_guard=False)
    assert node.fill() == SLOTS
    node.kill(by_guard=False)
    assert node.fill() == SLOTS - 1


def test_kills_beside_small_workers_keep_limit(node):
    node.kill(3, was_crowded=False)
    assert node.fill() == SLOTS


def test_limit_does_not_apply_to_other_jobs(node):
    node.kill(6)
    node.queue.put(make_task("other"))
    assert node.fill() == 3


def test_traced_retry_runs_alone_in_new_worker(node):
    node.kill()
    retry = make_task(is_traced=True)
    node.queue.put(retry)
    for _ in range(SLOTS - 1):
        assert retry not in node.running
        node.finish()
    assert node.running == [retry]
    assert node.queue.needs_new_worker(retry)
    node.finish()
    assert node.fill() == SLOTS - 1


def test_limit_never_falls_to_zero(node):
    node.kill(SLOTS + 1)
    assert node.fill() == 1


def test_traced_retry_never_holds_back_another_job(node):
    node.kill()
    for _ in range(100):
        node.queue.put(make_task("other"))
    node.fill()
    node.running.reverse()
    node.kill()
    node.queue.put(make_task(is_traced=True))
    for _ in range(SLOTS):
        node.finish()
        assert len(node.running) == SLOTS


class SharedNode:
    """A node of 800 MiB in virtual time, on which one task of a job is killed repeatedly."""

    def __init__(self):
        self.now_s = 0.0
        self.queue = FairQueue(lambda: self.now_s, slots=SLOTS)

    def kill(self, killed_mb, siblings_mb=(), rivals_mb=(), *, is_traced=False, job="job"):
        task = make_task(job, is_traced=is_traced)
        self.queue.mark_running(task)
        rivals = {"other" if job == "job" else "job": [size << 20 for size in rivals_mb]}
        siblings = [size << 20 for size in siblings_mb]
        kill = Kill(killed_mb << 20, siblings, rivals, 800 << 20, is_certain=True)
        failed = charge_kill(self.queue, task, Failed(Failure("", "killed"), True), kill)
        self.queue.end(task)
        return failed

    def measure_wait_s(self, job="job"):
        """Queue a traced retry, and return the time until it starts."""
        began_s = self.now_s
        self.queue.put(make_task(job, is_traced=True))
        while (retry := self.queue.take()) is None:
            self.now_s += 1
        self.queue.end(retry)
        return self.now_s - began_s


@pytest.mark.parametrize(
    ("killed_mb", "siblings_mb", "rivals_mb", "cause"),
    [
        (200, [200, 200], [], Cause.MEMORY_PRESSURE),
        (200, [200], [200], Cause.MEMORY_PRESSURE),
        (600, [100], [], Cause.CROWDED),
        (350, [], [350], Cause.CROWDED),
        (150, [], [70] * 8, Cause.CROWDED),
        (0, [], [400], Cause.CROWDED),
        (300, [], [90] * 4, Cause.TASK),
        (707, [], [90], Cause.TASK),
        (0, [], [90], Cause.TASK),
    ],
)
def test_kill_is_charged_by_sizes_of_workers(killed_mb, siblings_mb, rivals_mb, cause):
    assert SharedNode().kill(killed_mb, siblings_mb, rivals_mb).cause is cause


def test_oversized_call_counts_once_it_has_waited_for_small_sibling():
    node = SharedNode()
    node.kill(707, [90])
    assert node.kill(707, [90], is_traced=True).cause is Cause.TASK


def test_oversized_call_waits_once_for_smaller_job_and_names_it():
    node = SharedNode()
    node.kill(300, rivals_mb=[90] * 4)
    assert node.measure_wait_s() == HOLD_S_MIN
    failed = node.kill(300, rivals_mb=[90] * 4, is_traced=True)
    assert node.measure_wait_s() == 0
    assert "other jobs held 360 MiB" in failed.failure.message
    assert not node.queue.list_idle_rivals(make_task().job)


def test_wait_for_competing_job_doubles_and_ends_with_that_job():
    node = SharedNode()
    for factor in (1, 2, 4):
        node.kill(350, rivals_mb=[350], is_traced=True)
        assert node.measure_wait_s() == factor * HOLD_S_MIN
    node.kill(350, rivals_mb=[350], is_traced=True)
    assert node.queue.list_idle_rivals(make_task().job) == {"other"}
    node.queue.end_job("other")
    assert node.measure_wait_s() == 0


def test_jobs_that_kill_each_other_compete_and_only_one_waits():
    node = SharedNode()
    node.kill(550, rivals_mb=[150])
    assert node.kill(550, rivals_mb=[150], job="other").cause is Cause.CROWDED
    assert node.measure_wait_s("job") == 0
    assert node.measure_wait_s("other") == HOLD_S_MIN


def test_job_that_waits_for_memory_takes_no_slots_from_its_rival():
    node = SharedNode()
    node.kill(350, rivals_mb=[350])
    for _ in range(SLOTS):
        node.queue.put(make_task(is_traced=True))
        node.queue.put(make_task("other"))
    running = [*iter(node.queue.take, None)]
    for _ in range(5):
        node.now_s += 1
        assert not node.queue.rebalance()
    assert len(running) == SLOTS
    assert not node.queue.are_other_jobs_waiting(running[0].job)


def test_traced_retry_stops_waiting_for_blocked_tasks(node):
    node.kill()
    retry = make_task(is_traced=True)
    node.queue.put(retry)
    assert node.queue.is_contested
    node.now_s += HOLD_S_MIN
    assert node.queue.take() is retry


@pytest.mark.parametrize(
    ("killed_mb", "others_mb", "expected"),
    [
        (500, [], False),
        (200, [200], True),
        (8000, [100], False),
        (500, [20] * 7, False),
        (50, [40] * 31, True),
        (0, [200], True),
        (0, [20] * 31, False),
    ],
)
def test_worker_is_crowded_only_if_others_hold_memory(killed_mb, others_mb, expected):
    assert is_crowded(killed_mb << 20, [size << 20 for size in others_mb]) is expected


@pytest.mark.parametrize(
    ("samples_mb", "expected"), [([100, 300, 500], 75), ([200, 200, 500], 0), ([], 0)]
)
def test_task_is_shortened_only_after_gradual_growth(samples_mb, expected):
    task = make_task(is_traced=True)
    task.records = 100
    task.memory_samples = [size << 20 for size in samples_mb]
    assert count_records_that_fit(task) == expected
