"""The timing of work stealing and progress reports in a map task, with a fake clock."""

import math
from types import SimpleNamespace

import pytest
from execution_runs import items_split
from worker_fakes import START_S, Clock, assert_fields

from map_reduce.execution.batches import Batch
from map_reduce.execution.cache.by_item.channel import ItemChannel, encode_reply
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.tracking.partition_window import SPLIT_REDUCE_S_MIN
from map_reduce.execution.tracking.progress import BatchProgress, ProgressTracker
from map_reduce.execution.tracking.work_stealing import (
    FIRST_CHECK_S,
    RATE_KNOWN_S,
    REST_S_MIN,
    STUCK_S,
    RecordWindow,
    is_worth_sharing,
    should_release,
)
from map_reduce.messages.calls import Allowance
from map_reduce.messages.item_cache import ItemReply
from map_reduce.messages.tally import BadRecord, Failures
from map_reduce.messages.work import SHARED_S_MIN, Rest


@pytest.fixture
def clock(monkeypatch):
    return Clock(monkeypatch)


class Task:
    """Maps 60 records of 10 bytes, which are read 20 at a time and mapped in ranges of 8."""

    def __init__(self, clock, first=0, last=None, patience_s=0.01, read_s=0.0, **attributes):
        self.clock = clock
        self.read_s = read_s
        self.offsets = [200, 400, 600]
        self.tracker = ProgressTracker()
        self.window = self.tracker.window = RecordWindow(first, last, patience_s, 600)
        vars(self.window).update(attributes)
        self.records = self.start_pass()

    def read(self):
        for index, offset in enumerate(self.offsets):
            self.clock.elapsed_s += self.read_s
            numbers = range(20 * index, 20 * index + 20)
            yield Batch(numbers, numbers, [*numbers], offset, "in.csv", unit="row")

    def start_pass(self):
        self.cursor = SplitCursor(items_split([]), self.read(), self.tracker, None)
        for keys, records in self.cursor.read(SimpleNamespace(size=8)):
            for key, record in zip(keys, records, strict=False):
                assert key == record == self.cursor.number == self.cursor.position
                assert self.cursor.locate() == ("in.csv", "row", record)
                yield record

    def map(self, count, record_s=0.0):
        for _ in range(count):
            next(self.records)
            self.clock.elapsed_s += record_s
        return self

    def release(self, **reasons):
        return self.window.release(self.clock.monotonic(), **reasons)


def test_release_thresholds():
    for arguments, expected in {
        (FIRST_CHECK_S, 1, 99, 0): True,
        (FIRST_CHECK_S * 0.99, 1, 99, 0): False,
        (1, 0, 9, 0): False,
        (1, 1, 0, 0): False,
        (4, 2, 9, 2): False,
        (4, 2, 9, 1.9): True,
        (REST_S_MIN, 2, 2, 0): True,
        (REST_S_MIN, 2, 1, 0): False,
        (1, 999, 9, 0.01, STUCK_S): True,
        (1, 999, 9, 0.01, STUCK_S * 0.99): False,
        (9, 1, 9, 5, STUCK_S): True,
    }.items():
        assert should_release(*arguments) == expected, arguments
    for arguments, expected in {
        (RATE_KNOWN_S, 1, 9, 0): True,
        (RATE_KNOWN_S * 0.99, 1, 9, 0): False,
        (FIRST_CHECK_S, 1, 99, 0): True,
        (FIRST_CHECK_S * 0.99, 1, 99, 0): False,
        (1, 0, 99, 0): False,
        (1, 1, 99, 1.1): False,
        (2, 2, SHARED_S_MIN + 2, 1): True,
        (2, 2, SHARED_S_MIN + 1.9, 1): False,
    }.items():
        assert is_worth_sharing(*arguments) == expected, arguments


def test_rest_describes_the_released_records(clock):
    for first, last, count, known, read_s in (
        (0, None, 3, 20, 2),
        (25, 50, 10, 40, 4),
        (20, 30, 1, 30, 4),
        (5, None, 18, 40, 2),
    ):
        task = Task(clock, first, last, read_s=2).map(count, 0.5)
        assert task.release() == Rest(first + count, known, 10 * count, 0.5, read_s, last or 60)
        assert_fields(task.tracker, records=count, bytes_in=10 * count)
        assert task.tracker.current == f"row {first + count - 1} of in.csv"
        assert (task.release(), [*task.records], task.window.seek_s) == (None, [], read_s)
        assert_fields(task.cursor, records=count, bytes_in=10 * count)


def test_buffered_records_of_a_decompressor_count_as_unread(clock):
    for offsets, count, expected in (
        ([600] * 3, 21, 60),
        ([600] * 3, 41, 100),
        ([0], 1, 40),
        ([9, 9, 900], 41, 60),
    ):
        task = Task(clock)
        task.offsets = offsets
        assert task.map(count, 1).release().expected == expected


def test_pause_releases_nothing_and_is_not_timed(clock):
    task = Task(clock, patience_s=2).map(2, 1)
    assert task.release() is None
    with task.window.paused():
        clock.elapsed_s += 50
        assert task.release(is_full=True) is None
        assert_fields(task.window, is_mapping=False, paused_until_s=math.inf)
    assert_fields(task.window, is_mapping=True, paused_until_s=START_S + 52)
    assert task.release() is None
    assert task.release(is_full=True).record_s == 1
    task.window.leave()
    with task.window.paused():
        clock.elapsed_s += 1
    assert not task.window.is_mapping


def test_stuck_record_is_timed_from_when_it_was_first_seen(clock):
    task = Task(clock, patience_s=1).map(17)
    for _ in range(3):
        assert task.map(1, 0.75).release() is None
    clock.elapsed_s += 1.25
    assert task.release().first == 20


def test_fast_records_are_released_only_for_a_reason(clock):
    for reason, settings, is_released in [
        ("is_full", {}, True),
        ("is_full", {"patience_s": math.inf}, False),
        ("is_full", {"last": 4}, False),
        ("is_preempted", {"read_s": 1}, True),
        ("is_preempted", {"read_s": 1.25}, False),
        ("is_preempted", {"patience_s": math.inf}, False),
        ("has_idle_slots", {}, True),
        ("has_idle_slots", {"patience_s": 0.01, "has_frames": True}, True),
        ("has_idle_slots", {"read_s": 1}, False),
        ("has_idle_slots", {"shows_borders": True}, False),
        ("has_idle_slots", {"patience_s": math.inf}, False),
        ("has_idle_slots", {"batch_records": 16, "last": 18}, False),
    ]:
        task = Task(clock, **{"patience_s": 1} | settings).map(4, 0.125)
        assert task.release() is None
        rest = task.release(**{reason: True})
        assert bool(rest) == is_released, (reason, settings)
        assert not rest or rest.is_for_idle_slots == (reason == "has_idle_slots")
    assert Task(clock, patience_s=9, read_s=3).map(4, 1).release(is_preempted=True)


@pytest.mark.parametrize(
    ("can_merge", "frames", "frame_s", "is_released"),
    [
        (False, 4, 0.25, True),
        (True, 4, 0.25, False),
        (False, 1, 0.25, False),
        (False, 59, 0.01, False),
        (False, 44, 0.25, False),
    ],
    ids=["slow batches", "joinable", "too early", "fast batches", "last batch"],
)
def test_frames_that_cannot_be_joined_are_released_if_record_batches_are_slow(
    clock, can_merge, frames, frame_s, is_released
):
    task = Task(clock, has_frames=True, can_merge=lambda _: can_merge).map(frames, frame_s)
    assert bool(task.release()) == is_released


def test_current_batch_is_filled_unless_that_takes_too_long(clock):
    task = Task(clock, first=1, batch_records=6).map(7, 0.25)
    assert_fields(task.release(), first=13, known=19, kept_bytes=120)
    assert [*task.records] == [8, 9, 10, 11, 12]
    task = Task(clock, batch_records=6).map(1, 1)
    assert task.release() is None
    assert_fields(task.map(1, 1).release(), first=2, known=20)
    assert Task(clock, last=3, batch_records=6).map(2, 1).release() is None
    assert Task(clock, patience_s=9, batch_records=6).map(2, 1).release(has_idle_slots=True) is None


def test_reserved_records_are_not_released(clock):
    task = Task(clock).map(3, 1)
    assert task.window.reserve_records_before(4)
    assert not task.release()
    assert not task.window.release_from(2)
    assert task.map(1).release().first == 4
    assert not task.window.reserve_records_before(9)


def test_started_records_can_be_released_if_the_task_keeps_some(clock):
    assert not Task(clock, patience_s=math.inf).map(5).window.release_from(3)
    task = Task(clock, first=22).map(5)
    assert not task.window.release_from(22)
    assert task.window.release_from(24)
    assert (task.window.rest, [*task.records], task.cursor.records) == (
        Rest(24, 24, 20, 0, 0),
        [],
        2,
    )
    task = Task(clock, first=22).map(1)
    task.window.limit_to_partial_output(9, None, 70)
    assert task.window.release_from(22)
    assert task.window.rest.kept_bytes == 70


def test_partial_output_ends_on_time_and_the_next_is_timed_afresh(clock):
    task = Task(clock, read_s=5)
    task.window.limit_to_partial_output(4, None, 0)
    assert [*task.map(4, 1).records] == [4, 5, 6, 7]
    task.window.start_next_partial_output(50)
    task.records = task.start_pass()
    task.map(3, 1).window.end_partial_output_if_due(clock.monotonic())
    assert task.window.last == 50
    task.map(1, 1).window.end_partial_output_if_due(clock.monotonic())
    assert ([*task.records], task.window.last, task.window.rest) == ([], 12, None)
    task.window.start_next_partial_output(None)
    task.window.limit_to_partial_output(9, None, 0)
    task.records = task.start_pass()
    assert task.map(9).release(is_full=True) == Rest(21, 40, 90, 0, 5, 60)
    assert task.window.seek_s == 5


def test_text_counting_ends_its_partial_output_on_time(clock):
    window = RecordWindow()
    window.limit_to_partial_output(4, "earlier rest", 0)
    assert not window.ends_before(5)
    clock.elapsed_s += 4
    assert (window.ends_before(7), window.last, window.rest) == (True, 7, "earlier rest")


def test_early_end_applies_to_one_pass(clock):
    task = Task(clock).map(2)
    task.window.end_early()
    assert ([*task.records], task.window.rest) == ([], None)
    assert [*task.start_pass()] == [*range(60)]


def test_progress_adds_up_over_partial_outputs(clock):
    task = Task(clock).map(1)
    tracker = task.tracker
    for count, error in enumerate("ab", 1):
        tracker.record_skipped(count, BadRecord("here", "", error))
    tracker.start_partial_output(100, 1000)
    assert_fields(tracker, records=100, bytes_in=1000, current="")
    tracker.record_skipped(1, BadRecord("", "", "c"))
    task.map(9)
    assert_fields(tracker, records=110, bytes_in=1100, failures=Failures(3, "a (here)"))
    assert tracker.find_item_number() is None
    tracker.origin = task.cursor.origin
    assert tracker.find_item_number() == 9
    task.window.close()
    assert tracker.find_item_number() is None


def test_quota_is_renewed_but_never_replaced_by_an_older_one(clock):
    tracker = ProgressTracker()
    for version in (1, 2, 2, 1):
        clock.elapsed_s += 1
        tracker.update_quota(Allowance(version))
    assert tracker.allowance == (Allowance(2), START_S + 3)


def test_slow_reduce_task_proposes_a_split_once_if_most_work_remains(clock):
    def propose(left, later=0, started=2, spent_s=8, paused_s=0, is_divisible=False):
        tracker = ProgressTracker()
        tracker.window = SimpleNamespace(paused_until_s=START_S + paused_s)
        tracker.partitions = SimpleNamespace(left=later, is_divisible=is_divisible)
        assert tracker.share(START_S + spent_s) is None
        tracker.enter(BatchProgress(0, started + left, iter(range(left)), str, 0, 0, START_S))
        rest = tracker.share(START_S + spent_s)
        assert tracker.share(START_S + spent_s) is None
        return rest and rest.record_s

    assert [propose(3), propose(4), propose(3, later=1)] == [None, 4, 4]
    assert [propose(7, paused_s=4), propose(8, paused_s=4)] == [None, 2]
    assert propose(9, started=0) is propose(9, is_divisible=True) is None
    assert propose(9999, spent_s=FIRST_CHECK_S / 2) is None
    assert propose(5, spent_s=SPLIT_REDUCE_S_MIN / 3) is None


def test_wait_for_a_cached_result_does_not_make_records_slow(clock):
    def reply_slowly(request):
        clock.elapsed_s += 1
        task.tracker.reply_parts.put(*encode_reply(ItemReply()))

    task = Task(clock)
    task.tracker.request_cached_results = reply_slowly
    task.map(1)
    assert ItemChannel(task.tracker).find("key", b"digest") is None
    assert task.release() is None
    task.map(1, record_s=1)
    assert task.release() is not None
