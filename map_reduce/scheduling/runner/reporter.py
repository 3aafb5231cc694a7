"""Reports the state of a node's attempts to their masters.

Reports are sent in batches (``dht/transport/batching.py``): while one batch is in flight, the next
one accumulates. Each master also receives periodic heartbeats with the progress of its attempts. A
report that was not accepted is resent with the next heartbeat.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from map_reduce.dht.transport.batching import ResponseCallback
from map_reduce.dht.transport.effects import Ask
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import (
    AttemptId,
    AttemptReport,
    AttemptsRunning,
    Done,
    ItemResponse,
    JobFinished,
    JobStatus,
    NoJob,
    PartialOutputsReady,
    RecordsReturned,
    Rest,
    Running,
    StartAttempt,
)
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.effects import Driver, Steps, ThreadGroup, as_steps
from map_reduce.scheduling.master.context import LocalPeer
from map_reduce.scheduling.runner.state import TaskRunnerState

log = logging.getLogger(__name__)

FindMaster = Callable[[str], Steps[JobStatus | JobFinished | None]]
"""Callback that queries a job's watchers. It returns None if no node knows the job."""


class ReportSender(Protocol):
    """Sends reports in batches, as :class:`~map_reduce.dht.transport.batching.BatchSender` does."""

    def put(
        self, peer: Address, key: Hashable, item: AttemptReport, on_answer: ResponseCallback
    ) -> None: ...

    def has(self, peer: Address, key: Hashable) -> bool: ...

    def withdraw(self, peer: Address, key: Hashable) -> bool: ...

    def flush(self) -> None: ...

    def close(self) -> None: ...


class MasterContact(NamedTuple):
    """The interfaces that a task runner uses to communicate with the masters of its jobs.

    Attributes:
        post: sends reports to masters.
        find_master: looks up the current master of a job whose master is unresponsive.
        is_over: returns whether a job is known to have finished.
    """

    post: ReportSender
    find_master: FindMaster
    is_over: Callable[[str], bool]


class MasterReporter:
    """Sends a task runner's reports and heartbeats to masters. Thread-safe.

    Args:
        state: the task runner's state, which is only accessed with ``lock`` held.
        end_job: called with the id of a job that has finished or been abandoned.
    """

    def __init__(
        self,
        me: LocalPeer,
        driver: Driver,
        masters: MasterContact,
        state: TaskRunnerState,
        lock: threading.Lock,
        end_job: Callable[[str], None],
    ) -> None:
        self._me = me
        self._driver = driver
        self._sender = masters.post
        self._find_master = masters.find_master
        self._state = state
        self._lock = lock
        self._end_job = end_job

    def report_returned_records(self, order: StartAttempt, rest: Rest) -> None:
        """Report that an attempt is returning unprocessed records for other attempts to map."""
        with self._lock:
            self._state.record_returned_records(order, rest)
        self._send_returned_records([order])

    def _send_returned_records(self, orders: Iterable[StartAttempt]) -> None:
        """Report the unprocessed records that these attempts have returned.

        A rejected report is resent with the heartbeats and with the attempt's outcome.
        """
        for order in orders:
            with self._lock:
                report = self._state.returned_records_report(order, self._me.member)
            if report is not None and not self._sender.has(*report):
                master, message = report
                on_response = partial(self._on_returned_records_response, message)
                self._sender.put(master, message, message, on_response)
        self._sender.flush()

    def _on_returned_records_response(
        self, message: RecordsReturned, answer: ItemResponse | ClusterError
    ) -> None:
        if isinstance(answer, Done):
            with self._lock:
                self._state.mark_returned_records_reported(message)

    def report_partial_outputs(self, attempts: Iterable[AttemptId]) -> None:
        """Report the attempts' unacknowledged partial outputs, replacing any unsent reports.

        If a master does not accept them, they are resent with the heartbeats.
        """
        for attempt in attempts:
            with self._lock:
                report = self._state.partial_output_report(attempt, self._me.member)
            if report is not None:
                master, message = report
                on_response = partial(self._on_partial_outputs_response, message)
                self._sender.put(master, (PartialOutputsReady, attempt), message, on_response)
        self._sender.flush()

    def _on_partial_outputs_response(
        self, message: PartialOutputsReady, answer: ItemResponse | ClusterError
    ) -> None:
        if isinstance(answer, Done):
            with self._lock:
                self._state.mark_partial_outputs_reported(message)

    def report_outcomes(self, orders: Iterable[StartAttempt]) -> None:
        """Report the outcomes of finished attempts.

        If a master does not accept a report, it is resent with the heartbeats.
        """
        for order in orders:
            with self._lock:
                report = self._state.report(order, self._me.member)
            if report is not None:
                master, message = report
                on_response = partial(self._on_outcome_response, order.attempt, message.epoch)
                self._sender.put(master, order.attempt, message, on_response)
        self._sender.flush()

    def _on_outcome_response(
        self, attempt: AttemptId, epoch: int, answer: ItemResponse | ClusterError
    ) -> None:
        if isinstance(answer, Done):
            with self._lock:
                self._state.reported(attempt, epoch)
            self.announce_free_capacity()
        elif isinstance(answer, JobFinished):
            # Clean up in another thread, because there can be a lot of data to delete.
            ended = partial(self._end_job, attempt.job_id)
            self._driver.start(ThreadGroup.STORERS, as_steps(ended))
        else:
            # For example, a master that has restarted or been superseded responds with NoJob.
            log.info("cannot report %s to its master yet: %s", attempt, answer)

    def announce_free_capacity(self, *, again: bool = False) -> None:
        """Notify masters that this node has free capacity again, after it rejected their orders.

        A master that misses the notification retries later anyway.
        """
        with self._lock:
            invitations = self._state.invitations(self._me.member, again=again)
        for master, message in invitations:
            self._sender.put(master, message, message, lambda answer: None)
        if invitations:
            self._sender.flush()

    def send_heartbeats(self, in_pool: Iterable[Running]) -> Steps[None]:
        """Send each master its unreported outcomes and the progress of its attempts.

        Masters without attempts on this node get a heartbeat too, because the response says whether
        the job has finished.
        """
        progress = {running.attempt: running for running in in_pool}
        with self._lock:
            orders = list(self._state.orders.values())
            masters = self._state.masters()
            call_links = dict(self._state.call_links)
            due = self._state.heartbeats_due()
            unreported = [o for o in orders if o.attempt in self._state.unreported]
            with_rests = [o for o in orders if o.attempt in self._state.unreported_rests]
            with_pieces = list(self._state.pieces)
        self.report_outcomes(
            order
            for order in unreported
            if not self._sender.has(masters[order.attempt.job_id], order.attempt)
        )
        self._send_returned_records(with_rests)
        self.report_partial_outputs(with_pieces)
        self.announce_free_capacity(again=True)
        # Remember unresponsive masters, so that each causes at most one timeout per round.
        silent: dict[Address, ClusterError] = {}
        by_job: dict[str, list[Running]] = {}
        for order in orders:
            running = progress.get(order.attempt, Running(order.attempt, 0, 0))
            if (link := call_links.get(order.attempt)) is not None:
                running = replace(running, calls=link.status)
            by_job.setdefault(order.attempt.job_id, []).append(running)
        for job_id, master in due.items():
            if master not in silent:
                try:
                    yield from self._send_heartbeat(job_id, master, tuple(by_job.get(job_id, ())))
                except ClusterError as failure:
                    silent[master] = failure
            if (error := silent.get(master)) is not None:
                is_slow = isinstance(error, Unreachable) and error.is_overdue
                yield from self._look_up_master(job_id, str(error), is_slow=is_slow)

    def _send_heartbeat(
        self, job_id: str, master: Address, running: tuple[Running, ...]
    ) -> Steps[None]:
        message = AttemptsRunning(job_id, self._me.member, running)
        reply = yield Ask(master, message, (Done, JobFinished, NoJob))
        if isinstance(reply, JobFinished):
            self._end_job(job_id)
        elif isinstance(reply, NoJob):
            yield from self._look_up_master(job_id, f"{master} does not know the job")
        else:
            with self._lock:
                self._state.record_response(job_id)

    def _look_up_master(self, job_id: str, problem: str, *, is_slow: bool = False) -> Steps[None]:
        """Query the watchers for a job's current master.

        If no node has known the job for some time, the job is abandoned.
        """
        with self._lock:
            if not self._state.is_lookup_due(job_id, is_slow=is_slow):
                return
        known = yield from self._find_master(job_id)
        with self._lock:
            should_end = self._state.record_lookup(job_id, known, is_slow=is_slow)
        if should_end:
            if known is None:
                log.warning("job %s has no master any more: %s", job_id, problem)
            self._end_job(job_id)

    def withdraw(self, master: Address, attempt: AttemptId) -> None:
        """Discard the report of a stopped attempt, unless it has already been sent."""
        self._sender.withdraw(master, attempt)

    def close(self) -> None:
        self._sender.close()
