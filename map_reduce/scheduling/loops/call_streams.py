"""Schedules the items of a loop that has ``concurrency``, ``rate``, ``retry`` or ``calls_max``.

Each batch holds one item. Items are sent to *call streams* (``execution/loops/call_stream.py``),
which stored and wire names call *lanes*. The streams share the limits in the same way as the
attempts of a job's stage (``scheduling/jobs/call_quotas.py``).

1. While items are waiting, streams are opened: one per slot, and at most one per concurrent call.
   Opening a stream costs the script time, so a long loop *defers* all but two, and opens them as
   its calls accumulate running time. Their quotas stay unallocated meanwhile, so that deferring
   them does not increase the concurrency within any process.
2. Once a stream has started, it gets the items that it can call immediately, plus enough to never
   wait for the script. The extra items are recalled if another stream is idle. Without a
   concurrency limit, each slot runs one call, so streams are opened for the extra items too.
3. When a stream ends, its unfinished items return to the queue.
4. A crash cannot be traced to one item while calls run concurrently. An item that was involved in
   two crashes therefore goes to an *isolated* stream, which runs one item at a time.
   A failure in a broken worker counts as such a crash.
5. If no stream is suitable for the first waiting item, the streams run out of items and end, which
   frees their slots.
6. With the cache, a result that a dead worker left in its journal is sent to the next stream along
   with its item, and the call is not repeated.
7. An urgent item (``pending_errors.py``) is never queued behind later ones. If later items fill all
   streams, one stream is stopped, unless the loop uses the cache or ``calls_max``, because such
   calls can cost money.
8. A stream is notified when the loop has no item for it. Its node then ends it if another job is
   waiting.
9. Too many consecutive failures stop the loop (``outages.py``).
10. If all admitted items of a stream cannot connect, the retry policy decides whether they move
    (``scheduling/jobs/connectivity.py``). With ``concurrency=1`` they stay, to keep the call order.
11. If a failure would stop a loop that has no result yet, no new item is sent during a moved item's
    last call. Otherwise, the freed quota would cause additional calls to a service that is down.
12. An item that is handed over goes to a stream in a new worker, which was opened after the item's
    own worker retired. If the item has declared that worker broken, the stream is isolated.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import chain, islice
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from map_reduce.errors import TaskTimeoutError, WorkerDiedError
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.call_streams import CallStreamItem, CallStreamResults, FeedCallStream
from map_reduce.messages.calls import (
    Allowance,
    CallLimits,
    CallProgress,
    CallStatus,
    CallWork,
)
from map_reduce.messages.identifiers import Member
from map_reduce.messages.loops import BatchEnded, BatchWithdrawn, CallStreamStatus, LoopEvent
from map_reduce.messages.orders import SetCallQuota
from map_reduce.messages.tally import Failures, Suspect, Tally
from map_reduce.messages.work import AttemptId, Cause, Counts, Failed, LaneWork, MapOutput
from map_reduce.scheduling.jobs.call_budget import CallBudget
from map_reduce.scheduling.jobs.call_quotas import CallQuotas
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask
from map_reduce.scheduling.loops.ledger import LoopBatch
from map_reduce.scheduling.loops.outages import OutageDetector
from map_reduce.scheduling.loops.pending_errors import URGENT_WAIT_S
from map_reduce.scheduling.loops.scheduler import LoopScheduler, LoopSettings

CRASHES_UNTRACED = 2

INITIAL_STREAMS = 2

FEW_ITEMS = 256
"""A loop with at most this many items opens all of its call streams immediately.

If its calls are slow, deferring streams would cause a noticeable delay in such a short loop.
"""

STREAM_COST_S = 0.05
"""Approximate time needed to open a call stream.

A loop can open one additional stream each time that its calls have taken this long.
"""

SLOW_RESPONSE_S = 0.5
"""All deferred call streams are opened if the busy ones report nothing for this long."""

AHEAD_S, AHEAD_ROUND_TRIPS = 0.1, 3
"""How far ahead a call stream is supplied with items: seconds, plus network round trips."""

AHEAD_BYTES_MAX = 4 << 20
"""Approximate maximum size of a call stream's prefetched items and their results."""

RECALL_BYTES = 4 * AHEAD_BYTES_MAX
"""Excess prefetched items are recalled if their results are expected to exceed this size."""

SIZE_DECAY = 0.99
"""Factor by which the estimated maximum item or result size decays with each new sample."""

FEED_ITEMS_MAX = 256
"""Maximum number of items per message to a call stream."""

RATE_WINDOW_S = 0.5
"""Approximate window over which the rates of calls and results are averaged."""

_UNTRACED = (WorkerDiedError.__name__, TaskTimeoutError.__name__)


def _update_size_estimate(known_bytes: float, size_bytes: int) -> float:
    return max(known_bytes * SIZE_DECAY, size_bytes)


class _OpenCallStream(msgspec.Struct, eq=False):
    """The script's view of an open call stream.

    Attributes:
        items: the stream's unfinished items, by their index in the loop.
        answered: the number of results received since the last tick.
        is_withdrawn: whether its node was asked to stop it if it is still waiting for a slot.
        is_idle: whether the stream was last told that the loop has no items for it.
        started, retried: its call counts so far, according to its status reports and results.
        is_new_worker: whether the stream was opened in a new worker, for a handed-over item.
        retired_at: the number of streams that had been opened when its first item was handed over.
    """

    attempt: Attempt
    is_isolated: bool
    status: CallStatus
    calls: int  # concurrency limit in the latest quota
    items: dict[int, MapTask] = msgspec.field(default_factory=dict)
    has_begun: bool = False
    is_withdrawn: bool = False
    takes_items: bool = False
    is_idle: bool = False
    answered: int = 0
    started: int = 0
    retried: int = 0
    answers_per_s: float = 0.0
    store_s: float = 0.0
    tokens: ObjectTokens = ()
    is_new_worker: bool = False
    retired_at: int = 0

    @property
    def load(self) -> float:
        return len(self.items) / max(1, self.calls)


class CallStreamScheduler(LoopScheduler):
    """Assigns single items to call streams, and divides the call limits among the streams."""

    def __init__(
        self,
        settings: LoopSettings,
        limits: CallLimits,
        now_s: Callable[[], float],
        *,
        has_answers: bool = False,
    ) -> None:
        super().__init__(settings, now_s)
        self._has_cached_results = has_answers
        self._limits = limits
        self._quotas = CallQuotas(limits, 1, settings.lease_s, can_change=True)
        self._budget = None if limits.calls_max is None else CallBudget(limits)
        self._streams: dict[AttemptId, _OpenCallStream] = {}
        self._streams_opened = 0
        # Defer no streams if there is a rate limit or budget, since calls would then wait for the
        # unallocated part.
        needs_all = limits.rate_per_s or self._budget or (settings.length or math.inf) <= FEW_ITEMS
        self._streams_allowed: float = math.inf if needs_all else INITIAL_STREAMS
        self._deferred_streams = 0
        # When a call stream last sent results, or all streams were last idle.
        self._heard_s = now_s()
        self._tokens: ObjectTokens = ()
        self._crashes: Counter[int] = Counter()  # batch index -> crashes involving its item
        self._recovered: dict[int, bytes] = {}  # batch index -> result recovered from a journal
        self._retired_at: dict[int, int] = {}  # batch index -> `retired_at` of its last stream
        self._item_bytes = self._result_bytes = 0.0
        self._is_ending = False
        # The index of the moved item that was sent last.
        self._last_moved: int | None = None
        # When to preempt a call stream for an urgent item.
        self._stop_at_s = math.inf
        self._outages = OutageDetector(limits.concurrency)
        self._ticked_s = now_s()
        self._ticked_calls = 0
        self._calls_per_s = 0.0

    @property
    def batches_wanted(self) -> int:
        concurrency = self._limits.concurrency or max(1, self.slots)
        return 2 * concurrency + sum(map(self._count_prefetch_items, self._streams.values()))

    @property
    def calls(self) -> CallProgress:
        statuses = [lane.status for lane in self._streams.values()]
        return CallProgress(
            per_s=self._calls_per_s,
            in_flight=sum(status.in_flight for status in statuses),
            waiting=sum(status.waiting for status in statuses),
            started=self.metrics.calls_started,
            retried=self.metrics.calls_retried,
        )

    @property
    def failures(self) -> Failures:
        return sum((lane.status.failures for lane in self._streams.values()), super().failures)

    @property
    def has_cache(self) -> bool:
        return bool(self._limits.cache_key)

    @property
    def has_calls_to_await(self) -> bool:
        return any(lane.items for lane in self._streams.values())

    def add(self, *batches: LoopBatch) -> None:
        for index, batch in enumerate(batches, self.ledger.batches_added):
            self._outages.add(index)
            self._tokens = batch.tokens
            self._item_bytes = _update_size_estimate(self._item_bytes, batch.size_bytes)
        super().add(*batches)

    def end_call_range(self) -> None:
        self._outages.end_range()

    def handle_event(self, member: Member, event: LoopEvent) -> None:
        assert isinstance(event, CallStreamResults | CallStreamStatus | BatchEnded | BatchWithdrawn)
        # Ignore events from call streams that were stopped or have finished.
        if (lane := self._streams.get(event.attempt)) is None:
            return
        if isinstance(event, CallStreamResults):
            self._on_results(lane, event)
        elif isinstance(event, BatchEnded):
            assert isinstance(event.outcome, MapOutput | Failed)
            self._on_end(lane, event.outcome)
        elif isinstance(event, BatchWithdrawn):
            self._on_withdrawal(lane)
        else:
            self._on_status(lane, event.status)
            self._rebalance()

    def tick(self) -> None:
        now_s = self._now_s()
        lanes = self._streams.values()
        if (passed_s := now_s - self._ticked_s) > 0:
            weight = min(1.0, passed_s / RATE_WINDOW_S)
            calls = self.metrics.calls_started
            recent_per_s = (calls - self._ticked_calls) / passed_s
            self._calls_per_s += weight * (recent_per_s - self._calls_per_s)
            self._ticked_s = now_s
            self._ticked_calls = calls
            for lane in lanes:
                decayed_per_s = lane.answers_per_s * (1 - weight)
                lane.answers_per_s = max(decayed_per_s, lane.answered / passed_s)
                lane.answered = 0
        # A stream that is waiting for a slot sends no status, but its lease must be renewed too.
        for lane in lanes:
            self._on_status(lane, lane.status)
        if all(lane.is_idle for lane in lanes):
            self._heard_s = now_s
        elif now_s - self._heard_s > SLOW_RESPONSE_S:
            self._streams_allowed = math.inf
        self._rebalance()
        self._preempt_if_urgent()
        if self.ledger.peek() is None and not self._is_ending:
            if any(lane.takes_items and not lane.items for lane in lanes):
                self._recall()
            elif (task := self._find_waiting()) is not None:
                self._open_streams(task)

    def _preempt_if_urgent(self) -> None:
        """Stop a call stream if an urgent item has waited too long (rule 7).

        A stream that has not started may be loading a model, or queued behind the other streams. It
        is withdrawn to find out which.
        """
        self._errors.forget_settled()
        if (task := self._find_urgent()) is None:
            self._stop_at_s = math.inf
        elif math.isinf(self._stop_at_s):
            self._stop_at_s = self._now_s() + URGENT_WAIT_S
        elif self._now_s() >= self._stop_at_s:
            nodes = self._choose_nodes(task)
            lanes = [*self._streams.values()]
            lanes = [lane for lane in lanes if lane.attempt.node in nodes] or lanes
            if all(lane.has_begun for lane in lanes):
                self._stop_least_loaded_stream(lanes)
            elif all(self._has_only_later_items(lane) for lane in lanes if lane.has_begun):
                self._withdraw_queued_streams(lanes)

    def _find_urgent(self) -> MapTask | None:
        """Return the first urgent item, if it is waiting and the loop allows preempting calls."""
        if self.has_cache or self._budget is not None:
            return None
        task = self._errors.find_first()
        return task if task is self.ledger.peek() and not self._is_ending else None

    def _withdraw_queued_streams(self, lanes: list[_OpenCallStream]) -> None:
        busy = [lane.attempt.node for lane in lanes if lane.has_begun]
        for lane in lanes:
            if lane.attempt.node in busy and not (lane.has_begun or lane.is_withdrawn):
                lane.is_withdrawn = True
                self._stop(lane.attempt, if_waiting=True)

    def _on_withdrawal(self, lane: _OpenCallStream) -> None:
        self._close(lane, "", may_run=False)
        if self._now_s() >= self._stop_at_s and self._find_urgent() is not None:
            lanes = (self._streams[id_] for id_ in lane.attempt.node.attempts)
            self._stop_least_loaded_stream([other for other in lanes if other.has_begun])

    def _stop_least_loaded_stream(self, lanes: list[_OpenCallStream]) -> None:
        """Stop the call stream with the fewest items, if all are busy with non-urgent items."""
        if lanes and all(map(self._has_only_later_items, lanes)):
            lane = min(reversed(lanes), key=lambda lane: len(lane.items))
            self._stop(lane.attempt)
            self._abandon(lane.attempt)
            self._stop_at_s = self._quotas.quotas_expire_at_s(self._now_s()) + URGENT_WAIT_S

    def _has_only_later_items(self, lane: _OpenCallStream) -> bool:
        return bool(lane.items) and not any(map(self._errors.is_urgent, lane.items.values()))

    def settle_calls(self, member: Member, started: Mapping[AttemptId, int | None]) -> None:
        for id_, lane in self._streams.items():
            if lane.attempt.node.member == member and (calls := started.get(id_, 0)) is not None:
                self._count_calls(lane, calls, 0)
                if self._budget is not None:
                    self._budget.settle(id_, calls)

    def end_calls(self) -> None:
        self._is_ending = True
        for id_, lane in self._streams.items():
            self._order(lane.attempt.node, FeedCallStream(id_, (), ends=True))

    def _assign(self) -> None:
        feeds: dict[_OpenCallStream, list[CallStreamItem]] = {}
        capacities = {
            lane: self._count_capacity(lane) for lane in self._streams.values() if lane.takes_items
        }
        has_exclusions = any(map(self._connectivity.is_excluded, self.nodes.values()))
        while not self._is_ending and (task := self.ledger.peek()) is not None:
            if task.known_bad:
                self._skip(task, task.known_bad[0])
                continue
            if not task.moved and self._awaits_moved_item():
                break
            lane = self._choose_stream(task, capacities, has_exclusions=has_exclusions)
            if lane is None:
                self._open_streams(task)
                break
            if self._connectivity.is_in_doubt(lane.attempt.node):
                self._connectivity.start_probe(lane.attempt.node, self._now_s())
                has_exclusions = True
            self.ledger.pop()
            batch = self.ledger.batches[task.index]
            recovered = self._recovered.get(task.index, b"")
            lane.items[batch.split.first_index] = task
            if task.moved:
                self._last_moved = batch.split.first_index
            item = CallStreamItem(
                batch.split,
                len(task.endings),
                batch.digest,
                recovered,
                is_moved=bool(task.moved),
                handover=next(iter(task.handovers), None),
                causes=tuple(cause for _, cause in task.list_causes()),
            )
            feeds.setdefault(lane, []).append(item)
        for lane, items in feeds.items():
            for first in range(0, len(items), FEED_ITEMS_MAX):
                chunk = tuple(items[first : first + FEED_ITEMS_MAX])
                tokens = None if lane.tokens == self._tokens else self._tokens
                lane.tokens = self._tokens
                self._order(
                    lane.attempt.node, FeedCallStream(lane.attempt.id, chunk, tokens=tokens)
                )
        for lane in capacities:
            if not (lane.items or lane.is_idle or self._is_ending):
                self._order(lane.attempt.node, FeedCallStream(lane.attempt.id, (), is_idle=True))
            lane.is_idle = not lane.items

    def _awaits_moved_item(self) -> bool:
        """Return whether new items must wait for the outcome of a moved item (rule 11)."""
        if self._last_moved is None or self.ledger.results or self._settings.rules.skips:
            return False
        return any(self._last_moved in lane.items for lane in self._streams.values())

    def _choose_stream(
        self, task: MapTask, capacities: Mapping[_OpenCallStream, int], *, has_exclusions: bool
    ) -> _OpenCallStream | None:
        is_suspect = self._is_suspect(task)
        lanes = [
            lane
            for lane, capacity in capacities.items()
            if len(lane.items) < capacity and lane.is_isolated == is_suspect
        ]
        if task.avoid or has_exclusions:
            nodes = self._choose_nodes(task)
            lanes = [lane for lane in lanes if lane.attempt.node in nodes]
        if self._connectivity.has_seen_errors:
            # A probe would not start behind items that are about to move.
            is_in_doubt = self._connectivity.is_in_doubt
            lanes = [lane for lane in lanes if not (lane.items and is_in_doubt(lane.attempt.node))]
        if task.handovers:
            lanes = [lane for lane in lanes if self._is_replacement(lane, task)]
        if self._errors.is_urgent(task):
            lanes = [lane for lane in lanes if not self._would_wait_for_later_items(lane)]
        return min(lanes, key=attrgetter("load"), default=None)

    def _would_wait_for_later_items(self, lane: _OpenCallStream) -> bool:
        is_full = len(lane.items) >= lane.calls
        return is_full and not all(map(self._errors.is_urgent, lane.items.values()))

    def _is_replacement(self, lane: _OpenCallStream, task: MapTask) -> bool:
        """Return whether a stream can take a handed-over item, now or later (rule 12)."""
        is_later = lane.attempt.id.task >= self._retired_at.get(task.index, 0)
        is_open = lane.takes_items or not lane.has_begun
        is_suitable = lane.is_new_worker and lane.is_isolated == self._is_suspect(task)
        return is_later and is_open and is_suitable

    def _is_suspect(self, task: MapTask) -> bool:
        if task.handovers and task.handovers[0].is_declared and self._limits.concurrency > 1:
            return True
        return bool(self._crashes) and self._crashes[task.index] >= CRASHES_UNTRACED

    def _count_capacity(self, lane: _OpenCallStream) -> int:
        is_single = lane.is_isolated or self._settings.is_inline
        return 1 if is_single else 2 * max(1, lane.calls) + self._count_prefetch_items(lane)

    def _count_prefetch_items(self, lane: _OpenCallStream) -> int:
        round_trip_s = self.round_trip_s + lane.store_s
        in_time = lane.answers_per_s * (AHEAD_S + AHEAD_ROUND_TRIPS * round_trip_s)
        return int(min(in_time, AHEAD_BYTES_MAX / (1 + self._item_bytes + self._result_bytes)))

    def _find_waiting(self) -> MapTask | None:
        """Return an item that would start sooner with an additional call stream, or None."""
        if (task := self.ledger.peek()) is not None:
            return task
        # A stream ends when its items move, and its node needs a new one to get items again.
        lacks_streams = self._deferred_streams or self._connectivity.has_seen_errors
        if self._limits.concurrency and not lacks_streams:
            return None
        queues = (islice(lane.items.values(), 1, None) for lane in self._streams.values())
        return next(filter(self.ledger.is_open, chain.from_iterable(queues)), None)

    def _count_missing_streams(self, task: MapTask) -> int:
        free = sum(max(0, -node.queued) for node in self._choose_nodes(task))
        items: float = max(len(self.ledger), len(self._streams) + self._deferred_streams)
        # Plan for the loop's full length, so that the first stream does not get the entire quota.
        if not self._streams_opened:
            items = self._settings.length or math.inf
        wanted = min(items, self._limits.concurrency or math.inf)
        return int(max(0, min(free, wanted - len(self._streams))))

    def _open_streams(self, task: MapTask) -> None:
        now_s = self._now_s()
        budget = self._budget
        is_isolated = self._is_suspect(task)
        # After a failure, an item may need an isolated stream or another node, so stop deferring
        # streams.
        if task.endings or task.moved or task.handovers or self._crashes:
            self._streams_allowed = math.inf
        for openings in range(
            self._quotas.count_startable(self._count_missing_streams(task), now_s), 0, -1
        ):
            # One new worker is enough. Each further one would repeat its per_worker set-up.
            if task.handovers and any(
                self._is_replacement(lane, task) for lane in self._streams.values()
            ):
                return
            if len(self._streams) + 1 > self._streams_allowed:
                self._deferred_streams = openings
                return
            self._deferred_streams = min(self._deferred_streams, openings - 1)
            node = min(self._choose_nodes(task), key=attrgetter("load"))
            id_ = AttemptId(self._settings.job_id, "map", self._streams_opened, 0)
            self._streams_opened += 1
            self._reserve()
            total = None if budget is None else budget.start_attempt(id_, openings)
            verdict = self._connectivity.make_verdict(node, task)
            allowance = self._quotas.start_attempt(id_, openings, now_s, total, verdict)
            has_other_node = len(self.nodes) + len(self.pending_nodes) > 1
            can_move = has_other_node and self._limits.concurrency != 1
            work = LaneWork(
                CallWork(
                    self._limits,
                    allowance,
                    label=self._settings.label,
                    can_move=can_move,
                    has_spare_calls=budget is None or budget.has_spare_calls(self._settings.length),
                ),
                self._has_cached_results,
            )
            attempt = self._begin(id_, task, node, work, is_isolated=is_isolated)
            self._streams[id_] = _OpenCallStream(
                attempt,
                is_isolated,
                CallStatus(allowance),
                allowance.calls,
                is_new_worker=bool(task.handovers),
            )

    def _reserve(self) -> None:
        """Raise the call reservation if needed. It is not stored, as loops are never taken over."""
        lanes = max(1, min(self.slots, self._limits.concurrency or self.slots))
        if self._budget is not None and (calls := self._budget.plan_reservation(lanes)):
            self._budget.reserved = calls

    def _on_status(self, lane: _OpenCallStream, status: CallStatus) -> None:
        id_ = lane.attempt.id
        total = None
        self._count_calls(lane, status.started, status.retried)
        lane.status = status
        if self._budget is not None:
            self._reserve()
            total = self._budget.record_status(
                id_, status, is_current=self._quotas.is_current(id_, status)
            )
        if self.pending_nodes:
            # Held records wait, because a node that can take them may be about to respond.
            verdict = self._connectivity.make_verdict(lane.attempt.node, lane.attempt.task)
        else:
            verdict = self._connectivity.record_status(lane.attempt, status, self._now_s())
        allowance = self._quotas.record_status(id_, status, self._now_s(), total, verdict)
        if allowance is not None:
            self._send_quota(lane, allowance)

    def _count_calls(self, lane: _OpenCallStream, started: int, retried: int) -> None:
        started = max(started, lane.started)
        retried = max(retried, lane.retried)
        self.metrics.calls_started += started - lane.started
        self.metrics.calls_retried += retried - lane.retried
        lane.started = started
        lane.retried = retried
        # Backoff delays between retries also occupy a stream, so stop deferring streams.
        if retried:
            self._streams_allowed = math.inf

    def _rebalance(self) -> None:
        task = self._find_waiting()
        missing = self._deferred_streams if task is None else self._count_missing_streams(task)
        for id_, allowance in self._quotas.rebalance(missing, self._now_s()):
            self._send_quota(self._streams[id_], allowance)
        if self._budget is not None and (failure := self._budget.verdict()) is not None:
            self.ledger.fail(failure)
            # End the calls here in inline mode. The reader cannot do so, because the call stream is
            # running in the reader's own thread.
            if self._settings.is_inline:
                self.end_calls()

    def _send_quota(self, lane: _OpenCallStream, allowance: Allowance) -> None:
        lane.calls = allowance.calls
        self._order(lane.attempt.node, SetCallQuota(lane.attempt.id, 1, allowance))

    def _recall(self) -> None:
        for lane in self._streams.values():
            if len(lane.items) > lane.calls:
                self._order(lane.attempt.node, FeedCallStream(lane.attempt.id, (), recalls=True))

    def _on_results(self, lane: _OpenCallStream, event: CallStreamResults) -> None:
        lane.has_begun = True
        lane.takes_items = not event.is_closing
        lane.store_s = event.store_s
        lane.answered += len(event.results)
        self._heard_s = self._now_s()
        if event.results:
            self._streams_allowed += (
                math.inf if event.called_s is None else event.called_s / STREAM_COST_S
            )
        if event.called_s:
            self.metrics.record_duration(lane.attempt.node, event.called_s, len(event.results))
        self.ledger.count(event.tally)
        self.metrics.add_stream_time(event.counts)
        self._count_calls(lane, event.counts.calls_started, event.counts.calls_retried)
        for number in event.returned:
            self.ledger.put_back(lane.items.pop(number))
        for recovered in event.recovered:
            if (task := lane.items.get(recovered.number)) is not None:
                self._recovered[task.index] = recovered.row
        for answer in event.results:
            task = lane.items.pop(answer.number)
            outcome = answer.outcome
            if not self.ledger.is_open(task):
                continue
            if isinstance(outcome, Failed):
                if outcome.cause is Cause.HANDOVER:
                    lane.retired_at = lane.retired_at or self._streams_opened
                    self._retired_at[task.index] = lane.retired_at
                self._on_failure(lane, task, outcome)
            else:
                self._complete(task, outcome)
                if answer.stored_id is not None:
                    self.ledger.mark_reused(answer.stored_id)
                else:
                    self._connectivity.record_output(lane.attempt, task, outcome, self._heard_s)
        ahead = len(lane.items) - self._count_capacity(lane)
        is_too_large = ahead * self._result_bytes > RECALL_BYTES
        # An excluded node would hold and move its remaining items one after another.
        is_stuck = bool(lane.items) and self._connectivity.is_excluded(lane.attempt.node)
        if event.results and (is_too_large or is_stuck):
            self._order(lane.attempt.node, FeedCallStream(lane.attempt.id, (), recalls=True))

    def _complete(self, task: MapTask, output: bytes | MapOutput) -> None:
        self._crashes.pop(task.index, None)
        self._recovered.pop(task.index, None)
        self._retired_at.pop(task.index, None)
        self.metrics.count_item()
        if isinstance(output, bytes):
            self.ledger.complete_with_outcomes(task, output)
        else:
            self.ledger.complete(task, output)
        self._result_bytes = _update_size_estimate(
            self._result_bytes, len(self.ledger.outcomes[-1].results)
        )
        failed = None if isinstance(output, bytes) else output.streak
        failure = self._outages.complete(task.index, failed, self.slots, self._now_s())
        if failure is not None:
            self.ledger.fail(failure)

    def _skip(self, task: MapTask, suspect: Suspect) -> None:
        """Skip an item that made earlier attempts fail."""
        kind = suspect.cause or "Error"
        bad = replace(suspect.bad, kind=kind)
        number = self.ledger.first_item_index(task)
        tally = Tally(records_skipped=1, skipped=(bad,), errors=((kind, 1),), left_out=(number,))
        self._complete(task, MapOutput(name="", sizes=(), counts=Counts(records_in=1), tally=tally))

    def _on_failure(self, lane: _OpenCallStream, task: MapTask, failed: Failed) -> None:
        id_ = AttemptId(self._settings.job_id, "map", task.index, len(task.endings))
        if failed.cause is Cause.DISCONNECTED:
            # A stream numbers items within the loop, but each task has a split with one item.
            failed = replace(failed, disconnected=(0,))
        if failed.cause is Cause.BROKEN_WORKER:
            self._crashes[task.index] += 1
        self.metrics.count_attempt(has_failed=True)
        error_round = self._connectivity.get_error_round(lane.attempt)
        attempt = Attempt(id_, task, lane.attempt.node, self._now_s(), round=error_round)
        if (failure := self._apply_retry_policy(attempt, failed)) is None:
            if failed.cause not in (Cause.DISCONNECTED, Cause.HANDOVER):
                self._errors.add(task)
            self.ledger.put_back(task)
        else:
            self.ledger.fail(failure, task.place)
        if self._errors:
            self._recall()

    def _on_end(self, lane: _OpenCallStream, outcome: MapOutput | Failed) -> None:
        started = outcome.calls_started if isinstance(outcome, Failed) else None
        if isinstance(outcome, MapOutput):
            started = outcome.counts.calls_started
            self._count_calls(lane, started, outcome.counts.calls_retried)
        if self._budget is not None and started is not None:
            self._budget.settle(lane.attempt.id, started)
        tasks = self._close(lane, "failed" if isinstance(outcome, Failed) else "map", may_run=False)
        if isinstance(outcome, Failed):
            self._record_failed_item(lane, tasks, outcome)
        for task in tasks:
            self.ledger.put_back(task)

    def _record_failed_item(
        self, lane: _OpenCallStream, tasks: list[MapTask], outcome: Failed
    ) -> None:
        """Determine which item caused a call stream to fail, and record the failure.

        If a single item is responsible, it is removed from ``tasks``.
        """
        if not tasks and outcome.cause.is_crowding and (first := self.ledger.peek()) is not None:
            # Many streams can be killed while they start. Treat each like a crash that involved
            # the next item, so that only an isolated stream's death counts against that item.
            self.ledger.pop()
            tasks.append(first)
        if tasks and not lane.is_isolated and outcome.failure.kind in _UNTRACED:
            self._retries.warn_if_crowded(lane.attempt.node, outcome)
            self._crashes.update(task.index for task in tasks)
            self.metrics.count_attempt(has_failed=True)
            for task in tasks:
                self._errors.add(task)
            if self._errors:
                self._recall()
        elif tasks:
            self._on_failure(lane, tasks.pop(0), outcome)
        elif (first := self.ledger.peek()) is not None:
            # The stream failed without any items, for example while loading the functions.
            self.ledger.pop()
            self._on_failure(lane, first, replace(outcome, suspect=None))

    def _abandon(self, attempt: Attempt) -> list[MapTask]:
        tasks = self._close(self._streams[attempt.id], "stopped", may_run=True)
        for task in tasks:
            self.ledger.put_back(task)
        return tasks

    def _close(self, lane: _OpenCallStream, kind: str, *, may_run: bool) -> list[MapTask]:
        """Remove a call stream, and return its unfinished tasks in item order."""
        id_ = lane.attempt.id
        del self._streams[id_]
        self._end(lane.attempt, kind)
        self._quotas.end(id_, self._now_s(), may_run=may_run)
        if self._budget is not None:
            self._budget.forget(id_)
        return [task for _, task in sorted(lane.items.items()) if self.ledger.is_open(task)]
