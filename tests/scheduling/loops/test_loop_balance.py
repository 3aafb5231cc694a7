"""A loop reports its idle slots, slow tasks and slow nodes in the same way as a job."""

import pytest
from loop_story import A, B, C, LoopStory

from map_reduce.messages.calls import CallLimits
from map_reduce.messages.loops import BatchEnded
from map_reduce.messages.work import Counts, MapOutput


def describe(story):
    return story.scheduler.running_work.describe("loop", 1, story.now_s)


def finish(story, attempt, wall_s):
    output = MapOutput("", (), Counts(wall_s=wall_s))
    story.hear(attempt.node.member, BatchEnded(attempt.id, output))


def test_slow_last_item_is_late_and_leaves_slots_idle():
    story = LoopStory({A: 6})
    story.add(*[1] * 12)
    assert describe(story).idle_slots == 0
    for attempt in [*story.scheduler.attempts.values()][1:]:
        finish(story, attempt, 0.2)
    story.tick(10)
    tasks = describe(story)
    [slow] = tasks.slow
    assert (tasks.idle_slots, tasks.slots) == (5, 6)
    assert (slow.task, slow.for_s, slow.expected_s) == (0, 10, pytest.approx(0.2))
    assert slow.why.startswith("takes 50.0 times")


@pytest.mark.parametrize("limit", [{"workers_max": 1}, {"limits": CallLimits(1)}])
def test_slots_beyond_the_users_limit_are_not_idle(limit):
    story = LoopStory({A: 6}, **limit)
    story.add(1)
    assert describe(story).idle_slots == 0


@pytest.mark.parametrize(("items", "item_s"), [(1, 0.3), (2, 0.005), (1000, 0.0001)])
@pytest.mark.parametrize("others", [[A], [A, C]])
@pytest.mark.parametrize(("factor", "slow_nodes"), [(1.3, ()), (5, (B.address,))])
def test_node_is_slow_if_its_items_take_much_longer(items, item_s, others, factor, slow_nodes):
    story = LoopStory(dict.fromkeys([*others, B], 1))
    story.add(*[items] * 2000)
    batch_s = dict.fromkeys(others, items * item_s) | {B: factor * items * item_s}
    while story.now_s < 10 and story.scheduler.attempts:
        running = [attempt for attempt in story.scheduler.attempts.values() if not attempt.waits]
        attempt = min(running, key=lambda one: one.since_s + batch_s[one.node.member])
        story.now_s = attempt.since_s + batch_s[attempt.node.member]
        finish(story, attempt, batch_s[attempt.node.member])
    assert describe(story).slow_nodes == slow_nodes
