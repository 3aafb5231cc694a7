"""Records which attempts ran where and when, in limited memory.

Each slot of a node has a *lane*: a row of the timeline that lists its attempts in sequence. When
there are too many attempts, adjacent ones in a lane are merged into one span, provided that it is
shorter than the current resolution. A span records its number of attempts and their total running
time. The resolution doubles with each pass::

    ▐▌▐▌▐▌▐███████▌▐▌▐▌       6 attempts
    ▐▒▒▒▒▌▐███████▌▐▒▒▌       3 spans, of 3, 1 and 2 attempts

This only loses details that would be too small to see, and a job of 100,000 tasks takes no more
memory than one of 2,000. Similarly, when there are too many progress samples (*marks*), every
second one is deleted, and the sampling interval doubles.
"""

from __future__ import annotations

from itertools import chain

import msgspec

from map_reduce.messages import (
    BRIEF_MARKS_MAX,
    BRIEF_ROWS_MAX,
    BRIEF_SPANS_MAX,
    MARKS_MAX,
    SPANS_MAX,
    TIMELINE_ROWS_MAX,
    Lane,
    PaceMark,
    Span,
    Timeline,
)
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.jobs.tasks import Attempt, NodeState

RESOLUTION_S = 0.001
"""Initial time resolution of the timeline: the maximum length of a merged span."""

MARK_S = 0.1
"""Initial interval between progress samples."""

KINDS = ("map", "reduce", "stopped", "failed")
"""The kinds of spans. If merged attempts differ, the kind that is listed later wins."""

MIXED_KINDS_FRACTION = 0.02
"""Threshold above which spans of different kinds can be merged.

It applies to the timeline's resolution, as a fraction of the job's duration.
"""


class _OpenSpan(msgspec.Struct):
    """A timeline span into which more attempts can still be merged."""

    from_s: float
    upto_s: float
    busy_s: float
    attempts: int
    kind: int


class TimelineRecorder:
    """Records the timeline of one job.

    Args:
        began_s: when the job's master started, on the same clock as all other times.
    """

    def __init__(
        self,
        began_s: float,
        *,
        spans_max: int = SPANS_MAX,
        lanes_max: int = TIMELINE_ROWS_MAX,
        marks_max: int = MARKS_MAX,
    ) -> None:
        self.began_s = began_s
        self.next_mark_s = began_s
        self._spans_max = max(spans_max, lanes_max)
        self._lanes_max = lanes_max
        self._marks_max = marks_max
        self._resolution_s = RESOLUTION_S
        self._mark_s = MARK_S
        self._lanes: dict[tuple[Address, int], list[_OpenSpan]] = {}
        self._spans = 0
        self._marks: list[PaceMark] = []
        self._earlier = PaceMark(0, 0, 0, 0, 0)
        self._hidden = 0
        self._stages: list[tuple[int, int]] = []

    def ended(self, attempt: Attempt, kind: str, now_s: float) -> None:
        """Add an attempt that had a slot and is no longer in flight."""
        lane = self._get_slot_spans(attempt.node, attempt.slot)
        if lane is None:
            self._hidden += 1
            return
        seconds = max(0.0, now_s - attempt.since_s)
        run = _OpenSpan(attempt.since_s, now_s, seconds, 1, KINDS.index(kind))
        if not (lane and self._try_merge(lane[-1], run, mixed=False)):
            lane.append(run)
            self._spans += 1
            if self._spans > self._spans_max:
                self._make_coarser(now_s)

    def mark(
        self,
        now_s: float,
        records: int,
        input_bytes: int,
        tasks: int,
        busy: int,
        memory_bytes: int = 0,
    ) -> None:
        """Add a progress sample. The caller should do so once ``next_mark_s`` has passed."""
        at_ms = _to_milliseconds(now_s - self.began_s)
        earlier = self._earlier
        self._marks.append(
            PaceMark(
                at_ms,
                earlier.records + records,
                earlier.input_bytes + input_bytes,
                earlier.tasks + tasks,
                busy,
                memory_bytes,
            )
        )
        if len(self._marks) >= self._marks_max:
            del self._marks[1:-1:2]
            self._mark_s *= 2
        self.next_mark_s = now_s + self._mark_s

    def start_stage(self, label: int, now_s: float) -> None:
        """Start a new stage, whose progress is added to the last sample of the previous stage.

        Args:
            label: the stage number that users see, or 0 if they see only the job.
        """
        if label:
            self._stages.append((label, _to_milliseconds(now_s - self.began_s)))
        self._earlier = self._marks[-1] if self._marks else self._earlier

    def _get_slot_spans(self, node: NodeState, slot: int) -> list[_OpenSpan] | None:
        key = (node.member.address, slot)
        lane = self._lanes.get(key)
        if lane is None and len(self._lanes) < self._lanes_max:
            lane = self._lanes[key] = []
        return lane

    def _try_merge(self, last: _OpenSpan, run: _OpenSpan, mixed: bool) -> bool:
        """Merge ``run`` into ``last`` if the result is short enough. Return whether it was."""
        if run.upto_s - last.from_s > self._resolution_s or (run.kind != last.kind and not mixed):
            return False
        last.upto_s = max(last.upto_s, run.upto_s)
        last.busy_s += run.busy_s
        last.attempts += run.attempts
        last.kind = max(last.kind, run.kind)
        return True

    def _make_coarser(self, now_s: float) -> None:
        while self._spans > self._spans_max // 2 and self._spans > len(self._lanes):
            self._resolution_s *= 2
            mixed = self._resolution_s > MIXED_KINDS_FRACTION * (now_s - self.began_s)
            for lane in self._lanes.values():
                runs, lane[:] = lane[:], []
                for run in runs:
                    if not (lane and self._try_merge(lane[-1], run, mixed)):
                        lane.append(run)
            self._spans = sum(map(len, self._lanes.values()))

    def snapshot(self, running: list[Attempt], now_s: float) -> Timeline:
        """Return the full timeline, including the ``running`` attempts."""
        for attempt in running:
            self._get_slot_spans(attempt.node, attempt.slot)
        order = sorted(self._lanes, key=_make_row_sort_key)
        numbers = {key: number for number, key in enumerate(order)}
        ended = (
            self._span(numbers[key], run, KINDS[run.kind])
            for key, runs in self._lanes.items()
            for run in runs
        )
        active = (
            self._span(
                number, _OpenSpan(live.since_s, now_s, now_s - live.since_s, 1, 0), "running"
            )
            for live in running
            if (number := numbers.get((live.node.member.address, live.slot))) is not None
        )
        lanes = tuple(Lane(*key) for key in order)
        spans = tuple(chain(ended, active))
        return Timeline(lanes, spans, tuple(self._marks), self._hidden, tuple(self._stages))

    def condensed_snapshot(self, now_s: float) -> Timeline:
        """Return a condensed timeline that is small enough to store on every node."""
        short = TimelineRecorder(
            self.began_s, spans_max=BRIEF_SPANS_MAX, lanes_max=BRIEF_ROWS_MAX, marks_max=0
        )
        short._resolution_s, short._stages = self._resolution_s, self._stages
        for key in sorted(self._lanes, key=_make_row_sort_key)[:BRIEF_ROWS_MAX]:
            short._lanes[key] = [msgspec.structs.replace(run) for run in self._lanes[key]]
        short._spans = sum(map(len, short._lanes.values()))
        kept = sum(run.attempts for runs in short._lanes.values() for run in runs)
        known = sum(run.attempts for runs in self._lanes.values() for run in runs)
        short._hidden = self._hidden + known - kept
        if short._spans > BRIEF_SPANS_MAX:
            short._make_coarser(now_s)
        step = -(-len(self._marks) // BRIEF_MARKS_MAX) or 1
        # Sample backwards, so that the last mark is always included.
        short._marks = self._marks[::-step][::-1]
        return short.snapshot([], now_s)

    def _span(self, lane: int, run: _OpenSpan, kind: str) -> Span:
        from_ms, upto_ms = (
            _to_milliseconds(at_s - self.began_s) for at_s in (run.from_s, run.upto_s)
        )
        return Span(lane, from_ms, upto_ms, _to_milliseconds(run.busy_s), run.attempts, kind)


def _make_row_sort_key(lane: tuple[Address, int]) -> tuple[int, int]:
    """Return a sort key that orders timeline rows by their node's ring position, then by slot."""
    return lane[0].identifier, lane[1]


def _to_milliseconds(seconds: float) -> int:
    return round(1000 * seconds)
