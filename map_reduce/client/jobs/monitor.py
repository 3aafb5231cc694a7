"""Monitors the status of a submitted job until the job finishes.

The client queries the master first, and then other nodes that know the job. If the previous
response came from the master, the request is a long poll: the master delays its response until the
job's status changes. All other nodes respond immediately.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Sequence
from functools import partial

from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.cluster.outage import (
    PROBED_NODES_MAX,
    MissingNodesWait,
    Outage,
    find_storage_problem,
)
from map_reduce.client.inputs.dataset import StoredInput
from map_reduce.client.jobs.submission import SubmittedJob
from map_reduce.client.progress import JobTimer
from map_reduce.client.reporting.formatting import format_gpu_wait, format_missing_nodes, short_id
from map_reduce.client.reporting.idle_slots import SAMPLE_S
from map_reduce.client.reporting.progress_bar import ProgressBar, print_notice
from map_reduce.errors import (
    ClusterError,
    JobError,
    JobLostError,
    JobTimeoutError,
    Refused,
)
from map_reduce.messages import ENDED, HOLD_S_MAX, CancelJob, JobStatus, MarkFetched, StreamPosition
from map_reduce.session.cluster import Session
from map_reduce.util import native

log = logging.getLogger(__name__)

POLL_S_MIN, POLL_S_MAX, POLL_FRACTION = 0.001, 0.2, 0.05
"""Bounds of the polling interval, and its size as a fraction of the time waited so far.

The interval applies if no node notifies the client when the job finishes. It lets short jobs
return promptly, while long jobs are polled rarely. A progress bar is redrawn every ``POLL_S_MAX``.
"""

STOP_S_MAX = 0.5
"""Maximum time until a waiting thread notices a stop request, provided that the nodes respond."""

EVICTION_S_MAX = 5.0
"""Maximum time until a waiting client notices that the cache has evicted call results.

The check cannot be deferred until the job finishes, because the run can be killed at any time.
"""

LONG_JOB_S = 3.0
"""Running time from which a missing C extension is worth a notice."""


class JobMonitor:
    """Polls a job's status, waits for the job to finish, and caches its final status.

    Args:
        began_s: the time at which this client started to submit the job, or None if another
            client submitted it.
        inputs: the job's pinned inputs. They are unpinned when the job finishes or is released.

    Attributes:
        timer: measures the job's duration as seen by this client.
        is_released: whether this client has requested the job's deletion.
    """

    def __init__(
        self,
        session: Session,
        submitted: SubmittedJob,
        name: str,
        *,
        show_progress: bool | None,
        began_s: float | None,
        inputs: Sequence[StoredInput],
    ) -> None:
        self.timer = JobTimer(began_s)
        self.is_released = False
        self._session = session
        self._job_id = submitted.job_id
        self._name = name
        self._show_progress = show_progress
        self._reported_failures: set[str] = set()
        self._awaits_gpus = False
        self._inputs = list(inputs)
        self._poller = JobPoller(session, submitted.job_id, submitted.master)
        self._final_status: JobStatus | None = None
        self._evictions = submitted.evictions
        self.idle_watch = submitted.idle_watch
        self._long_at_s = time.monotonic() + LONG_JOB_S
        # The session tracks the job, because the user can drop its handle while it runs.
        session.open_jobs[self._job_id] = name

    @property
    def final_status(self) -> JobStatus | None:
        """The job's final status, or None if it has not been received yet. Sends no request."""
        return self._final_status

    @property
    def is_running(self) -> bool:
        """Whether the job was still running when its status was last fetched."""
        return self._final_status is None and not self.is_released

    def status(
        self,
        first_part: int = 0,
        *,
        tally: bool = False,
        hold_s: float = 0.0,
        position: StreamPosition | None = None,
    ) -> JobStatus:
        """Return the job's status. While the job is running, this can block for up to ``hold_s``.

        The final status, which includes the first parts of the results, is fetched only once. If
        ``position`` is given, the status lists the parts that are ready after that position.
        """
        if self._final_status is not None and not first_part and position is None:
            return self._final_status
        if self.is_released:
            raise JobError(f"job {self._job_id} was released before it finished")
        try:
            self._session.check_usable()
        except ClusterError as error:
            raise JobLostError(f"job {self._job_id} cannot be monitored: {error}") from error
        status = self._poller.status(first_part, tally, hold_s=hold_s, position=position)
        has_ended = status.progress.phase in ENDED
        self.timer.record_reply(has_ended, self._poller.asked_s, time.monotonic())
        if has_ended and not first_part:
            self._final_status = status
            self._session.open_jobs.pop(self._job_id, None)
            self._session.end_claim(self._job_id)
            if self._session.inline is not None:
                self._session.inline.clean_up(self._job_id)
            self._unpin_inputs(were_read=status.failure is None)
        return status

    def cancel(self) -> None:
        """Cancel the job, unless it is known to have finished. Raises ClusterError."""
        if self._final_status is None:
            self._session.check_usable()
            self._poller.send(CancelJob(self._job_id))

    def release(self) -> None:
        """Request the job's deletion. If the request fails, the job expires later."""
        self._unpin_inputs()
        if not self.is_released:
            self.is_released = True
            self._session.open_jobs.pop(self._job_id, None)
            self._session.end_claim(self._job_id)
            with contextlib.suppress(ClusterError):
                self._session.check_usable()
                self._poller.release()

    def mark_fetched(self) -> None:
        """Notify the cluster that the results were consumed. If that fails, they expire later."""
        if self.is_released:
            return
        try:
            self._session.check_usable()
            self._poller.send(MarkFetched(self._job_id))
        except ClusterError as error:
            log.info("job %s could not be marked as fetched: %s", self._job_id, error)

    def timeout_error(self, timeout_s: float | None) -> JobTimeoutError:
        """Return the error for a wait that has timed out."""
        return JobTimeoutError(
            f"job {self._job_id} did not finish within {timeout_s:g} s; it is still running"
        )

    def wait(
        self, start_s: float, timeout_s: float | None, stop: threading.Event | None = None
    ) -> JobStatus:
        """Wait for the job to finish while showing its progress, and return its final status.

        Raises the same exceptions as :meth:`wait_for_update`.
        """
        with self.new_bar() as bar:
            return self.wait_for_update(start_s, timeout_s, bar, stop=stop)

    def new_bar(self) -> ProgressBar:
        return ProgressBar(self._name, self._show_progress, self._reported_failures)

    def wait_for_update(
        self,
        start_s: float,
        timeout_s: float | None,
        bar: ProgressBar,
        *,
        stop: threading.Event | None = None,
        position: StreamPosition | None = None,
    ) -> JobStatus:
        """Wait until the job finishes or has output beyond ``position``, and return its status.

        Raises:
            JobTimeoutError: the job is still running ``timeout_s`` seconds after ``start_s``, or
                another thread has set ``stop``.
            JobLostError: no node has responded for too long, or the session was closed.
        """
        deadline_s = math.inf if timeout_s is None else start_s + timeout_s
        outage: Outage | None = None
        blockage: MissingNodesWait | None = None
        check_interval_s = HOLD_S_MAX if stop is None else STOP_S_MAX
        if self._evictions is not None:
            check_interval_s = min(check_interval_s, EVICTION_S_MAX)
        if self.idle_watch is not None or native.compiled is None:
            check_interval_s = min(check_interval_s, SAMPLE_S)
        round_s_max = POLL_S_MAX if bar.is_shown else check_interval_s
        with self._session.subscribed(self._job_id) as waiter:
            while True:
                if (claim := self._session.claims.get(self._job_id)) is not None:
                    claim.renew(self._session.last_members)
                now_s = time.monotonic()
                hold_s_max = min(round_s_max, self._session.hold_s_max(now_s - start_s))
                hold_s = waiter.listen(min(hold_s_max, deadline_s - now_s))
                silences = self._session.peers.silences
                try:
                    status = self.status(hold_s=hold_s, position=position)
                except (ClusterError, JobLostError) as error:
                    if self._session.is_closed:
                        raise JobLostError(self._closed_message()) from error
                    outage = outage or Outage(self._session, partial(_warn, bar))
                    if not outage.allows_retry(
                        is_silent=self._session.peers.silences > silences,
                        is_busy=isinstance(error, Refused),
                    ):
                        raise outage.describe_loss(self._job_id, error) from error
                else:
                    outage = None
                    self._warn_of_evictions(has_ended=status.progress.phase in ENDED)
                    if status.progress.phase in ENDED:
                        return status
                    self._warn_of_idle_slots(status, bar)
                    self._warn_of_missing_extension(bar)
                    if position is not None and _has_output_after(status, position):
                        bar.show(status.progress)
                        return status
                    if status.awaits_gpus and not self._awaits_gpus:
                        _warn(bar, format_gpu_wait(self._job_id, self._session.flags))
                    self._awaits_gpus = status.awaits_gpus
                    if not status.waiting_for:
                        blockage = None
                    elif blockage is None:
                        blockage = MissingNodesWait(self._session, partial(_warn, bar))
                    elif blockage.should_report_lost(status.waiting_for):
                        self._warn_of_missing_nodes(status, bar)
                    bar.show(status.progress)
                    self._session.refresh_members_if_stale()
                now_s = time.monotonic()
                if now_s >= deadline_s:
                    raise self.timeout_error(timeout_s)
                if stop is not None and stop.is_set():
                    raise self.timeout_error(now_s - start_s)
                pause_s_max = min(POLL_S_MAX, deadline_s - now_s)
                pause_s = min(max(POLL_S_MIN, (now_s - start_s) * POLL_FRACTION), pause_s_max)
                waiter.pause(pause_s, pause_s_max)

    def _warn_of_evictions(self, *, has_ended: bool) -> None:
        if (evictions := self._evictions) is None or self._session.is_closed:
            return
        if has_ended:
            # Stop watching, because any later evictions are caused by other runs.
            self._evictions = None
            evictions.check()
        else:
            evictions.poll()

    def _warn_of_idle_slots(self, status: JobStatus, bar: ProgressBar) -> None:
        # This is not a MapReduceWarning, which the user's filter could turn into an error.
        if self.idle_watch is not None and (text := self.idle_watch.check(status.progress)):
            self.idle_watch = None
            _warn(bar, text)
            try:
                self._poller.forward_idle_warning(text)
            except (ClusterError, JobLostError) as error:
                log.info("the dashboard cannot show the warning of job %s: %s", self._job_id, error)

    def _warn_of_missing_extension(self, bar: ProgressBar) -> None:
        # A cluster's workers have their own installations.
        is_local = self._session.is_embedded and not self._session.uses_engine
        if native.compiled is None and is_local and time.monotonic() >= self._long_at_s:
            from map_reduce.client.reporting.missing_extension import take_notice

            if text := take_notice():
                _warn(bar, text)

    def _warn_of_missing_nodes(self, status: JobStatus, bar: ProgressBar) -> None:
        # A running node also counts as missing if it cannot write the job's state.
        for address in status.waiting_for[:PROBED_NODES_MAX]:
            if problem := find_storage_problem(self._session, address):
                text = (
                    f"job {short_id(self._job_id)} is waiting for nodes that cannot store its "
                    f"state ({address}: {problem}). Free space on their disks, and the job "
                    f"continues; `map-reduce ring{self._session.flags}` lists all problems"
                )
                _warn(bar, text)
                return
        nodes = format_missing_nodes(
            status.waiting_for, [str(member) for member in self._session.last_members]
        )
        text = (
            f"job {short_id(self._job_id)} is waiting for {nodes}: most nodes with its state do "
            "not answer. Start them again; if they are lost for good, delete the job: "
            f"map-reduce release {short_id(self._job_id)}{self._session.flags}"
        )
        _warn(bar, text)

    def _closed_message(self) -> str:
        if self._session.is_embedded:
            return (
                f"job {self._job_id} ended when its ServerInterface was closed; fetch results "
                "before that, inside the `with` block"
            )
        return (
            f"the ServerInterface of job {self._job_id} was closed. The job is still running: "
            f'ServerInterface().attach("{short_id(self._job_id)}") reconnects to it'
        )

    def _unpin_inputs(self, *, were_read: bool = False) -> None:
        while self._inputs:
            # Another thread can empty the list concurrently.
            with contextlib.suppress(IndexError):
                data = self._inputs.pop()
                data.let_go()
                if were_read:
                    data._mark_fetched()


def _warn(bar: ProgressBar, text: str) -> None:
    if bar.is_shown:
        print_notice(text)
    else:
        log.warning("%s", text)


def _has_output_after(status: JobStatus, position: StreamPosition) -> bool:
    return status.epoch > position.epoch or (status.epoch == position.epoch and bool(status.ready))
