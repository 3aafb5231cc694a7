"""The result's parts record that idle slots have shared a split, even after a takeover."""

import pytest
from msgspec.structs import replace
from scheduling_fakes import RECORDS, FakeCluster, items, job, member, scheduler_of

from map_reduce.scheduling.jobs.tasks import StageTasks


class JoiningCluster(FakeCluster):
    """A cluster whose output parts the script joins."""

    def _made(self, at, attempt, work):
        output = super()._made(at, attempt, work)
        part = replace(output.kept.part, joining="split")
        return replace(output, kept=replace(output.kept, part=part))


@pytest.mark.parametrize("is_for_idle_slots", [True, False])
@pytest.mark.parametrize("commits_first", [True, False])
def test_takeover_keeps_a_split_shared(is_for_idle_slots, commits_first):
    cluster = JoiningCluster(scheduler_of(job(items(0)), stage=StageTasks(1, is_map_only=True)))
    cluster.join(member(1), member(2))
    cluster.take_all()
    [(node, attempt)] = cluster.running()
    event = cluster.give_back(node, attempt, 2, RECORDS)
    cluster.feed(replace(event, rest=replace(event.rest, is_for_idle_slots=is_for_idle_slots)))
    cluster.take_all()
    if commits_first:
        cluster.feed(cluster.end(node, attempt))
        cluster.tick()
    cluster.take_over()
    cluster.settle()
    is_shared = any(part.is_shared for part in cluster.ending.parts)
    assert is_shared == (is_for_idle_slots or not commits_first)
