"""The scheduler's ledger commits, and how a new master resumes from them."""

import math

import pytest
from msgspec.structs import replace
from scheduling_fakes import FakeCluster, FakeNode, items, job, member, raised, scheduler_of

from map_reduce.messages import (
    AttemptEnded,
    AttemptId,
    BadRecord,
    MapWork,
    ReduceWork,
    Tally,
    TaskRules,
)
from map_reduce.scheduling.jobs.commits import BATCH_RESULTS_MAX, GATHER_S
from map_reduce.scheduling.jobs.events import Cancel, Committed

A, B, C = member(1), member(2), member(3)


def of_items(count, *members, slots=2, **settings):
    cluster = FakeCluster(scheduler_of(job(*map(items, range(count))), **settings))
    cluster.join(*members, slots=slots)
    return cluster


def slow_ledger(*args, **settings):
    """Return a cluster whose ledger writes stay pending until the test calls ``write``."""
    cluster = of_items(*args, **settings)
    cluster.writes_at_once = False
    return cluster


def starts_of(cluster, kind):
    return [start for start in cluster.all_starts if isinstance(start.work, kind)]


def run_all(cluster):
    """Finish all started attempts successfully."""
    cluster.take_all()
    for at, attempt in cluster.running():
        cluster.feed(cluster.end(at, attempt))


def test_single_task_job_is_not_done_until_ledger_is_written():
    cluster = slow_ledger(1, A)
    run_all(cluster)
    assert cluster.ending is None
    assert cluster.scheduler.progress(0.0).phase == "map", "to others it still runs"
    (batch,) = cluster.batches
    assert batch.shards == ()
    cluster.write()
    assert cluster.ending == batch.ending
    assert cluster.scheduler.progress(0.0).phase == "done"


def test_only_reduce_tasks_wait_for_ledger_write():
    cluster = slow_ledger(12, A)
    while cluster.scheduler.ledger.maps_missing:
        run_all(cluster)
    assert len(starts_of(cluster, MapWork)) == 12
    run_all(cluster)
    assert starts_of(cluster, ReduceWork) == []
    (batch,) = cluster.batches
    assert set(batch.map_tasks) == set(range(12))
    assert batch.cuts == cluster.scheduler.ledger.cuts
    cluster.write()
    # Each slot gets a reduce task, and more can be queued.
    assert len(starts_of(cluster, ReduceWork)) >= 2


def test_failure_is_announced_only_after_ledger_write():
    cluster = slow_ledger(3, A)
    cluster.take_all()
    cluster.end_one("map", 1, raised())
    assert cluster.ending is None
    assert len(cluster.stops) == 1
    cluster.write()
    assert cluster.ending.failure


def test_events_after_job_outcome_is_decided_are_ignored():
    cluster = slow_ledger(2, A)
    cluster.take_all()
    (at, attempt), _ = cluster.running()
    late = cluster.end(at, attempt)
    cluster.feed(Cancel("enough"))
    assert cluster.feed(late) == ()
    assert cluster.feed(Cancel("more than enough")) == ()
    cluster.write()
    assert cluster.ending.failure.message == "enough"
    assert cluster.feed(Committed(1)) == ()


def test_task_results_are_batched_before_commit():
    cluster = of_items(40, A, slots=4)
    run_all(cluster)
    assert cluster.all_batches == []
    cluster.tick(GATHER_S)
    assert [batch.map_tasks for batch in cluster.all_batches] == [(0, 1, 2, 3, 4)]
    run_all(cluster)
    assert len(cluster.all_batches) == 1


def test_full_batch_is_committed_immediately():
    cluster = of_items(BATCH_RESULTS_MAX + 10, A, slots=BATCH_RESULTS_MAX)
    run_all(cluster)
    assert len(cluster.all_batches) == 1
    assert len(cluster.all_batches[0].map_tasks) == BATCH_RESULTS_MAX


def test_only_one_commit_is_in_flight_at_a_time():
    cluster = slow_ledger(40, A, slots=4)
    run_all(cluster)
    cluster.tick(GATHER_S)
    run_all(cluster)
    cluster.tick(GATHER_S)
    assert len(cluster.all_batches) == 1
    cluster.write()
    assert len(cluster.all_batches) == 2


def test_duplicate_or_unknown_commit_acknowledgement_is_ignored():
    cluster = of_items(12, A)
    while cluster.scheduler.ledger.maps_missing:
        run_all(cluster)
    assert cluster.feed(Committed(1)) == ()
    assert cluster.feed(Committed(99)) == ()
    cluster.settle()
    cluster.check_result()


def test_recomputed_map_output_is_committed_before_reduce_resumes():
    cluster = of_items(6, A, B)
    cluster.settle("reduce")
    cluster.writes_at_once = False
    cluster.crash(B)
    count = len(starts_of(cluster, ReduceWork))
    while cluster.scheduler.ledger.maps_missing:
        run_all(cluster)
    run_all(cluster)
    assert len(starts_of(cluster, ReduceWork)) == count
    cluster.write()
    assert len(starts_of(cluster, ReduceWork)) > count


def test_stalled_ledger_write_does_not_fail_job():
    cluster = slow_ledger(3, A)
    while cluster.scheduler.ledger.maps_missing:
        run_all(cluster)
    cluster.wait(200, heartbeats=True)
    assert cluster.ending is None
    cluster.write()
    cluster.writes_at_once = True
    cluster.settle()
    cluster.check_result()


def test_committed_tasks_are_not_rerun_after_takeover():
    cluster = of_items(12, A, B)
    cluster.settle("reduce")
    maps = len(starts_of(cluster, MapWork))
    for _ in range(3):
        cluster.take_over()
        run_all(cluster)
    cluster.settle()
    cluster.check_result()
    assert len(starts_of(cluster, MapWork)) == maps == 12


def test_running_tasks_continue_after_takeover():
    cluster = of_items(4, A, B)
    cluster.take_all()
    cluster.take_over()
    assert cluster.starts == []
    cluster.settle()
    cluster.check_result()
    assert [start.attempt.number for start in starts_of(cluster, MapWork)] == [0, 0, 0, 0]


def test_finished_but_uncommitted_tasks_are_not_rerun_after_takeover():
    cluster = slow_ledger(4, A, B)
    run_all(cluster)
    assert cluster.watch.ledger.maps == {}
    cluster.take_over()
    cluster.writes_at_once = True
    cluster.settle()
    cluster.check_result()
    assert len(starts_of(cluster, MapWork)) == 4


def test_late_failure_of_old_attempt_at_committed_task_is_ignored():
    cluster = of_items(3, A, B, slots=1)
    cluster.take_all()
    first = cluster.running()
    # Both nodes miss the takeover, and keep running the old master's attempts.
    cluster.take_over(unresponsive=[A, B])
    cluster.take_all()
    while cluster.scheduler.ledger.maps_missing:
        run_all(cluster)
    for at, attempt in first:
        assert cluster.feed(AttemptEnded(attempt, attempt.epoch, at, raised())) == ()
    cluster.settle()
    cluster.check_result()


def test_attempt_ids_differ_between_master_epochs():
    cluster = of_items(2, A, slots=1)
    cluster.take_all()
    cluster.take_over(unresponsive=[A])
    ids = [start.attempt for start in cluster.all_starts]
    assert ids == [AttemptId("job", "map", 0, 0, 1), AttemptId("job", "map", 0, 0, 2)]


@pytest.mark.long
def test_output_lost_before_commit_is_not_committed():
    cluster = slow_ledger(40, A, B)
    for _ in range(6):
        run_all(cluster)
        cluster.tick(1.0)
    assert len(cluster.batches) == 1
    cluster.crash(B)
    cluster.write()
    cluster.tick(GATHER_S + 1)
    # A commit is in flight, so the invariant checker has something to validate.
    assert cluster.scheduler.commits.in_flight.map_tasks
    cluster.writes_at_once = True
    cluster.write()
    cluster.settle()
    cluster.check_result()


def test_new_master_recomputes_outputs_of_crashed_node():
    cluster = of_items(6, A, B)
    cluster.settle("reduce")
    on_node = len(cluster.nodes[B].outputs)
    maps = len(starts_of(cluster, MapWork))
    cluster.crash(B, noticed=False)
    cluster.take_over()
    cluster.settle()
    cluster.check_result()
    assert len(starts_of(cluster, MapWork)) == maps + on_node


def test_new_master_recomputes_output_missing_from_its_node():
    cluster = of_items(6, A, B)
    cluster.settle("reduce")
    maps = len(starts_of(cluster, MapWork))
    (name, *_) = cluster.nodes[A].outputs
    del cluster.nodes[A].outputs[name]
    cluster.take_over()
    cluster.settle()
    cluster.check_result()
    assert len(starts_of(cluster, MapWork)) == maps + 1


def test_new_master_reruns_lost_map_tasks_with_their_original_ranges():
    cluster = of_items(2, A, slots=1)
    cluster.take_all()
    (first_attempt, *_) = cluster.nodes[A].running
    cluster.feed(cluster.give_back(A, first_attempt, 4, 10))
    cluster.settle("reduce")
    ranges = [(task.place, task.last) for task in cluster.scheduler.ledger.map_tasks()]
    assert len(ranges) > 2
    cluster.crash(A)
    cluster.join(B, slots=len(ranges))
    cluster.take_all()
    # This commit rewrites the shard while the other tasks have no output.
    cluster.end_one("map", 1)
    cluster.tick(GATHER_S)
    cluster.crash(B, noticed=False)
    cluster.nodes[C] = FakeNode(slots=len(ranges))

    cluster.take_over()

    reruns = [(start.attempt, start.work) for start in cluster.starts]
    assert sorted(((id_.task, work.first), work.last) for id_, work in reruns) == ranges
    assert all(work.patience_s == math.inf for _, work in reruns), "a rerun must not be divided"
    cluster.settle()
    cluster.check_result()


def run_all_with_bad_lines(cluster, lines):
    """Finish all started attempts, each of which skips the lines with these numbers."""
    skipped = tuple(BadRecord(f"line {number}", "", "ConnectionError") for number in lines)
    tally = Tally(records_skipped=len(skipped), skipped=skipped)
    cluster.take_all()
    for at, attempt in cluster.running():
        ended = cluster.end(at, attempt)
        cluster.feed(replace(ended, outcome=replace(ended.outcome, tally=tally)))
        if cluster.ending is not None:
            return


@pytest.mark.parametrize(
    ("before", "after"), [([3], []), ([], [3]), ([3], [4]), ([3], [3]), ([], [])]
)
def test_rerun_during_reduce_phase_fails_if_it_skips_other_records(before, after):
    spec = replace(job(items(0), items(1)), rules=TaskRules(skips=True, skips_max=10))
    cluster = FakeCluster(scheduler_of(spec))
    cluster.join(A)
    run_all_with_bad_lines(cluster, before)
    cluster.take_all()
    cluster.end_one("reduce", cluster.running()[0][1].task)
    cluster.crash(A)
    cluster.join(B)
    run_all_with_bad_lines(cluster, after)
    cluster.settle()

    failure = cluster.ending.failure
    assert (failure is None) == (before == after)
    assert failure is None or "different records failed the second time" in failure.message


def test_rerun_that_skips_other_records_restarts_running_reduce_tasks():
    spec = replace(job(items(0), items(1)), rules=TaskRules(skips=True, skips_max=10))
    cluster = FakeCluster(scheduler_of(spec))
    cluster.join(A)
    cluster.join(B, slots=30)
    run_all_with_bad_lines(cluster, [3])
    cluster.take_all()
    readers = {attempt for at, attempt in cluster.running() if at == B}
    cluster.crash(A)
    cluster.take_all()
    reruns = [(at, attempt) for at, attempt in cluster.running() if attempt.phase == "map"]
    assert readers
    assert reruns
    assert readers <= {attempt for _, attempt in cluster.running()}
    for at, attempt in reruns:
        cluster.feed(cluster.end(at, attempt))
    assert readers.isdisjoint(attempt for _, attempt in cluster.running())
    cluster.settle()
    assert cluster.ending.failure is None


def test_new_master_keeps_reduce_partitioning_despite_more_slots():
    cluster = of_items(6, A, B)
    cluster.settle("reduce")
    cuts = cluster.watch.ledger.cuts
    cluster.join(C, slots=30)
    cluster.take_over()
    assert cluster.scheduler.ledger.cuts == cuts
    cluster.settle()
    cluster.check_result()


def test_duplicate_attempt_is_stopped_when_node_reports_late_after_takeover():
    cluster = of_items(2, A, B, slots=1)
    cluster.take_all()
    cluster.take_over(unresponsive=[B])
    ((_, forgotten),) = [(at, id_) for at, id_ in cluster.running() if at == B]
    cluster.feed(cluster.heartbeat_of(B))
    assert [stop.attempt for stop in cluster.stops] == [forgotten]
    cluster.settle()
    cluster.check_result()


def test_new_master_restores_progress_from_ledger():
    cluster = of_items(12, A, B)
    cluster.settle("reduce")
    before = cluster.scheduler.progress(cluster.now_s)
    cluster.take_over()
    after = cluster.scheduler.progress(cluster.now_s)
    assert (after.phase, after.records) == ("reduce", before.records)
    assert after.map_tasks_done == 12


def test_job_can_be_taken_over_before_any_task_starts():
    for splits in (0, 1, 5):
        cluster = of_items(splits)
        cluster.take_over()
        cluster.join(A)
        cluster.settle()
        cluster.check_result() if splits else None
