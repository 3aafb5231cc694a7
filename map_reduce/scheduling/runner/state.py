"""Tracks the attempts on a node, by job.

The node holds an attempt from the master's order until the master has accepted its report::

    accepted ─▶ running ─▶ finished, unreported ─▶ reported ─▶ retained for the next master
                                ▲                                   │
                                └── adopted: not in the ledger ─────┘

- **One master at a time.** The node works for the master with the highest epoch that it knows, and
  rejects messages with a lower epoch.
- **Adoption.** A new master sends the contents of its ledger. Running attempts continue and report
  to that master, and finished attempts that are not in the ledger are reported again. The response
  lists both, and the new master waits for no other attempts.
- **A report counts only for the master that accepted it.** If another master takes over while a
  report is in flight, the old master's response is ignored, and the report is resent.
- **Capacity.** If many jobs have work for a node, it rejects most of them. Their masters need not
  poll: as attempts finish, the node *invites* as many masters as it has capacity for. The job that
      has waited longest comes first, with its wait weighted by its priority. New jobs also need a
      seat (``admission.py``).
- **Returned input records** (``jobs/task_sizer.py``). The node reports them until the master
  acknowledges them. A new master is told at which input record the attempt stops.
- **Partial outputs** (``execution/calls/partial_outputs.py``). The node reports them until the
  master acknowledges them, and reports all of them again to a new master.
- **Unresponsive masters.** If a master does not respond or does not know the job, the node queries
  the job's watchers. It abandons a job only if no node has known it for a long time.
- **Job completion** is announced only by nodes that know it from the job's record. It is never
  inferred from a missing response.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from map_reduce.messages import (
    AdoptJob,
    AttemptEnded,
    AttemptId,
    Busy,
    CapacityAvailable,
    Done,
    ItemResponse,
    JobAdopted,
    JobFinished,
    JobStatus,
    MapOutput,
    MapWork,
    Message,
    Outcome,
    PartialOutputsReady,
    RecordsReturned,
    ReduceOutput,
    Rejected,
    Rest,
    SetCallQuota,
    StartAttempt,
    StopAttempt,
    is_part_run,
    names,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import MASTER_LOOKUP_INTERVAL_S, SLOW_S_MAX, TASKS_SILENT_S
from map_reduce.scheduling.runner.admission import Admission
from map_reduce.scheduling.runner.retained_outcomes import RetainedOutcomes

if TYPE_CHECKING:
    from map_reduce.scheduling.runner import retained_outputs
    from map_reduce.workers import call_channel

UNTHROTTLED_JOBS_MAX = 50
"""Maximum number of jobs that a node can serve before it throttles their heartbeats."""


HEARTBEATS_PER_S_MAX = 200
"""Target for a node's total heartbeat rate. With many jobs, each gets fewer heartbeats."""


HEARTBEAT_PAUSE_S_MAX = TASKS_SILENT_S / 4
"""Maximum delay between two heartbeats for a job.

It ensures that a master is sent several heartbeats before it would consider the node dead.
"""


class _ServedJob(msgspec.Struct):
    """A job that this node works for."""

    epoch: int
    master: Address
    known_s: float  # when the master last responded, or a watcher last knew the job
    looked_up_s: float
    heartbeat_s: float = -math.inf  # when the last heartbeat was sent


class _RejectedJob(NamedTuple):
    since_s: float
    priority: float

    def weighted_wait_s(self, now_s: float) -> float:
        return self.priority * (now_s - self.since_s)


class TaskRunnerState:
    """The task runner's state: its jobs, their attempts and the reports that are due.

    Not thread-safe: the owner holds one lock around each call. The attributes are read-only.

    Args:
        now_s: returns the monotonic time in seconds.
        attempts_max: the number of concurrent attempts above which the node responds with Busy.
        give_up_s: the node abandons a job once no node has known it for this long.
        is_over: returns whether a job is known to have finished.
        has_output: returns whether this node has the named map output.
        slots: the number of slots. While it has fewer attempts than slots, the node admits any job.
    """

    def __init__(
        self,
        *,
        now_s: Callable[[], float],
        attempts_max: int,
        give_up_s: float,
        is_over: Callable[[str], bool],
        has_output: Callable[[str], bool],
        slots: int,
    ) -> None:
        self.orders: dict[AttemptId, StartAttempt] = {}
        self.unreported: dict[AttemptId, Outcome] = {}
        # The unprocessed records that attempts have returned, until the master acknowledges them.
        self.unreported_rests: dict[AttemptId, Rest] = {}
        # The attempts that have been notified that idle slots could take over their records.
        self.sharing: set[AttemptId] = set()
        self.call_links: dict[AttemptId, call_channel.CallLink] = {}
        self.pieces: dict[AttemptId, retained_outputs.RetainedPartialOutputs] = {}
        # The first returned record of each attempt that has returned unprocessed records.
        self._ends: dict[AttemptId, int] = {}
        self._jobs: dict[str, _ServedJob] = {}
        self._rejected: dict[str, _RejectedJob] = {}  # jobs rejected for lack of capacity
        self._invited: set[str] = set()  # recently invited jobs, whose orders are expected
        self._kept = RetainedOutcomes()
        self._admission = Admission()
        self._slots = slots
        self._now_s = now_s
        self._attempts_max = attempts_max
        self._give_up_s = give_up_s
        self._is_over = is_over
        self._has_output = has_output

    def take(self, order: StartAttempt) -> tuple[ItemResponse, bool]:
        """Return the response to a start order, and whether to start the attempt now."""
        rejection = self._serve(order.attempt.job_id, order.epoch, order.master)
        if rejection is not None:
            return rejection, False
        if order.attempt in self.orders or order.attempt in self._kept:
            # The order is a duplicate.
            return Done(), False
        self._invited.discard(order.attempt.job_id)
        is_full = len(self.orders) >= self._attempts_max and self._has_fair_share(order)
        if is_full or (
            order.attempt.job_id not in self._admission and self._count_admissible_jobs() <= 0
        ):
            refused = _RejectedJob(self._now_s(), order.rules.priority)
            self._rejected.setdefault(order.attempt.job_id, refused)
            return Busy(), False
        self._admission.admit(order.attempt.job_id, self._now_s())
        self.orders[order.attempt] = order
        if isinstance(order.work, MapWork) and (calls := order.work.calls) is not None:
            from map_reduce.workers import call_channel

            self.call_links[order.attempt] = call_channel.CallLink(calls.allowance, self._now_s)
        return Done(), True

    def _count_admissible_jobs(self) -> float:
        """Return how many more jobs can be admitted, in addition to the invited jobs."""
        active = {attempt.job_id for attempt in self.orders}
        seats = self._admission.free_seats(active, self._now_s())
        invited = sum(job_id not in self._admission for job_id in self._invited)
        return max(seats, self._slots - len(self.orders)) - invited

    def is_blocked_by_other_jobs(self, order: StartAttempt, slots: int) -> bool:
        """Return whether an attempt must wait because other jobs' attempts occupy the slots."""
        if len(self.orders) <= slots or len(self._jobs) == 1:
            return False
        jobs = [attempt.job_id for attempt in self.orders if attempt not in self.unreported]
        return len(jobs) > slots and any(job_id != order.attempt.job_id for job_id in jobs)

    def _has_fair_share(self, order: StartAttempt) -> bool:
        """Return whether the order's job already has its fair share of this node's attempts."""
        jobs = Counter(attempt.job_id for attempt in self.orders)
        job_id = order.attempt.job_id
        if not jobs[job_id] and self._admission.is_new(job_id):
            # Always accept a new job's first attempt, so that long jobs cannot starve the job.
            # Admission control already limits the number of new jobs.
            return False
        share = self._attempts_max // len(jobs.keys() | {job_id})
        return jobs[job_id] >= share or len(self.orders) >= 2 * self._attempts_max

    def _serve(self, job_id: str, epoch: int, master: Address) -> Rejected | None:
        """Accept a job's master, or return a rejection if it is stale or the job has finished."""
        if self._is_over(job_id):
            return Rejected(f"job {job_id} has ended")
        now_s = self._now_s()
        job = self._jobs.setdefault(job_id, _ServedJob(epoch, master, now_s, now_s))
        if epoch < job.epoch:
            return Rejected(
                f"{job.master} has taken over job {job_id} with the newer epoch "
                f"{job.epoch}; this request has epoch {epoch}"
            )
        job.epoch = epoch
        job.master = master
        job.known_s = job.looked_up_s = now_s
        return None

    def adopt(self, message: AdoptJob) -> tuple[Message, list[StartAttempt]]:
        """Return the response to a new master, and the attempts whose outcomes must be resent."""
        rejection = self._serve(message.job_id, message.epoch, message.master)
        if rejection is not None:
            return rejection, []
        running = [attempt for attempt in self.orders if attempt.job_id == message.job_id]
        job_id = message.job_id
        stage = message.stage
        to_report = []
        for order, end, outcome in self._kept.take(message.job_id):
            attempt = order.attempt
            is_map = attempt.phase == "map"
            bits = message.committed_maps if is_map else message.committed_finals
            if attempt.first:
                is_committed = (attempt.task, attempt.first) in message.committed_parts
            else:
                is_committed = _has_bit(bits, attempt.task)
            if attempt.stage == stage and not is_committed and self._is_available(outcome):
                self.orders[attempt] = order
                self.unreported[attempt] = outcome
                if end is not None:
                    self._ends[attempt] = end
                to_report.append(order)
        lost = []
        for key in message.outputs:
            attempt = AttemptId(job_id, "map", key.task, key.number, key.epoch, key.first, stage)
            if not self._has_output(names.map_output(attempt)):
                lost.append(key)
        named = (*running, *(order.attempt for order in to_report))
        ends = tuple(map(self._get_end_record, named))
        return JobAdopted(named, tuple(lost), ends if any(ends) else ()), to_report

    def _get_end_record(self, attempt: AttemptId) -> int | None:
        """Return the exclusive end of an attempt's records, or None for the end of its split."""
        work = self.orders[attempt].work
        if is_part_run(work):
            # A master of any release adopts only attempts at a whole part, which have no end.
            return 1
        return self._ends.get(attempt, work.last if isinstance(work, MapWork) else None)

    def _is_available(self, outcome: Outcome) -> bool:
        """Return whether an outcome's data is still available. Failures are never resent."""
        if isinstance(outcome, MapOutput):
            return outcome.kept is not None or self._has_output(outcome.name)
        return isinstance(outcome, ReduceOutput)

    def check_epoch(self, message: StopAttempt | SetCallQuota) -> Rejected | None:
        """Return a rejection if the order comes from a superseded master, and otherwise None."""
        job = self._jobs.get(message.attempt.job_id)
        if job is not None and message.epoch < job.epoch:
            return Rejected(f"{job.master} has taken over job {message.attempt.job_id}")
        return None

    def forget(self, attempt: AttemptId) -> None:
        """Forget an attempt, which marks it as no longer needed."""
        for known in (self.orders, self.unreported, self.unreported_rests, self._ends):
            known.pop(attempt, None)
        self.call_links.pop(attempt, None)
        self.sharing.discard(attempt)
        self.pieces.pop(attempt, None)

    def end_job(self, job_id: str) -> None:
        for attempt in [attempt for attempt in self.orders if attempt.job_id == job_id]:
            self.forget(attempt)
        self._jobs.pop(job_id, None)
        self._rejected.pop(job_id, None)
        self._invited.discard(job_id)
        self._kept.forget(job_id)
        self._admission.forget(job_id)

    def is_wanted(self, order: StartAttempt) -> bool:
        return self.orders.get(order.attempt) is order

    def record_returned_records(self, order: StartAttempt, rest: Rest) -> None:
        if self.is_wanted(order):
            self.unreported_rests[order.attempt] = rest
            left_s = rest.record_s * max(1, rest.known - rest.first)
            self._admission.add_work(order.attempt.job_id, left_s, self._now_s())
            if rest.first:
                self._ends[order.attempt] = rest.first

    def returned_records_report(
        self, order: StartAttempt, me: Member
    ) -> tuple[Address, RecordsReturned] | None:
        """Return the master's address and the report of returned records, if one is due."""
        job = self._jobs.get(order.attempt.job_id)
        rest = self.unreported_rests.get(order.attempt)
        if job is None or rest is None or not self.is_wanted(order):
            return None
        return job.master, RecordsReturned(order.attempt, job.epoch, me, rest)

    def mark_returned_records_reported(self, message: RecordsReturned) -> None:
        """Record that a master has acknowledged an attempt's returned input records."""
        job = self._jobs.get(message.attempt.job_id)
        known = self.unreported_rests.get(message.attempt) == message.rest
        if job is not None and job.epoch == message.epoch and known:
            del self.unreported_rests[message.attempt]

    def record_partial_output(self, order: StartAttempt, piece: MapOutput) -> bool:
        """Retain a stored partial output. Return False if its attempt is no longer needed."""
        from map_reduce.scheduling.runner import retained_outputs

        if is_wanted := self.is_wanted(order):
            new = retained_outputs.RetainedPartialOutputs(order.attempt.first)
            self.pieces.setdefault(order.attempt, new).add(piece)
        return is_wanted

    def partial_output_report(
        self, attempt: AttemptId, me: Member
    ) -> tuple[Address, PartialOutputsReady] | None:
        """Return the master's address and the report of partial outputs, if one is due."""
        job = self._jobs.get(attempt.job_id)
        kept = self.pieces.get(attempt)
        if job is None or kept is None or not (pieces := kept.list_unacknowledged(job.epoch)):
            return None
        return job.master, PartialOutputsReady(attempt, job.epoch, me, pieces)

    def mark_partial_outputs_reported(self, message: PartialOutputsReady) -> None:
        if (kept := self.pieces.get(message.attempt)) is not None:
            kept.confirm(message.epoch, message.pieces[-1])

    def ended(self, order: StartAttempt, outcome: Outcome) -> None:
        if self.is_wanted(order):
            self.unreported[order.attempt] = outcome
            # A job with failures is unlikely to finish soon, so a failure releases its seat.
            work_s = math.inf
            if isinstance(outcome, MapOutput | ReduceOutput):
                work_s = outcome.counts.wall_s
            self._admission.add_work(order.attempt.job_id, work_s, self._now_s())

    def report(self, order: StartAttempt, me: Member) -> tuple[Address, AttemptEnded] | None:
        """Return the master's address and the report of an attempt's outcome, if one is due."""
        job = self._jobs.get(order.attempt.job_id)
        outcome = self.unreported.get(order.attempt)
        if job is None or outcome is None or not self.is_wanted(order):
            return None
        kept = self.pieces.get(order.attempt)
        pieces = () if kept is None else tuple(kept.in_order)
        return job.master, AttemptEnded(order.attempt, job.epoch, me, outcome, pieces)

    def reported(self, attempt: AttemptId, epoch: int) -> None:
        """Record that a master has accepted an attempt's outcome.

        This has no effect if another master has taken over the job in the meantime.
        """
        job = self._jobs.get(attempt.job_id)
        order = self.orders.get(attempt)
        outcome = self.unreported.get(attempt)
        if job is None or order is None or outcome is None or job.epoch != epoch:
            return
        end = self._get_end_record(attempt)
        self.forget(attempt)
        self._kept.keep(order, end, outcome)

    def invitations(
        self, me: Member, *, again: bool = False
    ) -> list[tuple[Address, CapacityAvailable]]:
        """Choose which rejected jobs to invite again, and return (master, message) pairs.

        Args:
            again: whether to treat earlier invitations as expired.
        """
        if again:
            self._invited.clear()
        invitations = []
        now_s = self._now_s()
        capacity = self._attempts_max - len(self.orders) - len(self._invited)
        for _ in range(min(capacity, len(self._rejected))):
            has_seat = self._count_admissible_jobs() > 0
            waiting = [job for job in self._rejected if has_seat or job in self._admission]
            if not waiting:
                break
            job_id = max(waiting, key=lambda job_id: self._rejected[job_id].weighted_wait_s(now_s))
            del self._rejected[job_id]
            self._invited.add(job_id)
            invitations.append((self._jobs[job_id].master, CapacityAvailable(job_id, me)))
        return invitations

    def heartbeats_due(self) -> dict[str, Address]:
        """Return the master of each job that is due for a heartbeat, keyed by job id.

        If there are many jobs, only those that have waited long enough are due.
        """
        now_s = self._now_s()
        excess_jobs = max(0, len(self._jobs) - UNTHROTTLED_JOBS_MAX)
        pause_s = min(HEARTBEAT_PAUSE_S_MAX, excess_jobs / HEARTBEATS_PER_S_MAX)
        due = {}
        for job_id, job in self._jobs.items():
            if now_s - job.heartbeat_s >= pause_s:
                job.heartbeat_s = now_s
                due[job_id] = job.master
        return due

    @property
    def has_jobs(self) -> bool:
        return bool(self._jobs)

    def masters(self) -> dict[str, Address]:
        """Return the master of each job that this node works for, even if it has no attempts."""
        return {job_id: job.master for job_id, job in self._jobs.items()}

    def record_response(self, job_id: str) -> None:
        """Record that a job's master has responded."""
        if (job := self._jobs.get(job_id)) is not None:
            job.known_s = job.looked_up_s = self._now_s()

    def is_lookup_due(self, job_id: str, *, is_slow: bool = False) -> bool:
        """Return whether it is time to ask the watchers for a job's current master.

        If the master is merely slow, the watchers are asked less often, because they also have to
        serve its writes.
        """
        job = self._jobs.get(job_id)
        pause_s = TASKS_SILENT_S if is_slow else MASTER_LOOKUP_INTERVAL_S
        if job is None or self._now_s() - job.looked_up_s < pause_s:
            return False
        job.looked_up_s = self._now_s()
        return True

    def record_lookup(
        self, job_id: str, known: JobStatus | JobFinished | None, *, is_slow: bool = False
    ) -> bool:
        """Record the watchers' response. Return whether the job has finished or is abandoned.

        Args:
            is_slow: whether the master accepts connections, and so probably still has the job.
        """
        job = self._jobs.get(job_id)
        if job is None or isinstance(known, JobFinished):
            return job is not None
        if known is None:
            return self._now_s() - job.known_s >= (SLOW_S_MAX if is_slow else self._give_up_s)
        job.known_s = self._now_s()
        if known.master is not None and known.epoch > job.epoch:
            job.epoch, job.master = known.epoch, known.master.address
        return False


def _has_bit(bits: bytes, number: int) -> bool:
    byte = number // 8
    return byte < len(bits) and bool(bits[byte] >> number % 8 & 1)
