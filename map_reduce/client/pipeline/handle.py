"""``PipelineHandle``, through which the user monitors a running pipeline and gets its items."""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from itertools import chain, islice, takewhile
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, cast

from map_reduce.client.inputs.kinds import AnyInput, ItemInput, RingInput
from map_reduce.client.inputs.shared_parts import merge_shared_parts
from map_reduce.client.jobs.job_control import JobControl
from map_reduce.client.jobs.result_reader import PREVIEW_BYTES_MAX
from map_reduce.client.reporting.progress_bar import ProgressBar
from map_reduce.client.reporting.tracebacks import ShortTraceback, with_short_tracebacks
from map_reduce.client.results.fetch import prefetch_parts, read_part_lists, saved_format
from map_reduce.client.results.ready_parts import PartOrder, pop_ready_parts
from map_reduce.errors import ConfigError, JobError
from map_reduce.messages import ENDED, JobStatus, OutputPart, StreamPosition
from map_reduce.shipping.items import unpickle_next
from map_reduce.util.gc_pause import gc_paused
from map_reduce.util.schema import Schema
from map_reduce.writers.formats import TASK_FORMATS, as_item_format, check_format, check_header

if TYPE_CHECKING:
    from map_reduce.client.pipeline.source_metadata import SourceMetadata
    from map_reduce.client.pipeline.steps import ChooseBasis, SeedPathBasis

T = TypeVar("T")


@with_short_tracebacks
class PipelineHandle(JobControl, Generic[T]):
    """The handle of a running pipeline, as returned by :meth:`Pipeline.start`.

    The pipeline runs as one job, whose progress and counters you can read, and which you can
    cancel. The handle can be the input of another pipeline or job, which reads it like a list.

    The ``id`` attribute identifies the job, for example in :meth:`ServerInterface.attach`.

    For example::

        handle = server.read(["a", "bc"]).map(len).start()
        lengths = handle.result()
    """

    _PREVIEW_COLUMNS = ()

    _is_as_job = False
    """Whether the pipeline saves its files in the layout of a job.

    The output parts record this too, but a run without results has no parts.
    """

    _find_schema: Callable[[], Schema] = Schema
    """A function that returns the known columns. It may read headers and samples of the input."""

    _find_query_schema: Callable[[], Schema] = Schema
    """A function that returns the columns if the input is a query. It may connect to a database."""

    _find_metadata: Callable[[], SourceMetadata | None] = staticmethod(lambda: None)
    """A function that returns the input's metadata for Parquet files. It may read file footers."""

    _seed_path_basis: SeedPathBasis = "position"
    """What identifies the items on any cluster, if this job has run for a ``persist``."""

    _choose_basis: ChooseBasis | None = None
    """Chooses that basis when the job has finished."""

    def _settle_seed_path_basis(self) -> None:
        """Set the basis of a finished ``persist`` job, which depends on how its joins have run."""
        if self._choose_basis is not None:
            self._seed_path_basis = self._choose_basis(self._monitor.status().progress.stages)
            # The function refers to earlier steps, whose persisted items must be released.
            self._choose_basis = None

    def __await__(self) -> Generator[Any, None, list[T]]:
        from map_reduce.client.jobs import async_wait

        return async_wait.await_result(self).__await__()

    def __iter__(self) -> Iterator[T]:
        return self.stream()

    def result(self, timeout_s: float | None = None) -> list[T]:
        """Wait for the pipeline to finish, and return all items.

        Later calls return the same list. Raises the same exceptions as :meth:`JobHandle.result`.

        >>> server.read(["a", "bc"]).map(len).start().result()
        [1, 2]
        """
        with self._waiting(timeout_s) as start_s:
            if self._results is None:
                self._results = self._read_list(self._await_items(start_s, timeout_s))
                self._finish()
            items: list[T] = self._results
            return items

    def stream(self, timeout_s: float | None = None, *, ordered: bool = True) -> Iterator[T]:
        """Wait for the first items, and then yield all items, as :meth:`Pipeline.stream` does.

        If you stop iterating, the pipeline keeps running. The items are deleted after the last one
        has been yielded. ``timeout_s`` applies to each wait separately. Raises the same exceptions
        as :meth:`JobHandle.stream`.

        >>> list(server.read(["a", "bc"]).map(len).start().stream())
        [1, 2]
        """
        if self._results is not None:
            return iter(self._results)
        parts = self._stream_parts(timeout_s, ordered)
        # Take the first part here, so that this call waits and raises, and not the first next().
        return self._stream(chain([*islice(parts, 1)], parts))

    def count(self, timeout_s: float | None = None) -> int:
        """Wait for the pipeline to finish, and return the number of items.

        Raises the same exceptions as :meth:`result`.

        >>> server.read(["a", "bc"]).start().count()
        2
        """
        with self._waiting(timeout_s) as start_s:
            return self._await_success(start_s, timeout_s).progress.stages[-1].items

    def to_arrow(self, names: Sequence[str] | None = None, timeout_s: float | None = None) -> Any:
        """Return the items as a :class:`pyarrow.Table`. See :meth:`Pipeline.to_arrow`.

        For example::

            table = handle.to_arrow(["length"])
        """
        from map_reduce.client.pipeline.query_columns import complete_table
        from map_reduce.writers.arrow_table import TableTypes
        from map_reduce.writers.items import items_to_table

        items = self.result(timeout_s)
        with self._warning_scope():
            table = items_to_table(items, names, TableTypes("frame", self._find_schema()))
            return complete_table(table, names, self._find_query_schema)

    def to_pandas(self, names: Sequence[str] | None = None, timeout_s: float | None = None) -> Any:
        """Return the table of :meth:`to_arrow` as a :class:`pandas.DataFrame`.

        For example::

            frame = handle.to_pandas(["length"])
        """
        from map_reduce.writers import pandas_frames

        return pandas_frames.to_pandas(self.to_arrow(names, timeout_s))

    def save(
        self,
        folder: str | os.PathLike[str],
        format: str = "",
        timeout_s: float | None = None,
        *,
        header: bool | Sequence[str] | None = None,
        storage_options: Mapping[str, Any] | None = None,
        mode: Literal["error", "overwrite", "append"] = "error",
        partition_by: str | Sequence[str] | None = None,
        single_file: bool = False,
        rows_per_file: int | None = None,
        bytes_per_file: int | None = None,
    ) -> list[Any]:
        """Wait for the pipeline to finish, and write its items to files. See :meth:`Pipeline.save`.

        If the pipeline was started with ``save_as``, its tasks have already written the files, and
        ``format`` and ``partition_by`` can be omitted. Otherwise this process writes them. The
        items stay in the cluster until they are released or expire.

        For example::

            paths = handle.save("lengths", "jsonl")
        """
        from map_reduce.client.pipeline import saving
        from map_reduce.client.results import destinations, save, save_options
        from map_reduce.execution.saving.partitions import get_file_size_limits, partition_names
        from map_reduce.writers.chunking import fixed_chunks

        if format:
            check_format(format, TASK_FORMATS)
        options = save_options.check_save_options(
            mode, partition_by, single_file, rows_per_file, bytes_per_file
        )
        destinations.open_location(folder, storage_options, options).check()
        destinations.protect_inputs(folder, storage_options, options, self._file_arguments)
        with self._waiting(timeout_s) as start_s:
            status = None
            if self._results is None:
                self._check_not_released()
                if format == "parquet" and self._session.inline is None:
                    # Import while the workers start. The save reports a missing package later.
                    with suppress(ImportError):
                        import pyarrow.parquet  # noqa: F401
                status = self._await_success(start_s, timeout_s)
        saved_as = "" if status is None else saved_format(status)
        if status is not None and saved_as:
            requested = format if format == saved_as else as_item_format(format)
            self._reader.check_files_match(status, requested, by_key=False)
            written = partition_names(status.parts)
            if options.partition_by not in ((), written):
                raise ConfigError(
                    f"the tasks of job {self.id} wrote their files with partition_by="
                    f"{[*written]}; to change that, pass partition_by to start() as well"
                )
            if not get_file_size_limits(status.parts).is_within(options.limits):
                raise ConfigError(
                    f"the tasks of job {self.id} already wrote their files, so the files cannot "
                    "be limited in rows or bytes; start the pipeline without save_as, or pass the "
                    "limit to the pipeline's own save()"
                )
            options = save_options.check_save_options(
                mode, written, single_file, rows_per_file, bytes_per_file
            )
        format = destinations.choose_format(
            folder, storage_options, saved_as or format, options, has_header=bool(header)
        )
        check_format(format, TASK_FORMATS)
        check_header(header, format)
        destination = destinations.open_destination(folder, storage_options, options, format)
        metadata = self._find_metadata() if format == "parquet" else None
        with self._warning_scope():
            if status is None:
                return saving.save_items(
                    self._results,
                    destination,
                    format,
                    header,
                    options.partition_by,
                    self._find_schema,
                    options.limits,
                    metadata,
                    self._find_query_schema,
                )
            if saved_as:
                parts = self._reader.parts(status)
                files = saving.save_parts(
                    parts,
                    destination,
                    format,
                    self._session,
                    header,
                    storage_options,
                    self._find_schema,
                    metadata,
                    self._find_query_schema,
                )
            elif self._is_as_job:
                files = save.save((), destination, format, header=header)
            else:
                items = self._read_items(status)
                # These writers size their batches by pickles, which show how a task was shared.
                uses_pickles = format == "parquet" or options.partition_by or any(options.limits)
                with fixed_chunks(bool(uses_pickles) and _can_be_shared(status.parts)):
                    files = saving.save_items(
                        items,
                        destination,
                        format,
                        header,
                        options.partition_by,
                        self._find_schema,
                        options.limits,
                        metadata,
                        self._find_query_schema,
                    )
        self._finish_saving(status)
        if saved_as and any(part.is_staged for part in self._reader.parts(status)):
            # The files were staged in the destination and are now published, so the job has no data
            # left.
            self.release()
        return files

    def as_source(self) -> AnyInput:
        """Internal. Return the items as a job's input. Raises the same errors as :meth:`result`."""
        with self._waiting(None) as start_s:
            if self._results is not None:
                return ItemInput(
                    self._results, keyed=False, length=len(self._results), has_origins=False
                )
            parts = [*self._reader.parts(self._await_items(start_s, None))]
            varies = _can_be_shared(parts)
            splits = merge_shared_parts(parts)
            return RingInput(splits, (), self.fetch_block, has_varying_chunks=varies)

    def _take_table(self, names: Sequence[str] | None) -> Any:
        """Like :meth:`to_arrow`, but build the table from the columns that the tasks produced.

        The handle has no items afterwards.
        """
        from map_reduce.client.pipeline.query_columns import complete_table
        from map_reduce.writers.arrow_table import TableTypes
        from map_reduce.writers.item_columns import ItemColumns, pack_columns, unpack_columns
        from map_reduce.writers.items import batches_to_table

        load_next = partial(unpickle_next, replaced=(unpack_columns, ItemColumns))
        batches: list[Any] = []
        with self._waiting(None) as start_s:
            for part in self._reader.fetch_parts(self._await_items(start_s, None)):
                for keys, values in read_part_lists(part, self._session, self.id, load_next):
                    if keys:
                        # A reduce task wrote these items as keys and values, as it does for any
                        # job.
                        pairs = [*zip(keys, values, strict=True)]
                        batches.append(pack_columns(pairs) or pairs)
                    else:
                        batches.append(values)
            self._finish()
        with self._warning_scope():
            table = batches_to_table(batches, names, TableTypes("frame", self._find_schema()))
            return complete_table(table, names, self._find_query_schema)

    def _await_items(self, start_s: float, timeout_s: float | None) -> JobStatus:
        status = self._await_success(start_s, timeout_s)
        if self._monitor.is_released:
            raise JobError(f"the items of job {self.id} were released and have been deleted")
        self._reader.check_has_pairs(status)
        return status

    def _stream(self, parts: Iterable[OutputPart]) -> Iterator[T]:
        with ShortTraceback():
            for batch in self._read_batches(parts):
                yield from batch
        self._finish()

    def _stream_parts(
        self, timeout_s: float | None, ordered: bool, bar: ProgressBar | None = None
    ) -> Iterator[OutputPart]:
        """Yield each output part once, as soon as it is ready.

        If the job fails, raise its error after the parts that precede the failure.
        """
        position = StreamPosition()
        order = PartOrder(ordered=ordered)
        with nullcontext(bar) if bar else self._monitor.new_bar() as bar:
            while not self._monitor.is_released:
                # In inline mode, the user's functions run during the wait, and can print.
                if self._session.inline is None:
                    bar.restore()
                with self._waiting(timeout_s) as start_s:
                    status = self._monitor.wait_for_update(
                        start_s, timeout_s, bar, position=position
                    )
                bar.erase()
                # Still yield the parts that were ready before a failure. _await_items() below
                # raises the error.
                if status.failure is not None:
                    yield from order.add(self._reader.parts(status))
                if status.progress.phase in ENDED:
                    break
                position, ready = pop_ready_parts(status, position)
                yield from prefetch_parts(order.add(ready), self._session)
        with self._waiting(timeout_s) as start_s:
            status = self._await_items(start_s, timeout_s)
        yield from prefetch_parts(
            order.filter_undelivered(self._reader.parts(status)), self._session
        )

    def _read_list(self, status: JobStatus) -> list[T]:
        items: list[T] = []
        for batch in self._read_batches(self._reader.fetch_parts(status)):
            with gc_paused():
                items += batch
        return items

    def _read_items(self, status: JobStatus) -> Iterator[T]:
        return chain.from_iterable(self._read_batches(self._reader.fetch_parts(status)))

    def _read_batches(self, parts: Iterable[OutputPart]) -> Iterator[Iterable[Any]]:
        for part in parts:
            for keys, values in read_part_lists(part, self._session, self.id, unpickle_next):
                # If a part has keys, as after a reduce, its items are pairs.
                yield zip(keys, values, strict=True) if keys else values

    def _preview(self, status: JobStatus) -> Iterable[Any]:
        if self._results is not None:
            return cast("list[T]", self._results)
        parts = (part for part in status.parts if part.records and not part.form)
        small = takewhile(lambda part: part.size_bytes <= PREVIEW_BYTES_MAX, parts)
        return chain.from_iterable(self._read_batches(small))


def _can_be_shared(parts: Sequence[OutputPart]) -> bool:
    """Return whether idle slots could share the tasks of these parts, in this run or another."""
    return any(part.joining for part in parts)
