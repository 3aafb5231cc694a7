"""The fair queue decides which job gets the next free slot."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.messages import AttemptId, CheckWork, Functions, StartAttempt, TaskRules
from map_reduce.messages.identifiers import Address
from map_reduce.messages.local_files import LocalInput
from map_reduce.workers.interface import Assignment, JobKey
from map_reduce.workers.pool.fair_queue import TIME_SLICE_S, FairQueue


class Slots:
    """Simulates slots that take tasks from a fair queue, in virtual time."""

    def __init__(self, slots):
        self.now_s = 0.0
        self.queue = FairQueue(lambda: self.now_s)
        self.free = slots
        self.running = []  # (end time, task)
        self.numbers = iter(range(10**6))
        self.begun = []

    def add(self, job, count, priority=1.0):
        for _ in range(count):
            number = next(self.numbers)
            order = StartAttempt(
                attempt=AttemptId(job, "map", number, 0),
                epoch=1,
                master=Address("m", 1),
                functions=Functions(b"", None, b""),
                work=CheckWork(),
                rules=TaskRules(timeout_s=1, priority=priority),
                careful=False,
            )
            self.queue.put(
                Assignment(order, LocalInput(), lambda outcome, path: None, number=number)
            )

    def run(self, until_s, seconds):
        """Run tasks until ``until_s``. ``seconds`` maps each job to its task duration."""
        while self.now_s < until_s:
            while self.free and (task := self.queue.take()) is not None:
                job = task.order.attempt.job_id
                self.begun.append(job)
                self.running.append((self.now_s + seconds[job], task))
                self.free -= 1
            if not self.running:
                return
            self.running.sort(key=lambda each: each[0])
            self.now_s, task = self.running.pop(0)
            self.queue.end(task)
            self.free += 1


def test_a_short_job_does_not_wait_for_a_long_one():
    slots = Slots(2)
    slots.add("long", 100)
    slots.run(10, {"long": 1})
    slots.add("short", 2)
    before = len(slots.begun)
    slots.run(13, {"long": 1, "short": 1})
    assert slots.begun[before:].index("short") <= 2


def test_slots_are_shared_by_priority():
    slots = Slots(6)
    slots.add("one", 500)
    slots.add("two", 500, priority=2.0)
    slots.run(100, {"one": 1, "two": 1})
    counts = Counter(slots.begun)
    assert 1.8 < counts["two"] / counts["one"] < 2.2


def test_jobs_on_one_slot_get_equal_time_not_equal_task_counts():
    slots = Slots(1)
    slots.add("quick", 5000)
    slots.add("slow", 500)
    slots.run(300, {"quick": 0.1, "slow": 2})
    counts = Counter(slots.begun)
    assert 0.8 < counts["quick"] * 0.1 / (counts["slow"] * 2) < 1.25


@pytest.mark.long
def test_late_job_shares_slot_equally_with_earlier_job():
    slots = Slots(1)
    slots.add("early", 1000)
    slots.run(100, {"early": 1})
    slots.add("late", 1000)
    before = len(slots.begun)
    slots.run(150, {"early": 1, "late": 1})
    counts = Counter(slots.begun[before:])
    assert abs(counts["early"] - counts["late"]) <= 2


def test_tasks_of_one_job_run_in_fifo_order():
    slots = Slots(1)
    slots.add("job", 5)
    taken = [slots.queue.take().number for _ in range(5)]
    assert taken == [0, 1, 2, 3, 4]


def test_dropped_tasks_are_not_taken():
    slots = Slots(1)
    slots.add("job", 5)
    slots.queue.drop(lambda task: task.number % 2 == 0)
    assert len(slots.queue) == 2
    assert [slots.queue.take().number for _ in range(2)] == [1, 3]
    assert slots.queue.take() is None


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 4)), max_size=20))
def test_every_task_is_taken_once(story):
    slots = Slots(2)
    for job, count in story:
        slots.add(job, count)
        slots.run(slots.now_s + 1, {"a": 0.5, "b": 1, "c": 3})
    slots.run(1e9, {"a": 0.5, "b": 1, "c": 3})
    assert Counter(slots.begun) == Counter(job for job, count in story for _ in range(count))
    assert not slots.queue._shares, "nothing is remembered of jobs that are done"


def job(name):
    return JobKey(name, b"")


def test_prefetched_task_is_next_in_order_and_not_counted_as_running():
    slots = Slots(1)
    slots.add("a", 3)
    queue = slots.queue
    first = queue.take()
    ahead = queue.reserve_next_task(job("a"))
    assert (first.number, ahead.number) == (0, 1)
    slots.add("b", 1)
    queue.end(first)
    queue.mark_running(ahead)
    assert queue.take().number == 3


def test_tasks_are_prefetched_from_one_job_until_its_time_slice_ends():
    slots = Slots(1)
    slots.add("a", 5)
    slots.add("b", 1)
    queue = slots.queue
    task = queue.take()
    for _ in range(3):
        slots.now_s += 0.4 * TIME_SLICE_S
        ahead = queue.reserve_next_task(job("a"))
        queue.end(task)
        task = ahead or queue.take()
        if ahead:
            queue.mark_running(ahead)
    assert task.job == job("b")
    assert queue.reserve_next_task(job("b")) is None


def test_requeued_task_runs_next_in_its_job():
    slots = Slots(1)
    slots.add("a", 3)
    queue = slots.queue
    first, ahead = queue.take(), queue.reserve_next_task(job("a"))
    queue.put_back(ahead)
    assert len(queue) == 2
    queue.end(first)
    assert [queue.take().number, queue.take().number] == [1, 2]
    assert queue.take() is queue.reserve_next_task(job("a")) is None


def test_slot_usage_is_not_reset_while_job_has_prefetched_task():
    slots = Slots(1)
    slots.add("a", 2)
    queue = slots.queue
    first, ahead = queue.take(), queue.reserve_next_task(job("a"))
    slots.now_s = 10.0
    queue.end(first)
    slots.add("b", 1)
    queue.mark_running(ahead)
    queue.end(ahead)
    slots.add("a", 1)
    slots.add("b", 1)
    assert [queue.take().order.attempt.job_id for _ in range(3)] == ["b", "a", "b"]


def test_job_state_is_removed_when_last_prefetched_task_is_discarded():
    slots = Slots(1)
    slots.add("a", 1)
    ahead = slots.queue.reserve_next_task(job("a"))
    slots.queue.forget(ahead)
    assert len(slots.queue) == 0
    assert slots.queue._shares == {}


def test_slot_switches_jobs_about_once_per_time_slice():
    """Switching jobs is expensive, because it needs a different worker process."""
    slots = Slots(1)
    for job in "abcd":
        slots.add(job, 20)
    changes, last = 0, None
    while (task := slots.queue.take(last)) is not None:
        changes += task.job != last
        last = task.job
        slots.now_s += TIME_SLICE_S / 10
        slots.queue.end(task)
    assert changes <= 4 * 20 / 10 + 4


def test_own_queued_tasks_do_not_count_as_other_jobs_waiting():
    slots = Slots(1)
    slots.add("loop", 2)
    job = slots.queue.take().job
    assert not slots.queue.are_other_jobs_waiting(job)
    slots.add("other", 1)
    assert slots.queue.are_other_jobs_waiting(job)
