"""The handle through which a user gets the results of a job: a value for each key.

The handle decides when results are kept. It leaves following the job to ``job_control.py``, and
the reading of results to ``results/reader.py``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar

from map_reduce.client.inputs.kinds import AnyInput, ItemInput, RingInput
from map_reduce.client.job_control import JobControl
from map_reduce.client.results.fetch import ResultPairs, saved_format
from map_reduce.errors import ConfigError, JobError, UserCodeError
from map_reduce.messages import JobStatus, parts_to_splits
from map_reduce.pickling.broadcast import Broadcast

if TYPE_CHECKING:
    import typing_extensions

    # Type checkers know defaults, which make a bare ``JobHandle`` valid; Python 3.10 does not.
    K = typing_extensions.TypeVar("K", default=Any)
    V = typing_extensions.TypeVar("V", default=Any)
else:
    K, V = TypeVar("K"), TypeVar("V")


class JobHandle(JobControl, Generic[K, V]):
    """A submitted job. Always true, so that ``if server.startup(...)`` reads well.

    It can be the input of another job: ``server.startup(job, map, reduce)``. In a coroutine,
    ``await job`` gives :meth:`result`. ``JobHandle[str, int]`` is the type of a job whose keys are
    str and whose results are int.
    """

    _results: dict[Any, Any] | Broadcast | None

    if not TYPE_CHECKING:  # type checkers would take a handle for an iterable

        def __iter__(self) -> Iterator[Any]:
            raise TypeError("a job is not a dict of its results; job.result() returns that dict")

    def __await__(self) -> Generator[Any, None, dict[K, V]]:
        from map_reduce.client import awaiting

        return awaiting.await_result(self).__await__()

    def result(self, timeout_s: float | None = None) -> dict[K, V]:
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
            JobLostError: no node knows the job any more, or all have been gone for 15 seconds. A
                client waits up to 10 minutes for slow nodes, and 30 for its own network.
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
        ``key_1``), and so do the fields of dicts and dataclasses. ``names`` gives all columns other
        names; without results, the table has these columns.

        Raises:
            OutputError: the values of a column have no common type; the message names the result.
            ConfigError: ``names`` has another number of columns, or pyarrow is not installed.
            MapReduceError: others, as :meth:`result` does.
        """
        from map_reduce.writers import arrow_table

        arrow_table.require_pyarrow()  # fails now if it is missing, not after the job has ended
        results = self.result(timeout_s)
        return arrow_table.build_table([*results], [*results.values()], names)

    def to_pandas(self, names: Sequence[str] | None = None, timeout_s: float | None = None) -> Any:
        """Return the table of :meth:`to_arrow` as a :class:`pandas.DataFrame`.

        A column of ints with None has floats, as usual in pandas. If floats would round one of
        them, it has the type ``Int64``.
        """
        from map_reduce.writers import pandas_frames

        table = self.to_arrow(names, timeout_s)
        return pandas_frames.to_pandas(table)

    def stream(self, timeout_s: float | None = None) -> Iterator[tuple[K, V]]:
        """Wait for the end of the job, and yield each key with the value that reduce returned for
        it.

        Use it if the results do not fit in memory. Keys come in the same order as in
        :meth:`result`. After the last result the job is released. If you stop earlier, you can
        begin again.

        Raises:
            JobError: the results were released, for example by another stream, or they are files,
                because of ``save_as``.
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
        by: Callable[[K], Any] | None = None,
        header: bool | Sequence[str] | None = None,
        storage_options: Mapping[str, Any] | None = None,
        mode: Literal["error", "overwrite", "append"] = "error",
        single_file: bool = False,
    ) -> list[Any]:
        """Wait for the end, and write the results into files ``part-00000…`` of a folder.

        Each file holds the results of one task, in the order of its keys. The files get their
        names when all are complete; after an error none of them is left. If the job was started
        with ``save_as``, its tasks have written the files, and they are fetched. The results stay
        in the cluster until they are released or expire.

        Args:
            folder: an empty folder, or one that does not exist yet. Or a place such as
                ``s3://bucket/totals``, or at ``gs://`` or ``hdfs://``.
            format: "jsonl", the default, a ``[key, value]`` for each line, tuples as lists; "text",
                ``key<TAB>value`` by ``str``; "csv", a tuple or list fills several columns, and text
                that a spreadsheet would take for a formula begins with ``'``; "csv-raw", the same
                without that; "lines", each value a line, or a list of lines, without keys;
                "parquet", with columns as of :meth:`to_arrow`; "pickle", lists of (key, value)
                pairs, one after another until the file ends. All except "parquet" can be
                compressed, as in "csv.gz" or "csv.zst". Without it, an ending of ``folder`` such as
                ".parquet" decides.
            by: returns the name of the file for the result of a key, instead of ``part-00000…``:
                ``by=str`` makes a file for each key.
            header: whether each CSV file begins with the names of its columns, or a list of other
                names. By default it does if keys or values are dicts or dataclasses. With a header,
                the default format is "csv".
            storage_options: for the file system of fsspec, as of :class:`Files`.
            mode, single_file: see :meth:`Pipeline.save`. They do not work with ``by``.

        Returns:
            The paths or addresses of the files, in order.

        Raises:
            OutputError: the folder is not empty, the disk is full, or a result cannot be written in
                that format; the message names it.
            ConfigError: the format does not exist, ``header`` does not fit, or the results are
                already files: in another format, or no longer divisible by keys.
            MapReduceError: others, as :meth:`stream` does.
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
        destinations.open_place(folder, storage_options, options).check()
        status = self._await_unfetched(timeout_s)
        saved_as = "" if status is None else saved_format(status)
        named = saved_as or format or (self._job.save_as if self._job else "")  # if no task ran
        chosen = save_options.choose_format(folder, named, options, has_header=bool(header))
        formats.check_format(chosen)
        formats.check_header(header, chosen)
        destination = destinations.open_destination(folder, storage_options, options, chosen)
        if status is not None and saved_as:
            self._reader.check_files_match(status, format, by_key=by is not None)
            parts = self._reader.fetch_parts(status)
            files = save.save_task_files(parts, destination, saved_as, self._session, header)
        else:
            batches = self._batches_by_part(status)
            files = save.save(batches, destination, chosen, by, header)
        if status is not None:
            self._finish_saving()
        return files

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
            return RingInput(parts_to_splits(self._reader.parts(status)), (), self.fetch_block)

    def _await_unfetched(self, timeout_s: float | None) -> JobStatus | None:
        """Return the final status, or None if the results are already in this handle."""
        with self._waiting(timeout_s) as start_s:
            if self._results is not None:
                return None
            self._check_not_released()
            return self._await_success(start_s, timeout_s)

    def _preview(self, status: JobStatus) -> Iterable[tuple[Any, Any]]:
        return super()._preview(status) if self._results is None else self._results.items()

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
