"""Scenarios for the call stream scheduler, which runs loops that have call limits."""

import pytest
from loop_story import A, B, LoopStory, failed_at

from map_reduce.messages.call_streams import (
    CallStreamResults,
    FeedCallStream,
    ItemResult,
    RecoveredCallResult,
)
from map_reduce.messages.calls import OUTAGE_RECORDS, CallLimits, CallStatus, FailureStreak
from map_reduce.messages.loops import BatchEnded, BatchWithdrawn, CallStreamStatus, LoopCapacity
from map_reduce.messages.orders import SetCallQuota, StopAttempt
from map_reduce.messages.tally import Handover, Tally
from map_reduce.messages.work import (
    Cause,
    Counts,
    Failed,
    Failure,
    MapOutput,
    StartAttempt,
    WorkerChoice,
)
from map_reduce.scheduling.loops import call_streams
from map_reduce.scheduling.loops.call_streams import (
    FEW_ITEMS,
    RATE_WINDOW_S,
    SLOW_RESPONSE_S,
    STREAM_COST_S,
)
from map_reduce.scheduling.loops.pending_errors import URGENT_WAIT_S

DONE = MapOutput("", (), Counts())
CRASH = Failed(Failure("WorkerDiedError", "the worker process ended"), True)


class Lane:
    """Simulates the worker's side of a call stream."""

    def __init__(self, story, node, order):
        self.story, self.node, self.order, self.id = story, node, order, order.attempt

    @property
    def allowance(self):
        orders = (order for _, order in self.story.orders if isinstance(order, SetCallQuota))
        later = [order.allowance for order in orders if order.attempt == self.id]
        return [self.order.work.calls.allowance, *later][-1]

    @property
    def feeds(self):
        return [
            o
            for _, o in self.story.orders
            if isinstance(o, FeedCallStream) and o.attempt == self.id
        ]

    @property
    def fed(self):
        return [item.split.first_index for feed in self.feeds for item in feed.items]

    def say(self, **fields):
        return self.story.hear(self.node, CallStreamResults(self.id, **fields))

    begin = say

    def answer(self, number, outcome=DONE):
        is_closing = isinstance(outcome, Failed)
        return self.say(results=(ItemResult(number, outcome),), is_closing=is_closing)

    def report(self, **numbers):
        self.story.hear(self.node, CallStreamStatus(self.id, CallStatus(self.allowance, **numbers)))

    def end(self, outcome=DONE):
        return self.story.hear(self.node, BatchEnded(self.id, outcome))


def lanes_of(story):
    return [Lane(story, *pair) for pair in story.orders if isinstance(pair[1], StartAttempt)]


def begin(slots, items, *limits, calls_max=None, **settings):
    """Return a scenario with this many items, followed by its started call streams."""
    story = LoopStory(slots, CallLimits(*limits, calls_max=calls_max), **settings)
    story.add(*[1] * items)
    for lane in lanes_of(story):
        lane.begin()
    return story, *lanes_of(story)


@pytest.mark.parametrize(
    ("concurrency", "length", "calls"),
    [(7, None, [2, 2, 3]), (2, None, [1, 1]), (7, 1, [7]), (0, None, [1, 1, 1])],
)
def test_initial_streams_share_concurrency_and_rate_limits(concurrency, length, calls):
    _, *lanes = begin({A: 2, B: 1}, 1, concurrency, 6.0, length=length)
    assert [lane.allowance.calls for lane in lanes] == calls
    assert sum(lane.allowance.rate_per_s for lane in lanes) == pytest.approx(6)


@pytest.mark.parametrize(("concurrency", "calls"), [(0, 1), (8, 1), (24, 3)])
def test_more_streams_open_as_call_time_accumulates(concurrency, calls):
    story, first, _ = begin({A: 8}, 100, concurrency)
    for number, (costs, count) in enumerate([(0.1, 2), (3, 5), (100, 8)]):
        first.report(wanted=50, started=1)
        first.say(results=(ItemResult(first.fed[number], DONE),), called_s=costs * STREAM_COST_S)
        story.tick(0.1)
        assert [lane.allowance.calls for lane in lanes_of(story)] == [calls] * count


def test_all_streams_are_opened_if_calls_are_slow():
    story, first, _ = begin({A: 8}, 4, 8)
    story.tick(SLOW_RESPONSE_S + 0.1)
    assert len(lanes_of(story)) == 8
    lanes_of(story)[-1].begin()
    story.tick(0.1)
    assert first.feeds[-1].recalls


def test_no_more_streams_open_just_because_input_was_idle():
    story, first, _ = begin({A: 8}, 1, 8)
    first.say(results=(ItemResult(0, DONE),), called_s=0.0)
    story.tick(SLOW_RESPONSE_S + 0.1)
    story.add(*[1] * 20)
    story.tick(0.1)
    assert [lane.allowance.calls for lane in lanes_of(story)] == [1, 1]


def test_short_input_opens_all_streams_immediately():
    _, *lanes = begin({A: 8}, 1, 8, length=FEW_ITEMS)
    assert len(lanes) == 8


def test_started_stream_gets_one_new_item_for_each_result():
    story = LoopStory({A: 1}, CallLimits(2))
    story.add(*[1] * 9)
    [lane] = lanes_of(story)
    assert lane.fed == []
    lane.begin()
    assert lane.fed == [0, 1, 2, 3]
    lane.answer(1)
    assert (lane.fed[4:], story.answered) == ([4], [1])


def test_quota_is_reassigned_only_after_its_holder_releases_it():
    story, busy, quiet = begin({A: 2}, 10, 8)
    busy.report(admitted=4, wanted=8, started=4)
    quiet.report(admitted=1, wanted=1, started=1)
    assert (busy.allowance.calls, quiet.allowance.calls) == (4, 1)
    quiet.report(admitted=1, wanted=1, started=1)
    assert busy.allowance.calls == 7
    assert story.scheduler.calls.started == 5


def test_items_queued_behind_slow_call_move_to_idle_stream():
    story, first, second = begin({A: 2}, 2)
    assert (first.fed, second.fed) == ([0, 1], [])
    story.tick(0.1)
    assert first.feeds[-1].recalls
    first.say(returned=(1,))
    assert second.fed == [1]


def test_new_stream_opens_for_item_queued_behind_slow_call():
    story, first, second = begin({A: 2}, 1)
    second.end()
    story.add(1)
    assert first.fed == [0, 1]
    story.tick(0.1)
    _, _, third = lanes_of(story)
    third.begin()
    story.tick(0.1)
    first.say(returned=(1,))
    assert third.fed == [1]


def test_items_of_preempted_stream_move_to_replacement_stream():
    story, lane = begin({A: 1}, 3, 1)
    lane.say(returned=(1,), is_closing=True)
    lane.say(results=(ItemResult(0, DONE),), is_closing=True)
    lane.end()
    successor = lanes_of(story)[1]
    successor.begin()
    assert (lane.fed, successor.fed) == ([0, 1], [1, 2])


def test_quota_of_lost_node_is_released_only_after_lease_expires():
    story, lost = begin({A: 1, B: 1}, 2, 1, lease_s=5.0)
    assert story.lose(lost.node) + story.tick(5.5) == []
    story.tick(1)
    successor = lanes_of(story)[1]
    successor.begin()
    assert (successor.node, successor.fed) == (B, [0, 1])


def test_error_is_deferred_until_earlier_items_finish():
    story, lane = begin({A: 1}, 9, 3)
    lane.answer(1, failed_at(1, retry=False))
    assert story.ledger.failure is None
    lane.say(results=(ItemResult(2, DONE), ItemResult(0, DONE)), is_closing=True)
    assert (story.ledger.failure.message, story.answered) == ("at item 1", [0])


@pytest.mark.parametrize("skips", [False, True])
def test_isolated_stream_identifies_crashing_item(skips):
    story, lane = begin({A: 1}, 2, 2, skips=skips)
    for _ in range(2):
        assert (lane.order.careful, lane.fed) == (False, [0, 1])
        lane.end(CRASH)
        (lane := lanes_of(story)[-1]).begin()
    assert (lane.order.careful, lane.fed) == (True, [0])
    lane.answer(0)
    crash = failed_at(1, "WorkerDiedError", sure=True, is_local=skips)
    lane.end(crash)
    if skips:
        assert (story.ledger.outcomes[1].left_out, story.ledger.failure) == ((1,), None)
    else:
        (lane := lanes_of(story)[-1]).begin()
        lane.end(crash)
        assert "at item 1" in story.ledger.failure.message
        assert story.answered == [0]


def test_function_load_error_fails_loop():
    story = LoopStory({A: 1}, CallLimits(2))
    story.add(1, 1)
    lanes_of(story)[0].end(Failed(Failure("FunctionError", "it does not load"), False))
    assert story.ledger.failure.message == "it does not load"


def test_outage_stops_loop_only_after_consecutive_failures():
    story, lane = begin({A: 1}, 3 * OUTAGE_RECORDS, 2, skips=True)
    for number in range(2 * OUTAGE_RECORDS):
        assert story.ledger.failure is None
        streak = FailureStreak(0, 1, 1, "HTTP 503")
        bad = MapOutput("", (), Counts(), Tally(left_out=(number,)), streak=streak)
        lane.answer(number, DONE if number == OUTAGE_RECORDS - 1 else bad)
    assert "HTTP 503" in story.ledger.failure.message


def test_unused_call_budget_is_reassigned_before_loop_fails():
    story, first, second = begin({A: 2}, 9, 2, calls_max=4)
    assert (first.allowance.total, second.allowance.total) == (2, 2)
    first.report(admitted=1, waiting=1, wanted=2, started=2)
    second.end(MapOutput("", (), Counts(calls_started=1)))
    story.tick(0.1)
    # The third stream is still waiting for a slot, so it releases its call budget.
    lanes_of(story)[2].report()
    story.tick(0.1)
    assert (first.allowance.total, story.ledger.failure) == (3, None)
    first.report(admitted=1, waiting=1, wanted=2, started=3)
    assert story.ledger.failure.kind == "CallLimitError"


def test_call_limit_error_does_not_replace_item_error():
    story, lane = begin({A: 1}, 4, 3, calls_max=2)
    lane.answer(0)
    story.scheduler.handle_event(
        A, CallStreamResults(lane.id, (ItemResult(1, failed_at(1, retry=False)),))
    )
    lane.report(admitted=1, waiting=1, wanted=1, started=2)
    assert story.ledger.failure.message == "at item 1"


def test_result_recovered_from_dead_worker_is_sent_to_replacement_stream():
    story, lane = begin({A: 1}, 2, 2)
    lane.say(is_closing=True, recovered=(RecoveredCallResult(1, b"row"),))
    lane.end(CRASH)
    (successor := lanes_of(story)[1]).begin()
    assert [item.recovered for item in successor.feeds[0].items] == [b"", b"row"]


def test_closing_loop_waits_for_running_calls_and_starts_no_new_calls():
    story, lane = begin({A: 1}, 9, 1)
    story.scheduler.end_calls()
    assert [order.ends for _, order in story.act()] == [True]
    lane.say(returned=(1,), is_closing=True)
    assert story.scheduler.has_calls_to_await
    lane.answer(0)
    assert not story.scheduler.has_calls_to_await
    lane.end()
    story.tick(0.1)
    assert (len(lanes_of(story)), lane.fed) == (1, [0, 1])


@pytest.mark.parametrize(("result_bytes", "is_far"), [(10, True), (1 << 20, False)])
def test_fast_items_are_prefetched_deeply_unless_results_are_large(result_bytes, is_far):
    story, lane = begin({A: 1}, 200, 1)
    for number in range(20):
        lane.answer(number, bytes(result_bytes))
    story.tick(0.001)
    assert (len(lane.fed) > 100) == (story.scheduler.batches_wanted > 100) == is_far
    assert is_far or len(lane.fed) <= 20 + 2 + 4


def stopped(story):
    stops = (order for _, order in story.orders if isinstance(order, StopAttempt))
    return [order.attempt for order in stops if not order.if_waiting]


@pytest.mark.parametrize("skips", [False, True])
def test_retry_preempts_later_calls_unless_bad_items_are_skipped(skips):
    story, lane = begin({A: 1}, 2, 2, skips=skips)
    lane.answer(0, failed_at(0, "MemoryError"))
    story.tick(0.1)
    assert stopped(story) == []
    story.tick(2 * URGENT_WAIT_S)
    assert stopped(story) == ([] if skips else [lane.id])
    if not skips:
        # This response was already in flight.
        lane.answer(1)
        # No replacement starts yet, because the stopped stream's calls can still be running.
        assert len(lanes_of(story)) == 1
        story.tick(1.5)
        (successor := lanes_of(story)[1]).begin()
        assert successor.fed == [0, 1]


@pytest.mark.parametrize("paid", [{"cache_key": "key"}, {"calls_max": 100}], ids=str)
def test_retry_never_preempts_paid_calls(paid):
    story = LoopStory({A: 1}, CallLimits(2, **paid))
    story.add(1, 1)
    [lane] = lanes_of(story)
    lane.begin()
    lane.answer(0, failed_at(0, "MemoryError"))
    story.tick(0.1)
    story.tick(2 * URGENT_WAIT_S)
    assert (lane.fed, stopped(story)) == ([0, 1], [])


def test_retry_is_not_queued_behind_later_call():
    story, first, second = begin({A: 2}, 1)
    story.add(1)
    first.end(CRASH)
    story.tick(0.1)
    # The new stream is slow to start, as if it were loading a model.
    story.tick(10)
    (successor := lanes_of(story)[2]).begin()
    assert (second.fed, successor.fed, stopped(story)) == ([1], [0], [])


def test_stream_with_earlier_items_preempts_stream_with_later_items():
    story, first, second = begin({A: 2}, 1)
    story.add(1)
    first.end(CRASH)
    story.tick(0.1)
    story.tick(2 * URGENT_WAIT_S)
    waiting = lanes_of(story)[2]
    assert (A, StopAttempt(waiting.id, 1, True)) in story.orders
    story.hear(A, BatchWithdrawn(waiting.id))
    assert stopped(story) == [second.id]
    (successor := lanes_of(story)[3]).begin()
    assert successor.fed == [0, 1]


def test_stream_is_notified_once_each_time_it_becomes_idle():
    story, lane = begin({A: 1}, 2, 2)
    lane.answer(0)
    lane.answer(1)
    story.tick(0.1)
    story.add(1)
    lane.answer(2)
    assert [feed.is_idle for feed in lane.feeds] == [False, True, False, True]
    assert len(lanes_of(story)) == 1


@pytest.mark.parametrize(("started", "left"), [([1, 2], 5), ([1], 7), ([1, None], 3)])
def test_unused_call_budget_is_reassigned_after_node_drops_its_streams(started, left):
    story, *lanes = begin({A: 2}, 9, 2, calls_max=8)
    story.scheduler.settle_calls(A, dict(zip((lane.id for lane in lanes), started, strict=False)))
    story.lose(A)
    story.scheduler.record_capacity(A, LoopCapacity(1))
    story.tick(10)
    assert [lane.allowance.total for lane in lanes_of(story)[2:]] == [left]


def test_stream_gets_no_items_while_result_buffer_is_full():
    story, lane = begin({A: 1}, 10, 1, untaken_bytes_max=10_000)
    lane.answer(0, bytes(10_000))
    assert lane.fed == [0, 1]
    story.ledger.record_taken([0])
    story.act()
    assert lane.fed == [0, 1, 2]


def test_prefetched_items_are_recalled_when_results_become_large():
    story, lane = begin({A: 1}, 1000, 1)
    for number in range(100):
        lane.answer(number, b"")
    story.tick(0.1)
    lane.answer(100, b"")
    assert len(lane.fed) > 200
    assert not any(feed.recalls for feed in lane.feeds)
    lane.answer(101, bytes(1 << 20))
    assert lane.feeds[-1].recalls


def test_stream_prefetches_more_items_if_node_stores_results_slowly():
    story, lane = begin({A: 1}, 100, 2)
    lane.answer(0)
    story.tick(0.1)
    before = len(lane.fed)
    lane.say(store_s=1.0)
    assert len(lane.fed) >= before + 5


def test_new_items_wait_for_last_call_of_moved_item_until_first_result():
    story, broken, other = begin({A: 1, B: 1}, 1, 4)
    broken.answer(0, Failed(Failure("", ""), True, disconnected=(0,), cause=Cause.DISCONNECTED))
    story.add(1)
    assert other.fed == [0]
    other.answer(0)
    assert other.fed == [0, 1]


def test_node_gets_new_stream_after_its_items_have_moved():
    story, broken, other = begin({A: 1, B: 1}, 8, 4)
    other.answer(other.fed[0])
    other.report(wanted=2, started=3)
    number = broken.fed[0]
    broken.report(admitted=1, held=(number,))
    assert broken.allowance.verdict.moves
    moved = Failed(Failure("", ""), True, disconnected=(0,), cause=Cause.DISCONNECTED)
    broken.answer(number, moved)
    other.report(wanted=9, started=3)
    broken.end()
    story.tick(0.1)
    assert [lane.node for lane in lanes_of(story)] == [broken.node, other.node, broken.node]


def test_node_without_success_gets_one_item_as_its_probe():
    story, broken, other = begin({A: 1, B: 1}, 99, 4)
    other.answer(other.fed[0])
    number = broken.fed[0]
    broken.report(admitted=1, held=(number,), has_retry=True)
    moved = Failed(Failure("", ""), True, disconnected=(0,), cause=Cause.DISCONNECTED)
    broken.answer(number, moved)
    broken.end()
    other.answer(other.fed[1])
    story.tick(0.1)
    probe = lanes_of(story)[-1]
    probe.begin()
    other.answer(other.fed[2])
    assert probe.node == broken.node
    assert len(probe.fed) == 1


def test_progress_sums_streams_and_counts_each_call_once():
    story, first, second = begin({A: 2}, 4, 4)
    first.report(admitted=2, waiting=1, started=3, retried=1)
    second.report(admitted=2, started=2)
    first.say(counts=Counts(calls_started=2))
    first.report(admitted=2, waiting=1, started=3, retried=1)
    story.tick(RATE_WINDOW_S)
    calls = story.scheduler.calls
    assert (calls.started, calls.retried, calls.waiting, calls.per_s) == (
        5,
        1,
        1,
        5 / RATE_WINDOW_S,
    )
    story.tick(RATE_WINDOW_S / 2)
    assert story.scheduler.calls.per_s == calls.per_s / 2
    second.end(MapOutput("", (), Counts(calls_started=6, calls_retried=2)))
    assert (story.scheduler.calls.started, story.scheduler.calls.retried) == (9, 3)


def test_stream_results_update_counters_times_and_reused_items():
    story, lane = begin({A: 1}, 2, 2)
    results = ItemResult(0, b"", stored_id=7), ItemResult(1, b"")
    lane.say(results=results, tally=Tally((("calls", 2),)), counts=Counts(user_s=3.0))
    assert [outcome.stored_id for outcome in story.ledger.outcomes] == [7, None]
    assert story.ledger.tally.shown().counters == (("calls", 2),)
    summary = story.scheduler.metrics.summarise(1, 1)
    assert (summary.cpu_s, summary.attempts, summary.repeated) == (3.0, 2, 0)


def test_large_feed_is_split_without_losing_items(monkeypatch):
    monkeypatch.setattr(call_streams, "FEED_ITEMS_MAX", 3)
    _, lane = begin({A: 1}, 7, 4)
    assert ([len(feed.items) for feed in lane.feeds], lane.fed) == ([3, 3, 1], [*range(7)])


def test_retried_call_opens_all_deferred_streams():
    story, first, _ = begin({A: 8}, 100, 8)
    first.report(started=2, retried=1)
    story.tick(0.1)
    assert len(lanes_of(story)) == 8


def test_items_can_move_only_with_another_node_and_concurrent_calls():
    for slots, concurrency, expected in (
        ({A: 2}, 2, False),
        ({A: 1, B: 1}, 1, False),
        ({A: 1, B: 1}, 2, True),
    ):
        _, lane, *_ = begin(slots, 2, concurrency)
        assert lane.order.work.calls.can_move == expected


def test_each_urgent_retry_waits_full_time_before_it_preempts():
    story, lane = begin({A: 1}, 9, 2)
    lane.answer(0, failed_at(0, "MemoryError"))
    story.tick(0.1)
    lane.end()
    (lane := lanes_of(story)[-1]).begin()
    lane.answer(0)
    story.tick(10 * URGENT_WAIT_S)
    lane.answer(1, failed_at(1, "MemoryError"))
    story.tick(0.1)
    story.tick(URGENT_WAIT_S / 2)
    assert stopped(story) == []
    story.tick(URGENT_WAIT_S)
    assert stopped(story) == [lane.id]


def test_stream_gets_more_items_when_its_quota_grows():
    _, busy, quiet = begin({A: 2}, 99, 8)
    busy.report(admitted=4, wanted=8, started=4)
    for _ in range(2):
        quiet.report(admitted=1, wanted=1, started=1)
    assert len(busy.fed) == 2 * busy.allowance.calls == 14


def hand_over(lane, number, *, is_declared=False):
    """Make a stream hand an item over to a new worker, and return the handover."""
    handover = Handover(0, 1, is_declared)
    lane.answer(number, Failed(Failure("", ""), True, cause=Cause.HANDOVER, handovers=(handover,)))
    return handover


def test_handed_over_items_share_one_new_worker():
    story, old = begin({A: 1}, 2, 4, length=2)
    handovers = [hand_over(old, number) for number in (0, 1)]
    story.scheduler.record_capacity(A, LoopCapacity(4))
    old.end()
    story.tick(0.1)
    [_, new] = lanes_of(story)
    assert (old.order.worker, new.order.worker) == (WorkerChoice.ANY, WorkerChoice.NEW)
    assert new.order.handover == handovers[0]
    new.begin()
    assert new.fed == [0, 1]
    assert [item.handover for item in new.feeds[0].items] == handovers


def test_handed_over_item_does_not_go_to_existing_worker():
    story, first, second = begin({A: 2}, 1, 4)
    hand_over(first, 0)
    first.end()
    story.tick(0.1)
    # The other stream runs out of items and ends (rule 5).
    second.end()
    [*_, new] = lanes_of(story)
    new.begin()
    assert (second.fed, new.fed, new.order.worker) == ([], [0], WorkerChoice.NEW)


def test_handed_over_item_does_not_go_to_worker_that_started_before_its_own_broke():
    story, first, second = begin({A: 2}, 2, 2)
    assert (first.fed, second.fed) == ([0, 1], [])
    first.say(returned=(1,), is_closing=True)
    hand_over(first, 0)
    first.end()
    story.tick(0.1)
    earlier = lanes_of(story)[-1]
    earlier.begin()
    assert second.fed + earlier.fed == [1, 0]
    hand_over(second, 1)
    second.end()
    story.tick(0.1)
    later = lanes_of(story)[-1]
    later.begin()
    assert (earlier.fed, later.fed) == ([0], [1])


def test_item_that_declared_its_worker_broken_is_isolated_only_from_concurrent_calls():
    for concurrency, is_declared, is_isolated in [
        (2, True, True),
        (1, True, False),
        (2, False, False),
    ]:
        story, old = begin({A: 1}, 1, concurrency)
        hand_over(old, 0, is_declared=is_declared)
        old.end()
        [_, new] = lanes_of(story)
        new.begin()
        assert (new.order.careful, new.fed) == (is_isolated, [0])
