"""Decides where a loop's tasks run. This module has the logic common to batches and call streams.

A scheduler does no I/O. Its driver passes it items, nodes, the nodes' events and the time, and then
calls :meth:`LoopScheduler.take_orders`. Each node's events must be delivered in order, exactly
once. After :meth:`LoopScheduler.lose`, no more events are delivered for that node's attempts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.messages.calls import CallProgress
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.loops import LoopCapacity, LoopEvent, LoopOrder
from map_reduce.messages.orders import StopAttempt
from map_reduce.messages.tally import Failures, Skipping
from map_reduce.messages.timeouts import CUT_OFF_S_MAX, NO_NODE_S_MAX
from map_reduce.messages.work import AttemptId, Failed, Failure, StartAttempt, TaskRules, Work
from map_reduce.scheduling.jobs import job_failures
from map_reduce.scheduling.jobs.broken_workers import choose_worker
from map_reduce.scheduling.jobs.retries import RetryPolicy
from map_reduce.scheduling.jobs.stragglers import RunningWork
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, NodeState
from map_reduce.scheduling.loops.ledger import LoopBatch, LoopLedger
from map_reduce.scheduling.loops.metrics import LoopMetrics
from map_reduce.scheduling.loops.pending_errors import PendingErrors

LOSSES_MAX = 20
"""Maximum number of times that a loop's task can be lost with its node."""

MEMBERS_GAP_S_MAX = 5.0
"""Maximum time that one gap between membership updates adds to the measured stall time.

A longer gap means that the script was suspended or disconnected, so it knows nothing about the
nodes during that time.
"""

NO_MASTER = Address("a script", 0)


class LoopSettings(NamedTuple):
    """The settings of a loop.

    Attributes:
        rules: the same rules as for a job. The reader of the outcomes enforces the skip limit.
        attempts_max: maximum number of failed attempts per task, not counting lost attempts.
        lease_s: how long a quota is valid. Infinite if workers cannot lose contact with the script.
        length: the number of items, if known.
        workers_max: maximum number of concurrent batches across all nodes, or None for no limit.
        label: a human-readable name for the cached call results.
        untaken_bytes_max: as in :class:`LoopLedger`.
        is_inline: whether the reader's thread makes the calls. If so, a call stream gets one item
            at a time.
        sends_early_results: whether a batch sends the results that precede a slow item early.
    """

    job_id: str
    rules: TaskRules
    attempts_max: int
    lease_s: float = math.inf
    length: int | None = None
    workers_max: int | None = None
    label: str = ""
    untaken_bytes_max: float = math.inf
    is_inline: bool = False
    sends_early_results: bool = False


class LoopScheduler:
    """Base class that tracks a loop's nodes and attempts. Subclasses start the attempts.

    Attributes:
        nodes: the nodes that can run the loop's tasks, with the slots that it can use on each.
        pending_nodes: the nodes that were contacted, but have not reported their capacity yet.
        round_trip_s: the approximate round-trip time to a node.
    """

    def __init__(self, settings: LoopSettings, now_s: Callable[[], float]) -> None:
        self.ledger = LoopLedger(settings.untaken_bytes_max)
        self.metrics = LoopMetrics(now_s())
        self.nodes: dict[Member, NodeState] = {}
        self.pending_nodes: set[Member] = set()
        self.attempts: dict[AttemptId, Attempt] = {}
        self.round_trip_s = 0.0
        self._settings = settings
        self._errors = PendingErrors(self.ledger, skips=settings.rules.skips)
        self._now_s = now_s
        self._orders: list[tuple[Member, LoopOrder]] = []
        self._capacities: dict[Member, LoopCapacity] = {}
        self._refusal: tuple[Member, str] | None = None
        self._had_gpus = False
        # How long tasks have been waiting without any node that can run them.
        self._stalled_s = 0.0
        # Time of the last membership update during the current stall.
        self._listed_s = math.inf
        unlimited = replace(settings.rules, skips_max=-1)
        self._retries = RetryPolicy(unlimited, settings.attempts_max, self.ledger, self)
        self._connectivity = self._retries.connectivity

    @property
    def slots(self) -> int:
        return sum(node.slots for node in self.nodes.values())

    @property
    def awaits_gpus(self) -> bool:
        """Whether tasks are waiting because the loop has lost its last GPU node."""
        return self._had_gpus and self._stalled_s > 0

    @property
    def batches_wanted(self) -> int:
        """The number of unfinished batches that is needed to keep all workers busy."""
        raise NotImplementedError

    @property
    def failures(self) -> Failures:
        return self._retries.failures

    @property
    def calls(self) -> CallProgress | None:
        return None

    @property
    def has_cache(self) -> bool:
        """Whether the loop's call results are cached."""
        return False

    @property
    def has_calls_to_await(self) -> bool:
        """After :meth:`end_calls`, whether calls can still be in flight."""
        return False

    @property
    def running_work(self) -> RunningWork:
        return RunningWork(
            self.nodes.values(),
            self.attempts.values(),
            self.metrics.timeline,
            min(self.slots, self._settings.workers_max or self.slots),
            can_idle=self.calls is None and self.ledger.peek() is None,
            expected_s=self._expected_s,
            explain=lambda attempt: "started again" if attempt.task.endings else "",
        )

    def _expected_s(self, attempt: Attempt) -> float | None:
        """Return an attempt's expected duration, or None if it is unknown."""
        return None

    def end_call_range(self) -> None:
        """Record that a cached item follows the items added so far."""

    def end_calls(self) -> None:
        """Prevent any new calls from starting. Only a cached loop needs this before it finishes."""
        raise NotImplementedError

    def list_eligible_nodes(self, readers_only: bool = False) -> list[NodeState]:
        return [*self.nodes.values()]

    def add(self, *batches: LoopBatch) -> None:
        for batch in batches:
            self.ledger.add(batch)

    def record_capacity(
        self, member: Member, capacity: LoopCapacity, *, is_cached: bool = False
    ) -> None:
        """Record a node's capacity, which also shows that it accepts commands.

        Args:
            is_cached: whether it was reported before this loop started, so the node may be gone.
        """
        rules = self._settings.rules
        self._capacities[member] = capacity
        self.pending_nodes.discard(member)
        slots = rules.count_usable_slots(capacity.slots, capacity.gpus)
        if slots and member not in rules.avoided_nodes:
            node = NodeState(member, slots, reader=False, heard_s=0.0)
            self.nodes.setdefault(member, node).slots = slots
            if rules.node_gpus_min and not is_cached:
                self._had_gpus = True

    def handle_event(self, member: Member, event: LoopEvent) -> None:
        raise NotImplementedError

    def update_members(self, members: Collection[Member]) -> None:
        """Process a cluster's current member list, and fail the loop if no node can run it."""
        now_s = self._now_s()
        rules = self._settings.rules
        if self.nodes or not self.ledger:
            self._stalled_s, self._listed_s = 0.0, math.inf
            return
        self._stalled_s += min(max(0.0, now_s - self._listed_s), MEMBERS_GAP_S_MAX)
        self._listed_s = now_s
        has_slots = [member for member, capacity in self._capacities.items() if capacity.slots]
        is_lacking = bool(has_slots) and not {*has_slots} - {*rules.avoided_nodes}
        if self._had_gpus:
            if self._stalled_s > CUT_OFF_S_MAX:
                failure = job_failures.make_gpus_lost_failure(rules.gpus_per_worker, CUT_OFF_S_MAX)
                self.ledger.fail(failure)
        elif has_slots and not is_lacking and self._capacities.keys() >= {*members}:
            self.ledger.fail(job_failures.make_no_gpus_failure(rules.gpus_per_worker))
        elif self._stalled_s > NO_NODE_S_MAX:
            self.ledger.fail(self._describe_stall(is_lacking))

    def _describe_stall(self, is_lacking: bool) -> Failure:
        if self._refusal is not None:
            return job_failures.all_nodes_rejected(NO_NODE_S_MAX, self._refusal)
        describe = (
            job_failures.make_missing_packages_failure
            if is_lacking
            else job_failures.make_no_node_failure
        )
        return describe(NO_NODE_S_MAX)

    def settle_calls(self, member: Member, started: Mapping[AttemptId, int | None]) -> None:
        """Record how many calls each attempt had made when its node stopped it.

        Call this before :meth:`lose`. In ``started``, None means that the number is unknown. An
        attempt that is not listed never started.
        """

    def lose(self, member: Member, reason: str) -> None:
        """Stop using a node, and requeue its tasks."""
        self._capacities.pop(member, None)
        self.pending_nodes.discard(member)
        self._refusal = member, reason
        self._orders = [order for order in self._orders if order[0] != member]
        if (node := self.nodes.pop(member, None)) is not None:
            for attempt in [*node.attempts.values()]:
                for task in self._abandon(attempt):
                    task.losses += 1
                    if task.losses > LOSSES_MAX:
                        why = f"the loop stopped using {member}: {reason}"
                        self.ledger.fail(
                            job_failures.make_loss_limit_failure(task, why), task.place
                        )

    def tick(self) -> None:
        """Run the scheduler's periodic checks."""
        raise NotImplementedError

    def take_orders(self) -> list[tuple[Member, LoopOrder]]:
        """Assign waiting tasks, then return and clear the commands to send to the nodes."""
        if problem := self.ledger.tally.counter_problem():
            self.ledger.fail(job_failures.too_many_counters(problem))
        self._assign()
        orders = self._orders
        self._orders = []
        return orders

    def finish(self, *, is_done: bool) -> None:
        """Mark all remaining attempts as ended, because the loop has finished."""
        # Iterate in reverse, so that no queued attempt inherits a slot.
        for attempt in reversed([*self.attempts.values()]):
            self._end(attempt, "map" if is_done else "stopped")

    def _assign(self) -> None:
        """Assign waiting tasks to workers."""
        raise NotImplementedError

    def _abandon(self, attempt: Attempt) -> list[MapTask]:
        """Abandon an attempt that may still be running, and return the requeued tasks."""
        raise NotImplementedError

    def _choose_nodes(self, task: MapTask) -> list[NodeState]:
        """Return the nodes on which a task should run, even if they are full."""
        nodes = self.list_eligible_nodes()
        now_s = self._now_s()
        if avoided := self.ledger.batches[task.index].avoided:
            nodes = [node for node in nodes if node.member not in avoided] or nodes
        if task.avoid:
            nodes = [node for node in nodes if node.member not in task.unfit] or nodes
            nodes = [node for node in nodes if node.member not in task.avoid] or nodes
        nodes = [node for node in nodes if not self._connectivity.is_excluded(node)] or nodes
        return [node for node in nodes if node.rest_until_s <= now_s] or nodes

    def _begin(
        self, id_: AttemptId, task: MapTask, node: NodeState, work: Work, *, is_isolated: bool
    ) -> Attempt:
        """Create an attempt with a task's functions, and queue the command that starts it."""
        now_s = self._now_s()
        waits = node.queued >= 0
        slot = 0 if waits else node.free_slot()
        attempt = Attempt(id_, task, node, now_s, since_s=now_s, waits=waits, slot=slot)
        attempt.round = self._connectivity.round
        node.attempts[id_] = self.attempts[id_] = attempt
        batch = self.ledger.batches[task.index]
        skipping = self._get_skip_rules(task, node)
        order = StartAttempt(
            attempt=id_,
            epoch=1,
            master=NO_MASTER,
            functions=batch.functions,
            work=work,
            rules=self._settings.rules,
            careful=is_isolated,
            skipping=skipping,
            side_inputs=batch.side_inputs,
            worker=choose_worker(task),
            handover=next((one for one in task.handovers if one.number == task.first), None),
        )
        self._order(node, order)
        return attempt

    def _get_skip_rules(self, task: MapTask, node: NodeState) -> Skipping | None:
        skipping = self._retries.skipping(task, node)
        return None if skipping is None else replace(skipping, lists_positions=True)

    def _order(self, node: NodeState, order: LoopOrder) -> None:
        self._orders.append((node.member, order))

    def _stop(self, attempt: Attempt, *, if_waiting: bool = False) -> None:
        self._order(attempt.node, StopAttempt(attempt.id, 1, if_waiting))

    def _end(self, attempt: Attempt, kind: str) -> None:
        """Remove an attempt. ``kind`` labels its span in the timeline, or is "" if it never ran."""
        node = attempt.node
        now_s = self._now_s()
        del self.attempts[attempt.id], node.attempts[attempt.id]
        if kind and not attempt.waits:
            self.metrics.timeline.ended(attempt, kind, now_s)
        if (successor := node.next_to_run()) is not None:
            successor.slot = node.free_slot()
            successor.waits = False
            successor.since_s = now_s

    def _apply_retry_policy(self, attempt: Attempt, failed: Failed) -> Failure | None:
        """Apply the retry policy. Return the task's final failure, or None to retry it."""
        node = attempt.node
        if failed.is_local and (failed.suspect is None or failed.suspect.position < 0):
            # Back off from the node, since other tasks would fail there too.
            node.rest_until_s = self._now_s() + node.record_rejection()
        self._retries.record_connection_errors(attempt, failed, self._now_s())
        return self._retries.verdict(attempt, failed)
