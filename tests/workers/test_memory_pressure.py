"""How a node's queue limits a job whose workers were killed for lack of memory."""

from itertools import count

import pytest

from map_reduce.messages import AttemptId, Functions, MapWork, StartAttempt, TaskRules
from map_reduce.messages.identifiers import Address
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import InlineItems
from map_reduce.workers.interface import Assignment
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.memory_pressure import HOLD_S_MIN, count_records_that_fit, is_crowded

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


def test_traced_retry_holds_back_jobs_that_crowded_it(node):
    node.kill()
    for _ in range(100):
        node.queue.put(make_task("other"))
    node.fill()
    node.running.reverse()
    node.kill()
    retry = make_task(is_traced=True)
    node.queue.put(retry)
    for _ in range(SLOTS):
        node.finish()
    assert node.running == [retry]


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
