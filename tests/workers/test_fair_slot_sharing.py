"""A job gets its fair share of a node's slots, even if other jobs have long tasks."""

import itertools
import math
from collections import Counter

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from waiting import eventually, hang
from worker_orders import order, result_of, start

from map_reduce.messages.local_files import LocalInput
from map_reduce.workers.interface import Assignment
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.fair_shares import GPU_TURN_S, TURN_S

TICK_S = 0.125


def endless(index, item):
    hang()


ORDER = order(endless, [0])


class Node:
    """Simulates a node in virtual time.

    When a task finishes, its job's next task arrives one tick later. A preempted task stops at the
    next tick.
    """

    def __init__(self, slots=4, gpus=0, has_memory=True):
        self.now_s, self.slots, self.has_memory = 0.0, slots, has_memory
        self.queue = FairQueue(lambda: self.now_s, gpus, slots, extra_slots_max=slots + 1)
        self.ends_s, self.arriving, self.task_s = {}, [], {}
        self.preemptions, self.slot_s, self.changes = Counter(), Counter(), 0
        self.numbers = itertools.count()

    def add(self, job, task_s=math.inf, tasks=None, is_divisible=True, **options):
        work = msgspec.structs.replace(ORDER.work, patience_s=1.0 if is_divisible else math.inf)
        attempt = msgspec.structs.replace(ORDER.attempt, job_id=job)
        rules = msgspec.structs.replace(ORDER.rules, **options)
        wanted = msgspec.structs.replace(ORDER, attempt=attempt, work=work, rules=rules)
        self.task_s[job] = task_s
        self.arriving += [wanted] * (tasks or self.slots + 1)

    def remove(self, job):
        self.arriving = [wanted for wanted in self.arriving if wanted.attempt.job_id != job]
        self.queue.drop(lambda task: task.job.job_id == job)
        for task in [task for task in self.ends_s if task.job.job_id == job]:
            del self.ends_s[task]
            self.queue.end(task)
        self.queue.end_job(job)
        self._start(None)

    def run(self, seconds):
        """Advance the clock, and return the number of running tasks for each job."""
        for _ in range(round(seconds / TICK_S)):
            self._tick()
        return Counter(task.job.job_id for task in self.ends_s)

    def _tick(self):
        arrived, self.arriving = self.arriving, []
        for wanted in arrived:
            self.queue.put(Assignment(wanted, LocalInput(), print, number=next(self.numbers)))
        for task, end_s in [*self.ends_s.items()]:
            if end_s <= self.now_s or task.is_preempted:
                del self.ends_s[task]
                self.queue.end(task)
                self.arriving.append(task.order)
                if (following := self._start(task.job)) is not None:
                    self.changes += following.job != task.job
        changed = self.queue.rebalance()
        self.preemptions.update(task.job.job_id for task in changed if task.is_preempted)
        while self._start(None):
            pass
        self.now_s += TICK_S
        for task in self.ends_s:
            self.slot_s[task.job.job_id] += TICK_S

    def _start(self, last):
        task = self.queue.take(last, lambda task: self.has_memory)
        if task is not None:
            self.ends_s[task] = self.now_s + self.task_s[task.job.job_id]
        return task


def busy_node(slots=4, gpus=0, has_memory=True, **long_job):
    node = Node(slots, gpus, has_memory)
    node.add("long", **long_job)
    node.run(10)
    return node


@pytest.mark.parametrize("has_memory", [True, False])
@pytest.mark.parametrize("task_s", [0.25, math.inf])
@pytest.mark.parametrize(
    ("priority", "shares"),
    [(1, {"long": 2, "new": 2}), (3, {"long": 1, "new": 3}), (100, {"new": 4})],
)
def test_new_job_gets_its_fair_share_within_two_seconds(priority, shares, task_s, has_memory):
    node = busy_node(has_memory=has_memory)
    node.add("new", task_s, priority=priority)
    node.run(2)
    node.slot_s.clear()
    node.run(20)
    assert node.slot_s["long"] == 20 * shares.get("long", 0)
    # Allow for the gaps between the new job's tasks.
    assert node.slot_s["new"] >= 0.8 * 20 * shares["new"]
    assert node.preemptions == {"long": shares["new"]}


def test_small_job_runs_in_extra_slot_without_preemption():
    node = busy_node()
    node.add("small", tasks=1, priority=0.01)
    assert node.run(0.5) == {"long": 4, "small": 1}
    node.remove("small")
    assert node.run(10) == {"long": 4}
    assert not node.preemptions


def test_stream_of_high_priority_tasks_does_not_starve_new_job():
    node = busy_node(slots=1, task_s=0.25, priority=1000)
    node.add("new", tasks=1)
    assert node.run(1) == {"new": 1}


def test_job_is_not_penalized_for_time_when_it_ran_alone():
    node = busy_node(slots=1, has_memory=False, tasks=1)
    node.run(100)
    node.add("new", tasks=1)
    node.run(2)
    node.remove("long")
    node.remove("new")
    node.run(1)
    node.add("third")
    node.run(2)
    node.add("long")
    assert node.run(2) == {"third": 1}
    node.slot_s.clear()
    node.run(2 * TURN_S)
    assert node.slot_s["long"]


@pytest.mark.long
def test_new_job_gets_equal_share_even_if_another_job_uses_few_slots():
    node = busy_node(slots=2, has_memory=False)
    node.add("one task", tasks=1, priority=100)
    node.run(200)
    node.add("new")
    node.run(2)
    node.slot_s.clear()
    node.run(100)
    assert node.slot_s["long"] == pytest.approx(node.slot_s["new"], rel=0.3)


@pytest.mark.slow
@pytest.mark.parametrize(("slots", "gpus"), [(1, 0), (2, 0), (2, 1)])
@pytest.mark.parametrize(("priority", "share_min"), [(1, 0.15), (100, 0.6)])
def test_a_stream_of_small_jobs_does_not_starve_a_long_one(priority, share_min, slots, gpus):
    node = busy_node(slots, gpus, has_memory=False, priority=priority, gpus_per_worker=gpus)
    small, seconds = [], 4 * GPU_TURN_S if gpus else 100
    for number in range(round(seconds / TICK_S)):
        for job in [job for job in small if node.slot_s[job] >= 0.75]:
            small.remove(job)
            node.remove(job)
        if len(small) < 4:
            small.append(str(number))
            node.add(small[-1], tasks=1, gpus_per_worker=gpus)
        node.run(TICK_S)
    assert node.slot_s["long"] > share_min * seconds * (gpus or slots)
    assert len(node.slot_s) > 5


@pytest.mark.long
def test_low_priority_job_gets_shorter_gpu_time_slice():
    node = busy_node(gpus=1, priority=2, gpus_per_worker=1)
    node.add("new", gpus_per_worker=1)
    node.run(GPU_TURN_S)
    assert node.slot_s["new"] == pytest.approx(GPU_TURN_S / 2, abs=5)


def test_job_keeps_gpu_between_stages_and_releases_it_when_finished():
    node = busy_node(gpus=1, gpus_per_worker=1)
    node.add("new", task_s=2, tasks=1, gpus_per_worker=1)
    while not node.arriving or not node.slot_s["new"] >= 2:
        node.run(TICK_S)
    node.arriving.clear()
    assert node.run(3) == {}
    node.remove("new")
    assert node.run(0.5) == {"long": 1}


def test_gpu_job_keeps_its_time_slice_when_cpu_job_runs():
    node = busy_node(slots=1, gpus=1, has_memory=False, gpus_per_worker=1)
    node.add("new", gpus_per_worker=1)
    node.run(20)
    node.slot_s.clear()
    for _ in range(5):
        node.add("small", tasks=1)
        assert node.run(2) == {"small": 1}
        node.remove("small")
        assert node.run(20) == {"new": 1}
    assert not node.slot_s["long"]


def test_preempted_task_resumes_when_competing_job_is_removed():
    node = busy_node(slots=1, has_memory=False)
    node.add("new", tasks=1)
    [task] = node.ends_s
    while not task.is_preempted:
        node.run(TICK_S)
    node.remove("new")
    assert node.queue.rebalance() == [task]
    assert not task.is_preempted


def test_rebalancing_continues_until_preempted_task_resumes():
    node = Node(slots=1)
    node.add("long", tasks=1)
    node.run(10)
    [task] = node.ends_s
    node.add("new", tasks=1)
    while not task.is_preempted:
        node.run(TICK_S)
    [other] = node.ends_s.keys() - {task}
    # The slot stays reserved briefly for the job's next task, which never arrives.
    node.queue.end(other)
    while node.queue.is_contested:
        node.queue.rebalance()
        node.now_s += TICK_S
    assert not task.is_preempted


def test_job_gets_no_more_slots_than_it_can_use():
    node = busy_node()
    node.add("one task", tasks=1, priority=100)
    node.add("one worker", workers_per_node=1, priority=100)
    assert node.run(2) == {"long": 2, "one task": 1, "one worker": 1}


def test_new_job_uses_extra_slots_if_running_tasks_cannot_be_divided():
    node = busy_node(task_s=60, is_divisible=False)
    node.add("new", 0.25)
    assert node.run(30) == {"long": 4, "new": 2}
    assert node.run(30) == {"long": 2, "new": 2}
    assert not node.preemptions


def test_last_extra_slot_is_reserved_for_job_that_has_no_slot():
    node = busy_node(is_divisible=False)
    node.add("urgent", priority=100, is_divisible=False)
    assert node.run(2) == {"long": 4, "urgent": 4}
    node.add("third")
    node.add("fourth")
    assert node.run(1) == {"long": 4, "urgent": 4, "third": 1}


@pytest.mark.parametrize("task_s", [0.25, math.inf])
@pytest.mark.parametrize(("wanted", "shares"), [(1, {"long": 1, "new": 1}), (2, {"new": 1})])
def test_new_job_gets_gpus_held_by_other_jobs(wanted, shares, task_s):
    node = busy_node(gpus=2, task_s=task_s, gpus_per_worker=1)
    node.add("new", gpus_per_worker=wanted)
    assert node.run(2) == shares


def test_gpus_reserved_for_removed_job_are_reused():
    node = Node(gpus=2)
    node.add("stays", tasks=1, gpus_per_worker=1, is_divisible=False)
    node.add("short", 0.25, gpus_per_worker=1)
    node.run(10)
    node.add("large", gpus_per_worker=2)
    assert node.run(2) == {"stays": 1}
    node.remove("large")
    assert node.run(0.5) == {"stays": 1, "short": 1}


@pytest.mark.long
@pytest.mark.parametrize(("task_s", "tasks"), [(0.25, 2), (math.inf, 2), (math.inf, 1)])
def test_gpu_switches_between_jobs_rarely(task_s, tasks):
    node = busy_node(gpus=1, task_s=task_s, tasks=tasks, gpus_per_worker=1)
    node.add("on processors")
    node.add("new", task_s, tasks, gpus_per_worker=1)
    node.run(4 * GPU_TURN_S)
    assert 2 <= node.changes <= 6
    assert node.slot_s["new"] == pytest.approx(node.slot_s["long"], abs=1.1 * GPU_TURN_S)


@pytest.mark.slow
@pytest.mark.parametrize("task_s", [0.25, math.inf])
@pytest.mark.parametrize("slots", [1, 2])
@pytest.mark.parametrize("priorities", [(1, 1, 1, 1, 1), (1, 2, 4), (1, 20)])
def test_more_jobs_than_slots_are_time_sliced_by_priority(priorities, slots, task_s):
    node = Node(slots, has_memory=False)
    for job, priority in enumerate(priorities):
        node.add(str(job), task_s, tasks=2 * slots, priority=priority)
    node.run(600)
    for job, priority in enumerate(priorities):
        share = node.slot_s[str(job)] / (600 * slots)
        assert share == pytest.approx(priority / sum(priorities), rel=0.25)
    assert node.preemptions.total() <= slots * 600 / TURN_S


JOBS = st.fixed_dictionaries(
    {
        "task_s": st.sampled_from([0.125, 3.0, math.inf]),
        "priority": st.sampled_from([0.1, 1, 1, 100]),
        "gpus_per_worker": st.sampled_from([0, 0, 1, 2]),
        "workers_per_node": st.integers(0, 2),
    }
)


@pytest.mark.long
@given(st.integers(1, 4), st.booleans(), st.lists(JOBS, min_size=1, max_size=8))
def test_every_new_job_starts_promptly_and_no_limit_is_exceeded(slots, has_memory, jobs):
    node = Node(slots, gpus=2, has_memory=has_memory)
    for name, job in enumerate(jobs):
        node.add(str(name), **job)
        for tick in range(round(4 / TICK_S)):
            running = node.run(TICK_S)
            assert node.slot_s[str(name)] or tick * TICK_S < 2
            assert running.total() <= (2 * slots + 1 if has_memory else slots)
            assert sum(task.job.gpus for task in node.ends_s) <= 2
            for task in node.ends_s:
                assert running[task.job.job_id] <= (task.job.workers_max or math.inf)


@pytest.mark.long
def test_small_job_finishes_while_endless_tasks_occupy_all_slots(pool):
    for task in range(pool.slots):
        start(pool, order(endless, [0], job_id="long", task=task))
    small = start(pool, order(lambda index, item: [(item, 1)], ["a"], job_id="small"))
    assert result_of(small.outcome()) == {"a": [1]}
    eventually(lambda: [each.attempt.job_id for each in pool.running()] == ["long"] * pool.slots)


@pytest.mark.parametrize("slots", [2, 4])
def test_loops_of_a_gpu_group_run_together_on_one_gpu(slots):
    node = Node(slots, gpus=1)
    for job in ("first", "second"):
        node.add(job, 0.25, gpus_per_worker=1, gpu_group="group")
    assert node.run(10) == {"first": 1, "second": 1}


def test_gpu_group_takes_turns_with_another_job():
    node = Node(gpus=1)
    node.add("other", 0.5, gpus_per_worker=1)
    for job in ("first", "second"):
        node.add(job, 0.5, gpus_per_worker=1, gpu_group="group")
    running = {frozenset(node.run(1)) for _ in range(round(4 * GPU_TURN_S))}
    assert {frozenset({"other"}), frozenset({"first", "second"})} <= running
    assert all(jobs == {"other"} for jobs in running if "other" in jobs)
