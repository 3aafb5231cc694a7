"""A map task runs again, with a flag, if a reduce task cannot use its output."""

import pytest
from scheduling_fakes import FakeCluster, items, job, member, scheduler_of

A, B, C = member(1), member(2), member(3)
SPLITS = 12
USELESS = [task for task in range(SPLITS) if task % 3]
"""The map tasks whose first outputs the fake reduce tasks reject."""


def reducing(*members, **settings):
    """Return a cluster whose running reduce tasks will reject some map outputs."""
    cluster = FakeCluster(scheduler_of(job(*map(items, range(SPLITS))), **settings))
    cluster.mixed = True
    cluster.join(*members, slots=4)
    cluster.settle("reduce")
    cluster.take_all()
    assert not again(cluster)
    return cluster


def again(cluster):
    """Return the map tasks that were rerun with the ``again`` flag, in start order."""
    maps = [start for start in cluster.all_starts if start.attempt.phase == "map"]
    return [start.attempt.task for start in maps if start.work.again]


def end_reduces(cluster, most=99):
    for at, attempt in cluster.running()[:most]:
        if attempt.phase == "reduce":
            cluster.feed(cluster.end(at, attempt))


def test_single_report_recomputes_exactly_the_unusable_outputs():
    cluster = reducing(A, B)
    end_reduces(cluster, 1)
    assert cluster.scheduler.ledger.maps_missing == len(USELESS)
    end_reduces(cluster)
    cluster.settle()
    cluster.check_result()
    assert sorted(again(cluster)) == USELESS


def test_unusable_outputs_are_recomputed_in_single_node_cluster():
    cluster = reducing(A)
    cluster.settle()
    cluster.check_result()
    assert sorted(again(cluster)) == USELESS


def test_job_failure_names_one_unusable_output_and_counts_the_rest():
    cluster = reducing(A, losses_max=0)
    end_reduces(cluster, 1)
    assert cluster.ending.failure
    assert "could not fetch or use 1-1.0-0 from 10.0.0.1:1, nor 7 more" in (
        cluster.ending.failure.message
    )


def test_rerun_after_node_loss_is_not_flagged_as_unusable_output():
    cluster = FakeCluster(scheduler_of(job(*map(items, range(2)))))
    cluster.join(A, B, slots=1)
    cluster.take_all()
    cluster.crash(A)
    cluster.settle("reduce")
    maps = [start for start in cluster.all_starts if start.attempt.phase == "map"]
    assert [start.attempt.number for start in maps] == [0, 0, 1]
    assert not again(cluster)


@pytest.mark.long
def test_new_master_also_detects_unusable_outputs():
    for done in range(len(USELESS) + 1):
        cluster = reducing(A, B, C)
        end_reduces(cluster)
        cluster.take_all()
        for at, attempt in cluster.running()[:done]:
            cluster.feed(cluster.end(at, attempt))
        cluster.take_over()
        cluster.settle()
        cluster.check_result()
        assert {*again(cluster)} == {*USELESS}, f"{done} were done"
        assert len(again(cluster)) <= 2 * len(USELESS)
