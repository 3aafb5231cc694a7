"""Schedules the batches of a loop that has no rate or concurrency limits.

1. The first waiting task goes to the node with the fewest attempts per slot. A node gets up to
   ``BATCHES_PER_SLOT`` attempts per slot, so that its workers never wait for the script.
2. Each node's queue stays in item order: queued attempts are withdrawn to make way for an earlier
   task. They are also withdrawn if another node has a free slot.
3. If an attempt's items are much slower than expected, or its results much larger, it returns its
   remaining items. These are split again according to the measured speed and size.
4. Failures are handled as in a job (``scheduling/jobs/retries.py``). If a task fails permanently,
   the items before the failed one run again, because their results were lost with the attempt.
5. If backups are enabled and a slot is free, a slow task is also started on a second node.
6. If the loop is limited to fewer workers than there are slots, it has at most one attempt per
   worker, and none is queued on a node. Attempts go to the nodes where the loop already had
   workers, so that these are reused.
7. An urgent task (``pending_errors.py``) takes the slot of a later one. Only its node knows whether
   it is still queued, so it is withdrawn first. If it has already started, nothing is stopped.
8. If one of an executor's calls is slow, its attempt sends the results of the earlier calls. These
   are complete, so they do not run again if the attempt fails.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from itertools import takewhile
from operator import attrgetter
from typing import cast

from map_reduce.messages.identifiers import Member
from map_reduce.messages.loops import (
    BatchEvent,
    BatchShortened,
    BatchWithdrawn,
    LoopEvent,
)
from map_reduce.messages.work import (
    HEAVY_S,
    AttemptId,
    BatchProgressed,
    Cause,
    Failed,
    MapOutput,
    MapWork,
    Rest,
)
from map_reduce.scheduling.jobs.broken_workers import record_release
from map_reduce.scheduling.jobs.retries import count_records_to_keep
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, NodeState
from map_reduce.scheduling.loops.pending_errors import URGENT_WAIT_S
from map_reduce.scheduling.loops.scheduler import LoopScheduler, LoopSettings

BATCHES_PER_SLOT = 4
"""Maximum number of running and queued attempts for each slot of a node."""

SLOWDOWN_FACTOR_MAX = 4
"""A batch is split once its items exceed their expected time by this factor."""

PART_S = 0.05
"""The target duration of each part of a split batch, not counting the round trip."""

PART_BYTES = 4 << 20
"""Approximate maximum size of the results of each part of a split batch."""

BACKUP_AFTER_S = 1.0
"""Minimum time that a task runs before it gets a backup."""

BACKUP_AFTER_TIMES = 3
"""Minimum run time before a task gets a backup, as a multiple of the last task's duration.

``BACKUP_AFTER_S`` must have passed too.
"""


def _count_items(attempt: Attempt) -> int:
    """Return the number of an attempt's items, including those whose results it has sent early."""
    return (cast(MapTask, attempt.task).end or 0) - attempt.id.first


class BatchScheduler(LoopScheduler):
    """Assigns batches of items to any free slot."""

    def __init__(self, settings: LoopSettings, now_s: Callable[[], float]) -> None:
        super().__init__(settings, now_s)
        # Attempts whose withdrawal was requested. A node does not reply if the attempt has already
        # started.
        self._withdrawing: set[AttemptId] = set()
        # Measured time per item for each batch that was slower than expected.
        self._rest_item_s: dict[int, float] = {}
        # Result size per item for each divided batch, based on its latest output.
        self._result_bytes: dict[int, float] = {}
        self._task_s = 0.0
        # The urgent attempt that is being withdrawn to find out whether it is still queued.
        self._urgent: Attempt | None = None
        # The peak number of this loop's concurrently running attempts on each node.
        self._workers: Counter[Member] = Counter()

    @property
    def batches_wanted(self) -> int:
        return BATCHES_PER_SLOT * max(1, self.slots)

    @property
    def _attempts_max(self) -> float:
        """The maximum number of attempts in flight, or infinity if ``workers_max`` does not limit
        them.

        A limit of one worker always applies, since the items must then run in order.
        """
        limit = self._settings.workers_max
        return limit if limit is not None and limit < max(2, self.slots) else math.inf

    def _expected_s(self, attempt: Attempt) -> float | None:
        work_s = self.metrics.item_s * _count_items(attempt)
        return work_s + self.round_trip_s if work_s else None

    def handle_event(self, member: Member, event: LoopEvent) -> None:
        assert isinstance(event, BatchEvent)
        self._stop_unwanted()
        # Ignore events from attempts that have been stopped.
        if (attempt := self.attempts.get(event.attempt)) is None:
            return
        task = attempt.task
        assert isinstance(task, MapTask)
        if isinstance(event, BatchShortened):
            self._shorten(attempt, task, event.rest)
        elif isinstance(event, BatchProgressed):
            self._on_progress(attempt, task, event)
        elif isinstance(event, BatchWithdrawn):
            self._on_withdrawal(attempt, task)
        else:
            outcome = event.outcome
            assert isinstance(outcome, MapOutput | Failed)
            if outcome.rest is not None:
                self._shorten(attempt, task, outcome.rest)
            if isinstance(outcome, Failed):
                self._on_failure(attempt, task, outcome)
            else:
                self._on_output(attempt, task, outcome)

    def tick(self) -> None:
        self._errors.forget_settled()
        if (task := self._errors.find_first()) is not None and len(task.attempts) == 1:
            [attempt] = task.attempts
            if self._now_s() - attempt.heard_s >= URGENT_WAIT_S and self._find_blocker(attempt):
                self._urgent = attempt
                self._withdraw_attempts([attempt])
        if self._settings.rules.backups and self.ledger.peek() is None:
            self._start_backups()

    def _find_blocker(self, urgent: Attempt) -> Attempt | None:
        """Return the attempt to preempt for an urgent attempt, or None.

        This is the newest attempt ahead of it on the same node. Nothing is preempted if any attempt
        ahead of it is urgent too.
        """
        ahead = [*takewhile(lambda other: other is not urgent, urgent.node.attempts.values())]
        if any(self._errors.is_urgent(cast(MapTask, other.task)) for other in ahead):
            return None
        return next(reversed(ahead), None)

    def _on_withdrawal(self, attempt: Attempt, task: MapTask) -> None:
        """Handle a confirmed withdrawal by requeueing the task.

        If the task is urgent, restart it in place of a later task instead, if possible (rule 7).
        """
        is_urgent = attempt is self._urgent and self._errors.is_urgent(task)
        blocker = self._find_blocker(attempt) if is_urgent else None
        node = attempt.node
        self._end(attempt, "")
        if blocker is None:
            self._requeue(task)
            return
        self._withdraw_attempts(
            [other for other in node.attempts.values() if other.task.place > task.place]
        )
        # Start the task before stopping the blocker, so that it is first in the queue when the slot
        # becomes free.
        self._start(task, node)
        self._stop(blocker)
        self._abandon(blocker)

    def _start_backups(self) -> None:
        slow_s = max(BACKUP_AFTER_S, BACKUP_AFTER_TIMES * self._task_s)
        for attempt in [*self.attempts.values()]:
            task = attempt.task
            assert isinstance(task, MapTask)
            is_slow = not attempt.waits and self._now_s() - attempt.since_s > slow_s
            has_capacity = len(self.attempts) < self._attempts_max
            if is_slow and has_capacity and len(task.attempts) == 1 and self.ledger.tasks_done:
                others = (node for node in self._choose_nodes(task) if node is not attempt.node)
                if (free := next((node for node in others if node.queued < 0), None)) is not None:
                    self._start(task, free)

    def _assign(self) -> None:
        """Assign waiting tasks to nodes in item order (rules 1, 2 and 6)."""
        self._stop_unwanted()
        attempts_max = self._attempts_max
        rank = attrgetter("load") if attempts_max == math.inf else self._rank_by_idle_workers
        while self.nodes and (task := self.ledger.peek()) is not None:
            if len(self.attempts) >= attempts_max:
                return
            node = min(self._choose_nodes(task), key=rank)
            # A node that has the task's packages may be about to respond.
            if self.pending_nodes and node.member in self.ledger.batches[task.index].avoided:
                return
            # The reader needs early items first, so this task must not queue behind later ones.
            if node.queued >= 0:
                self._withdraw_attempts(
                    [a for a in node.attempts.values() if a.task.place > task.place]
                )
            if node.load >= BATCHES_PER_SLOT:
                return
            self.ledger.pop()
            self._start(task, node)
        if len(self.nodes) > 1 and attempts_max == math.inf:
            self._fill_free_slots()

    def _rank_by_idle_workers(self, node: NodeState) -> tuple[bool, float]:
        """Return a sort key that prefers nodes on which the loop has an idle worker."""
        return len(node.attempts) >= self._workers[node.member], node.load

    def _fill_free_slots(self) -> None:
        """Withdraw a queued attempt for each free slot, so that its task can move there."""
        is_excluded = self._connectivity.is_excluded
        free = [node for node in self.nodes.values() if node.queued < 0 and not is_excluded(node)]
        free_slots = -sum(node.queued for node in free if node.rest_until_s <= self._now_s())
        if not free_slots:
            return
        # Do not move a task that avoids some nodes, because the free slot could be on one of them.
        waiting = [a for a in self.attempts.values() if a.waits and not a.task.avoid]
        members = {node.member for node in free}
        movable = [a for a in waiting if members - self.ledger.batches[a.task.index].avoided]
        self._withdraw_attempts(movable[-free_slots:])

    def _withdraw_attempts(self, attempts: list[Attempt]) -> None:
        for attempt in attempts:
            if attempt.id not in self._withdrawing:
                self._withdrawing.add(attempt.id)
                self._stop(attempt, if_waiting=True)

    def _start(self, task: MapTask, node: NodeState) -> None:
        batch = self.ledger.batches[task.index]
        item_s = self._rest_item_s.get(task.index, batch.item_s)
        if task.index in self._rest_item_s and not task.attempts_begun:
            # These items were returned unprocessed (rule 3). Split off a part that fits the
            # measured time and size. The rest waits as a new task, which is split in the same way.
            items_by_time = (PART_S + self.round_trip_s) / item_s
            items_by_size = PART_BYTES / max(1.0, self._result_bytes.get(task.index, 0.0))
            self.ledger.divide(task, task.first + math.ceil(min(items_by_time, items_by_size)))
        if self._settings.sends_early_results and task.list_handovers():
            # An executor's worker delivers a second WorkerBrokenError as the call's outcome, so no
            # other call may follow in that attempt.
            self.ledger.divide(task, task.first + 1)
        id_ = AttemptId(
            self._settings.job_id, "map", task.index, task.attempts_begun, 1, task.first
        )
        patience_s = SLOWDOWN_FACTOR_MAX * item_s or HEAVY_S
        work = MapWork(
            batch.split,
            1,
            first=task.first,
            last=task.last,
            patience_s=patience_s,
            sends_early_results=self._settings.sends_early_results,
            has_fallback_node=bool(self.nodes.keys() - {node.member, *task.unfit, *batch.avoided}),
        )
        task.attempts_begun += 1
        task.attempts += (self._begin(id_, task, node, work, is_isolated=task.needs_tracing),)
        running = min(len(node.attempts), node.slots)
        self._workers[node.member] = max(self._workers[node.member], running)

    def _end(self, attempt: Attempt, kind: str) -> None:
        super()._end(attempt, kind)
        if kind:
            self.metrics.count_attempt(has_failed=kind == "failed")
        self._withdrawing.discard(attempt.id)
        task = attempt.task
        task.attempts = tuple(other for other in task.attempts if other is not attempt)

    def _abandon(self, attempt: Attempt) -> list[MapTask]:
        assert isinstance(attempt.task, MapTask)
        self._end(attempt, "stopped")
        self._requeue(attempt.task)
        return [attempt.task]

    def _requeue(self, task: MapTask) -> None:
        if not task.attempts:
            self.ledger.put_back(task)

    def _stop_all(self, attempts: list[Attempt]) -> None:
        for attempt in attempts:
            self._stop(attempt)
            self._end(attempt, "" if attempt.waits else "stopped")

    def _shorten(self, attempt: Attempt, task: MapTask, rest: Rest) -> None:
        """Create a new task for the items that an attempt has returned unprocessed."""
        record_release(task, rest)
        if self.ledger.divide(task, rest.first) is not None:
            self._rest_item_s[task.index] = max(rest.record_s, 1e-9)
            # Stop any backups. They still cover the task's old range, so their results would
            # overlap the new task.
            self._stop_all([other for other in task.attempts if other is not attempt])

    def _on_progress(self, attempt: Attempt, task: MapTask, event: BatchProgressed) -> None:
        """Complete the items that precede a slow item in a running batch (rule 8)."""
        end = event.first + event.part.records
        # After a gap, or if no item would remain, the attempt's outcome delivers the results.
        if event.first == task.first and end < (task.end or 0):
            self._stop_all([other for other in task.attempts if other is not attempt])
            self.ledger.complete_before(task, end, event.part.inline)

    def _on_output(self, attempt: Attempt, task: MapTask, output: MapOutput) -> None:
        attempt.node.refusals = 0
        self._connectivity.record_output(attempt, task, output, self._now_s())
        self._task_s = output.counts.wall_s
        self._end(attempt, "map")
        self._stop_all([*task.attempts])
        self.metrics.add(output.counts)
        self.metrics.record_duration(attempt.node, output.counts.wall_s, _count_items(attempt))
        # A broken worker can release the very item before which it has sent all results (rule 8).
        if output.rest is not None and output.rest.first == task.first:
            self.ledger.count(output.tally, task.place)
            self._requeue(task)
            return
        self.ledger.complete(task, output, repeated=task.first - attempt.id.first)
        if task.index not in self.ledger.batches:
            self._rest_item_s.pop(task.index, None)
            self._result_bytes.pop(task.index, None)
        else:
            latest = self.ledger.outcomes[-1]
            self._result_bytes[task.index] = len(latest.results) / (latest.end - latest.first)

    def _on_failure(self, attempt: Attempt, task: MapTask, failed: Failed) -> None:
        """Retry a failed task, or fail the loop once all earlier items are done (rule 4)."""
        self._end(attempt, "failed")
        # Neither a task's first crowded attempt nor a broken worker suggests an error, so they
        # preempt no other task.
        is_excused = failed.cause.is_crowding and not task.crowded_kills
        if not is_excused and failed.cause is not Cause.DECLARED_BROKEN:
            self._errors.add(task, None if failed.suspect is None else failed.record)
        # Keep the retry policy from waiting for failures on nodes that will never get the task.
        task.unfit |= self.ledger.batches[task.index].avoided
        if (failure := self._apply_retry_policy(attempt, failed)) is None:
            if self._settings.sends_early_results:
                self._split_after_skipped(task)
            if not task.attempts:
                self.ledger.divide(task, task.first + count_records_to_keep(task, failed))
            self._requeue(task)
            return
        self._stop_all([*task.attempts])
        task.endings = ()
        if failed.suspect is not None:
            # The bad item is known, so rerun only the items before it.
            rest = self.ledger.divide(task, failed.record)
        elif failed.retry:
            # No single item is to blame, so the task fails as a whole.
            rest = None
        else:
            # A result cannot be pickled. Bisect: both halves rerun, and one of them fails again.
            end = min(failed.record + 1, task.end or 0)
            self.ledger.divide(task, end)
            middle = (task.first + end) // 2
            if self.ledger.divide(task, middle) is not None:
                self.ledger.put_back(task)
                return
            rest = None
        if rest is not None:
            self.ledger.put_back(task)
        self.ledger.fail(failure, (rest or task).place)

    def _split_after_skipped(self, task: MapTask) -> None:
        """Divide a task after each skipped item.

        Workers number early results by counting them, so a gap would assign results to the wrong
        items.
        """
        offset = self.ledger.batches[task.index].split.first_index
        for position in sorted((bad.position for bad in task.known_bad), reverse=True):
            if self.ledger.divide(task, position - offset + 1) is not None:
                self._stop_all([*task.attempts])

    def _stop_unwanted(self) -> None:
        """Stop the attempts whose tasks were cancelled by an earlier item's failure."""
        for attempt in [*self.attempts.values()] if self.ledger.is_failing else ():
            assert isinstance(attempt.task, MapTask)
            if not self.ledger.is_open(attempt.task):
                self._stop_all([attempt])
