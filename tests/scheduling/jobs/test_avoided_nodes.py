"""Nodes that lack a job's packages get none of its tasks."""

from __future__ import annotations

from msgspec.structs import replace
from scheduling_fakes import FakeCluster, items, job, member, scheduler_of

from map_reduce.messages import TaskRules

FULL, POOR = member(1), member(2)


def start() -> FakeCluster:
    spec = replace(job(*map(items, range(12))), rules=TaskRules(avoided_nodes=(POOR,)))
    cluster = FakeCluster(scheduler_of(spec))
    cluster.join(FULL, POOR)
    return cluster


def test_new_master_also_avoids_node_with_missing_packages():
    cluster = start()
    cluster.take_all()
    cluster.take_over()
    cluster.settle()
    cluster.check_result()
    assert {start.node for start in cluster.all_starts} == {FULL}


def test_job_fails_with_reason_if_only_node_with_packages_is_lost():
    cluster = start()
    cluster.crash(FULL)
    cluster.wait(120)
    assert "no node that has the job's packages" in cluster.ending.failure.message
