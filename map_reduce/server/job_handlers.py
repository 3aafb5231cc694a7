"""Defines the request handlers and periodic work of a node's masters and task runner.

Real and simulated nodes use the same tables.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from map_reduce.dht.transport.batching import handle_each
from map_reduce.messages import (
    AdoptJob,
    AttemptReport,
    AttemptsRunning,
    CancelJob,
    CheckFunctions,
    DeleteStageData,
    GetCheck,
    GetJob,
    GetRestoredWork,
    GetTasks,
    ItemResponse,
    MarkFetched,
    Message,
    OrderBatch,
    ReleaseJob,
    ReportBatch,
    SubmitJob,
    WatchJobs,
)
from map_reduce.messages.orders import ClaimResult, FindResultOwner, StoreItemResults
from map_reduce.messages.timeouts import MASTER_LOOKUP_INTERVAL_S
from map_reduce.scheduling.effects import Steps, as_steps
from map_reduce.scheduling.master.master import reported_job_id
from map_reduce.scheduling.master.registry import MasterRegistry
from map_reduce.scheduling.runner.runner import TaskRunner
from map_reduce.system.names import user_name

RequestTable = dict[type[Message], Callable[[Any], Any]]
"""Maps each request type to its handler, which returns the reply.

In the simulators, a handler that uses the disk instead returns a procedure, which runs in virtual
time.
"""

HEARTBEAT_INTERVAL_S = 0.25


class PeriodicWork(NamedTuple):
    """Work that a node repeats for as long as it is running.

    Args:
        pause_s: returns the number of seconds until the next run.
    """

    steps: Callable[[], Steps[None]]
    pause_s: Callable[[], float]


class JobHandlers(NamedTuple):
    """A node's job components: the masters of its own jobs, and the task runner for all jobs."""

    masters: MasterRegistry
    attempts: TaskRunner

    def handlers(self) -> RequestTable:
        """Return the handlers for all job-related requests."""
        masters, attempts = self.masters, self.attempts

        def receive(report: AttemptReport | AttemptsRunning) -> ItemResponse:
            return masters.of(reported_job_id(report)).handle_report(report)

        return {
            SubmitJob: lambda m: masters.submit(m.job_id, m.spec),
            GetJob: lambda m: masters.of(m.job_id).status(m),
            GetTasks: lambda m: masters.of(m.job_id).tasks(m),
            # ``by`` is empty with token authentication. Only this node's user has the token.
            CancelJob: lambda m: masters.cancel(m.job_id, m.by or user_name()),
            ReleaseJob: masters.release,
            MarkFetched: masters.watcher.mark_fetched,
            ReportBatch: lambda m: handle_each(m.reports, receive),
            AttemptsRunning: receive,
            OrderBatch: attempts.handle_orders,
            WatchJobs: masters.report_epochs,
            AdoptJob: attempts.adopt,
            GetRestoredWork: attempts.restored_work,
            DeleteStageData: attempts.delete_stage_data,
            FindResultOwner: attempts.handle_item_request,
            ClaimResult: attempts.handle_item_request,
            StoreItemResults: attempts.handle_item_request,
            CheckFunctions: attempts.check,
            GetCheck: lambda m: attempts.verdict(m.check_id),
        }

    def has_jobs(self) -> bool:
        """Return whether the periodic work in :meth:`rounds` might have anything to do."""
        return self.masters.has_jobs or self.masters.watcher.has_jobs or self.attempts.has_jobs

    def rounds(self) -> Mapping[str, PeriodicWork]:
        """Return the periodic work for jobs, by name."""
        masters, watcher = self.masters, self.masters.watcher
        rounds = {
            "signs": PeriodicWork(self._run_periodic_maintenance, lambda: HEARTBEAT_INTERVAL_S),
            "watch": PeriodicWork(partial(as_steps, watcher.step), lambda: watcher.pause_s),
            "ticks": PeriodicWork(partial(as_steps, masters.tick), lambda: masters.tick_s),
        }
        if self.attempts.has_restored_jobs:
            rounds["restored"] = PeriodicWork(
                self.attempts.verify_restored_jobs, lambda: MASTER_LOOKUP_INTERVAL_S
            )
        return rounds

    def _run_periodic_maintenance(self) -> Steps[None]:
        self.attempts.store_due_results()
        yield from self.attempts.send_heartbeats()
        self.masters.forget_expired()
        self.masters.announce_ends()

    def end(self, job_id: str, blocks: bool) -> None:
        """Clean up a finished job. If ``blocks`` is true, also delete the job's blocks."""
        self.attempts.end_job(job_id, blocks=blocks)
        self.masters.over(job_id, blocks=blocks)
