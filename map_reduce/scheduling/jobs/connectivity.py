"""The part of the retry policy that recognizes a node that cannot reach a service.

Theory of operation
===================

A connection error can mean a dead address, an outage of the service, or a disconnected node. Only
the last of these is a reason to avoid a node.

**Moving records** blames nobody. Without call limits, a task with a connection error is tried on
other nodes anyway. With them, each record has a fixed number of calls, so workers *hold* such
records before their last call (``execution/calls/held_calls.py``). The records continue if a later
call on their node has succeeded, or if no other node is doing better. Otherwise they move.

**Excluding a node** needs proof that another node succeeded *while* it was failing: an error on the
node, then a success elsewhere, then another error on the node. No single outage can cause this
sequence. The call that has the second error is a *probe*::

    untested ─┐            success               failed                  time is up
              ├─▶ failing ───────────▶ suspect ────────▶ excluded ─────────────────▶ probing
    working ──┘   error    elsewhere             probe       ▲                          │
                                                             └────── failed probe ──────┘

    A success on the node itself leads from every state to working.

An excluded node is named in a warning. While other nodes remain, it only gets tasks that have
failed elsewhere. Each exclusion lasts twice as long as the previous one.

**Rounds** order the calls, because reports are late and the nodes' clocks differ. A new round
begins whenever a node enters a state other than working. Attempts learn the round from their
quotas, and report the round in which each call *started*. So a slow call that started before an
outage proves nothing by finishing during it.

**A probe must not cost results.** With retries, the probed record makes its last call elsewhere.
A suspect node is excluded only if that call succeeds, which also rules out a dead address. Without
retries, a failed probe loses its record. So workers pause ``RESERVED_PROBES`` calls early, a node
probes with one call at a time, and once it has used these calls, it waits ``EXCLUSION_S_MAX``.

**A probe must cost few calls.** With retries, each record that moves has wasted calls. So a node is
*in doubt* once several of its records have moved, or one if it has never had a success. Such a node
gets a single record as its probe, and is then *paused*, which blames nobody. Its worker delays the
probe until the node is suspect. With ``calls_max``, further probes could use up calls that other
records need, so the first exclusion already lasts ``EXCLUSION_S_MAX``.

:class:`Connectivity` owns all of this state, and only reads nodes, tasks and attempts. None of it
is stored: a new master collects it again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto

import msgspec
from msgspec.structs import replace

from map_reduce.messages.calls import (
    INITIAL_ERRORS_MAX,
    NO_VERDICT,
    RESERVED_PROBES,
    CallStatus,
    HoldVerdict,
)
from map_reduce.messages.identifiers import Member
from map_reduce.messages.work import Cause, Failed, MapOutput, ReduceOutput
from map_reduce.scheduling.jobs.tasks import Attempt, Disconnect, MapTask, NodeState, Task

SUSPECT_ERRORS = 3
"""Number of consecutive connection errors that count against a node that has had a success."""

HOLD_S_MAX = 5.0
"""Maximum time that held records wait for evidence from other attempts.

Those attempts might need the quota of the held records.
"""

FIRST_CALL_S_MAX = 300.0
"""Maximum time that held records wait while another attempt's first calls are in flight."""

EXCLUSION_S_MIN, EXCLUSION_S_MAX = 2.0, 300.0
"""Duration of a node's first exclusion, and the limit up to which the duration doubles."""

PARTIAL_MOVES_MAX = 3
"""Number of consecutive moves after which a task's remaining records leave their node too."""


class Reach(Enum):
    """What is known about a node's ability to reach the service."""

    UNTESTED = auto()
    WORKING = auto()
    FAILING = auto()
    SUSPECT = auto()
    EXCLUDED = auto()
    PROBING = auto()


class ReachEvent(Enum):
    SUCCESS = auto()
    ERROR = auto()
    SUCCESS_ELSEWHERE = auto()
    FAILED_PROBE = auto()
    TIME_IS_UP = auto()


TRANSITIONS: Mapping[tuple[Reach, ReachEvent], Reach] = {
    **{(state, ReachEvent.SUCCESS): Reach.WORKING for state in Reach},
    (Reach.UNTESTED, ReachEvent.ERROR): Reach.FAILING,
    (Reach.WORKING, ReachEvent.ERROR): Reach.FAILING,
    (Reach.FAILING, ReachEvent.SUCCESS_ELSEWHERE): Reach.SUSPECT,
    (Reach.SUSPECT, ReachEvent.FAILED_PROBE): Reach.EXCLUDED,
    (Reach.EXCLUDED, ReachEvent.TIME_IS_UP): Reach.PROBING,
    (Reach.PROBING, ReachEvent.FAILED_PROBE): Reach.EXCLUDED,
}
"""A node's next state after an event. Events that are not listed leave the state unchanged."""


class _AttemptCalls(msgspec.Struct):
    """An attempt's latest status, and the decision on the records that it holds."""

    status: CallStatus
    last_success: int = 0
    held: tuple[int, ...] = ()
    held_since_s: float = 0.0
    decision: HoldVerdict | None = None
    is_probing: bool = False


class _NodeCalls(msgspec.Struct):
    """A node's state, and the evidence about its calls.

    Attributes:
        state_round: the round that began when the node entered its state.
        success_round: the latest round in which a successful call started, or -1.
        error_round: the latest round in which a call started that could not connect.
        errors, moves, pauses, exclusions: how many there have been since the last success.
        dead_addresses: the moves whose records could not connect elsewhere either, minus those
            whose records succeeded.
        exclusions_max: without retries, the number of failed probes that the workers have reserved.
        is_in_doubt: whether the node gets only single records, as probes.
        paused_until_s: the time until which the node waits for a record's outcome, or None.
    """

    state: Reach = Reach.UNTESTED
    state_round: int = 0
    success_round: int = -1
    error_round: int = 0
    errors: int = 0
    moves: int = 0
    pauses: int = 0
    exclusions: int = 0
    dead_addresses: int = 0
    exclusions_max: int = 0
    excluded_until_s: float = 0.0
    is_in_doubt: bool = False
    paused_until_s: float | None = None
    attempts: dict[Attempt, _AttemptCalls] = msgspec.field(default_factory=dict)

    @property
    def has_succeeded(self) -> bool:
        return self.success_round >= 0

    @property
    def has_enough_errors(self) -> bool:
        """Whether the errors are too many to assume a dead address."""
        return self.errors >= SUSPECT_ERRORS or not self.has_succeeded

    @property
    def is_blamed(self) -> bool:
        return self.state in (Reach.EXCLUDED, Reach.PROBING)


def _compute_backoff_s(earlier: int) -> float:
    """Return the duration of a pause or an exclusion that follows ``earlier`` ones."""
    return min(EXCLUSION_S_MAX, EXCLUSION_S_MIN * 2.0 ** min(earlier, 16))


class Connectivity:
    """Tracks which nodes can reach the services that one stage or loop calls.

    Attributes:
        round: the current round, which each new attempt must record.
    """

    def __init__(
        self, list_nodes: Callable[[bool], Iterable[NodeState]], warn: Callable[[str, str], None]
    ) -> None:
        self.round = 0
        self._list_nodes = list_nodes
        self._warn = warn
        self._nodes: defaultdict[NodeState, _NodeCalls] = defaultdict(_NodeCalls)
        # Ordered set of the nodes with errors, so that a success does not scan all nodes.
        self._troubled: dict[NodeState, None] = {}
        self._has_retry = True
        self._has_calls_max = False

    @property
    def has_seen_errors(self) -> bool:
        """Whether any node has had connection errors."""
        return self.round > 0

    def get_state(self, node: NodeState) -> Reach:
        return self._nodes[node].state

    def is_excluded(self, node: NodeState) -> bool:
        """Return whether a node should get no new records, because it is excluded or paused."""
        if node not in self._troubled:
            return False
        known = self._nodes[node]
        is_paused = known.paused_until_s is not None and self.is_in_doubt(node)
        return known.state is Reach.EXCLUDED or is_paused

    def is_in_doubt(self, node: NodeState) -> bool:
        """Return whether a node is likely to waste calls, while another one has no errors."""
        if node not in self._troubled or not self._nodes[node].is_in_doubt:
            return False
        return any(other not in self._troubled for other in self._list_nodes(node.reader))

    def start_probe(self, node: NodeState, now_s: float) -> None:
        """Pause a node in doubt, which has just been given a record."""
        known = self._nodes[node]
        # The pause has a limit, because a moved probe can wait long for a free slot.
        until_s = now_s + _compute_backoff_s(known.pauses)
        known.paused_until_s = max(until_s, known.paused_until_s or until_s)
        known.pauses += 1

    def get_error_round(self, attempt: Attempt) -> int:
        """Return the round in which an attempt's latest call that could not connect started."""
        calls = self._nodes[attempt.node].attempts.get(attempt)
        return attempt.round if calls is None else max(attempt.round, calls.status.error_round)

    def make_verdict(
        self, node: NodeState, task: Task, decision: HoldVerdict | None = None
    ) -> HoldVerdict | None:
        """Return the verdict for the next quota of a task's attempt, or None if it is empty."""
        if not self.has_seen_errors:
            return decision
        known = self._nodes[node]
        # Without retries, a worker that is new to the stage would lose its own series of records.
        has_lost_records = known.moves > 0 and not self._has_retry
        is_distrusted = (known.is_blamed or has_lost_records) and bool(
            self._list_targets(node, task)
        )
        return replace(
            decision or NO_VERDICT,
            round=self.round,
            is_distrusted=is_distrusted,
            has_dead_addresses=known.has_succeeded and known.dead_addresses > 0,
            delays_calls=known.state is Reach.FAILING and self.is_in_doubt(node),
        )

    def list_nodes_to_avoid(self, attempt: Attempt) -> frozenset[Member]:
        """Return the nodes to which an attempt's records should not move."""
        best = self._list_targets(attempt.node, attempt.task)
        eligible = self._list_nodes(attempt.task.readers_only)
        return frozenset(node.member for node in eligible if node not in best)

    def keeps_remaining_records(self, attempt: Attempt, *, skips: bool) -> bool:
        """Return whether the records after an attempt's moved ones can stay on its node.

        A working node then has no idle slot, and a disconnected node has records for a probe.
        """
        node = attempt.node
        known = self._nodes[node]
        # If the service is down, a moved record is about to fail the job, so make no more calls.
        if not (skips or any(other.has_succeeded for other in self._nodes.values())):
            return False
        moves = sum(
            each.node is node and each.round >= known.success_round
            for each in attempt.task.disconnects
        )
        return moves <= PARTIAL_MOVES_MAX and not known.is_blamed

    def record_status(
        self, attempt: Attempt, status: CallStatus, now_s: float
    ) -> HoldVerdict | None:
        """Process an attempt's status report, and return the verdict for its next quota."""
        node = attempt.node
        calls = self._track(attempt, status)
        self._record_error_round(node, status.error_round)
        if status.last_success > calls.last_success:
            calls.last_success = status.last_success
            self._record_success(node, max(attempt.round, status.success_round), now_s)
        if not status.held:
            calls.decision = None
            calls.is_probing &= status.admitted > 0
        elif status.held != calls.held:
            self._record_hold(attempt, calls, now_s)
        if status.held and calls.decision is None:
            self._record_waiting_records(node, now_s)
            calls.decision = decision = self._decide(attempt, calls, now_s)
            if decision is not None:
                calls.is_probing = decision.probes
                self._nodes[node].moves += decision.moves
        return self.make_verdict(node, attempt.task, calls.decision)

    def record_failure(self, attempt: Attempt, failed: Failed, now_s: float) -> Disconnect:
        """Record an attempt that had connection errors, and return the evidence for its task."""
        node = attempt.node
        known = self._nodes[node]
        error_round = self.get_error_round(attempt)
        # The errors of moved records were recorded when these were held.
        if failed.cause is not Cause.DISCONNECTED:
            known.errors += len(failed.disconnected)
            self._step(node, ReachEvent.ERROR, now_s)
            if known.state is Reach.PROBING and error_round >= known.state_round:
                self._step(node, ReachEvent.FAILED_PROBE, now_s)
        elif self._has_retry and known.has_enough_errors:
            known.is_in_doubt = True
        return Disconnect(node, failed.disconnected[0], error_round)

    def record_output(
        self, attempt: Attempt, task: Task, output: bytes | MapOutput | ReduceOutput, now_s: float
    ) -> None:
        """Record a finished task, which shows whether its records had failed because of a node."""
        if not isinstance(task, MapTask):
            return
        is_complete = has_success = True
        ends_in_outage = False
        if isinstance(output, MapOutput):
            self._record_error_round(attempt.node, output.error_round)
            is_cached = 0 < output.counts.records_in <= output.counts.records_reused
            is_complete = output.has_reconnected or not (output.tally.records_skipped or is_cached)
            has_success = is_complete or output.has_succeeded
            ends_in_outage = output.streak is not None and output.streak.outages > 0
        if has_success:
            self._record_success(attempt.node, attempt.round, now_s)
        if task.moved and task.has(max(task.moved), max(task.moved) + 1):
            origin = self._nodes[task.disconnects[-1].node]
            origin.dead_addresses += -1 if is_complete else ends_in_outage
            # A record that fails elsewhere too says nothing against its first node.
            if not (is_complete or origin.is_blamed):
                origin.is_in_doubt = False
                origin.paused_until_s = None
        if is_complete:
            self._confirm_probes(task, now_s)

    def _confirm_probes(self, task: MapTask, now_s: float) -> None:
        """Blame the suspect nodes whose probes have succeeded in this task."""
        for node, number, error_round in task.disconnects:
            known = self._nodes[node]
            if not task.has(number, number + 1):
                continue
            # The record's last call started after its errors, whichever round its worker knew.
            if known.is_in_doubt and error_round >= known.success_round:
                self._step(node, ReachEvent.SUCCESS_ELSEWHERE, now_s)
            was_probe = error_round >= known.state_round
            if was_probe and known.has_enough_errors:
                self._step(node, ReachEvent.FAILED_PROBE, now_s)

    def _track(self, attempt: Attempt, status: CallStatus) -> _AttemptCalls:
        """Store an attempt's status. A new attempt replaces its node's finished ones."""
        known = self._nodes[attempt.node]
        if attempt not in known.attempts:
            running = attempt.node.attempts
            known.attempts = {
                other: calls for other, calls in known.attempts.items() if other.id in running
            }
            known.attempts[attempt] = _AttemptCalls(status)
        calls = known.attempts[attempt]
        calls.status = status
        return calls

    def _record_hold(self, attempt: Attempt, calls: _AttemptCalls, now_s: float) -> None:
        known = self._nodes[attempt.node]
        status = calls.status
        self._has_retry = status.has_retry
        self._has_calls_max = status.allowance.total is not None
        # A record is usually held after at least two errors.
        known.errors += 2 * len({*status.held} - {*calls.held})
        calls.held = status.held
        calls.held_since_s = now_s
        calls.decision = None
        calls.is_probing = False

    def _record_waiting_records(self, node: NodeState, now_s: float) -> None:
        known = self._nodes[node]
        self._step(node, ReachEvent.ERROR, now_s)
        # With retries, a suspect node's probe counts only once its record has succeeded elsewhere.
        is_conclusive = known.state is Reach.PROBING or not self._has_retry
        if is_conclusive and known.error_round >= known.state_round:
            self._step(node, ReachEvent.FAILED_PROBE, now_s)

    def _record_error_round(self, node: NodeState, started_round: int) -> None:
        known = self._nodes[node]
        # A previous master's rounds can be higher than the current one.
        if known.error_round < started_round <= self.round:
            known.error_round = started_round

    def _record_success(self, node: NodeState, started_round: int, now_s: float) -> None:
        known = self._nodes[node]
        started_round = min(started_round, self.round)
        known.success_round = max(known.success_round, started_round)
        if known.state is not Reach.WORKING:
            self._step(node, ReachEvent.SUCCESS, now_s)
        for other in [*self._troubled]:
            troubled = self._nodes[other]
            if started_round >= troubled.state_round:
                self._step(other, ReachEvent.SUCCESS_ELSEWHERE, now_s)
            if now_s >= troubled.excluded_until_s:
                self._step(other, ReachEvent.TIME_IS_UP, now_s)
            if troubled.paused_until_s is not None and now_s >= troubled.paused_until_s:
                troubled.paused_until_s = None

    def _step(self, node: NodeState, event: ReachEvent, now_s: float) -> None:
        """Apply an event to a node. This is the only method that changes a node's state."""
        known = self._nodes[node]
        if (state := TRANSITIONS.get((known.state, event))) is None:
            return
        known.state = state
        if state is Reach.WORKING:
            known.errors = known.moves = known.pauses = known.exclusions = 0
            known.is_in_doubt = False
            known.paused_until_s = None
            self._troubled.pop(node, None)
            return
        self._troubled[node] = None
        self.round += 1
        known.state_round = self.round
        if state is Reach.EXCLUDED:
            self._begin_exclusion(node, now_s)

    def _begin_exclusion(self, node: NodeState, now_s: float) -> None:
        known = self._nodes[node]
        if not known.exclusions:
            known.exclusions_max = RESERVED_PROBES * min(node.slots, len(node.attempts))
            subject = f"node {node.member.address} cannot reach a service"
            text = (
                f"{subject} that other nodes can reach, so its items were moved to them. Check "
                "that node's proxy settings, DNS and firewall. If items have failed there, add "
                "retry=3"
            )
            self._warn(subject, text)
        duration_s = _compute_backoff_s(known.exclusions)
        known.exclusions += 1
        has_reserved_calls = known.exclusions < known.exclusions_max
        can_afford_probe = not self._has_calls_max if self._has_retry else has_reserved_calls
        if not can_afford_probe:
            duration_s = EXCLUSION_S_MAX
        known.excluded_until_s = now_s + duration_s
        known.paused_until_s = None

    def _decide(self, attempt: Attempt, calls: _AttemptCalls, now_s: float) -> HoldVerdict | None:
        """Return the decision on an attempt's held records, or None if they should wait."""
        node = attempt.node
        known = self._nodes[node]
        targets = self._list_targets(node, attempt.task)
        works_again = known.success_round > calls.status.series_round and not known.is_blamed
        if works_again or not targets:
            return HoldVerdict(calls.held)
        can_probe = known.state in (Reach.SUSPECT, Reach.PROBING) and not self._has_retry
        if can_probe and not any(each and each.is_probing for each in self._list_calls([node])):
            return HoldVerdict(calls.held, probes=True)
        wait_s = HOLD_S_MAX if can_probe else self._choose_wait_s(node, targets)
        if now_s < calls.held_since_s + wait_s:
            return None
        return HoldVerdict(calls.held, moves=True)

    def _choose_wait_s(self, node: NodeState, targets: list[NodeState]) -> float:
        """Return how long a node's held records should wait for a success on the ``targets``."""
        known = self._nodes[node]
        statuses = [calls and calls.status for calls in self._list_calls(targets)]
        if statuses and not self._nodes[targets[0]].has_succeeded:
            is_calling = any(
                status and status.in_flight and status.finished < INITIAL_ERRORS_MAX
                for status in statuses
            )
            return FIRST_CALL_S_MAX if is_calling else HOLD_S_MAX
        # Each worker's first move is immediate, because a dead address is the most likely cause.
        # Further moves are useless until the node is suspect, because their errors prove nothing.
        is_first_move = self._has_retry and known.moves < len(node.attempts)
        is_busy = any(not status or status.admitted > len(status.held) for status in statuses)
        needs_evidence = known.state is Reach.FAILING and not is_first_move
        return HOLD_S_MAX if needs_evidence and is_busy else 0.0

    def _list_calls(self, nodes: Iterable[NodeState]) -> list[_AttemptCalls | None]:
        """Return the calls of each attempt on these nodes, or None if it has not reported yet."""
        return [
            self._nodes[node].attempts.get(attempt)
            for node in nodes
            for attempt in node.attempts.values()
        ]

    def _list_targets(self, node: NodeState, task: Task) -> list[NodeState]:
        """Return the nodes that are most likely to connect, if any outrank ``node``."""
        known = self._nodes[node]
        is_worst = known.is_blamed or not known.has_succeeded
        better = []
        for candidate in self._list_nodes(task.readers_only):
            other = self._nodes[candidate]
            fails_less = other.errors < SUSPECT_ERRORS or is_worst
            is_better = not other.errors or (other.has_succeeded and fails_less)
            is_usable = not other.is_blamed and candidate.member not in task.unfit
            if is_better and is_usable and candidate is not node:
                better.append(candidate)
        tested = [other for other in better if self._nodes[other].has_succeeded]
        return [other for other in tested if not self._nodes[other].errors] or tested or better
