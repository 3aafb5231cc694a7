"""The nodes that a loop scheduler chooses for its tasks."""

from loop_story import A, B, C, LoopStory

from map_reduce.messages.loops import LoopCapacity


def test_excluded_node_gets_batches_only_if_no_other_node_remains(monkeypatch):
    monkeypatch.setattr(
        "map_reduce.scheduling.jobs.connectivity.Connectivity.is_excluded",
        lambda self, node: node.member == A,
    )
    story = LoopStory({A: 4, B: 2})
    assert [node for node, _ in story.add(1, 1)] == [B, B]
    assert [node for node, _ in story.lose(B)] == [A, A]


def test_retry_prefers_fit_nodes_and_then_nodes_that_it_does_not_avoid():
    for unfit, avoid, expected in [
        ({A}, {A, B}, C),
        ({A, C}, {A, B, C}, B),
        ({A, B, C}, {A, B, C}, A),
    ]:
        story = LoopStory({})
        story.add(1)
        task = story.ledger.peek()
        task.unfit, task.avoid = frozenset(unfit), frozenset(avoid)
        for node in (A, B, C):
            story.scheduler.record_capacity(node, LoopCapacity(1))
        assert [node for node, _ in story.act()] == [expected]


def test_capacity_update_keeps_attempts_and_changes_slots():
    story = LoopStory({A: 1})
    story.add(1)
    story.scheduler.pending_nodes = {A, B, C}
    story.scheduler.record_capacity(A, LoopCapacity(3))
    story.lose(B)
    assert (story.scheduler.slots, story.scheduler.pending_nodes) == (3, {C})
    assert story.scheduler.nodes[A].attempts == story.scheduler.attempts != {}
