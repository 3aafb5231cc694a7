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


def test_a_later_master_avoids_the_node_too():
    cluster = start()
    cluster.take_all()
    cluster.take_over()
    cluster.settle()
    cluster.check_result()
    assert {start.node for start in cluster.all_starts} == {FULL}


def test_a_job_whose_only_fit_node_is_gone_says_why_it_fails():
    cluster = start()
    cluster.crash(FULL)
    cluster.wait(120)
    assert "no node that has the job's packages" in cluster.ending.failure.message
