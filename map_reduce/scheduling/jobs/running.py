"""Tracks the attempts in flight: sent to a node, and neither finished nor abandoned."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from map_reduce.messages import AttemptId, Counts, Running
from map_reduce.messages.identifiers import Member
from map_reduce.messages.jobs import ItemProgress
from map_reduce.messages.tally import Failures
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.progress import ProgressCounter
from map_reduce.scheduling.jobs.states import TaskStep
from map_reduce.scheduling.jobs.tasks import (
    REST_S_MAX,
    Attempt,
    MapTask,
    NodeState,
    ReduceTask,
    Task,
)

OCCUPIED_S = 1.0
"""How long to treat a node as full after it reports that other jobs occupy all its slots."""


class RunningAttempts:
    """The attempts in flight. Each is also registered with its task and its node."""

    def __init__(self, nodes: NodeTable, progress: ProgressCounter) -> None:
        self.attempts: dict[AttemptId, Attempt] = {}
        self._nodes = nodes
        self._progress = progress

    def start_attempt(
        self, id_: AttemptId, task: Task, node: NodeState, size_bytes: int, now_s: float
    ) -> Attempt:
        """Create an attempt, and register it with its task and its node."""
        attempt = Attempt(
            id_,
            task,
            node,
            heard_s=now_s,
            size_bytes=size_bytes,
            since_s=now_s,
            progressed_s=now_s,
            waits=node.queued >= 0,
            backup=bool(task.attempts),
            slot=node.free_slot() if node.queued < 0 else 0,
        )
        task.attempts += (attempt,)
        task.step(TaskStep.STARTED)
        if not node.attempts:
            node.heard_s = now_s
        node.attempts[id_] = self.attempts[id_] = attempt
        self._nodes.update_node_group(node)
        return attempt

    def find(self, attempt_id: AttemptId, member: Member) -> Attempt | None:
        """Return the attempt with this id if it is in flight on ``member``, or else None."""
        attempt = self.attempts.get(attempt_id)
        return attempt if attempt is not None and attempt.node.member == member else None

    def record_status(self, attempt: Attempt, running: Running, now_s: float) -> None:
        """Update an attempt's progress from its node's heartbeat."""
        attempt.taken = True
        attempt.report = running
        attempt.heard_s = now_s
        if attempt.behind_others_s:
            if running.records or running.bytes_in or running.memory_bytes:
                attempt.behind_others_s = 0.0
                attempt.since_s = now_s
            else:
                self.mark_queued_behind_others(attempt, now_s)
        if running.bytes_in > attempt.bytes_done:
            attempt.bytes_done = running.bytes_in
            attempt.progressed_s = now_s
        if not isinstance(attempt.task, ReduceTask):
            piece_records = attempt.task.place[1] - attempt.id.first
            # The heartbeat includes the record that is being mapped, which is not done yet.
            records = max(0, running.records - 1)
            bytes_in = running.bytes_in * records // max(1, running.records)
            self._count(
                attempt,
                max(attempt.counts.records_in, records - piece_records),
                max(attempt.counts.bytes_in, bytes_in - attempt.piece_bytes),
            )

    def count_items(self, total: int, failures: Failures) -> ItemProgress:
        """Return the stage's item progress, given the failures of the finished attempts."""
        done = self._progress.records + self._progress.extra_items
        for attempt in self.attempts.values():
            if (report := attempt.report) is None:
                continue
            # A backup processes the same records as the original attempt, so do not count them
            # twice.
            if attempt is not attempt.task.attempts[0]:
                done -= attempt.counts.records_in
                continue
            own = report.failures
            if (calls := report.calls) is not None:
                # Count finished calls rather than mapped records. The record count lags behind,
                # because the map loop waits for a slow call even if later calls have finished.
                done += max(0, calls.finished - attempt.piece_items) - attempt.counts.records_in
                own = replace(calls.failures + own, count=max(calls.failures.count, own.count))
            failures += replace(own, count=max(0, own.count - attempt.piece_skips))
        return ItemProgress(done, total, failures)

    def _count(self, attempt: Attempt, records: int, bytes_in: int) -> None:
        self._progress.subtract(attempt.counts)
        attempt.counts = Counts(max(0, records), max(0, bytes_in))
        self._progress.add(attempt.counts)

    def advance_to_next_task(self, attempt: Attempt, rest: MapTask, piece: Counts) -> None:
        """After a partial output, reassign an attempt to the task with its remaining records."""
        done = attempt.task
        counts = attempt.counts
        attempt.task = rest
        done.attempts = ()
        rest.attempts = (attempt,)
        rest.step(TaskStep.STARTED)
        # Continue the attempt numbering, since it determines how a crash is traced.
        rest.attempts_begun, rest.withdrawn = done.attempts_begun, max(0, done.attempts_begun - 1)
        rest.known_bad = tuple(bad for bad in rest.known_bad if bad.position >= rest.first)
        attempt.size_bytes = rest.size_bytes
        attempt.piece_bytes += piece.bytes_in
        attempt.piece_items += piece.records_in + piece.extra_items
        self._count(attempt, counts.records_in - piece.records_in, counts.bytes_in - piece.bytes_in)

    def mark_queued_behind_others(self, attempt: Attempt, now_s: float) -> None:
        """Record that an attempt is queued behind other jobs on its node."""
        attempt.behind_others_s, attempt.node.taken_until_s = now_s, now_s + OCCUPIED_S

    def find_timed_out(
        self, now_s: float, silence_s_max: float, unlisted_s_max: float
    ) -> Iterator[tuple[Attempt, str]]:
        """Yield each timed-out attempt with a reason, and back off from unresponsive nodes."""
        for node in self._nodes:
            if node.attempts and now_s - node.heard_s > silence_s_max:
                self._nodes.rest(node, REST_S_MAX, now_s)
                node.silent_since_s = node.heard_s
                why = f"{node.member} did not answer for {silence_s_max:g} s"
                for attempt in list(node.attempts.values()):
                    yield attempt, why
        for attempt in list(self.attempts.values()):
            if now_s - attempt.heard_s > unlisted_s_max:
                yield (
                    attempt,
                    f"{attempt.node.member} did not list it as running for {unlisted_s_max:g} s",
                )

    def end(self, attempt: Attempt, now_s: float) -> NodeState:
        """Unregister an attempt, pass its slot to the next queued attempt, and return its node."""
        task = attempt.task
        node = attempt.node
        del self.attempts[attempt.id], node.attempts[attempt.id]
        task.attempts = tuple(other for other in task.attempts if other is not attempt)
        self._progress.subtract(attempt.counts)
        if (successor := node.next_to_run()) is not None:
            successor.slot = node.free_slot()
            successor.waits = False
            successor.since_s = now_s
        self._nodes.update_node_group(node)
        return node
