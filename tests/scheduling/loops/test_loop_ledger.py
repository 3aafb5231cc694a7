"""The ledger of a loop's items, and the failures that are waiting for a retry."""

import random

from map_reduce.messages import (
    BadRecord,
    Counts,
    Failure,
    InlineItems,
    KeptOutput,
    MapOutput,
    OutputPart,
    Tally,
)
from map_reduce.scheduling.loops.ledger import (
    OUTCOMES_BYTES,
    RESULT_BYTES,
    ItemOutcomes,
    LoopBatch,
    LoopLedger,
)
from map_reduce.scheduling.loops.pending_errors import PendingErrors

ITEMS = 4
BAD = BadRecord("here", "record", "error", kind="ValueError")
FIRST, SECOND = Failure("MapError", "first"), Failure("MapError", "second")


def ledger_of(batches, *limit):
    ledger = LoopLedger(*limit)
    for index in range(batches):
        ledger.add(LoopBatch(InlineItems(b"12345", ITEMS, index * ITEMS, False), None, item_s=0.5))
    return ledger


def memory_bytes(items):
    return 1 + OUTCOMES_BYTES + RESULT_BYTES * items


def test_every_item_completes_once_and_only_tasks_after_untaken_results_are_held_back():
    limit = 2 * memory_bytes(1)
    for seed in range(30):
        rng, ledger = random.Random(seed), ledger_of(5, limit)
        waiting, running, untaken, done = {*range(0, 5 * ITEMS, ITEMS)}, [], {}, []
        while ledger:
            first = min(waiting, default=None)
            is_held = first is None or (sum(untaken.values()) >= limit and min(untaken) < first)
            task = ledger.peek()
            assert (task and ledger.first_item_index(task)) == (None if is_held else first)
            action = rng.choice(["start", "start", "end", "end", "take"])
            if action == "start" and task:
                ledger.pop()
                waiting.remove(first)
                running.append(task)
            elif action == "take":
                taken = rng.sample(sorted(untaken), rng.randint(0, len(untaken)))
                ledger.record_taken([*taken, 999])
                untaken = {at: size for at, size in untaken.items() if at not in taken}
            elif running:
                task = running.pop(rng.randrange(len(running)))
                at = rng.randint(task.first, task.end)
                is_inside = task.first < at < task.end
                assert (ledger.divide(task, at) is not None) == is_inside
                if is_inside:
                    waiting.add(task.index * ITEMS + at)
                items = range(task.index * ITEMS + task.first, task.index * ITEMS + task.end)
                ledger.complete_with_outcomes(task, b"x")
                assert not ledger.is_open(task)
                assert ledger.outcomes[-1] == ItemOutcomes(items.start, items.stop, b"x", 0.0)
                untaken[items.start] = memory_bytes(len(items))
                done += items
            unfinished = {item // ITEMS for item in range(5 * ITEMS) if item not in done}
            assert (ledger.batches.keys(), ledger.bytes_done) == (
                unfinished,
                5 * (5 - len(unfinished)),
            )
            assert (ledger.untaken_bytes, ledger.items_done) == (sum(untaken.values()), len(done))
        assert sorted(done) == [*range(5 * ITEMS)]
        assert ledger.tasks_done == len(ledger.outcomes)


def test_partial_skipped_reused_and_copied_items_are_counted():
    ledger = ledger_of(1)
    task = ledger.peek()
    ledger.complete_before(task, 1, b"a")
    ledger.complete_before(task, 2, b"b")
    ledger.mark_reused(77)
    tally = Tally(records_skipped=1, skipped=(BAD,), left_out=(3,))
    kept = KeptOutput(OutputPart(1, b"c", None))
    ledger.complete(task, MapOutput("", (), Counts(wall_s=2.0), tally, kept=kept), repeated=2)
    assert ledger.outcomes == [
        ItemOutcomes(0, 1, b"a", 0.5),
        ItemOutcomes(1, 2, b"b", 0.5, stored_id=77),
        ItemOutcomes(2, 4, b"c", 2.0, (3,), (BAD,), repeated=2),
    ]
    ledger.record_reused(10, {"calls": 3})
    for _ in range(2):
        ledger.record_copies(100, [BAD, BAD])
    assert (ledger.items_done, ledger.results) == (214, 209)
    assert (ledger.items_reused, ledger.items_copied, ledger.untaken_bytes) == (11, 200, 0)
    shown = ledger.tally.shown()
    assert (shown.counters, shown.records_skipped) == ((("calls", 3),), 5)


def test_earliest_failure_is_final_once_earlier_tasks_have_finished():
    ledger = ledger_of(4)
    tasks = [*ledger.open_tasks]
    for failure, index in (SECOND, 2), (FIRST, 1), (SECOND, 1), (SECOND, 3):
        ledger.fail(failure, (index, 0))
    ledger.add(ledger.batches[0])
    assert ([*ledger.open_tasks], ledger.batches_added) == (tasks[:1], 5)
    assert (ledger.is_failing, ledger.failure) == (True, None)
    ledger.complete_with_outcomes(tasks[0], b"")
    ledger.fail(SECOND)
    assert (ledger.failure, ledger.peek()) == (FIRST, None)


def test_tasks_up_to_earliest_unsettled_failure_are_urgent():
    for record, last_urgent in (None, 4), (3, 4), (2, 3), (1, 2), (0, 2):
        ledger = ledger_of(3)
        errors = PendingErrors(ledger, skips=False)
        before, head, after = ledger.open_tasks
        failed = ledger.divide(head, 1)
        assert (errors.is_urgent(before), errors.find_first()) == (False, None)
        errors.add(after)
        errors.add(failed, record)
        second = ledger.divide(failed, 2)
        tasks = [before, head, failed, second, ledger.divide(second, 3), after]
        errors.forget_settled()
        assert [*filter(errors.is_urgent, tasks)] == tasks[: last_urgent + 1]
        for task in tasks[2:last_urgent]:
            ledger.complete_with_outcomes(task, b"")
        errors.forget_settled()
        assert not errors.is_urgent(after)
        ledger.complete_with_outcomes(tasks[last_urgent], b"")
        errors.forget_settled()
        assert (errors.is_urgent(after), errors.is_urgent(failed)) == (True, False)
        assert errors.find_first() is before
        ledger.complete_with_outcomes(after, b"")
        errors.forget_settled()
        assert not errors


def test_loop_that_skips_has_urgent_tasks_only_while_failing():
    ledger = ledger_of(2)
    errors, (first, second) = PendingErrors(ledger, skips=True), ledger.open_tasks
    errors.add(second)
    assert not errors.is_urgent(first)
    ledger.fail(FIRST, second.place)
    assert (errors.is_urgent(first), errors.is_urgent(second)) == (True, False)
