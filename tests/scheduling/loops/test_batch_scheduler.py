"""Scenarios for the batch scheduler, which runs loops that have no call limits."""

import pytest
from loop_story import A, B, C, LoopStory, failed_at

from map_reduce.messages.loops import (
    BatchEnded,
    BatchShortened,
    BatchWithdrawn,
    LoopCapacity,
)
from map_reduce.messages.orders import StopAttempt
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.tally import COUNTERS_MAX, Tally
from map_reduce.messages.timeouts import CUT_OFF_S_MAX, NO_NODE_S_MAX
from map_reduce.messages.work import (
    HEAVY_S,
    BatchProgressed,
    Counts,
    Failed,
    Failure,
    Functions,
    KeptOutput,
    MapOutput,
    OutputPart,
    Rest,
    StartAttempt,
)
from map_reduce.scheduling.loops.batches import (
    BACKUP_AFTER_S,
    BACKUP_AFTER_TIMES,
    PART_BYTES,
    SLOWDOWN_FACTOR_MAX,
)
from map_reduce.scheduling.loops.ledger import LoopBatch
from map_reduce.scheduling.loops.pending_errors import URGENT_WAIT_S
from map_reduce.scheduling.loops.scheduler import LOSSES_MAX

DONE = MapOutput("", (), Counts())


def items_of(order):
    work = order.work
    first = work.split.first_index
    return range(first + work.first, first + (work.last or work.split.count))


def started(orders):
    return [(node, items_of(order)) for node, order in orders if isinstance(order, StartAttempt)]


def stopped(orders):
    """Return (batch number, ``if_waiting``) for each stop order."""
    stops = (order for _, order in orders if isinstance(order, StopAttempt))
    return [(order.attempt.task, order.if_waiting) for order in stops]


def latest(story, item, node=None):
    """Return the node and the order of the latest attempt that begins with this item."""
    return next(
        (member, order)
        for member, order in reversed(story.orders)
        if isinstance(order, StartAttempt) and items_of(order)[0] == item and node in (None, member)
    )


def end(story, item, outcome=DONE, node=None):
    member, order = latest(story, item, node)
    return story.hear(member, BatchEnded(order.attempt, outcome))


def withdraw(story, item):
    member, order = latest(story, item)
    return story.hear(member, BatchWithdrawn(order.attempt))


def test_nodes_get_batches_in_proportion_to_their_slots():
    story = LoopStory({A: 1, B: 2})
    nodes = [node for node, _ in started(story.add(*[1] * 14))]
    assert (nodes[:3], nodes.count(A), nodes.count(B)) == ([A, B, B], 4, 8)
    assert started(end(story, 1)) == [(B, range(12, 13))]
    assert story.answered == [1]


def test_worker_limit_applies_across_all_nodes():
    story = LoopStory({B: 2}, workers_max=3)
    assert [node for node, _ in started(story.add(1, 1))] == [B, B]
    story.scheduler.record_capacity(A, LoopCapacity(2))
    story.scheduler.record_capacity(C, LoopCapacity(2))
    assert started(story.add(*[1] * 6)) == [(A, range(2, 3))]
    assert started(end(story, 0)) == [(B, range(3, 4))]
    assert [node for node, _ in started(story.lose(B))] == [C, A]


def test_later_batches_are_withdrawn_in_favor_of_earlier_batch():
    story = LoopStory({A: 1, B: 1})
    story.add(*[1] * 8)
    assert stopped(story.lose(A)) == [(1, True), (3, True), (5, True), (7, True)]
    assert started(withdraw(story, 3)) == [(B, range(1))]
    assert started(withdraw(story, 5)) == [(B, range(2, 3))]


def test_queued_batch_moves_to_newly_joined_node():
    story = LoopStory({A: 1})
    story.add(1, 1, 1)
    story.scheduler.record_capacity(B, LoopCapacity(1))
    assert stopped(story.act()) == [(2, True)]
    assert story.act() == []
    assert started(withdraw(story, 2)) == [(B, range(2, 3))]


def test_batch_withdrawn_too_late_counts_once():
    story = LoopStory({A: 1})
    story.add(1, 1)
    story.scheduler.record_capacity(B, LoopCapacity(1))
    assert stopped(story.act()) == [(1, True)]
    assert end(story, 0) + end(story, 1) == []
    assert story.answered == [0, 1]


def progress(story, item, first, count):
    member, order = latest(story, item)
    return story.hear(member, BatchProgressed(order.attempt, first, OutputPart(count, b"", None)))


def test_early_results_count_once_when_attempt_finishes():
    story = LoopStory({A: 1})
    story.add(6)
    assert progress(story, 0, 0, 2) + progress(story, 0, 2, 1) == []
    assert story.answered == [0, 1, 2]
    end(story, 0)
    assert story.answered == [*range(6)]
    assert story.ledger.outcomes[-1].repeated == 3


@pytest.mark.parametrize(("first", "count"), [(1, 2), (0, 6)])
def test_early_results_are_ignored_unless_they_are_a_proper_prefix(first, count):
    story = LoopStory({A: 1})
    story.add(6)
    progress(story, 0, first, count)
    assert story.answered == []


def test_items_with_early_results_are_not_rerun_after_node_loss():
    story = LoopStory({A: 1, B: 1})
    story.add(6)
    progress(story, 0, 0, 4)
    assert started(story.lose(A)) == [(B, range(4, 6))]


def add_avoiding(story, member):
    split = InlineItems(b"", 1, 0, False)
    story.scheduler.add(LoopBatch(split, Functions(b"", None, b""), avoided=frozenset([member])))
    return story.act()


def test_batch_waits_for_new_node_rather_than_run_on_avoided_node():
    story = LoopStory({A: 1})
    story.scheduler.pending_nodes.add(B)
    assert add_avoiding(story, A) == []
    story.scheduler.record_capacity(B, LoopCapacity(1))
    assert started(story.act()) == [(B, range(1))]
    assert started(story.lose(B)) == [(A, range(1))]


def test_failure_is_final_if_all_other_nodes_are_avoided():
    story = LoopStory({A: 1, B: 1})
    add_avoiding(story, A)
    for _ in range(2):
        end(story, 0, failed_at(0, is_local=True))
    assert story.ledger.failure is not None


def test_released_slow_items_are_rebatched_by_measured_duration():
    story = LoopStory({A: 1, B: 1})
    story.add(5)
    rest = Rest(2, 0, 0, 1.0, 0.0)
    orders = story.hear(A, BatchShortened(latest(story, 0)[1].attempt, rest))
    assert [items for _, items in started(orders)] == [range(2, 3), range(3, 4), range(4, 5)]
    end(story, 0, MapOutput("", (), Counts(), rest=rest))
    assert story.answered == [0, 1]
    for item in (2, 3, 4):
        end(story, item)
    assert (story.answered, story.ledger.batches) == ([*range(5)], {})


def test_loop_fails_only_after_error_is_confirmed_and_earlier_items_finish():
    story = LoopStory({A: 1, B: 1, C: 1})
    story.add(2, 10, 2)
    error = failed_at(7, record=5)
    [(node, again)] = (order for order in end(story, 2, error) if type(order[1]) is StartAttempt)
    assert node != B
    assert again.careful
    orders = end(story, 2, error)
    assert [items for _, items in started(orders)] == [range(2, 7)]
    assert (2, False) in stopped(orders)
    assert started(story.add(1)) == []
    end(story, 2)
    assert story.ledger.failure is None
    end(story, 0)
    assert "at item 7" in story.ledger.failure.message
    assert story.answered == [*range(7)]


def test_error_of_earlier_item_replaces_error_of_later_item():
    story = LoopStory({A: 2})
    story.add(1, 1)
    for item in (1, 0):
        end(story, item, failed_at(item, retry=False))
    assert story.ledger.failure.message == "at item 0"


@pytest.mark.parametrize("bad", [0, 5, 15])
def test_unpicklable_result_is_located_by_bisection(bad):
    story = LoopStory({A: 4})
    story.add(16)
    for _, order in story.orders:
        if isinstance(order, StartAttempt):
            items = items_of(order)
            failed = Failed(Failure("BadPairError", f"{items}"), False, record=items[-1])
            story.hear(A, BatchEnded(order.attempt, failed if bad in items else DONE))
    assert story.ledger.failure.message == f"{range(bad, bad + 1)}"
    assert [item for item in story.answered if item <= bad] == [*range(bad)]


@pytest.mark.parametrize("winner", [A, B], ids=["first", "backup"])
def test_batch_with_backup_uses_whichever_result_arrives_first(winner):
    story = LoopStory({A: 1, B: 1}, backups=True)
    story.add(1, 1)
    end(story, 1)
    assert story.tick(0.5) == []
    assert started(story.tick(1)) == [(B, range(1))]
    [(loser, _)] = end(story, 0, node=winner)
    end(story, 0, node=loser)
    assert story.answered == [0, 1]


def test_slow_batch_gets_no_backup_by_default():
    story = LoopStory({A: 1, B: 1})
    story.add(1, 1)
    end(story, 1)
    assert story.tick(100) == []


def test_repeatedly_lost_batch_fails_loop():
    story = LoopStory({})
    story.add(1)
    for _ in range(LOSSES_MAX + 1):
        assert story.ledger.failure is None
        story.scheduler.record_capacity(A, LoopCapacity(1))
        assert started(story.act()) == [(A, range(1))]
        story.lose(A)
    assert "it is silent" in story.ledger.failure.message


def test_loop_fails_and_stops_batches_if_counter_limit_is_exceeded():
    story = LoopStory({A: 2})
    story.add(1, 1)
    counters = tuple((str(number), 1) for number in range(COUNTERS_MAX + 1))
    orders = end(story, 0, MapOutput("", (), Counts(), Tally(counters)))
    end(story, 1)
    assert stopped(orders) == [(1, False)]
    assert story.ledger.failure.kind == "CounterError"


def test_worker_gpu_and_avoided_node_options_limit_usable_slots():
    story = LoopStory({A: 8, B: 8}, workers_per_node=3, gpus_per_worker=2, avoided_nodes=(C,))
    for member, gpus in ((A, 5), (B, 16), (C, 16)):
        story.scheduler.record_capacity(member, LoopCapacity(8, gpus))
    assert {member: node.slots for member, node in story.scheduler.nodes.items()} == {A: 2, B: 3}


def test_missing_gpu_error_is_raised_only_after_all_nodes_respond():
    story = LoopStory({A: 2}, gpus_per_worker=1)
    story.add(1)
    story.scheduler.update_members([A, B])
    assert story.ledger.failure is None
    story.scheduler.record_capacity(B, LoopCapacity(2))
    story.scheduler.update_members([A, B])
    assert "GPU" in story.ledger.failure.message


def lose_gpu_node(*, is_cached=False):
    story = LoopStory({A: 2}, gpus_per_worker=1)
    story.scheduler.record_capacity(B, LoopCapacity(2, 1), is_cached=is_cached)
    story.add(1)
    story.lose(B)
    return story


def test_loop_waits_for_lost_gpu_node_until_timeout():
    story = lose_gpu_node()
    for story.now_s in range(int(CUT_OFF_S_MAX) + 2):
        assert story.ledger.failure is None
        story.scheduler.update_members([A])
    assert "within 30 minutes" in story.ledger.failure.message


def test_loop_resumes_when_gpu_node_returns():
    story = lose_gpu_node()
    for story.now_s in range(int(2 * NO_NODE_S_MAX)):
        story.scheduler.update_members([A])
    assert story.scheduler.awaits_gpus
    story.scheduler.record_capacity(C, LoopCapacity(2, 1))
    story.scheduler.update_members([A, C])
    assert not story.scheduler.awaits_gpus
    assert [member for member, _ in story.act()] == [C]


def test_new_loop_does_not_wait_for_gpu_node_of_earlier_run():
    story = lose_gpu_node(is_cached=True)
    story.scheduler.update_members([A])
    assert "no node has that many GPUs" in story.ledger.failure.message


@pytest.mark.parametrize("cause", ["no node", "package", "it is silent"])
def test_loop_without_usable_node_fails_with_reason_after_timeout(cause):
    story = LoopStory({A: int(cause != "no node")}, avoided_nodes=(A,) * (cause == "package"))
    if cause == "it is silent":
        story.lose(A)
    story.add(1)
    for story.now_s in range(int(NO_NODE_S_MAX) + 2):
        assert story.ledger.failure is None
        story.scheduler.update_members([A])
    assert cause in story.ledger.failure.message


def test_loop_does_not_time_out_because_script_was_suspended():
    story = LoopStory({})
    story.add(1)
    for story.now_s in (0, 10 * NO_NODE_S_MAX):
        story.scheduler.update_members([A])
    assert story.ledger.failure is None


CRASH = Failed(Failure("WorkerDiedError", "the worker process ended"), True)
TIMEOUT = Failed(Failure("TaskTimeoutError", "the item took too long"), True)


def fail_first_item(slots, failed=CRASH, **rules):
    """Return a scenario in which item 0 has failed, and later items occupy all slots."""
    story = LoopStory({A: slots}, **rules)
    story.add(*[1] * (slots + 2))
    end(story, 0, failed)
    withdraw(story, slots + 1)
    return story


@pytest.mark.parametrize("slots", [1, 3])
@pytest.mark.parametrize("failed", [failed_at(0), CRASH, TIMEOUT], ids=["raises", "crash", "time"])
def test_retry_preempts_the_item_that_started_last(slots, failed):
    story = fail_first_item(slots, failed)
    assert story.tick(URGENT_WAIT_S / 2) == []
    assert stopped(story.tick(URGENT_WAIT_S)) == [(0, True)]
    orders = withdraw(story, 0)
    assert [stop for stop in stopped(orders) if not stop[1]] == [(slots, False)]
    assert started(orders)[0] == (A, range(1))
    assert stopped(orders[: orders.index(latest(story, 0))]) == [(slots + 1, True)]


def test_preempted_item_reruns_after_successful_retry():
    story = fail_first_item(1)
    story.tick(URGENT_WAIT_S)
    assert started(withdraw(story, 0)) == [(A, range(1)), (A, range(1, 2))]
    withdraw(story, 2)
    end(story, 0)
    assert story.tick(10) == []
    end(story, 1)
    end(story, 2)
    assert story.answered == [0, 1, 2]


def test_already_running_retry_preempts_nothing():
    story = fail_first_item(2)
    end(story, 1)
    assert stopped(story.tick(10) + story.tick(10)) == [(0, True)]


def test_retry_preempts_nothing_while_earlier_item_runs():
    story = LoopStory({A: 2})
    story.add(1, 1, 1)
    end(story, 1, CRASH)
    assert story.tick(10) == []


def test_retry_preempts_nothing_if_loop_skips_bad_items():
    assert fail_first_item(1, skips=True).tick(10) == []


def with_results(size_bytes, rest=None):
    return MapOutput(
        "", (), Counts(), rest=rest, kept=KeptOutput(OutputPart(1, bytes(size_bytes), None), None)
    )


def test_remaining_items_are_rebatched_by_observed_result_size():
    story = LoopStory({A: 1})
    story.add(100_000)
    orders = end(story, 0, with_results(2 * PART_BYTES, Rest(20, 0, 0, 1e-6, 0.0)))
    assert [items for _, items in started(orders)] == [range(n, n + 10) for n in (20, 30, 40, 50)]


def test_only_earlier_items_start_while_result_buffer_is_full():
    story = LoopStory({A: 1}, untaken_bytes_max=10_000)
    story.add(2, 1, 1, 1, 1, 1)
    assert not started(end(story, 2, with_results(10_000)))
    assert started(withdraw(story, 0)) == [(A, range(2))]
    assert not started(end(story, 0))
    story.ledger.record_taken([0])
    assert not started(story.act())
    story.ledger.record_taken([2])
    assert started(story.act()) == [(A, range(5, 6)), (A, range(6, 7))]
    assert story.ledger.untaken_bytes == 0


@pytest.mark.parametrize("last_task_s", [0.0, 2.0])
def test_one_backup_starts_on_another_node_once_batch_is_slow(last_task_s):
    story = LoopStory({A: 2, B: 2}, backups=True)
    story.add(1, 1)
    end(story, 1, MapOutput("", (), Counts(wall_s=last_task_s)))
    assert story.tick(max(BACKUP_AFTER_S, BACKUP_AFTER_TIMES * last_task_s)) == []
    assert started(story.tick(0.01)) == [(B, range(1))]
    assert story.tick(100) == []


def test_no_backup_starts_before_first_result_or_without_free_slot():
    story = LoopStory({A: 1, B: 2}, backups=True)
    story.add(1)
    assert story.tick(100) == []
    story = LoopStory({A: 1, B: 1}, backups=True)
    story.add(1, 1, 1, 1)
    end(story, 1)
    assert story.tick(100) == []


def test_only_queued_batches_are_withdrawn_for_free_slots():
    story = LoopStory({A: 2})
    story.add(1, 1, 1)
    story.scheduler.record_capacity(B, LoopCapacity(3))
    assert stopped(story.act()) == [(2, True)]


def test_queued_batch_is_timed_from_when_it_gets_slot():
    story = LoopStory({A: 1})
    story.add(1, 1, 1)
    story.tick(5)
    end(story, 0)
    running, queued = story.scheduler.attempts.values()
    assert (running.waits, running.since_s, queued.waits) == (False, 5, True)
    story.scheduler.finish(is_done=False)
    assert (story.scheduler.attempts, story.scheduler.metrics.failed) == ({}, 0)


def test_single_worker_limit_allows_no_queued_batch():
    story = LoopStory({A: 1}, workers_max=1)
    assert started(story.add(1, 1)) == [(A, range(1))]


def test_batch_that_releases_all_its_items_is_requeued_without_outcome():
    story = LoopStory({A: 1})
    story.add(1)
    released = MapOutput("", (), Counts(), Tally((("calls", 1),)), Rest(0, 1, 0, 0.0, 0.0))
    assert started(end(story, 0, released)) == [(A, range(1))]
    assert (story.answered, story.ledger.tally.shown().counters) == ([], (("calls", 1),))


def test_node_with_local_failure_gets_no_new_batches_for_a_while():
    story = LoopStory({A: 9, B: 1})
    story.add(1)
    end(story, 0, Failed(Failure("ClusterError", "disk full"), retry=True, is_local=True))
    assert started(story.add(1)) == [(B, range(1, 2))]
    story.now_s += 1000
    assert started(story.add(1)) == [(A, range(2, 3))]
    assert story.scheduler.metrics.failed == 1


def test_order_has_fallback_node_only_if_another_node_exists():
    for slots, expected in ({A: 1}, False), ({A: 1, B: 1}, True):
        [(_, order)] = LoopStory(slots).add(1)
        assert order.work.has_fallback_node == expected


def test_success_resets_backoff_of_node():
    story = LoopStory({A: 1})
    story.add(1)
    end(story, 0, Failed(Failure("ClusterError", "disk full"), retry=True, is_local=True))
    assert story.scheduler.nodes[A].refusals == 1
    end(story, 0)
    assert story.scheduler.nodes[A].refusals == 0


def test_slow_item_threshold_follows_expected_item_time_if_known():
    for item_s, expected_s in (0.0, HEAVY_S), (2.0, 2.0 * SLOWDOWN_FACTOR_MAX):
        story = LoopStory({A: 1})
        story.scheduler.add(LoopBatch(InlineItems(b"", 1, 0, False), None, item_s=item_s))
        assert [order.work.patience_s for _, order in story.act()] == [expected_s]
