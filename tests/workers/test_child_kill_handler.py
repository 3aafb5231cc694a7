"""How a node responds when a worker's child process is killed."""

import threading
from unittest.mock import Mock

import pytest
from simulated_workers import FAILED, make_assignment

from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.work import Cause, ChildKilled, SecondTryEnded, SecondTryReply
from map_reduce.workers.frames import Report
from map_reduce.workers.pool import child_kills, kills
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.memory_pressure import SMALL_WORKER_BYTES

REPORT = Report(0, 0, 0, "")


@pytest.fixture(autouse=True)
def fake_machine(monkeypatch):
    monkeypatch.setattr(child_kills, "time", Mock(monotonic=lambda: 0.0))
    sizes = {1: 0, 2: SMALL_WORKER_BYTES, 3: SMALL_WORKER_BYTES + 1}
    monkeypatch.setattr(child_kills, "read_descendants_memory", sizes.get)
    monkeypatch.setattr(kills, "read_process_tree_memory", lambda pid: 1 << 30)
    monkeypatch.setattr(kills, "memory_bytes", lambda: 2 << 30)


class Scene:
    """Three running tasks of a job, and a handler for the first one."""

    def __init__(self, is_certain, sibling_pid=3, **changes):
        self.queue = FairQueue(lambda: 0.0)
        self.tasks = [make_assignment(**changes) for _ in range(3)]
        for task in self.tasks:
            self.queue.mark_running(task)
        self.sent = []
        worker = Mock(pid=1, claim_oom_kill=lambda: is_certain, send=self.sent.append)
        self.idle = Mock(list_other_pids=lambda _: {"job": [sibling_pid], "other": [3]})
        self.handler = child_kills.ChildKillHandler(
            self.tasks[0], worker, self.queue, self.idle, threading.Lock()
        )


def test_request_without_evidence_is_rejected():
    for was_large, sibling_pid in [(False, 3), (True, 2)]:
        scene = Scene(False, sibling_pid)
        scene.handler.handle(ChildKilled(was_large, 7))
        scene.handler.handle(ChildKilled(was_large))
        assert scene.sent == [SecondTryReply(7, is_granted=False)]
        assert not scene.handler.poll(REPORT)
        assert not any(task.makes_room for task in scene.tasks)
        assert scene.handler.explain(FAILED) is FAILED


def test_second_try_runs_alone_and_lowers_limit_if_it_fits():
    for is_certain, was_killed, limit in [(True, False, 2), (False, False, 2), (True, True, 9)]:
        scene = Scene(is_certain)
        handler, queue = scene.handler, scene.queue
        handler.handle(ChildKilled(True, 7))
        assert all(task.makes_room for task in scene.tasks)
        assert scene.idle.retire_assigned.called == is_certain
        for _ in range(8):
            queue.put(make_assignment())
        for task in scene.tasks[1:]:
            assert handler.poll(REPORT)
            queue.end(task)
        assert not handler.poll(Report(0, 0, 0, "", calls=CallStatus(Allowance(), in_flight=1)))
        assert (scene.sent, queue.take()) == ([], None)
        assert [handler.poll(REPORT), handler.poll(REPORT)] == [True, False]
        assert scene.sent == [SecondTryReply(7, is_granted=True)]
        handler.handle(SecondTryEnded(was_killed))
        assert 1 + len([*iter(queue.take, None)]) == limit


def test_fatal_kill_is_excused_only_if_certain_or_traced():
    for is_certain, careful, stopped, cause in [
        (True, False, False, Cause.MEMORY_PRESSURE),
        (False, True, False, Cause.MEMORY_PRESSURE),
        (False, False, False, Cause.TASK),
        (True, False, True, Cause.TASK),
    ]:
        scene = Scene(is_certain, careful=careful)
        scene.handler.handle(ChildKilled(True))
        scene.tasks[0].stopped = stopped
        assert scene.handler.explain(FAILED).cause is cause
        assert scene.queue.is_short_of_memory(scene.tasks[0].job) != stopped
        assert scene.idle.retire_assigned.called == (is_certain and not stopped)
