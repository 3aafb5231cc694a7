"""A stage with many small records uses only as many nodes as its work needs."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from map_reduce.jobs.scheduling.events import AttemptTaken, Tick
from map_reduce.jobs.scheduling.tasks import NO_STAGE, StageTasks
from map_reduce.messages import Counts, InlineItems, Split
from tests.jobs.scheduling_fakes import MIB, FakeCluster, items, job, lines, member, scheduler_of

NODES = 30


def many_items(index: int, data: bytes = b"") -> Split:
    return InlineItems(data, 5000, index, False)


def begin(split=many_items, tasks: int = 60, stage: StageTasks = NO_STAGE) -> FakeCluster:
    cluster = FakeCluster(scheduler_of(job(*map(split, range(tasks))), stage=stage))
    cluster.join(*map(member, range(1, NODES + 1)), slots=1)
    cluster.take_all()
    return cluster


def count_used_nodes(cluster: FakeCluster) -> int:
    return len({start.node for start in cluster.all_starts if start.attempt.phase == "map"})


def end_running_maps(cluster: FakeCluster, wall_s: float, in_user_code_s: float = 0.0) -> None:
    """End the oldest attempt of each node."""
    for at, attempt in dict(reversed(cluster.running())).items():
        ended = cluster.end(at, attempt)
        counts = Counts(10, 100, wall_s=wall_s, in_user_code_s=in_user_code_s)
        cluster.feed(replace(ended, outcome=replace(ended.outcome, counts=counts)))
    cluster.take_all()


def test_quick_tasks_stay_on_five_nodes_although_their_workers_load_slowly():
    cluster = begin()
    end_running_maps(cluster, wall_s=0.9)
    for _ in range(11):
        end_running_maps(cluster, wall_s=0.01)
    assert not cluster.scheduler.ledger.maps_missing
    assert count_used_nodes(cluster) == 5


def test_reduce_tasks_go_to_the_nodes_that_have_mapped():
    cluster = begin(tasks=3)
    cluster.settle()
    mappers = {start.node for start in cluster.all_starts[:3]}
    assert {start.node for start in cluster.all_starts[3:6]} == mappers


@pytest.mark.parametrize("split", [items, lines])
def test_tasks_whose_records_may_be_slow_reach_all_nodes_at_once(split):
    assert count_used_nodes(begin(split)) == NODES


def test_tasks_that_cannot_be_divided_reach_all_nodes_at_once():
    assert count_used_nodes(begin(stage=NO_STAGE._replace(records_at_a_time=0))) == NODES


def test_a_larger_input_begins_on_more_nodes():
    data = bytes(MIB // 4)
    assert count_used_nodes(begin(lambda index: many_items(index, data))) == 15


def test_heavy_records_reach_all_nodes_with_the_first_report():
    cluster = begin()
    cluster.feed(cluster.give_back(*cluster.running()[0], rest_at=1, known=5000))
    assert count_used_nodes(cluster) == NODES


def test_slow_functions_reach_all_nodes_after_the_first_tasks():
    cluster = begin(tasks=200)
    end_running_maps(cluster, wall_s=0.9, in_user_code_s=0.8)
    assert count_used_nodes(cluster) == NODES


def test_slow_reading_reaches_all_nodes_after_the_second_tasks():
    cluster = begin(tasks=200)
    for _ in range(2):
        end_running_maps(cluster, wall_s=0.9)
    assert count_used_nodes(cluster) == NODES


def test_the_nodes_double_every_second_while_no_task_ends():
    cluster, used = begin(), []
    for _ in range(3):
        cluster.tick(1.0)
        cluster.take_all()
        used.append(count_used_nodes(cluster))
    assert used == [10, 20, NODES]


def test_workers_that_have_not_begun_to_map_get_three_seconds():
    cluster, used = begin(), []
    for _ in range(3):
        cluster.now_s += 1.0
        cluster.feed(Tick())
        used.append(count_used_nodes(cluster))
    assert used == [5, 5, 10]


def test_a_job_does_not_wait_behind_others_while_nodes_are_idle():
    cluster = begin()
    at, attempt = cluster.running()[0]
    cluster.feed(AttemptTaken(attempt, at, behind_others=True))
    assert count_used_nodes(cluster) == NODES


def test_a_lost_node_ends_the_limit():
    cluster = begin()
    cluster.crash(cluster.running()[0][0])
    assert count_used_nodes(cluster) == NODES
