"""The records of successful batches that keep a search for a bad record from repeating them."""

import threading
from collections import Counter

import pytest

from map_reduce.counters import counter, counting
from map_reduce.errors import MapReduceWarning
from map_reduce.execution.operations import chunk_size
from map_reduce.execution.operations.batch_history import BatchHistory
from map_reduce.execution.operations.written_items import WrittenItems
from map_reduce.execution.skipping.checkpoints import (
    Checkpoint,
    Checkpoints,
    add_counters,
    subtract,
)
from map_reduce.execution.step_failures import StepFailure, StepLabel

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

LABEL, OTHER = StepLabel(1, "insert"), StepLabel(2, "other")


def run_batches(owners, *, has_results, has_counts):
    """Return the checkpoints after batches of two items. ``owners`` has each item's record."""

    def after(count):
        record = owners[max(0, count - 1)]
        items = owners[:count].count(record)
        counts = Counter(n=count) if has_counts and count else Counter()
        head = Counter(head=count)
        return Checkpoint(record, items, count, count * has_results, 0, head, counts, [], Counter())

    checkpoints = Checkpoints(after(0))
    for count in range(2, len(owners) + 1, 2):
        checkpoints.add(after(count))
    return checkpoints


def test_output_of_a_batch_is_final_only_if_it_cannot_depend_on_the_last_record():
    # The numbers are the finished items at the checkpoints `previous` and `first`.
    for owners, previous, first, is_mixed in [
        ([0, 0, 0, 0], 0, 2, False),
        ([0, 1, 1, 1], 0, 2, True),
        ([0, 0, 0, 0, 1, 1, 1, 1], 4, 6, False),
        ([0, 0, 1, 1, 1, 2, 2, 2, 2, 2], 4, 6, True),
    ]:
        for has_results, has_counts in (0, 0), (0, 1), (1, 0):
            found = run_batches(owners, has_results=has_results, has_counts=has_counts)
            assert (found.previous.items_in, found.first.items_in) == (previous, first)
            assert found.last.head_counters == {"head": first}
            is_shared = is_mixed and bool(has_results or has_counts)
            assert found.has_shared_output == is_shared
            final = first if is_mixed and not is_shared else previous
            assert found.final.items_in == final
            assert found.get_finished_items([*range(20)]) == (
                owners.count(owners[-1]),
                [*range(final, len(owners))] * has_results,
                {"n": len(owners) - final} if has_counts else {},
            )


def test_difference_of_counters_restores_new_zero_and_decreased_counters():
    earlier, later = {"same": 1, "less": 5}, {"same": 1, "less": 2, "zero": 0, "new": 4}
    difference = subtract(later, earlier)
    assert dict(difference) == {"less": -3, "zero": 0, "new": 4}
    add_counters(earlier, difference)
    assert earlier == later


def test_history_warns_only_if_a_successful_batch_is_repeated():
    history = BatchHistory()
    history.call(OTHER, len, [])
    history.start_pass(0)
    history.call(LABEL, len, [])
    history.record_failure(StepFailure(LABEL, None, ValueError()))
    history.start_pass(1)
    history.call(LABEL, len, [])
    history.start_pass(1)
    for _ in history.track_records("ab"):
        history.repeat_record()
        history.call(LABEL, len, [])
    for repeat in history.repeat_record, lambda: history.start_pass(2):
        with pytest.warns(MapReduceWarning, match="passed to insert again"):
            repeat()


def test_search_omits_each_written_item_as_often_as_it_was_written():
    written = WrittenItems(LABEL)
    batches = []

    def write(*items):
        assert written.call(lambda batch: batches.append(batch) or [], [*items]) == []

    write(0)
    written.commit()
    assert not written.has_written
    write(1, 1, 2)
    assert (written.has_written, written.can_omit(LABEL), written.can_omit(OTHER)) == (1, 1, 0)
    written.roll_back()
    write(1)
    written.roll_back()
    write(0, 1, 1, 1)
    written.end_search()
    write(2)
    assert batches == [[0], [1, 1, 2], [0, 1], [2]]
    written.roll_back()
    with pytest.warns(MapReduceWarning, match="passed to insert again"):
        written.end_search()


def test_step_with_results_counts_or_unpicklable_items_is_repeated_in_full():
    for function, item, amounts in [
        (list, 1, {}),
        (lambda batch: iter(()), 1, {}),
        (lambda batch: counter("rows").add(2) or [], 1, {"rows": 2}),
        (lambda batch: [], threading.Lock(), {}),
    ]:
        written = WrittenItems(LABEL)
        with counting() as counted:
            written.call(function, [item])
        assert (written.can_omit(LABEL), counted) == (False, amounts)
        written.roll_back()
        assert written.call(list, [item]) == [item]


def test_chunk_grows_until_its_time_or_its_size_is_at_the_limit(monkeypatch):
    def choose(items, spent_s):
        with monkeypatch.context() as patch:
            patch.setattr(chunk_size.time, "perf_counter", lambda: spent_s)
            return chunk_size.choose_length(items, 0.0)

    assert choose([0] * 10, 0.0) == 80
    assert choose([0] * 1000, 0.0) == chunk_size.ITEMS_AT_A_TIME
    assert choose([0] * 11, 2 * chunk_size.LIST_S_MAX) == 5
    assert choose([0] * 10, 60.0) == 2
    assert choose([0, {"a": [bytes(chunk_size.LIST_BYTES_MAX // 5)]}], 0.0) == 4
