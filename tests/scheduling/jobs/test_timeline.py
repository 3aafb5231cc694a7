"""A job's timeline shows attempts individually, or merges them if there are too many."""

from __future__ import annotations

from itertools import pairwise

import msgspec
import pytest
from scheduling_fakes import FakeCluster, items, job, member, scheduler_of

from map_reduce.messages import AttemptId, Span, Timeline
from map_reduce.scheduling.jobs.task_report import describe_tasks
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, NodeState
from map_reduce.scheduling.jobs.timeline import TimelineRecorder

NODE = NodeState(member(1), slots=2, reader=True, heard_s=0.0)


def attempt(begun_s: float, slot: int = 0) -> Attempt:
    task = MapTask(0, size_bytes=0)
    return Attempt(AttemptId("job", "map", 0, 0, 1), task, NODE, 0.0, since_s=begun_s, slot=slot)


def attempts_of(timeline: Timeline) -> int:
    return sum(span.attempts for span in timeline.spans) + timeline.hidden


def test_few_attempts_are_shown_individually() -> None:
    keeper = TimelineRecorder(10.0)
    keeper.ended(attempt(10.0), "map", 11.0)
    keeper.ended(attempt(11.0), "failed", 11.5)
    timeline = keeper.snapshot([attempt(10.0, slot=1)], 12.0)
    assert [(lane.node, lane.slot) for lane in timeline.lanes] == [
        (NODE.member.address, 0),
        (NODE.member.address, 1),
    ]
    assert timeline.spans == (
        Span(0, 0, 1000, 1000, 1, "map"),
        Span(0, 1000, 1500, 500, 1, "failed"),
        Span(1, 0, 2000, 2000, 1, "running"),
    )


def test_many_short_attempts_are_merged_into_few_spans_and_all_counted() -> None:
    keeper = TimelineRecorder(0.0, spans_max=50, lanes_max=4)
    kinds = ("map", "map", "failed", "stopped")
    for number in range(10_000):
        begun_s = number * 0.5
        keeper.ended(attempt(begun_s, number % 5), kinds[number % 4], begun_s + 0.4)
    timeline = keeper.snapshot([], 5000.0)
    assert len(timeline.spans) <= 50
    assert attempts_of(timeline) == 10_000
    # The attempts in the fifth slot are not displayed.
    assert timeline.hidden == 2000
    # Failures remain visible after spans are merged.
    assert "failed" in {span.kind for span in timeline.spans}
    assert sum(span.busy_ms for span in timeline.spans) == pytest.approx(8000 * 400, rel=0.01)


def test_long_attempt_is_not_merged_with_short_attempts() -> None:
    keeper = TimelineRecorder(0.0, spans_max=20, lanes_max=1)
    now_s = 0.0
    for number in range(200):
        took_s = 30.0 if number == 100 else 0.1
        keeper.ended(attempt(now_s), "map", now_s + took_s)
        now_s += took_s
    longest = max(keeper.snapshot([], now_s).spans, key=lambda span: span.busy_ms / span.attempts)
    assert (longest.attempts, longest.busy_ms) == (1, 30_000)


def test_progress_samples_of_long_job_are_downsampled() -> None:
    keeper = TimelineRecorder(0.0, marks_max=20)
    for tenths in range(10_000):
        if tenths / 10 >= keeper.next_mark_s:
            keeper.mark(tenths / 10, tenths, tenths, 0, 1)
    marks = keeper.snapshot([], 1000.0).marks
    assert 10 <= len(marks) <= 20
    assert marks[0].at_ms == 0
    assert marks[-1].at_ms > 800_000


def test_attempts_in_same_slot_never_overlap() -> None:
    cluster = FakeCluster(scheduler_of(job(*map(items, range(40)))))
    cluster.join(member(1), member(2), slots=3)
    cluster.settle()
    timeline = describe_tasks(cluster.scheduler, cluster.now_s).timeline
    assert {lane.slot for lane in timeline.lanes} == {0, 1, 2}
    assert len(timeline.lanes) == 6
    for number in range(6):
        spans = sorted(span[1:3] for span in map(tuple_of, timeline.spans) if span[0] == number)
        assert all(before[1] <= after[0] for before, after in pairwise(spans))


def tuple_of(span: Span) -> tuple[int, int, int]:
    return span.lane, span.from_ms, span.upto_ms


def test_slow_tasks_are_listed_with_reason() -> None:
    cluster = FakeCluster(scheduler_of(job(*map(items, range(40)))))
    cluster.join(member(1), slots=2)
    cluster.take_all()
    timeline = describe_tasks(cluster.scheduler, cluster.now_s + 1.0)
    assert timeline.waits_for == "all slots are busy"
    assert timeline.waiting + len(cluster.scheduler.attempts) == 40
    assert {slow.why for slow in timeline.slow} <= {
        "runs",
        "waiting for a free slot on its node",
    }
    assert [slow.for_s for slow in timeline.slow if slow.why == "runs"] == [1.0, 1.0]


def test_brief_timeline_is_small_and_counts_all_attempts() -> None:
    keeper = TimelineRecorder(0.0)
    for number in range(3000):
        keeper.ended(attempt(number * 0.1, number % 150), "map", number * 0.1 + 5.0)
        keeper.mark(number * 0.1, number, number, 0, 1)
    timeline = keeper.condensed_snapshot(305.0)
    assert attempts_of(timeline) == 3000
    assert timeline.marks[-1].records == 2999
    assert len(msgspec.json.encode(timeline)) < 5000


def test_marks_of_later_stages_continue_from_the_last_mark() -> None:
    recorder = TimelineRecorder(10.0)
    for label, now_s in [(1, 11.0), (0, 12.0), (2, 13.0)]:
        recorder.start_stage(label, now_s)
        recorder.mark(now_s, 1, 20, 300, 4)
    timeline = recorder.snapshot([], 13.0)
    assert timeline.stages == ((1, 1000), (2, 3000))
    assert msgspec.structs.astuple(timeline.marks[-1])[:5] == (3000, 3, 60, 900, 4)


def test_thinning_marks_keeps_first_and_last_and_doubles_the_interval() -> None:
    recorder = TimelineRecorder(0.0, marks_max=5)
    for now_s in range(5):
        recorder.mark(now_s, now_s, 0, 0, 0)
        assert recorder.next_mark_s == pytest.approx(now_s + (0.1 if now_s < 4 else 0.2))
    assert [mark.records for mark in recorder.snapshot([], 5.0).marks] == [0, 2, 4]


def test_merged_span_sums_busy_time_and_shows_a_failure() -> None:
    recorder = TimelineRecorder(0.0, spans_max=2, lanes_max=1)
    recorder.ended(attempt(0.0), "map", 1.0)
    recorder.ended(attempt(0.0, slot=1), "map", 1.0)
    recorder.ended(attempt(2.0), "failed", 3.0)
    assert len(recorder.snapshot([], 3.0).spans) == 2
    recorder.ended(attempt(4.0), "map", 6.0)
    timeline = recorder.snapshot([attempt(7.0), attempt(7.0, slot=1)], 9.0)
    assert timeline.spans == (
        Span(0, 0, 6000, 4000, 3, "failed"),
        Span(0, 7000, 9000, 2000, 1, "running"),
    )
    assert timeline.hidden == 1
