"""The handle through which a user follows a submitted job and gets its results.

The handle decides when results are kept and when the job is released. It leaves the job's state
to ``monitor.py``, and the reading of results to ``results/reader.py``.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from map_reduce.client.failures import to_exception
from map_reduce.client.inputs.dataset import StoredInput
from map_reduce.client.inputs.kinds import AnyInput, ItemInput, RingInput
from map_reduce.client.monitor import JobMonitor
from map_reduce.client.progress import JobProgress
from map_reduce.client.progress_bar import ProgressBar
from map_reduce.client.results.fetch import ResultPairs, fetch_result, parts_to_splits, saved_format
from map_reduce.client.results.reader import ResultReader
from map_reduce.client.submission import SubmittedJob
from map_reduce.client.user_warnings import warn
from map_reduce.counters import STRAY_QUOTES
from map_reduce.errors import JobError, MapReduceError, UserCodeError
from map_reduce.job import Job
from map_reduce.messages import BlockRef, JobStatus
from map_reduce.pickling.broadcast import Broadcast
from map_reduce.session.cluster import Session
from map_reduce.util.lazy import LazyLogger, LazyModule

if TYPE_CHECKING:
    from map_reduce.client import explain, interrupts, notebook
    from map_reduce.client.explain import Explanation, JobReport
    from map_reduce.client.history import logs, records, replay
    from map_reduce.client.history.logs import LogLine
    from map_reduce.client.history.records import Skipped
    from map_reduce.client.results import destinations, save
    from map_reduce.writers import arrow_table, formats, pandas_frames
else:  # a small job that succeeds needs none of these
    explain = LazyModule("map_reduce.client.explain")
    interrupts = LazyModule("map_reduce.client.interrupts")
    notebook = LazyModule("map_reduce.client.notebook")
    logs = LazyModule("map_reduce.client.history.logs")
    records = LazyModule("map_reduce.client.history.records")
    replay = LazyModule("map_reduce.client.history.replay")
    destinations = LazyModule("map_reduce.client.results.destinations")
    save = LazyModule("map_reduce.client.results.save")
    arrow_table = LazyModule("map_reduce.writers.arrow_table")
    pandas_frames = LazyModule("map_reduce.writers.pandas_frames")
    formats = LazyModule("map_reduce.writers.formats")

log = LazyLogger(__name__)

CANCEL_S_MAX = 1.0
"""How long an interrupted client waits for the end of the job that it cancelled."""


class JobHandle(StoredInput):
    """A submitted job. Always true, so that ``if server.startup(...)`` reads well.

    It can be the input of another job: ``server.startup(job, map, reduce)``.
    """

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
        self._access = access
        self._monitor = JobMonitor(
            access, submitted, name, show_progress=show_progress, began_s=began_s, inputs=reads
        )
        self._reader = ResultReader(access, self.id, self._monitor)
        self._keeper = keeper
        self._show_progress = show_progress
        self._combines = combines
        self._outlives = outlives
        self._job = job
        self._wait_lock = threading.Lock()  # a second result() waits for the first
        self._results: dict[Any, Any] | Broadcast | None = None
        self._has_shown_report = False
        self._has_warned = False

    def __repr__(self) -> str:
        return f"<JobHandle {self.name} {self.id}>"

    def _ipython_display_(self) -> None:
        """In a notebook: live progress, then a table of results or the failure."""
        get_status = partial(self._monitor.status, tally=True)
        notebook.JobCard(self.name, repr(self), get_status, self._preview).show()

    @property
    def state(self) -> str:
        """``waiting``, ``map``, ``reduce``, ``done``, ``failed`` or ``cancelled``.

        Raises:
            JobLostError: no node knows the job any more.
            ClusterError: no node that knows the job answers now.
        """
        return self.progress.phase

    def __iter__(self) -> Iterator[Any]:
        raise TypeError("a job is not a dict of its results; job.result() returns that dict")

    @property
    def is_running(self) -> bool:
        """Whether the job was still running when this handle last asked. It does not ask again."""
        return self._monitor.is_running

    @property
    def master(self) -> str | None:
        """The address of the job's master, or None. Raises as :attr:`state`."""
        master = self._monitor.status().master
        return None if master is None else str(master)

    @property
    def waiting_for(self) -> tuple[str, ...]:
        """Addresses of nodes that the job waits for: most nodes that keep its state do not answer.

        The job goes on when they are back. Raises as :attr:`state`.
        """
        return tuple(map(str, self._monitor.status().waiting_for))

    @property
    def progress(self) -> JobProgress:
        """How much of the job is done. Raises as :attr:`state`."""
        return JobProgress.of(self._monitor.status().progress)

    @property
    def counters(self) -> dict[str, int]:
        """The totals of :func:`map_reduce.counter`, by name.

        They are exact when the job has ended. Before that they cover the finished tasks, and can
        fall if a task runs again. Raises as :attr:`state`.
        """
        return dict(self._monitor.status(tally=True).tally.counters)

    @property
    def skipped(self) -> list[Skipped]:
        """The first 100 records and keys that were left out, as ``on_bad_record`` allows.

        While the job runs, these are the ones of finished tasks. :attr:`skipped_total` has the
        total number. Raises as :attr:`state`.
        """
        skipped = self._monitor.status(tally=True).tally.skipped
        return [records.Skipped(bad.where, bad.record, bad.error) for bad in skipped]

    @property
    def skipped_total(self) -> int:
        """The number of records and keys that were left out. Raises as :attr:`state`."""
        tally = self._monitor.status(tally=True).tally
        return tally.records_skipped + tally.keys_skipped

    @property
    def report(self) -> JobReport:
        """What the job has cost so far. Raises as :attr:`state`."""
        status = self._monitor.status(tally=True)
        time_s = self._monitor.timer.duration_s(status.progress)
        return explain.JobReport.of(status, replicas=self._access.cluster.replicas, time_s=time_s)

    def explain(self) -> Explanation:
        """How the job was cut, how much data it has moved, and how evenly. ``print`` it.

        :meth:`ServerInterface.explain` estimates the same before a job runs. Raises as
        :attr:`state`.
        """
        status = self._monitor.status(tally=True)
        stacks = status.tally.stacks
        return explain.explain_measured(
            status.figures, status.progress.phase, combines=self._combines, stacks=stacks
        )

    def logs(self) -> list[LogLine]:
        """Return the lines that the job's tasks have printed, logged and warned so far, by time.

        ``print(*job.logs(), sep="\\n")`` shows them. The nodes keep the first and the latest lines
        of each job for some time, also after its end.

        Raises:
            ClusterError: no node answers.
        """
        self._access.check_usable()
        return logs.JobLog(self._access, self.id).fetch_new()

    def replay(self, number: int = 1, *, pdb: bool = False) -> Any:
        """Call map or reduce again in this process, with the record or key that failed.

        Your breakpoints work there. In the shell, ``map-reduce replay JOB`` does the same.

        Args:
            number: 1 is the failure that ended the job, if there is one; the records and keys that
                were left out follow.
            pdb: open Python's debugger at the line that raises.

        Returns:
            What the function returns this time.

        Raises:
            JobError: the record was not kept; the message says why.
            Exception: what the function raises.
        """
        status = self._monitor.status(tally=True)
        call = replay.select_call(replay.list_failed_calls(status.failure, status.tally), number)
        if self._job is not None:
            return replay.replay_call(call, self._job.map, self._job.reduce, pdb=pdb)
        return replay.replay_call(call, *replay.load_stored_functions(self.id), pdb=pdb)

    def result(self, timeout_s: float | None = None) -> dict[Any, Any]:
        """Wait for the end of the job, and return a dict: {key: the value that reduce returned for
        it}.

        The order of keys is not specified, unless the job sorts. Another call returns the same
        dict.

        Raises:
            UserCodeError, InputError: your functions or your input failed. You can also catch the
                type that your code raised, as in ``except ZeroDivisionError``.
            JobCancelledError: the job was cancelled.
            JobError: the results are files, because of ``save_as``; use :meth:`save`.
            JobTimeoutError: the job takes longer than ``timeout_s`` seconds. It goes on.
            JobLostError: for 15 seconds no node answered, or no node knows the job any more.
        """
        with self._waiting(timeout_s) as start_s:
            if self._results is None:
                status = self._await_success(start_s, timeout_s)
                self._reader.check_has_pairs(status)
                try:
                    self._results = self._reader.read_dict(status)
                except UserCodeError:
                    self.release()
                    raise
                self._finish()
            return self._results if isinstance(self._results, dict) else self._results.as_dict()

    def broadcast(self, timeout_s: float | None = None) -> Mapping[Any, Any]:
        """Wait for the end of the job, and return its results for the functions of later jobs.

        It is a mapping to read, here and in the workers. It need not be a dict; ``dict()`` makes
        one of it. If keys are str or int and values are numbers, workers need far less time and
        memory for it than for a dict. Raises as :meth:`stream`.
        """
        with self._waiting(timeout_s) as start_s:
            if self._results is None:
                self._check_not_released()
                status = self._await_success(start_s, timeout_s)
                self._reader.check_has_pairs(status)
                self._results = self._reader.read_broadcast(status)
                self._finish()
            return self._results

    def to_arrow(self, names: Sequence[str] | None = None, timeout_s: float | None = None) -> Any:
        """Return the results of :meth:`result` as a :class:`pyarrow.Table`.

        Its columns are ``key`` and ``value``. Elements of tuples become columns (``key_0``,
        ``key_1``), and so do the values of dicts. ``names`` gives all columns other names.

        Raises:
            OutputError: the values of a column have no common type; the message names the result.
            ConfigError: ``names`` has another number of columns, or pyarrow is not installed.
            MapReduceError: others, as :meth:`result` does.
        """
        arrow_table.require_pyarrow()  # fails now if it is missing, not after the job has ended
        results = self.result(timeout_s)
        return arrow_table.build_table([*results], [*results.values()], names)

    def to_pandas(self, names: Sequence[str] | None = None, timeout_s: float | None = None) -> Any:
        """Return the table of :meth:`to_arrow` as a :class:`pandas.DataFrame`.

        A column of ints with None has floats, as usual in pandas. If floats would round one of
        them, it has the type ``Int64``.
        """
        table = self.to_arrow(names, timeout_s)
        return pandas_frames.to_pandas(table)

    def stream(self, timeout_s: float | None = None) -> Iterator[tuple[Any, Any]]:
        """Wait for the end of the job, and yield each key with the value that reduce returned for
        it.

        Use it if the results do not fit in memory. Keys come in the same order as in
        :meth:`result`. After the last result the job is released. If you stop earlier, you can
        begin again.

        Raises:
            JobError: the results were released, for example by another stream or :meth:`save`, or
                they are files, because of ``save_as``.
            MapReduceError: others, as :meth:`result` does, also between two results.
        """
        status = self._await_unfetched(timeout_s)
        if status is not None:
            self._reader.check_has_pairs(status)
        return self._stream(status)

    def save(
        self,
        folder: str | os.PathLike[str],
        format: str = "",
        timeout_s: float | None = None,
        *,
        by: Callable[[Any], Any] | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> list[Any]:
        """Wait for the end, and write the results into files ``part-00000…`` of a folder.

        Each file holds the results of one task, in the order of its keys. The files get their
        names when all are complete, and then the job is released. After an error none of them is
        left, and ``save`` can be called again. If the job was started with ``save_as``, its tasks
        have written the files, and they are fetched.

        Args:
            folder: an empty folder, or one that does not exist yet. Or a place such as
                ``s3://bucket/totals``, or at ``gs://`` or ``hdfs://``.
            format: "jsonl", the default, a ``[key, value]`` for each line, tuples as lists; "text",
                ``key<TAB>value`` by ``str``; "csv", a tuple or list fills several columns, and text
                that a spreadsheet would take for a formula begins with ``'``; "csv-raw", the same
                without that; "lines", each value a line, or a list of lines, without keys;
                "parquet", with columns as of :meth:`to_arrow`; "pickle", lists of (key, value)
                pairs, one after another until the file ends. All except "parquet" can be
                compressed, as in "csv.gz" or "csv.zst".
            by: returns the name of the file for the result of a key, instead of ``part-00000…``:
                ``by=str`` makes a file for each key.
            storage_options: for the file system of fsspec, as of :class:`Files`.

        Returns:
            The paths or addresses of the files, in order.

        Raises:
            OutputError: the folder is not empty, the disk is full, or a result cannot be written in
                that format; the message names it.
            ConfigError: the format does not exist, or the results are already files: in another
                format, or no longer divisible by keys.
            MapReduceError: others, as :meth:`stream` does.
        """
        if format:
            formats.check_format(format)
        destination = destinations.open_destination(folder, storage_options)
        destination.check()
        status = self._await_unfetched(timeout_s)
        saved_as = "" if status is None else saved_format(status)
        destinations.warn_of_misleading_name(folder, saved_as or format or "jsonl")
        if status is not None and saved_as:
            self._reader.check_files_match(status, format, by_key=by is not None)
            parts = self._reader.parts(status)
            files = save.save_task_files(parts, destination, saved_as, self._access)
        else:
            files = save.save(self._batches_by_part(status), destination, format or "jsonl", by)
        if status is not None:
            self._finish()
        return files

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait for the end, and leave the results in the cluster. Raises as :meth:`result`."""
        with self._waiting(timeout_s) as start_s:
            if self._results is None:
                self._await_success(start_s, timeout_s)

    def cancel(self) -> None:
        """Stop the job. If it has ended, nothing happens. Raises ClusterError."""
        self._monitor.cancel()

    def release(self) -> None:
        """Delete the job's data and results from the cluster. A running job is cancelled.

        :meth:`result` does this after it has fetched the results. If another job of this client
        reads the results, they are deleted when that job has ended.
        """
        super().release()

    def as_source(self) -> AnyInput:
        """Return the results as an input for ``startup``: from the cluster, or from here if
        fetched.

        Raises as :meth:`result`, and JobError if the results were released without being fetched.
        """
        with self._waiting(None) as start_s:
            if self._results is not None:
                return ItemInput(self._results.items(), keyed=True, length=len(self._results))
            status = self._await_success(start_s, None)
            if self._monitor.is_released:
                raise JobError(f"the results of job {self.id} were released; start it again")
            self._reader.check_has_pairs(status)
            return RingInput(parts_to_splits(self._reader.parts(status)))

    def fetch_block(self, ref: BlockRef, path: Path) -> Path:
        """Write a block of :meth:`as_source` to ``path``, and return that."""
        return fetch_result(ref, path, self._access)

    def _delete(self) -> None:
        self._monitor.release()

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

    def _on_interrupt(self, interrupt: KeyboardInterrupt) -> None:
        """If the job ends with this process, cancel it and delete its data."""
        running = [self] if self._outlives and self.is_running else []
        interrupts.handle_interrupt(self._access, interrupt, running)
        if self._access.is_embedded:
            with contextlib.suppress(MapReduceError):
                self._monitor.wait(time.monotonic(), CANCEL_S_MAX)
                self.release()

    def _await_success(self, start_s: float, timeout_s: float | None) -> JobStatus:
        """Return the final status. If the job has failed, delete its data and raise its error."""
        status = self._monitor.wait(start_s, timeout_s)
        if self._job is not None and (status.failure is not None or status.tally.skipped):
            replay.store_for_replay(
                self.id, self._job, replay.list_failed_calls(status.failure, status.tally)
            )
        if status.failure is not None:
            self._finish()
            raise to_exception(status.failure)
        if not self._has_warned and STRAY_QUOTES in dict(status.tally.counters):
            self._has_warned = True
            warn(
                f"job {self.id} may have lost rows of CSV: stray quotes seem to join several rows "
                "into one cell. The job's output names the lines. If quotes are text in these "
                "files, pass Csv(…, quotes=False) or --no-quotes"
            )
        return status

    def _await_unfetched(self, timeout_s: float | None) -> JobStatus | None:
        """Return the final status, or None if the results are already in this handle."""
        with self._waiting(timeout_s) as start_s:
            if self._results is not None:
                return None
            self._check_not_released()
            return self._await_success(start_s, timeout_s)

    def _check_not_released(self) -> None:
        if self._monitor.is_released:
            raise JobError(f"the results of job {self.id} were released, so they are deleted")

    def _preview(self, status: JobStatus) -> Iterable[tuple[Any, Any]]:
        return self._reader.preview(status) if self._results is None else self._results.items()

    def _batches_by_part(self, status: JobStatus | None) -> Iterator[Iterator[ResultPairs]]:
        """Return the results in the cluster or, without a status, those in this handle."""
        if status is None:
            return iter([iter([list((self._results or {}).items())])])
        return self._reader.batches_by_part(status)

    def _stream(self, status: JobStatus | None) -> Iterator[tuple[Any, Any]]:
        for part in self._batches_by_part(status):
            for pairs in part:
                yield from pairs
        if status is not None:
            self._finish()

    def _finish(self) -> None:
        """Release the job, and show its report once: where the progress bar was, or in the log."""
        self.release()
        if self._has_shown_report:
            return
        self._has_shown_report = True
        bar = ProgressBar(self.name, self._show_progress)
        progress = self._monitor.status(tally=True).progress
        if bar.is_due(self._monitor.timer.duration_s(progress)):
            bar.print_line(f"map-reduce: {self.report}")
        elif log.shows("INFO"):
            log.info("job %s: %s", self.id, self.report)
