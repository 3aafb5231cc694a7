"""Aggregates the metrics of a loop's attempts for its report and timeline."""

from __future__ import annotations

import msgspec

from map_reduce.messages.identifiers import Member
from map_reduce.messages.jobs import Figures, ItemProgress, Spread
from map_reduce.messages.work import Counts
from map_reduce.scheduling.jobs.stragglers import TaskTimes
from map_reduce.scheduling.jobs.tasks import NodeState
from map_reduce.scheduling.jobs.time_left import TimeLeftEstimator
from map_reduce.scheduling.jobs.timeline import TimelineRecorder
from map_reduce.scheduling.loops.ledger import LoopLedger

SPANS_MAX = 600
"""Maximum number of spans in a loop's timeline, which the script repeatedly sends to a node."""

SAMPLED_TIMES_MAX = 1000

COMPARED_S = 0.5
"""Usual duration of the groups of items by which nodes are compared.

Single batches can be too short for that, because lateness allows for 0.1 s of latency.
"""


class LoopMetrics:
    """A loop's metrics so far."""

    def __init__(self, began_s: float) -> None:
        self.time_left = TimeLeftEstimator(reduces=False)
        self._items_total = 0
        self.timeline = TimelineRecorder(began_s, spans_max=SPANS_MAX)
        self.attempts = self.failed = self.calls_started = self.calls_retried = 0
        self._sums = dict.fromkeys(Counts.__struct_fields__, 0.0)
        # Sampled durations: one for every _step successful attempts.
        self._times: list[float] = []
        self._step = 1
        self._counted = 0
        self._longest_s = 0.0
        self._task_times = TaskTimes()
        self._timed_s = 0.0
        self._timed_items = 0
        # The duration and item count of each node's incomplete group (``COMPARED_S``).
        self._groups: dict[Member, tuple[float, int]] = {}

    @property
    def item_s(self) -> float:
        """The mean duration of the finished items, or 0 if there are none."""
        return self._timed_s / max(1, self._timed_items)

    def record_duration(self, node: NodeState, seconds: float, items: int) -> None:
        """Record how long a node took for some items, and compare it with the other nodes."""
        self._timed_s += seconds
        self._timed_items += items
        group_s, group_items = self._groups.pop(node.member, (0.0, 0))
        group_s += seconds
        group_items += items
        if group_items * self.item_s < COMPARED_S:
            self._groups[node.member] = group_s, group_items
        else:
            self._task_times.record_duration(node, group_s, group_items)

    def count_attempt(self, *, has_failed: bool) -> None:
        """Count an attempt at a batch, or at a single item of a call stream."""
        self.attempts += 1
        self.failed += has_failed

    def count_item(self) -> None:
        """Count a finished item of a call stream."""
        self.attempts += 1
        self._counted += 1

    def add_stream_time(self, counts: Counts) -> None:
        self._sums["user_s"] += counts.user_s
        self._sums["wall_s"] += counts.wall_s

    def mark(
        self, now_s: float, ledger: LoopLedger, items: ItemProgress, attempts: int, slots: int
    ) -> None:
        """Record the loop's progress. Cached results are excluded from the time estimate."""
        if items.total != self._items_total:
            # An executor has got more calls, so the earlier fractions no longer apply.
            self._items_total = items.total
            self.time_left = TimeLeftEstimator(reduces=False)
        if (needed := items.total - ledger.items_reused) > 0:
            share = (items.done - ledger.items_reused) / needed
            self.time_left.record_map_progress(min(1.0, share), now_s)
        if now_s >= self.timeline.next_mark_s:
            self.timeline.mark(
                now_s,
                records=items.done,
                input_bytes=int(self._sums["bytes_in"]),
                tasks=ledger.tasks_done,
                busy=min(attempts, slots),
            )

    def add(self, counts: Counts) -> None:
        """Add the metrics of a successful attempt."""
        for name, value in zip(self._sums, msgspec.structs.astuple(counts), strict=True):
            self._sums[name] += value
        if not self._counted % self._step:
            self._times.append(counts.wall_s)
        if len(self._times) > SAMPLED_TIMES_MAX:
            self._times, self._step = self._times[::2], 2 * self._step
        self._counted += 1
        self._longest_s = max(self._longest_s, counts.wall_s)

    def summarise(self, nodes: int, slots: int) -> Figures:
        sums = self._sums
        times = sorted(self._times) or [0.0]
        return Figures(
            cpu_s=sums["user_s"],
            watched_s=sums["watched_s"],
            in_user_code_s=sums["in_user_code_s"],
            input_bytes=int(sums["bytes_in"]),
            nodes=nodes,
            slots=slots,
            attempts=self.attempts,
            repeated=self.attempts - self._counted,
            map_s=Spread(
                count=self._counted,
                total=sums["wall_s"],
                median=times[len(times) // 2],
                largest=self._longest_s,
            ),
            reading_s=sums["reading_s"],
            grouping_s=sums["grouping_s"],
            writing_s=sums["writing_s"],
            calls_started=self.calls_started,
            calls_retried=self.calls_retried,
        )
