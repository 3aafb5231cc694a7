"""A small job starts with few tasks even on a large cluster, and slow reduce tasks are split."""

from __future__ import annotations

import math
import time

import pytest
from scheduling_fakes import FakeCluster, items, job, member, scheduler_of

from map_reduce.execution.tracking.partition_window import PartitionWindow
from map_reduce.messages import PartItems
from map_reduce.scheduling.jobs.partitioning import PARTITIONS_PER_SLOT
from map_reduce.scheduling.jobs.split_coalescing import merge_kept_parts
from map_reduce.scheduling.jobs.tasks import StageTasks


def reducing(*, begins_small: bool = True) -> FakeCluster:
    """Return a 30-node cluster that has just started the reduce phase of a small job."""
    stage = StageTasks(1, begins_small=begins_small)
    cluster = FakeCluster(scheduler_of(job(items(0)), stage=stage, backups=False))
    cluster.join(*map(member, range(1, 31)), slots=1)
    cluster.settle("reduce")
    cluster.take_all()
    return cluster


def give_back_first(cluster: FakeCluster):
    at, attempt = cluster.dividing_reducers()[0]
    return at, attempt, cluster.give_back_partitions(at, attempt)


def test_reduce_starts_with_few_tasks_on_node_that_ran_the_map():
    cluster = reducing()
    assert 2 * len(cluster.running()) < len(reducing(begins_small=False).running())
    assert cluster.all_starts[0].node == cluster.all_starts[1].node
    cluster.settle()
    cluster.check_result()


def test_slow_reduce_adds_tasks_without_stopping_running_attempts():
    cluster = reducing()
    for at, attempt in cluster.dividing_reducers():
        cluster.feed(cluster.give_back_partitions(at, attempt))
    cluster.take_all()
    assert len(cluster.running()) >= len(reducing(begins_small=False).running())
    assert not cluster.dividing_reducers()
    cluster.settle()
    cluster.check_result()
    assert not cluster.stops


@pytest.mark.parametrize("is_reported", [False, True])
@pytest.mark.parametrize("is_written", [False, True])
def test_new_master_finishes_divided_reduce(is_reported, is_written):
    cluster = reducing()
    cluster.writes_at_once = is_written
    _, _, report = give_back_first(cluster)
    if is_reported:
        cluster.feed(report)
    cluster.writes_at_once = True
    cluster.take_over()
    cluster.settle()
    cluster.check_result()


def test_new_task_boundaries_are_committed_before_task_output():
    cluster = reducing()
    at, attempt, _ = give_back_first(cluster)
    cluster.feed(cluster.end(at, attempt))
    assert cluster.all_batches[-1].cuts
    assert not cluster.watch.ledger.finals
    cluster.tick()
    assert [*cluster.watch.ledger.finals] == [attempt.task]


def test_output_overlapping_partitions_of_other_tasks_is_discarded():
    cluster = reducing()
    at, attempt, report = give_back_first(cluster)
    cluster.feed(report)
    cluster.nodes[at].ends[attempt] = None
    cluster.settle()
    cluster.check_result()


def test_partition_window_stops_yielding_released_partitions():
    window = PartitionWindow([1, 4, 6], 8, is_divisible=True)
    before_s = time.monotonic()
    partitions = iter(window)
    assert next(partitions) == 1
    assert window.release(before_s + 0.06) is None
    assert window.release(time.monotonic() + 0.1).first == window.last == 4
    assert [*partitions] == []
    assert [*window] == [1]


@pytest.mark.parametrize("has_idle_slots", [False, True])
@pytest.mark.parametrize("can_share", [False, True])
def test_task_shares_partitions_only_with_idle_slots(has_idle_slots, can_share):
    window = PartitionWindow([1, 4], 8, can_share=lambda: can_share)
    next(iter(window))
    rest = window.release(math.inf, has_idle_slots=has_idle_slots)
    assert (rest is not None) == (has_idle_slots and can_share)


@pytest.mark.parametrize("takes_over", [False, True])
def test_partitions_released_to_idle_slots_are_reduced_once(takes_over):
    cluster = FakeCluster(scheduler_of(job(items(0)), stage=StageTasks(1), backups=False))
    cluster.join(member(1), slots=1)
    cluster.settle("reduce")
    cluster.take_all()
    at, attempt = cluster.running()[0]
    work = cluster.nodes[at].running[attempt]
    assert work.can_share
    assert not work.is_divisible
    ledger = cluster.scheduler.ledger
    before = len(ledger.finals)

    cluster.feed(cluster.give_back_partitions(at, attempt))

    assert len(ledger.finals) - before == PARTITIONS_PER_SLOT
    if takes_over:
        cluster.take_over()
    cluster.settle()
    cluster.check_result()


def test_indivisible_task_keeps_its_partitions():
    window = PartitionWindow([1, 4], 8)
    next(iter(window))
    assert window.release(math.inf) is None


@pytest.mark.parametrize(
    ("parts", "bytes_max", "joined"),
    [(0, 9999, 0), (1, 9999, 1), (2, 9999, 2), (63, 9999, 2), (64, 80, 8)],
)
def test_small_persisted_parts_are_coalesced(parts, bytes_max, joined):
    splits = [PartItems(bytes(10), None, 1, index) for index in range(parts)]
    assert len(merge_kept_parts(splits, bytes_max)) == joined
