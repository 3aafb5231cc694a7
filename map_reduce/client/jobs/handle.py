"""``JobHandle``, through which the user gets a job's results: one value per key.

The handle decides when fetched results are retained. ``job_control.py`` monitors the job, and
``result_reader.py`` reads the results.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar

from map_reduce.client.inputs.kinds import AnyInput, ItemInput, RingInput
from map_reduce.client.jobs.job_control import JobControl
from map_reduce.client.reporting.tracebacks import with_short_tracebacks
from map_reduce.client.results.fetch import ResultPairs, saved_format
from map_reduce.errors import ConfigError, JobError, UserCodeError
from map_reduce.messages import JobStatus, parts_to_splits
from map_reduce.pickling.broadcast import Broadcast

if TYPE_CHECKING:
    import typing_extensions

    # Type variable defaults make a bare ``JobHandle`` a valid annotation. Type checkers support
    # them, but Python 3.10 does not.
    K = typing_extensions.TypeVar("K", default=Any)
    V = typing_extensions.TypeVar("V", default=Any)
else:
    K = TypeVar("K")
    V = TypeVar("V")


@with_short_tracebacks
class JobHandle(JobControl, Generic[K, V]):
    """The handle of a job, as returned by :meth:`ServerInterface.startup`.

    A handle is always truthy, so you can write ``if server.startup(...)``. It can be the input of
    another job: ``server.startup(job, map, reduce)``. In a coroutine, ``await job`` returns the
    same as :meth:`result`. ``JobHandle[str, int]`` is the type of a job whose keys are str and
    whose results are int.

    The ``id`` attribute identifies the job, for example in :meth:`ServerInterface.attach`.

    For example::

        job = server.startup(["a b", "b"], maps.words, reducers.count)
        counts = job.result()
    """

    _results: dict[Any, Any] | Broadcast | None

    # Hide __iter__ from type checkers, which would otherwise treat a handle as iterable.
    if not TYPE_CHECKING:

        def __iter__(self) -> Iterator[Any]:
            raise TypeError("a job is not a dict of its results; job.result() returns that dict")

    def __await__(self) -> Generator[Any, None, dict[K, V]]:
        from map_reduce.client.jobs import async_wait

        return async_wait.await_result(self).__await__()

    def result(self, timeout_s: float | None = None) -> dict[K, V]:
        """Wait for the job to finish, and return a dict that maps each key to its result.

        The order of keys is unspecified unless the job sorts them. Later calls return the same
        dict.

        For example::

            counts = job.result(timeout_s=60)

        Raises:
            UserCodeError, InputError: your functions or your input failed. You can also catch the
                type that your code raised, as in ``except ZeroDivisionError``.
            JobCancelledError: the job was cancelled.
            JobError: the results are files, because of ``save_as``; use :meth:`save`.
            JobTimeoutError: the job did not finish within ``timeout_s`` seconds. It keeps running.
            JobLostError: no node knows the job any more, or all nodes have been down for 15
                seconds. The client waits up to 10 minutes for slow nodes, and up to 30 minutes if
                its own network is down.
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

    def broadcast(self, timeout_s: float | None = None) -> Mapping[K, V]:
        """Wait for the job to finish, and return its results for use in later jobs' functions.

        The result is a read-only mapping that works both here and in the workers. It is not always
        a dict; call ``dict()`` on it if you need one. If the keys are str or int and the values are
        numbers, it takes the workers far less time and memory than a dict. Raises the same
        exceptions as :meth:`stream`.

        For example::

            counts = job.broadcast()
            frequencies = list(server.map(lambda word: counts[word], ["a", "b"]))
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
        ``key_1``), and so do the fields of dicts and dataclasses. Pass ``names`` to rename all
        columns. If there are no results, the empty table has these columns.

        For example::

            table = job.to_arrow(["word", "count"])

        Raises:
            OutputError: the values of a column have no common type; the message names the result.
            ConfigError: ``names`` has the wrong length, or pyarrow is not installed.
            MapReduceError: see :meth:`result`.
        """
        from map_reduce.writers import arrow_table

        # If pyarrow is missing, fail now rather than after the job has finished.
        arrow_table.require_pyarrow()
        results = self.result(timeout_s)
        with self._warning_scope():
            return arrow_table.build_table([*results], [*results.values()], names)

    def to_pandas(self, names: Sequence[str] | None = None, timeout_s: float | None = None) -> Any:
        """Return the table of :meth:`to_arrow` as a :class:`pandas.DataFrame`.

        As usual in pandas, an integer column that contains None is converted to floats. If that
        would round a value, the column gets the type ``Int64`` instead.

        For example::

            frame = job.to_pandas(["word", "count"])
        """
        from map_reduce.writers import pandas_frames

        table = self.to_arrow(names, timeout_s)
        return pandas_frames.to_pandas(table)

    def stream(self, timeout_s: float | None = None) -> Iterator[tuple[K, V]]:
        """Wait for the job to finish, and yield its (key, result) pairs.

        Use this method if the results do not fit in memory. Keys come in the same order as in
        :meth:`result`. The job is released after the last result. If you stop earlier, you can call
        this method again to start over.

        For example::

            for word, count in job.stream():
                print(word, count)

        Raises:
            JobError: the results were released, for example by another stream, or they are files,
                because of ``save_as``.
            MapReduceError: see :meth:`result`. These can also be raised during the iteration.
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
        by: Callable[[K], Any] | None = None,
        header: bool | Sequence[str] | None = None,
        storage_options: Mapping[str, Any] | None = None,
        mode: Literal["error", "overwrite", "append"] = "error",
        single_file: bool = False,
    ) -> list[Any]:
        """Wait for the job to finish, and write its results to files named ``part-00000…``.

        Each file holds the results of one task, in the order of its keys. The files get their final
        names only when all of them are complete, and none is left behind after an error. If the job
        was started with ``save_as``, its tasks have already written the files, and this method
        fetches them. The results stay in the cluster until they are released or expire.

        For example::

            paths = job.save("counts", "csv", header=["word", "count"])

        Args:
            folder: an empty folder, one that does not exist yet, or a URL such as
                ``s3://bucket/totals``, ``gs://…`` or ``hdfs://…``.
            format: "jsonl" writes one ``[key, value]`` per line, with tuples as lists. "text"
                writes ``key<TAB>value``, converted with ``str``. "csv" spreads a tuple or list over
                several columns, and puts ``'`` before text that a spreadsheet would treat as a
                formula; "csv-raw" omits that prefix. "lines" writes each value, which is a line or
                a list of lines, without its key. "parquet" has the columns of :meth:`to_arrow`.
                "json" is "jsonl" as one array per file, and "tsv" is "csv" with tabs.
                "pickle" writes consecutive lists of (key, value) pairs. All except "parquet" can be
                compressed, as in "csv.gz" or "csv.zst". By default, the format follows from the
                extension of ``folder``, such as ".parquet", and is otherwise "jsonl".
            by: a function that returns the file name for a key, to use instead of ``part-00000…``.
                For example, ``by=str`` writes one file per key.
            header: whether each CSV file starts with a row of column names, or a list of new
                names. By default, there is a header if keys or values are dicts or dataclasses.
                With a header, the default format is "csv".
            storage_options: options for the fsspec file system, as for :class:`Files`.
            mode, single_file: see :meth:`Pipeline.save`. They cannot be combined with ``by``.

        Returns:
            The paths or URLs of the files, in order.

        Raises:
            OutputError: the folder is not empty, the disk is full, or a result cannot be written in
                that format; the message names it.
            ConfigError: the format is unknown, ``header`` does not match, or the tasks have already
                written files that are in another format or cannot be split by key.
            MapReduceError: see :meth:`stream`.
        """
        from map_reduce.client.results import destinations, save, save_options
        from map_reduce.writers import formats

        if format:
            formats.check_format(format)
        options = save_options.check_save_options(mode, None, single_file)
        if by is not None and options != save_options.SaveOptions():
            raise ConfigError(
                "by= names a file for each key, so it does not work with mode= or single_file=; "
                "use server.read(job).save(…, partition_by='key') instead"
            )
        destinations.open_location(folder, storage_options, options).check()
        destinations.protect_inputs(folder, storage_options, options, self._file_arguments)
        status = self._await_unfetched(timeout_s)
        saved_as = "" if status is None else saved_format(status)
        # If no task ran, the status has no format, so fall back to the job's save_as.
        named = saved_as or format or (self._job.save_as if self._job else "")
        chosen = destinations.choose_format(
            folder, storage_options, named, options, has_header=bool(header)
        )
        formats.check_format(chosen)
        formats.check_header(header, chosen)
        destination = destinations.open_destination(folder, storage_options, options, chosen)
        with self._warning_scope():
            if status is not None and saved_as:
                self._reader.check_files_match(status, format, by_key=by is not None)
                parts = self._reader.fetch_parts(status)
                files = save.save_task_files(parts, destination, saved_as, self._session, header)
            else:
                batches = self._batches_by_part(status)
                files = save.save(batches, destination, chosen, by, header)
        if status is not None:
            self._finish_saving(status)
        return files

    def as_source(self) -> AnyInput:
        """Internal. Return the results as an input for ``startup``.

        The results are read from the cluster, or from this process if they were already fetched.
        Raises the same exceptions as :meth:`result`, and JobError if the results were released
        without being fetched.
        """
        with self._waiting(None) as start_s:
            if self._results is not None:
                return ItemInput(self._results.items(), keyed=True, length=len(self._results))
            status = self._await_success(start_s, None)
            if self._monitor.is_released:
                raise JobError(f"the results of job {self.id} were released; start it again")
            self._reader.check_has_pairs(status)
            return RingInput(parts_to_splits(self._reader.parts(status)), (), self.fetch_block)

    def _await_unfetched(self, timeout_s: float | None) -> JobStatus | None:
        """Wait for the job and return its status, or None if the results are already fetched."""
        with self._waiting(timeout_s) as start_s:
            if self._results is not None:
                return None
            self._check_not_released()
            return self._await_success(start_s, timeout_s)

    def _preview(self, status: JobStatus) -> Iterable[tuple[Any, Any]]:
        return super()._preview(status) if self._results is None else self._results.items()

    def _batches_by_part(self, status: JobStatus | None) -> Iterator[Iterator[ResultPairs]]:
        """Return the result batches of each part, or the fetched results if ``status`` is None."""
        if status is None:
            return iter([iter([list((self._results or {}).items())])])
        return self._reader.batches_by_part(status)

    def _stream(self, status: JobStatus | None) -> Iterator[tuple[Any, Any]]:
        for part in self._batches_by_part(status):
            for pairs in part:
                yield from pairs
        if status is not None:
            self._finish()
