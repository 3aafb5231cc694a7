"""The handle of a submitted job: its state, its results, and its end.

**A job's news.** The client asks the master first, and then others that know the job. The master
holds its answer until there is news of the job, if it was the last node to answer. All
other nodes answer at once.

Results are read part by part, so that only one part is in memory. A reduce task returns a series of
pickled ([keys], [values]) pairs (see ``execution/shuffle/segments.py``): inline in the job's status if it is
small, otherwise in a block. A block is first fetched into a file and, unless it is from a node in
this process, checked against its digest.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from map_reduce.client.cluster.poller import JobSource, error_of
from map_reduce.client.history.records import Skipped
from map_reduce.client.inputs.kinds import AnyInput, InRing, ItemInput, RingInput, warn
from map_reduce.client.progress import Bar, JobProgress, TimeSeen
from map_reduce.client.results.fetch import (
    ResultPairs,
    fetch_result,
    files_of,
    form_of,
    pieces_of,
    splits_of,
)
from map_reduce.counters import STRAY_QUOTES
from map_reduce.errors import (
    ClusterError,
    ConfigError,
    JobError,
    JobLostError,
    JobTimeoutError,
    MapReduceError,
    UserCodeError,
)
from map_reduce.messages import (
    ENDED,
    HOLD_S_MAX,
    BlockRef,
    CancelJob,
    JobStatus,
    OutputPart,
)
from map_reduce.messages.timeouts import CLUSTER_SILENT_S, JOB_LOST_S
from map_reduce.pickling.broadcast import Broadcast, BroadcastDict
from map_reduce.pickling.results import are_plain, dict_from, dict_in
from map_reduce.session.cluster import Access
from map_reduce.shipping.items import unpickle_next
from map_reduce.util.lazy import Log

if TYPE_CHECKING:
    from map_reduce.client.explain import Explanation, JobReport
    from map_reduce.client.history.logs import LogLine
    from map_reduce.client.submission import Submitted
    from map_reduce.job import Job

log = Log(__name__)

StatusOrNone = TypeVar("StatusOrNone", JobStatus, JobStatus | None)

# ------------------------------------------------------------------ the handle


CANCEL_S_MAX = 1.0
"""How long an interrupted client waits for the end of the job that it cancelled."""

PEEK_BYTES_MAX = 1 << 20
"""The most that is fetched to show some results."""

POLL_S_MIN, POLL_S_MAX, POLL_SHARE = 0.001, 0.2, 0.05
"""If no node tells the client when the job has ended, the pause between two questions is a share of
the time waited so far, within bounds. So a short job ends without delay, and a long one is asked
rarely. A progress bar is redrawn every ``POLL_S_MAX``."""

MISSING_S_MAX = 5.0
"""How long a job waits for nodes before the user is told: one that restarts is back by then."""


class JobHandle(InRing):
    """A submitted job. Always true, so that ``if server.startup(...)`` reads well.

    It can be the input of another job: ``server.startup(job, map, reduce)``.
    """

    def __init__(
        self,
        access: Access,
        submitted: Submitted,
        name: str,
        *,
        show_progress: bool | None,
        keeper: object = None,
        began_s: float | None = None,
        combines: bool | None = None,
        reads: Sequence[InRing] = (),
        outlives: bool = True,
        job: Job | None = None,
    ) -> None:
        """``keeper`` is kept alive as long as the handle, because it ends the node. ``began_s`` is
        when this client began to submit the job, and ``combines`` whether the job has a combiner;
        both are None if another client submitted it. The job ``reads`` these inputs; they are held
        until it has ended. On a cluster the job ``outlives`` an interrupted client, unless the
        caller cancels it. ``job``: its functions, if this program has them."""
        super().__init__()
        self.id = submitted.job_id
        self.name = name
        self._access = access
        self._source = JobSource(access, submitted.job_id, submitted.master)
        self._keeper = keeper
        self._show_progress = show_progress
        self._one_waiter = threading.Lock()  # of this handle alone: a second result() waits
        self._ended: JobStatus | None = None
        self._time = TimeSeen(began_s)
        self._combines = combines
        self._told = False
        self._has_warned = False
        self._reads = list(reads)
        self._results: dict[Any, Any] | Broadcast | None = None
        self._released = False
        self._outlives = outlives
        self._job = job

    def __repr__(self) -> str:
        return f"<JobHandle {self.name} {self.id}>"

    def _ipython_display_(self) -> None:
        """In a notebook: live progress, then a table of results or the failure."""
        from map_reduce.client.progress import JobCard  # only notebooks need it

        JobCard(self.name, repr(self), partial(self._ask, tally=True), self._first_results).show()

    def _first_results(self, status: JobStatus) -> Iterable[tuple[Any, Any]]:
        """Return some results for display, if little has to be fetched; they stay in the
        cluster."""
        if self._results is not None:
            return self._results.items()
        part = next((part for part in status.parts if part.records), None)
        if part is None or form_of(status) or (part.ref and part.ref.size_bytes > PEEK_BYTES_MAX):
            return ()
        return next(pieces_of(part, self._access, self.id), [])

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
        return self._ended is None and not self._released

    @property
    def master(self) -> str | None:
        """The address of the job's master, or None. Raises as :attr:`state`."""
        master = self._ask().master
        return None if master is None else str(master)

    @property
    def waiting_for(self) -> tuple[str, ...]:
        """Addresses of nodes that the job waits for: most nodes that keep its state do not answer.

        The job goes on when they are back. Raises as :attr:`state`.
        """
        return tuple(map(str, self._ask().waiting_for))

    @property
    def progress(self) -> JobProgress:
        """How much of the job is done. Raises as :attr:`state`."""
        return JobProgress.of(self._ask().progress)

    @property
    def counters(self) -> dict[str, int]:
        """The totals of :func:`map_reduce.counter`, by name.

        They are exact when the job has ended. Before that they cover the finished tasks, and can
        fall if a task runs again. Raises as :attr:`state`.
        """
        return dict(self._ask(tally=True).tally.counters)

    @property
    def skipped(self) -> list[Skipped]:
        """The first 100 records and keys that were left out, as ``on_bad_record`` allows.

        While the job runs, these are the ones of finished tasks. :attr:`skipped_total` has the
        total number. Raises as :attr:`state`.
        """
        told = self._ask(tally=True).tally.skipped
        return [Skipped(bad.where, bad.record, bad.error) for bad in told]

    @property
    def skipped_total(self) -> int:
        """The number of records and keys that were left out. Raises as :attr:`state`."""
        tally = self._ask(tally=True).tally
        return tally.records_skipped + tally.keys_skipped

    @property
    def report(self) -> JobReport:
        """What the job has cost so far. Raises as :attr:`state`."""
        from map_reduce.client.explain import JobReport

        status = self._ask(tally=True)
        time_s = self._time.until_end_s(status.progress)
        return JobReport.of(status, replicas=self._access.cluster.replicas, time_s=time_s)

    def explain(self) -> Explanation:
        """How the job was cut, how much data it has moved, and how evenly. ``print`` it.

        :meth:`ServerInterface.explain` estimates the same before a job runs. Raises as
        :attr:`state`.
        """
        from map_reduce.client.explain import measured

        status = self._ask(tally=True)
        stacks = status.tally.stacks
        return measured(
            status.figures, status.progress.phase, combines=self._combines, stacks=stacks
        )

    def logs(self) -> list[LogLine]:
        """Return the lines that the job's tasks have printed, logged and warned so far, by time.

        ``print(*job.logs(), sep="\\n")`` shows them. The nodes keep the first and the latest lines
        of each job for some time, also after its end.

        Raises:
            ClusterError: no node answers.
        """
        from map_reduce.client.history.logs import JobLog

        self._access.check_usable()
        return JobLog(self._access, self.id).new()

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
        from map_reduce.client.history.replay import again, calls_of, chosen, kept_functions

        status = self._ask(tally=True)
        call = chosen(calls_of(status.failure, status.tally), number)
        if self._job is not None:
            return again(call, self._job.map, self._job.reduce, pdb=pdb)
        return again(call, *kept_functions(self.id), pdb=pdb)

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
                status = self._of_pairs(self._successful(start_s, timeout_s))
                self._results = self._fetch(status)
                self._fetched(status)
            return self._results if isinstance(self._results, dict) else self._results.as_dict()

    def broadcast(self, timeout_s: float | None = None) -> Mapping[Any, Any]:
        """Wait for the end of the job, and return its results for the functions of later jobs.

        It is a mapping to read, here and in the workers. It need not be a dict; ``dict()`` makes
        one of it. If keys are str or int and values are numbers, workers need far less time and
        memory for it than for a dict. Raises as :meth:`stream`.
        """
        with self._waiting(timeout_s) as start_s:
            if self._results is None:
                self._check_kept()
                status = self._of_pairs(self._successful(start_s, timeout_s))
                with contextlib.closing(files_of(self._all_parts(status), self._access)) as files:
                    parts = [(file.read(), records) for file, records in files]
                if all(are_plain(data) for data, _ in parts):
                    self._results = Broadcast(parts, self.id)
                else:
                    self._results = BroadcastDict(dict_from(parts, self.id, unpickle_next))
                self._fetched(status)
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
        from map_reduce.writers.arrow import pyarrow, table_of

        pyarrow()  # fails now if it is missing, not after the job has ended
        results = self.result(timeout_s)
        return table_of([*results], [*results.values()], names)

    def to_pandas(self, names: Sequence[str] | None = None, timeout_s: float | None = None) -> Any:
        """Return the table of :meth:`to_arrow` as a :class:`pandas.DataFrame`.

        A column of ints with None has floats, as usual in pandas. If floats would round one of
        them, it has the type ``Int64``.
        """
        table = self.to_arrow(names, timeout_s)
        from map_reduce.writers.arrow_arrays import to_pandas  # needs pyarrow, which is there now

        return to_pandas(table)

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
        status = self._of_pairs(self._unreleased(timeout_s))
        return self._streamed(status)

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
        from map_reduce.client.results.destinations import place_of, warn_of_name
        from map_reduce.client.results.save import save, save_written
        from map_reduce.writers.text import check_format

        if format:
            check_format(format)
        place = place_of(folder, storage_options)
        place.check()
        status = self._unreleased(timeout_s)
        form = "" if status is None else form_of(status)
        warn_of_name(folder, form or format or "jsonl")
        if status is None or not form:
            files = save(self._each_part(status), place, format or "jsonl", by)
            self._fetched(status)
            return files
        if by is not None:
            raise ConfigError(
                f"job {self.id} has save_as, so its tasks have already written its files, and "
                "these are not one for each key. To use by=, start the job without save_as"
            )
        if format not in ("", form):
            raise ConfigError(
                f"the tasks of job {self.id} have written its results as {form}, because of "
                f"save_as; they cannot be saved as {format}. Start it without save_as"
            )
        files = save_written(self._all_parts(status), place, form, self._access)
        self._fetched(status)
        return files

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait for the end, and leave the results in the cluster. Raises as :meth:`result`."""
        with self._waiting(timeout_s) as start_s:
            if self._results is None:
                self._successful(start_s, timeout_s)

    def cancel(self) -> None:
        """Stop the job. If it has ended, nothing happens. Raises ClusterError."""
        if self._ended is None:
            self._access.check_usable()
            self._source.tell(CancelJob(self.id))

    def release(self) -> None:
        """Delete the job's data and results from the cluster. A running job is cancelled.

        :meth:`result` does this after it has fetched the results. If another job of this client
        reads the results, they are deleted when that job has ended.
        """
        super().release()

    # ------------------------------------------------------------------ as an input

    def as_source(self) -> AnyInput:
        """Return the results as an input for ``startup``: from the cluster, or from here if
        fetched.

        Raises as :meth:`result`, and JobError if the results were released without being fetched.
        """
        with self._waiting(None) as start_s:
            if self._results is not None:
                return ItemInput(self._results.items(), keyed=True, length=len(self._results))
            status = self._successful(start_s, None)
            if self._released:
                raise JobError(f"the results of job {self.id} were released; start it again")
            self._of_pairs(status)
            return RingInput(splits_of(self._all_parts(status)))

    def fetch_block(self, ref: BlockRef, path: Path) -> Path:
        """Write a block of :meth:`as_source` to ``path``, and return that."""
        return fetch_result(ref, path, self._access)

    # ------------------------------------------------------------------ inside

    def _delete(self) -> None:
        self._let_go_of_inputs()
        if not self._released:
            self._released = True
            # Best effort: if this fails, the job's data is deleted when its time to live is over.
            with contextlib.suppress(ClusterError):
                self._access.check_usable()
                self._source.release()

    def _let_go_of_inputs(self) -> None:
        while self._reads:
            with contextlib.suppress(IndexError):  # another thread does the same
                self._reads.pop().let_go()

    def _ask(self, first_part: int = 0, *, tally: bool = False, hold_s: float = 0.0) -> JobStatus:
        """Return the job's status; if it has not ended, the answer can take up to ``hold_s``. The
        first parts of a job that has ended are fetched only once."""
        if self._ended is not None and not first_part:
            return self._ended
        if self._released:
            raise JobError(f"job {self.id} was released before its end")
        try:
            self._access.check_usable()
        except ClusterError as error:
            raise JobLostError(f"job {self.id} cannot be watched: {error}") from error
        reply = self._source.status(first_part, tally, hold_s=hold_s)
        ended = reply.progress.phase in ENDED
        self._time.saw(ended, self._source.asked_s, time.monotonic())
        if ended and not first_part:
            self._ended = reply
            self._let_go_of_inputs()
        return reply

    def _tell(self) -> None:
        """Show the last line once: where the progress bar was, or else in the log."""
        if self._told:
            return
        self._told = True
        bar = Bar(self.name, self._show_progress)
        if bar.is_due(self._time.until_end_s(self._ask(tally=True).progress)):
            bar.say(f"map-reduce: {self.report}")
        elif log.shows("INFO"):
            log.info("job %s: %s", self.id, self.report)

    @contextlib.contextmanager
    def _waiting(self, timeout_s: float | None) -> Iterator[float]:
        """Let one thread at a time wait; yields the time at which it began to wait."""
        start_s = time.monotonic()
        most_s = -1 if timeout_s is None else max(0.0, timeout_s)
        try:
            if not self._one_waiter.acquire(timeout=most_s):
                raise self._out_of_time(timeout_s)
            try:
                yield start_s
            finally:
                self._one_waiter.release()
        except KeyboardInterrupt as interrupt:
            self._interrupted(interrupt)
            raise

    def _interrupted(self, interrupt: KeyboardInterrupt) -> None:
        """If the job ends with this process, cancel it and delete its data."""
        from map_reduce.client.interrupts import give_up  # seldom needed

        give_up(self._access, interrupt, [self] if self._outlives and self.is_running else [])
        if self._access.is_embedded:
            with contextlib.suppress(MapReduceError):
                self._wait(time.monotonic(), CANCEL_S_MAX)
                self.release()

    def _successful(self, start_s: float, timeout_s: float | None) -> JobStatus:
        """Return the status at the end. If the job failed, its data is deleted."""
        status = self._wait(start_s, timeout_s)
        if self._job is not None and (status.failure is not None or status.tally.skipped):
            from map_reduce.client.history.replay import (
                calls_of,  # seldom needed
                keep_quietly,  # seldom needed
            )

            keep_quietly(self.id, self._job, calls_of(status.failure, status.tally))
        if status.failure is not None:
            self.release()
            self._tell()
            raise error_of(status.failure)
        if not self._has_warned and STRAY_QUOTES in dict(status.tally.counters):
            self._has_warned = True
            warn(
                f"job {self.id} may have lost rows of CSV: stray quotes seem to join several rows "
                "into one cell. The job's output names the lines. If quotes are text in these "
                "files, pass Csv(…, quotes=False) or --no-quotes"
            )
        return status

    def _out_of_time(self, timeout_s: float | None) -> JobTimeoutError:
        return JobTimeoutError(
            f"job {self.id} has not ended within {timeout_s:g} s; it is still running"
        )

    def _wait(self, start_s: float, timeout_s: float | None) -> JobStatus:
        until_s = math.inf if timeout_s is None else start_s + timeout_s
        lost_s: float | None = None  # since when no node has answered
        waits_s: float | None = None  # since when the job waits for nodes
        bar_of_job = Bar(self.name, self._show_progress)
        seen_every_s = POLL_S_MAX if bar_of_job.is_shown else HOLD_S_MAX
        with bar_of_job as bar, self._access.hearing(self.id) as hearing:
            while True:
                now_s = time.monotonic()
                seen_s = min(seen_every_s, self._access.hold_s_max(now_s - start_s))
                hold_s = hearing.listen(min(seen_s, until_s - now_s))
                silences = self._access.peers.silences
                try:
                    status = self._ask(hold_s=hold_s)
                except (ClusterError, JobLostError) as error:
                    now_s = time.monotonic()
                    lost_s = lost_s or now_s
                    if self._access.is_closed:
                        raise JobLostError(self._closed()) from error
                    is_silent = self._access.peers.silences > silences
                    patience_s = CLUSTER_SILENT_S if is_silent else JOB_LOST_S
                    if now_s - lost_s > patience_s or not self._access.is_open:
                        raise JobLostError(
                            f"job {self.id} could not be reached for {now_s - lost_s:.0f} s "
                            f"({error})"
                        ) from error
                else:
                    lost_s = None
                    if status.progress.phase in ENDED:
                        return status
                    if not status.waiting_for:
                        waits_s = None
                    elif waits_s is None:
                        waits_s = now_s
                    elif now_s - waits_s > MISSING_S_MAX:
                        self._tell_of_missing(status, bar)
                        waits_s = math.inf  # say it once
                    bar.show(JobProgress.of(status.progress))
                    self._access.follow_members()
                now_s = time.monotonic()
                if now_s >= until_s:
                    raise self._out_of_time(timeout_s)
                pause_s_max = min(POLL_S_MAX, until_s - now_s)
                pause_s = min(max(POLL_S_MIN, (now_s - start_s) * POLL_SHARE), pause_s_max)
                hearing.pause(pause_s, pause_s_max)

    def _tell_of_missing(self, status: JobStatus, bar: Bar) -> None:
        from map_reduce.client.cluster.jobs import short  # seldom needed
        from map_reduce.client.cluster.status import missed  # seldom needed

        nodes = missed(status.waiting_for, [str(member) for member in self._access.last_members])
        text = (
            f"job {short(self.id)} waits for {nodes}: most nodes with its state do not answer. "
            "Start them again; if they are lost for good, delete the job: "
            f"map-reduce release {short(self.id)}{self._access.flags}"
        )
        if bar.is_shown:
            bar.say(f"map-reduce: {text}")
        else:
            log.warning("%s", text)

    def _closed(self) -> str:
        if self._access.is_embedded:
            return (
                f"job {self.id} ended when its ServerInterface was closed; fetch results before "
                "that, inside the `with` block"
            )
        from map_reduce.client.cluster.jobs import short  # seldom needed

        return (
            f"the ServerInterface of job {self.id} was closed. The job is still running: "
            f'ServerInterface().attach("{short(self.id)}") follows it'
        )

    def _unreleased(self, timeout_s: float | None) -> JobStatus | None:
        """Wait for the end. None if the results were fetched, and are in this handle."""
        with self._waiting(timeout_s) as start_s:
            if self._results is not None:
                return None
            self._check_kept()
            return self._successful(start_s, timeout_s)

    def _check_kept(self) -> None:
        if self._released:
            raise JobError(f"the results of job {self.id} were released, so they are deleted")

    def _each_part(self, status: JobStatus | None) -> Iterator[Iterator[ResultPairs]]:
        """Yield the results, part by part, a piece at a time."""
        if status is None:
            yield iter([list((self._results or {}).items())])
            return
        for part in self._all_parts(status):
            yield pieces_of(part, self._access, self.id)

    def _streamed(self, status: JobStatus | None) -> Iterator[tuple[Any, Any]]:
        for part in self._each_part(status):
            for pairs in part:
                yield from pairs
        self._fetched(status)

    def _fetched(self, status: JobStatus | None) -> None:
        """The results are where the user wants them, so the cluster's can go."""
        if status is not None:
            self.release()
            self._tell()

    def _of_pairs(self, status: StatusOrNone) -> StatusOrNone:
        """The same status. Raises JobError where results are text."""
        if status is not None and (form := form_of(status)):
            raise JobError(
                f"the tasks of job {self.id} have written its results as {form} files, because of "
                "save_as: fetch them with save(folder), or start it without save_as"
            )
        return status

    def _all_parts(self, status: JobStatus) -> Iterator[OutputPart]:
        parts, given = status.parts, 0
        while True:
            yield from parts
            given += len(parts)
            if given >= status.parts_total:
                return
            parts = self._ask(first_part=given).parts

    def _fetch(self, status: JobStatus) -> dict[Any, Any]:
        try:
            with contextlib.closing(files_of(self._all_parts(status), self._access)) as files:
                return dict_in(files, self.id, unpickle_next)
        except UserCodeError:
            self.release()
            raise
