"""The part of the retry policy that distinguishes a disconnected node from a dead address.

Without call limits, a task with a connection error is tried on other nodes anyway. With them, each
record has a fixed number of calls, so workers *hold* such records before their last call
(``execution/calls/held_calls.py``). This module moves them to a node that is doing better,
preferably one whose calls succeed.

If records that could not connect succeed elsewhere, and their node has still had no success, that
node is *excluded*: while other nodes remain, it only gets tasks that have failed elsewhere.

None of this state is stored. A new master collects it again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from map_reduce.messages.calls import INITIAL_ERRORS_MAX, CallStatus, HoldVerdict
from map_reduce.messages.work import Cause, Failed, MapOutput, ReduceOutput
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, NodeState, Task

SUSPECT_ERRORS = 3
"""Number of consecutive connection errors that make a previously successful node suspect."""

HOLD_S_MAX = 5.0
"""Maximum time that held records wait for another attempt that has no call in flight.

That attempt might need the quota of the held records.
"""

FIRST_CALL_S_MAX = 300.0
"""Maximum time that held records wait while another attempt's first calls are in flight."""

EXCLUSION_S = 300.0
"""Time after which an excluded node is tried again, so that a long job does not lose it forever."""


class Connectivity:
    """Tracks which nodes can reach the services that one stage or loop calls."""

    def __init__(
        self, list_nodes: Callable[[bool], Iterable[NodeState]], warn: Callable[[str, str], None]
    ) -> None:
        self._list_nodes = list_nodes
        self._warn = warn
        self._excluded_until_s: dict[NodeState, float] = {}

    def record_status(
        self, attempt: Attempt, status: CallStatus, now_s: float
    ) -> HoldVerdict | None:
        """Process an attempt's status report, and return any verdict on its held records."""
        node = attempt.node
        held = status.held
        if status.last_success > attempt.last_success:
            attempt.last_success = status.last_success
            self._record_success(node, now_s)
        attempt.awaits_first_results = status.in_flight > 0 and status.finished < INITIAL_ERRORS_MAX
        if not held:
            attempt.verdict = None
            return None
        if held != attempt.held:
            # A record is usually held after at least two errors.
            node.connection_errors += 2 * len({*held} - {*attempt.held})
            attempt.held = held
            attempt.held_since_s = now_s
            # The errors have followed the task here, so they do not implicate a node that worked.
            task = attempt.task
            task.disconnects = tuple(
                (other, number) for other, number in task.disconnects if not other.has_succeeded
            )
        elif attempt.verdict is not None:
            return attempt.verdict
        attempt.verdict = self._decide(attempt, now_s)
        return attempt.verdict

    def _decide(self, attempt: Attempt, now_s: float) -> HoldVerdict | None:
        """Return the verdict on an attempt's held records, or None if they should wait."""
        targets = self._list_targets(attempt)
        if not targets:
            return HoldVerdict(attempt.held)
        # Wait for the attempts that are about to show whether their nodes work.
        pending = [each for other in targets for each in other.attempts.values()]
        if pending and not targets[0].has_succeeded:
            is_calling = any(each.awaits_first_results for each in pending)
            wait_s = FIRST_CALL_S_MAX if is_calling else HOLD_S_MAX
            if now_s < attempt.held_since_s + wait_s:
                return None
        return HoldVerdict(attempt.held, moves=True)

    def record_failure(self, attempt: Attempt, failed: Failed) -> None:
        """Record an attempt's connection errors, and direct moved records to the best nodes."""
        if not failed.disconnected:
            return
        task = attempt.task
        node = attempt.node
        task.disconnects += ((node, failed.disconnected[0]),)
        if failed.cause is not Cause.DISCONNECTED:
            node.connection_errors += len(failed.disconnected)
            return
        # Earlier records that were not held again have their final outcomes.
        last = max(failed.disconnected)
        task.moved = frozenset(number for number in task.moved if number > last)
        task.moved |= {*failed.disconnected}
        best = self._list_targets(attempt)
        eligible = self._list_nodes(task.readers_only)
        task.avoid = task.unfit | {other.member for other in eligible if other not in best}

    def record_output(
        self, node: NodeState, task: Task, output: bytes | MapOutput | ReduceOutput, now_s: float
    ) -> None:
        """Record a finished task, and exclude the nodes on which its records could not connect."""
        if not isinstance(task, MapTask):
            return
        if isinstance(output, MapOutput) and not output.has_reconnected:
            if output.has_succeeded:
                self._record_success(node, now_s)
            counts = output.counts
            if output.tally.records_skipped or 0 < counts.records_in <= counts.records_reused:
                return
        self._record_success(node, now_s)
        for other, number in task.disconnects:
            is_suspect = other.connection_errors >= SUSPECT_ERRORS
            if not other.has_succeeded:
                is_suspect = other.connection_errors > 1 or number in task.moved
            if is_suspect and task.has(number, number + 1):
                self._exclude(other, now_s)

    def _list_targets(self, attempt: Attempt) -> list[NodeState]:
        """Return the nodes that are most likely to connect, if any outrank the attempt's node."""
        node = attempt.node
        better = []
        for other in self._list_nodes(attempt.task.readers_only):
            fails_less = other.connection_errors < SUSPECT_ERRORS or not node.has_succeeded
            is_better = not other.connection_errors or (other.has_succeeded and fails_less)
            is_usable = not other.is_excluded and other.member not in attempt.task.unfit
            if is_better and is_usable and other is not node:
                better.append(other)
        tested = [other for other in better if other.has_succeeded]
        return [other for other in tested if not other.connection_errors] or tested or better

    def _record_success(self, node: NodeState, now_s: float) -> None:
        node.has_succeeded = True
        node.connection_errors = 0
        node.is_excluded = False
        for other, until_s in self._excluded_until_s.items():
            other.is_excluded &= now_s < until_s

    def _exclude(self, node: NodeState, now_s: float) -> None:
        node.is_excluded = True
        self._excluded_until_s[node] = now_s + EXCLUSION_S
        subject = f"node {node.member.address} cannot reach a service"
        text = (
            f"{subject} that other nodes can reach, so its items were moved to them. Check that "
            "node's proxy settings, DNS and firewall. If items have failed there, add retry=3"
        )
        self._warn(subject, text)
