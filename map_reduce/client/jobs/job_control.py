"""``JobControl``, the base class of job and pipeline handles.

It contains everything that is independent of the form of the results: it waits for the job, and
decides when to release it. ``monitor.py`` tracks the job's status.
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
from map_reduce.client.reporting.failures import mention_unread_columns, to_exception
from map_reduce.client.reporting.progress_bar import print_line
from map_reduce.client.reporting.task_output import print_stored_output_notice
from map_reduce.client.reporting.tracebacks import with_short_tracebacks
from map_reduce.client.results.fetch import fetch_result
from map_reduce.errors import BadKeyError, FunctionError, JobError, JobTimeoutError, MapReduceError
from map_reduce.job import Job
from map_reduce.messages import BlockRef, JobStatus, Tally
from map_reduce.messages.tally import BAD_RECORDS_KEPT_MAX
from map_reduce.session.cluster import Session
from map_reduce.util.user_warnings import (
    find_failed_check,
    get_collected_warnings,
    warn,
    warning_scope,
)

if TYPE_CHECKING:
    from map_reduce.client.explain import Explanation, JobReport
    from map_reduce.client.history.logs import LogLine
    from map_reduce.client.history.records import Skipped
    from map_reduce.client.results.bad_records import BadRecords

log = logging.getLogger(__name__)

StateName = Literal["waiting", "map", "reduce", "done", "failed", "cancelled"]

CANCEL_S_MAX = 1.0
"""Maximum time that an interrupted client waits for its cancelled job to stop."""


class EarlierJob(NamedTuple):
    """The counters and bad records of a job that ran an earlier part of a pipeline.

    They remain available after that job has been released.
    """

    counters: dict[str, int]
    skipped: list[Skipped]
    skipped_total: int
    # The bad records, or the error that occurred while fetching them.
    bad_records: BadRecords | MapReduceError
    has_omissions: bool


@with_short_tracebacks
class JobControl(StoredInput):
    """Monitors, cancels and releases a submitted job. Subclasses provide access to its results."""

    _PREVIEW_COLUMNS: tuple[str, ...] = ("key", "result")

    _unread_columns: Sequence[str] = ()
    """The input columns that a pipeline does not read, which the rows in its errors lack."""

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
        """Create a handle. Users get handles from :class:`ServerInterface` instead.

        Args:
            keeper: an object that the handle keeps alive, because its finalizer stops the node.
            began_s: the time at which this client started to submit the job, or None if another
                client submitted it.
            combines: whether the job has a combiner, or None if another client submitted it.
            reads: the job's pinned inputs, which are unpinned when the job finishes.
            outlives: whether the job keeps running on a cluster after an interrupt. False if the
                caller cancels it.
            job: the job's functions and options, if this program has them.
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
        self._is_own = began_s is not None
        self._is_cleaned_up = False
        self._combines = combines
        self._inferred_types = submitted.inferred_types
        self._suggests_per_item = submitted.suggests_per_item
        self._folds = submitted.folds
        self._outlives = outlives
        self._job = job
        # Makes a concurrent call of result() wait for the first one.
        # The lock is reentrant, so that the main thread can wait again if Ctrl-C left it locked.
        self._wait_lock = threading.RLock()
        # The subclass stores the results here once it has fetched them.
        self._results: Any = None
        # None until the bad records have been fetched.
        self._bad_records: BadRecords | MapReduceError | None = None
        # The jobs that the same action ran before this one.
        self._earlier_jobs: Sequence[EarlierJob] = ()
        # The known arguments of the ``save`` call that would fetch the results, or None if the
        # results are not files.
        self._save_arguments: dict[str, Any] | None = {} if job and job.save_as else None
        self._has_shown_report = False
        # Replaces the default summary if the job is only one part of a larger run.
        self._summarize: Callable[[JobStatus, float], None] | None = None
        # The subjects of warnings that were already issued, starting with any from the submission.
        self._warned_subjects = {subject for subject, _ in get_collected_warnings()}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name} {self.id}>"

    def _ipython_display_(self) -> None:
        """Display live progress in a notebook, followed by a table of results or the error."""
        from map_reduce.client.reporting import notebook

        get_status = partial(self._monitor.status, tally=True)
        columns = self._PREVIEW_COLUMNS
        notebook.JobCard(self.name, repr(self), get_status, self._preview, columns).show()

    @property
    def state(self) -> StateName:
        """The job's state: ``waiting``, ``map``, ``reduce``, ``done``, ``failed`` or ``cancelled``.

        Raises:
            JobLostError: no node knows the job any more.
            ClusterError: none of the nodes that know the job is responding.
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

        A job waits if a majority of the nodes that store its state are unresponsive, and resumes
        when they are back. Raises the same exceptions as :attr:`state`.
        """
        return tuple(map(str, self._monitor.status().waiting_for))

    @property
    def progress(self) -> JobProgress:
        """How much of the job is done. Raises the same exceptions as :attr:`state`."""
        # In inline mode, run some work now. Otherwise a loop that polls the job would never finish.
        if self._session.inline is not None:
            self._session.inline.run_next(self.id)
        return JobProgress.of(self._monitor.status().progress)

    @property
    def counters(self) -> dict[str, int]:
        """The totals of :func:`map_reduce.counter`, by name.

        The totals are exact once the job has finished. Until then, they cover only the finished
        tasks, and can decrease if a task runs again. Raises the same exceptions as :attr:`state`.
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
        return earlier + tally.records_skipped + tally.keys_skipped + tally.extra_failed

    @property
    def _calls_charged(self) -> int:
        """The number of calls that count against ``calls_max``. Valid once the job has finished."""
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
        from map_reduce.client.results import bad_records as bad_record_results

        with self._waiting(timeout_s) as start_s:
            if isinstance(self._bad_records, MapReduceError) and self._monitor.is_released:
                raise self._bad_records
            if not isinstance(self._bad_records, bad_record_results.BadRecords):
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
        return explain.explain_from_metrics(
            status.figures,
            status.progress,
            combines=self._combines,
            tally=status.tally,
        )._with_types(self._inferred_types)

    def logs(self) -> list[LogLine]:
        """Return the lines that the job's tasks have printed, logged or warned, in time order.

        The nodes keep the first and the most recent lines of each job for a while, even after it
        has finished.

        For example::

            for line in job.logs():
                print(line)

        Raises:
            ClusterError: no node responds.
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
            number: which failure to replay, counting from 1. The failure that aborted the job, if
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
        """Cancel the job. This has no effect if the job has already finished.

        For example::

            job.cancel()

        Raises:
            ClusterError: the cluster does not respond.
        """
        self._monitor.cancel()

    def release(self) -> None:
        """Delete the job's data and results from the cluster. A running job is cancelled.

        :meth:`result` does this after it has fetched the results. If another job of this client
        reads the results, they are deleted when that job has finished.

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
        # Fetching does not shorten an explicit time to live, such as the one for persisted items.
        if self._job is None or self._job.options.result_ttl_s is None:
            self._monitor.mark_fetched()

    @contextlib.contextmanager
    def _waiting(self, timeout_s: float | None) -> Iterator[float]:
        """Hold the wait lock, handle Ctrl-C, and yield the time at which the wait started."""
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

    def _wait_until_stopped(self, stop: threading.Event) -> None:
        """Wait until the job has finished, successfully or not, or another thread sets ``stop``."""
        while self.is_running and not stop.is_set():
            with contextlib.suppress(JobTimeoutError), self._waiting(STOP_S_MAX) as start_s:
                self._monitor.wait(start_s, None, stop)

    def _on_interrupt(self, interrupt: KeyboardInterrupt) -> None:
        """Handle Ctrl-C. On an embedded node, cancel the job and delete its data."""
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
        """Wait for the job to succeed, issue its new warnings, and return its final status.

        If the job has failed, delete its data and raise its error.
        """
        status = self._monitor.wait(start_s, timeout_s)
        if status.tally.has_printed:
            print_stored_output_notice(self._session, self.id)
        if self._job is not None and (status.failure is not None or status.tally.skipped):
            from map_reduce.client.history import replay

            replay.store_for_replay(
                self.id, self._job, replay.list_failed_calls(status.failure, status.tally)
            )
        if status.failure is not None:
            self._finish()
            raise to_exception(mention_unread_columns(status.failure, self._unread_columns))
        self._await_clean_ups(status.tally)
        if problem := find_failed_check(status.tally.warnings):
            self.release()
            raise BadKeyError(problem)
        if warns and (status.tally.warnings or self.skipped_total):
            from map_reduce.client.reporting import job_warnings

            self._warn(job_warnings.list_warnings(self.id, status.tally, self._session.flags))
        return status

    def _await_clean_ups(self, tally: Tally) -> None:
        """Wait for the workers' clean-ups. If one has failed, delete the job's data and raise."""
        if self._is_cleaned_up or not (tally.clean_ups or self._session.inline):
            return
        from map_reduce.client.cluster.clean_ups import await_clean_ups

        try:
            await_clean_ups(self._session, self.id, tally, is_own=self._is_own)
        except FunctionError:
            self.release()
            raise
        self._is_cleaned_up = True

    def _warn(self, warnings: Iterable[tuple[str, str]]) -> None:
        for subject, text in warnings:
            if subject not in self._warned_subjects:
                self._warned_subjects.add(subject)
                warn(text, subject=subject)

    def _warning_scope(self) -> contextlib.AbstractContextManager[object]:
        """Return a scope for converting the results, which does not repeat the job's warnings."""
        # Pass a copy, because ``_warn`` adds a subject before it issues the warning.
        return warning_scope(frozenset(self._warned_subjects))

    def _share_warnings(self, told: set[str]) -> None:
        """Share the set of issued warnings with a run's other jobs, so that none is repeated."""
        told |= self._warned_subjects
        self._warned_subjects = told

    def _hide_summary(self) -> None:
        self._summarize = lambda status, time_s: None

    def _wait_and_get_tally(self) -> Tally:
        """Wait for the job and return its tally. The caller must warn about skipped records."""
        from map_reduce.client.reporting import job_warnings

        self._warned_subjects.add(job_warnings.skipped_warning_subject(self.id))
        self.wait()
        return self._monitor.status(tally=True).tally

    def _check_not_released(self) -> None:
        if self._monitor.is_released:
            raise JobError(f"the results of job {self.id} were released, so they no longer exist")

    def _preview(self, status: JobStatus) -> Iterable[tuple[Any, ...]]:
        """Return the first results, as the rows of a notebook's table."""
        return self._reader.preview(status)

    def _fetch_bad_records(self, tally: Tally) -> BadRecords:
        from map_reduce.client.results import bad_records as bad_record_results

        earlier = []
        for job in self._earlier_jobs:
            if isinstance(job.bad_records, MapReduceError):
                raise job.bad_records
            if job.skipped_total:
                earlier.append(job.bad_records)
        return bad_record_results.BadRecords(self._session, tally, earlier)

    def _as_earlier_job(self) -> EarlierJob:
        """Return this successful job's counters and bad records, for the handle of a later job."""
        bad_records: BadRecords | MapReduceError
        try:
            bad_records = self.bad_records()
        except MapReduceError as error:
            # Do not lose the results over this error. bad_records() raises it later.
            bad_records = error
        # Listing the skipped records imports many modules.
        skipped = self.skipped if self.skipped_total else []
        return EarlierJob(
            self.counters, skipped, self.skipped_total, bad_records, self._has_omissions()
        )

    def _has_omissions(self) -> bool:
        """Return whether the finished run has skipped anything without giving it a default."""
        tally = self._monitor.status(tally=True).tally
        is_own = tally.records_skipped + tally.keys_skipped > tally.defaults
        return is_own or any(job.has_omissions for job in self._earlier_jobs)

    def _print_summary_line(self, text: str) -> None:
        """Add a line to the job's summary, or log the line if no progress is shown."""
        if self._monitor.new_bar().is_shown:
            print_line(text)
        else:
            log.info("job %s: %s", self.id, text)

    def _prefetch_bad_records(self) -> None:
        """Fetch a successful job's bad records before they are deleted along with the job."""
        if self._bad_records is not None or self._monitor.is_released:
            return
        status = self._monitor.status(tally=True)
        if status.failure is None and (status.tally.records_skipped or status.tally.keys_skipped):
            try:
                self._bad_records = self._fetch_bad_records(status.tally)
            except MapReduceError as error:
                # Do not lose the results over this error. bad_records() raises it later.
                self._bad_records = error

    def _finish(self) -> None:
        """Release the job, and show its report."""
        self._prefetch_bad_records()
        self.release()
        # A pinned job is not deleted yet, and ``map-reduce fetch`` never unpins its job.
        self._mark_fetched()
        self._show_report()

    def _finish_saving(self, status: JobStatus) -> None:
        """Show the report, and leave the results in the cluster."""
        # Fetch the bad records now, so that they stay readable after the embedded node has stopped.
        self._prefetch_bad_records()
        self._mark_fetched()
        self._show_report("saved row", sum(part.records for part in self._reader.parts(status)))

    def _show_report(self, noun: str = "input row", rows: int | None = None) -> None:
        """Show the job's summary once in place of the progress bar, or log its report instead."""
        if self._has_shown_report:
            return
        self._has_shown_report = True
        status = self._monitor.status(tally=True)
        time_s = self._monitor.timer.duration_s(status.progress)
        bar = self._monitor.new_bar()
        if self._summarize is None:
            bar.summarize(status, time_s, noun, rows)
            if self._suggests_per_item and bar.is_shown and status.failure is None:
                from map_reduce.client.reporting import per_item_hint

                per_item_hint.print_per_item_hint(per_item_hint.measure_mapping(status, time_s))
            if self._folds and status.failure is None:
                from map_reduce.client.reporting.fold_hint import describe_slow_fold

                if hint := describe_slow_fold(self._folds, status):
                    self._print_summary_line(hint)
        else:
            self._summarize(status, time_s)
        if log.isEnabledFor(logging.INFO) and not bar.is_due(time_s):
            log.info("job %s: %s", self.id, self.report)
