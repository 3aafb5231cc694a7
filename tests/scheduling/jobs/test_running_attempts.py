"""The attempts in flight, and the progress that their heartbeats add up to."""

from msgspec.structs import replace
from scheduling_fakes import items, job, member

from map_reduce.messages import AttemptId, Counts, Running
from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.tally import Failures
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.progress import ProgressCounter
from map_reduce.scheduling.jobs.running import OCCUPIED_S, RunningAttempts
from map_reduce.scheduling.jobs.states import JobPhase
from map_reduce.scheduling.jobs.tasks import REST_S_MAX, MapTask, ReduceTask


class Node:
    """One node with two slots."""

    def __init__(self):
        nodes = NodeTable(1)
        nodes.update([NodeSlots(member(1), 2)], 0.0)
        [self.state] = nodes
        self.progress = ProgressCounter(0, 0.0)
        self.running = RunningAttempts(nodes, self.progress)
        self.started = 0

    def start(self, now_s=0.0, task=None):
        self.started += 1
        id_ = AttemptId("job", "map", self.started, 0)
        task = task or MapTask(self.started, size_bytes=100)
        return self.running.start_attempt(id_, task, self.state, 100, now_s)

    def report(self, attempt, records, bytes_in, now_s=0.0, **fields):
        self.running.record_status(attempt, Running(attempt.id, records, bytes_in, **fields), now_s)


def test_first_queued_attempt_inherits_freed_slot_and_starts_its_clock():
    node = Node()
    attempts = [node.start() for _ in range(4)]
    node.running.end(attempts.pop(1), 5.0)
    states = [(each.waits, each.slot, each.since_s) for each in attempts]
    assert states == [(False, 0, 0), (False, 1, 5), (True, 0, 0)]


def test_stale_heartbeat_changes_neither_progress_nor_its_time():
    node = Node()
    attempt = node.start()
    for now_s, records in enumerate([2, 5, 5, 3], 1):
        node.report(attempt, records, 10 * records, now_s)
    node.report(node.start(task=ReduceTask(0, first=0, last=1)), 7, 7)
    assert (attempt.bytes_done, attempt.progressed_s, attempt.heard_s) == (50, 2, 4)
    assert (node.progress.records, node.progress.input_bytes) == (4, 40)
    node.running.end(attempt, 5.0)
    assert (node.progress.records, node.progress.input_bytes) == (0, 0)


def test_record_that_is_being_mapped_is_not_done():
    node = Node()
    node.progress.add(Counts(59, 590))
    node.report(node.start(), 1, 10)
    assert (node.running.count_items(60, Failures()).done, node.progress.input_bytes) == (59, 590)


def test_attempt_behind_other_jobs_starts_with_any_sign_of_work():
    for records, bytes_in, memory_bytes in [(1, 0, 0), (0, 1, 0), (0, 0, 1)]:
        node = Node()
        attempt = node.start()
        node.running.mark_queued_behind_others(attempt, 1.0)
        node.report(attempt, 0, 0, 2.0)
        assert (attempt.behind_others_s, node.state.taken_until_s) == (2, 2 + OCCUPIED_S)
        node.report(attempt, records, bytes_in, 3.0, memory_bytes=memory_bytes)
        assert (attempt.is_queued, attempt.since_s) == (False, 3)


def test_timeouts_start_with_first_attempt_and_fire_only_after_their_limits():
    node = Node()
    first, second = node.start(10.0), node.start(12.0)

    def list_timed_out(*times):
        return [attempt for attempt, _ in node.running.find_timed_out(*times)]

    assert list_timed_out(14.0, 4.0, 4.0) == []
    assert list_timed_out(14.5, 9.0, 4.0) == [first]
    assert list_timed_out(14.5, 4.0, 9.0) == [first, second]
    assert (node.state.silent_since_s, node.state.rest_until_s) == (10, 14.5 + REST_S_MAX)


def test_items_of_backups_and_partial_outputs_are_not_counted_twice():
    node = Node()
    plain, calling = node.start(), node.start()
    node.report(plain, 5, 50, failures=Failures(count=1))
    node.report(node.start(task=plain.task), 3, 30, failures=Failures(count=1))
    for first in (2, 4):
        node.running.advance_to_next_task(calling, calling.task.divide(first, 20), Counts(2, 20))
        node.progress.add(Counts(2, 20))
    calling.piece_skips = 2
    calls = CallStatus(Allowance(), finished=9, failures=Failures(count=5))
    node.report(calling, 6, 60, calls=calls, failures=Failures(count=3))
    assert (calling.counts, calling.size_bytes) == (Counts(1, 10), 60)
    progress = node.running.count_items(99, Failures(count=2))
    assert (progress.done, progress.total, progress.failures.count) == (4 + 9, 99, 1 + 5)


def test_shown_bytes_follow_records_of_slow_stage_and_never_exceed_known_total():
    ledger = Ledger()
    ledger.create_map_tasks(replace(job(items(0)), partitions=1))
    for total, records_total, expected in [
        (0, 0, 70),
        (50, 0, 50),
        (100, 0, 70),
        (100, 10, 30),
        (100, 2, 100),
    ]:
        counter = ProgressCounter(total, 1.0, records_total)
        counter.add(Counts(3, 70))
        shown = counter.show(JobPhase.WAITING, ledger, 5.0)
        assert (shown.records, shown.input_bytes_done, shown.elapsed_s) == (3, expected, 4)
        counter.subtract(Counts(3, 70))
        assert counter.show(JobPhase.WAITING, ledger, 4.0) == shown
