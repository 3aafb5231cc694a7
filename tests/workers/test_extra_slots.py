"""A job that long tasks keep from its share runs beside them."""

import threading
from collections import Counter

import msgspec
import pytest
from worker_orders import order, result_of, start, wait_for

from map_reduce.messages.local_files import LocalInput
from map_reduce.workers.interface import Assignment
from map_reduce.workers.pool.fair_queue import LONG_TASK_S, NEW_JOB_WAIT_S, FairQueue


def endless(index, item):
    threading.Event().wait()


class Node:
    """Four slots, which the job "long" has, in virtual time."""

    def __init__(self, **limits):
        self.now_s, self.running = 0.0, []
        self.queue = FairQueue(lambda: self.now_s, gpus=4, slots=4, extra_slots_max=5)
        self.add("long", **limits)
        self.fill()

    def add(self, job, **fields):
        wanted = msgspec.structs.replace(order(endless, [0], job_id=job), **fields)
        for _ in range(10):
            self.queue.put(Assignment(wanted, LocalInput(), lambda outcome, output: None))

    def fill(self, after_s=0.0, **arguments):
        self.now_s += after_s
        while (task := self.queue.take(**arguments)) is not None:
            self.running.append(task)
        return Counter(task.job.job_id for task in self.running)


@pytest.mark.parametrize(("priority", "share"), [(0.01, 1), (1, 2), (100, 4)])
def test_a_new_job_gets_its_share_once_the_others_tasks_are_long(priority, share):
    node = Node()
    node.add("new", priority=priority)
    assert node.fill(NEW_JOB_WAIT_S) == {"long": 4}
    assert node.fill(LONG_TASK_S) == {"long": 4, "new": share}


def test_extra_slots_close_when_the_long_tasks_end():
    node = Node()
    node.add("new")
    node.fill(LONG_TASK_S)
    for _ in range(4):
        node.queue.end(node.running.pop(0))
        running = node.fill()
    assert running == {"long": 2, "new": 2}


def test_extra_slots_are_limited_and_the_last_is_for_a_job_without_any():
    node = Node()
    node.add("urgent", priority=100)
    node.fill(LONG_TASK_S)
    node.add("third")
    node.add("fourth")
    assert node.fill(LONG_TASK_S) == {"long": 4, "urgent": 4, "third": 1}


def test_memory_workers_and_gpus_limit_extra_slots():
    node = Node(gpus_per_worker=1)
    node.add("on a gpu", gpus_per_worker=1)
    node.add("one worker", workers_per_node=1, priority=100)
    assert node.fill(LONG_TASK_S, fits=lambda task: False) == {"long": 4}
    assert node.fill() == {"long": 4, "one worker": 1}


@pytest.mark.long
def test_a_small_job_ends_while_endless_tasks_have_all_slots(pool):
    for task in range(pool.slots):
        start(pool, order(endless, [0], job_id="long", task=task))
    small = start(pool, order(lambda index, item: [(item, 1)], ["a"], job_id="small"))
    assert result_of(small.outcome()) == {"a": [1]}
    wait_for(lambda: [each.attempt.job_id for each in pool.running()] == ["long"] * pool.slots)
