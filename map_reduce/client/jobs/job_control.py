"""The part of a job's handle that does not depend on the form of its results.

It follows the job, and decides when the job is released. It leaves the job's state to
``monitor.py``.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, cast

from map_reduce.client.inputs.dataset import StoredInput
from map_reduce.client.jobs.monitor import STOP_S_MAX, JobMonitor
from map_reduce.client.jobs.result_reader import ResultReader
from map_reduce.client.jobs.submission import SubmittedJob
from map_reduce.client.progress import JobProgress
from map_reduce.client.reporting.failures import to_exception
from map_reduce.client.reporting.task_output import tell_of_kept_lines
from map_reduce.client.reporting.tracebacks import with_short_tracebacks
from map_reduce.client.results.fetch import fetch_result
from map_reduce.errors import JobError, JobTimeoutError, MapReduceError
from map_reduce.job import Job
from map_reduce.messages import BlockRef, JobStatus, Tally
from map_reduce.messages.tally import BAD_RECORDS_KEPT_MAX
from map_reduce.session.cluster import Session
from map_reduce.util.user_warnings import warn, warnings_so_far

if TYPE_CHECKING:
    from map_reduce.client.explain import Explanation, JobReport
    from map_reduce.client.history.logs import LogLine
    from map_reduce.client.history.records import Skipped
    from map_reduce.client.results.bad_records import BadRecords

log = logging.getLogger("map_reduce.client.handle")  # the name that users set levels for

StateName = Literal["waiting", "map", "reduce", "done", "failed", "cancelled"]

CANCEL_S_MAX = 1.0
"""How long an interrupted client waits for the end of the job that it cancelled."""


class EarlierJob(NamedTuple):
    """What a job that ran a part of a pipeline has counted and skipped. It outlives the job."""

    counters: dict[str, int]
    skipped: list[Skipped]
    skipped_total: int
    bad_records: BadRecords | MapReduceError  # an error if they could not be fetched


@with_short_tracebacks
class JobControl(StoredInput):
    """Follows, cancels and releases a submitted job. Subclasses return its results."""

    _PREVIEW_COLUMNS: tuple[str, ...] = ("key", "result")

    def __init__(
        self,
        access: Session,
        submitted: SubmittedJob,
        name: str,
        *,
        show_progress: bool | None,
        keeper: object = None,
        began_s: float | None = None,
        combines: bool | None = None,
        reads: Sequence[StoredInput] = (),
        outlives: bool = True,
        job: Job | None = None,
    ) -> None:
        """Users get handles from :class:`ServerInterface`.

        Args:
            keeper: is kept alive as long as the handle, because it ends the node.
            began_s: when this client began to submit the job; None if another client did.
            combines: whether the job has a combiner; None if another client submitted it.
            reads: the job's pinned inputs, which are unpinned when it has ended.
            outlives: whether the job goes on in a cluster after an interrupt. False if the caller
                cancels it.
            job: its functions, if this program has them.
        """
        super().__init__()
        self.id = submitted.job_id
        self.name = name
        self._session = access
        self._monitor = JobMonitor(
            access, submitted, name, show_progress=show_progress, began_s=began_s, inputs=reads
        )
        self._reader = ResultReader(access, self.id, self._monitor)
        self._keeper = keeper
        self._combines = combines
        self._inferred_types = submitted.inferred_types
        self._outlives = outlives
        self._job = job
        self._wait_lock = threading.Lock()  # a second result() waits for the first
        self._results: Any = None  # set by the subclass when it has fetched them
        self._bad_records: BadRecords | MapReduceError | None = None  # once they were fetched
        self._earlier_jobs: Sequence[EarlierJob] = ()  # those that the same action has run
        # If the results are files: the arguments of ``save`` that would fetch them, where known.
        self._save_arguments: dict[str, Any] | None = {} if job and job.save_as else None
        self._has_shown_report = False
        # A job that is only a part of a run has another function here.
        self._summarize: Callable[[JobStatus, float], None] | None = None
        self._told = {subject for subject, _ in warnings_so_far()}  # while it was submitted

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name} {self.id}>"

    def _ipython_display_(self) -> None:
        """In a notebook: live progress, then a table of results or the failure."""
        from map_reduce.client.reporting import notebook

        get_status = partial(self._monitor.status, tally=True)
        columns = self._PREVIEW_COLUMNS
        notebook.JobCard(self.name, repr(self), get_status, self._preview, columns).show()

    @property
    def state(self) -> StateName:
        """One of ``waiting``, ``map``, ``reduce``, ``done``, ``failed`` and ``cancelled``.

        Raises:
            JobLostError: no node knows the job any more.
            ClusterError: no node that knows the job answers now.
        """
        return cast(StateName, self.progress.phase)

    @property
    def is_running(self) -> bool:
        """Whether the job was running at the last status check. It does not contact the cluster."""
        return self._monitor.is_running

    @property
    def master(self) -> str | None:
        """The address of the job's master, or None. Raises the same exceptions as :attr:`state`."""
        master = self._monitor.status().master
        return None if master is None else str(master)

    @property
    def waiting_for(self) -> tuple[str, ...]:
        """The addresses of the nodes that the job is waiting for.

        A job waits if most of the nodes that store its state do not answer, and continues when they
        are back. Raises the same exceptions as :attr:`state`.
        """
        return tuple(map(str, self._monitor.status().waiting_for))

    @property
    def progress(self) -> JobProgress:
        """How much of the job is done. Raises the same exceptions as :attr:`state`."""
        if self._session.inline is not None:  # or a loop that polls the job would never end
            self._session.inline.run_next(self.id)
        return JobProgress.of(self._monitor.status().progress)

    @property
    def counters(self) -> dict[str, int]:
        """The totals of :func:`map_reduce.counter`, by name.

        The totals are exact once the job has ended. Until then, they cover only the finished tasks,
        and can decrease if a task runs again. Raises the same exceptions as :attr:`state`.
        """
        totals = Counter(dict(self._monitor.status(tally=True).tally.counters))
        for job in self._earlier_jobs:
            totals.update(job.counters)
        return dict(sorted(totals.items()))

    @property
    def skipped(self) -> list[Skipped]:
        """The first 100 records and keys that were skipped because of ``on_bad_record``.

        While the job is running, only finished tasks are included. :attr:`skipped_total` is the
        total number, and :meth:`bad_records` returns all of them. Raises the same exceptions as
        :attr:`state`.
        """
        from map_reduce.client.history import records

        skipped = self._monitor.status(tally=True).tally.skipped
        own = [records.Skipped(bad.where, bad.record, bad.error) for bad in skipped]
        earlier = [bad for job in self._earlier_jobs for bad in job.skipped]
        return (earlier + own)[:BAD_RECORDS_KEPT_MAX]

    @property
    def skipped_total(self) -> int:
        """The number of records and keys that were skipped.

        Raises the same exceptions as :attr:`state`.
        """
        tally = self._monitor.status(tally=True).tally
        earlier = sum(job.skipped_total for job in self._earlier_jobs)
        return earlier + tally.records_skipped + tally.keys_skipped

    @property
    def _calls_charged(self) -> int:
        """The calls that count against a ``calls_max``, after the job's end."""
        return self._monitor.status(tally=True).figures.calls_charged

    def bad_records(self, timeout_s: float | None = None) -> BadRecords:
        """Wait for the job to finish, and return all skipped records and keys with their errors.

        Each is a :class:`SkippedRecord`. They are ordered by stage, with the records in input order
        followed by the keys. They stay available after the results were fetched or saved, and can
        be the input of a job or pipeline.

        For example::

            for bad in job.bad_records():
                print(bad.record, bad.error)

        Raises:
            JobError: the job was released with :meth:`release` before they were fetched.
            MapReduceError: see :meth:`result`.
        """
        from map_reduce.client.results import bad_records as left_out

        with self._waiting(timeout_s) as start_s:
            if isinstance(self._bad_records, MapReduceError) and self._monitor.is_released:
                raise self._bad_records
            if not isinstance(self._bad_records, left_out.BadRecords):
                tally = self._await_success(start_s, timeout_s, warns=False).tally
                if tally.records_skipped or tally.keys_skipped:
                    self._check_not_released()
                self._bad_records = self._fetch_bad_records(tally)
            return self._bad_records

    def save_bad_records(self, path: str | os.PathLike[str], timeout_s: float | None = None) -> int:
        """Write :meth:`bad_records` to a JSON Lines file, and return how many were written.

        Each line is an object with the fields of a :class:`SkippedRecord`. A value that JSON cannot
        express is written as its ``repr``. An existing file is replaced, and a missing folder is
        created.

        For example::

            count = job.save_bad_records("bad.jsonl")

        Raises:
            OutputError: the file cannot be written.
            MapReduceError: see :meth:`bad_records`.
        """
        bad_records = self.bad_records(timeout_s)
        bad_records.save(path)
        return len(bad_records)

    @property
    def report(self) -> JobReport:
        """A report of the job's costs so far. Raises the same exceptions as :attr:`state`."""
        from map_reduce.client import explain

        status = self._monitor.status(tally=True)
        time_s = self._monitor.timer.duration_s(status.progress)
        return explain.JobReport.of(status, replicas=self._session.cluster.replicas, time_s=time_s)

    def explain(self) -> Explanation:
        """Return a printable report of how the job was split, how much data moved, and how evenly.

        :meth:`ServerInterface.explain` estimates the same before a job runs. For a pipeline it
        lists the stages, and the items and the time of each step. Raises the same exceptions as
        :attr:`state`.

        For example::

            print(job.explain())
        """
        from map_reduce.client import explain

        status = self._monitor.status(tally=True)
        return explain.explain_measured(
            status.figures, status.progress, combines=self._combines, tally=status.tally
        )._with_types(self._inferred_types)

    def logs(self) -> list[LogLine]:
        """Return the lines that the job's tasks have printed, logged or warned, in time order.

        The nodes keep the first and the most recent lines of each job for a while, even after it
        has ended.

        For example::

            for line in job.logs():
                print(line)

        Raises:
            ClusterError: no node answers.
        """
        from map_reduce.client.history import logs

        self._session.check_usable()
        return logs.JobLog(self._session, self.id).fetch_new()

    def replay(self, number: int = 1, *, pdb: bool = False) -> Any:
        """Call map or reduce again in this process, with the record or key that failed.

        This lets you debug the call with breakpoints. In the shell, ``map-reduce replay JOB`` does
        the same.

        For example::

            job.replay(pdb=True)

        Args:
            number: which failure to replay, counting from 1. The failure that ended the job, if
                any, comes first, followed by the skipped records and keys.
            pdb: if true, open Python's debugger at the line that raises.

        Returns:
            The function's return value, if it succeeds this time.

        Raises:
            JobError: the record was not kept; the message says why.
            Exception: whatever the function raises.
        """
        from map_reduce.client.history import replay

        status = self._monitor.status(tally=True)
        call = replay.select_call(replay.list_failed_calls(status.failure, status.tally), number)
        if self._job is not None:
            return replay.replay_call(call, self._job.map, self._job.reduce, pdb=pdb)
        return replay.replay_call(call, *replay.load_stored_functions(self.id), pdb=pdb)

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait for the job to finish, and leave its results in the cluster.

        Raises the same exceptions as :meth:`result`.

        For example::

            job.wait(timeout_s=60)
        """
        with self._waiting(timeout_s) as start_s:
            if self._results is None:
                self._await_success(start_s, timeout_s)

    def cancel(self) -> None:
        """Stop the job. This has no effect if the job has already ended.

        For example::

            job.cancel()

        Raises:
            ClusterError: the cluster does not answer.
        """
        self._monitor.cancel()

    def release(self) -> None:
        """Delete the job's data and results from the cluster. A running job is cancelled.

        :meth:`result` does this after it has fetched the results. If another job of this client
        reads the results, they are deleted when that job has ended.

        For example::

            job.release()
        """
        super().release()

    def fetch_block(self, ref: BlockRef, path: Path) -> Path:
        """Internal. Write a block of :meth:`as_source` to ``path``, and return the path."""
        return fetch_result(ref, path, self._session)

    def _delete(self) -> None:
        self._monitor.release()

    def _mark_fetched(self) -> None:
        # An explicit lifetime, such as that of persisted items, does not depend on fetches.
        if self._job is None or self._job.options.result_ttl_s is None:
            self._monitor.mark_fetched()

    @contextlib.contextmanager
    def _waiting(self, timeout_s: float | None) -> Iterator[float]:
        """Let one thread at a time wait; yields the time at which it began to wait."""
        start_s = time.monotonic()
        lock_timeout_s = -1 if timeout_s is None else max(0.0, timeout_s)
        try:
            if not self._wait_lock.acquire(timeout=lock_timeout_s):
                raise self._monitor.timeout_error(timeout_s)
            try:
                yield start_s
            finally:
                self._wait_lock.release()
        except KeyboardInterrupt as interrupt:
            self._on_interrupt(interrupt)
            raise

    def _follow(self, stop: threading.Event) -> None:
        """Wait until the job has ended, in whatever way, or another thread has set ``stop``."""
        while self.is_running and not stop.is_set():
            with contextlib.suppress(JobTimeoutError), self._waiting(STOP_S_MAX) as start_s:
                self._monitor.wait(start_s, None, stop)

    def _on_interrupt(self, interrupt: KeyboardInterrupt) -> None:
        """If the job ends with this process, cancel it and delete its data."""
        from map_reduce.client.jobs import interrupts

        running = [self] if self._outlives and self.is_running else []
        interrupts.handle_interrupt(self._session, interrupt, running)
        if self._session.is_embedded:
            with contextlib.suppress(MapReduceError):
                self._monitor.wait(time.monotonic(), CANCEL_S_MAX)
                self.release()

    def _await_success(
        self, start_s: float, timeout_s: float | None, *, warns: bool = True
    ) -> JobStatus:
        """Return the final status, and raise the job's new warnings.

        If the job has failed, delete its data and raise its error.
        """
        status = self._monitor.wait(start_s, timeout_s)
        if status.tally.has_printed:
            tell_of_kept_lines(self._session, self.id)
        if self._job is not None and (status.failure is not None or status.tally.skipped):
            from map_reduce.client.history import replay

            replay.store_for_replay(
                self.id, self._job, replay.list_failed_calls(status.failure, status.tally)
            )
        if status.failure is not None:
            self._finish()
            raise to_exception(status.failure)
        if warns and (status.tally.warnings or self.skipped_total):
            from map_reduce.client.reporting import job_warnings

            self._warn(job_warnings.list_warnings(self.id, status.tally, self._session.flags))
        return status

    def _warn(self, warnings: Iterable[tuple[str, str]]) -> None:
        for subject, text in warnings:
            if subject not in self._told:
                self._told.add(subject)
                warn(text, subject=subject)

    def _share_warnings(self, told: set[str]) -> None:
        """Warn only of subjects that the other jobs of a run have not put into ``told``."""
        told |= self._told
        self._told = told

    def _hide_summary(self) -> None:
        self._summarize = lambda status, time_s: None

    def _take_over_left_out(self) -> Tally:
        """Wait for the end, and return the tally. The caller warns of what was skipped."""
        from map_reduce.client.reporting import job_warnings

        self._told.add(job_warnings.left_out_subject(self.id))
        self.wait()
        return self._monitor.status(tally=True).tally

    def _check_not_released(self) -> None:
        if self._monitor.is_released:
            raise JobError(f"the results of job {self.id} were released, so they no longer exist")

    def _preview(self, status: JobStatus) -> Iterable[tuple[Any, ...]]:
        """Return the first results, as the rows of a notebook's table."""
        return self._reader.preview(status)

    def _fetch_bad_records(self, tally: Tally) -> BadRecords:
        from map_reduce.client.results import bad_records as left_out

        earlier = []
        for job in self._earlier_jobs:
            if isinstance(job.bad_records, MapReduceError):
                raise job.bad_records
            if job.skipped_total:
                earlier.append(job.bad_records)
        return left_out.BadRecords(self._session, tally, earlier)

    def _as_earlier_job(self) -> EarlierJob:
        """Return what this job, which has succeeded, adds to the handle of a later one."""
        bad_records: BadRecords | MapReduceError
        try:
            bad_records = self.bad_records()
        except MapReduceError as error:  # it must not cost the results; bad_records raises it
            bad_records = error
        return EarlierJob(self.counters, self.skipped, self.skipped_total, bad_records)

    def _keep_bad_records(self) -> None:
        """Fetch the bad records of a job that has succeeded, before they are deleted with it."""
        if self._bad_records is not None or self._monitor.is_released:
            return
        status = self._monitor.status(tally=True)
        if status.failure is None and (status.tally.records_skipped or status.tally.keys_skipped):
            try:
                self._bad_records = self._fetch_bad_records(status.tally)
            except MapReduceError as error:  # it must not cost the results; bad_records raises it
                self._bad_records = error

    def _finish(self) -> None:
        """Release the job, and show its report."""
        self._keep_bad_records()
        self.release()
        # A pinned job is not deleted yet, and ``map-reduce fetch`` never unpins its job.
        self._mark_fetched()
        self._show_report()

    def _finish_saving(self, status: JobStatus) -> None:
        """Show the report, and leave the results in the cluster."""
        self._keep_bad_records()  # they can be read after the node of this process has ended
        self._mark_fetched()
        self._show_report("saved row", sum(part.records for part in self._reader.parts(status)))

    def _show_report(self, noun: str = "input row", rows: int | None = None) -> None:
        """Show the job's summary once, where the progress bar was, or else log its report."""
        if self._has_shown_report:
            return
        self._has_shown_report = True
        status = self._monitor.status(tally=True)
        time_s = self._monitor.timer.duration_s(status.progress)
        bar = self._monitor.new_bar()
        if self._summarize is None:
            bar.summarize(status, time_s, noun, rows)
        else:
            self._summarize(status, time_s)
        if log.isEnabledFor(logging.INFO) and not bar.is_due(time_s):
            log.info("job %s: %s", self.id, self.report)
