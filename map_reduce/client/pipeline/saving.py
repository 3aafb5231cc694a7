"""Saves the items of a pipeline, either from files that its tasks wrote or from this process."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from msgspec.structs import replace

from map_reduce.client.inputs.discovery.listing import encode_storage_options
from map_reduce.client.pipeline.query_columns import complete_parquet_files
from map_reduce.client.results.destinations import locate_folder
from map_reduce.client.results.fetch import open_parts, prefetch_parts
from map_reduce.client.results.publishing import Destination
from map_reduce.client.results.save import NewFiles, finish_file
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.client.results.staged_files import (
    Outlines,
    StagedFileHandle,
    open_staging,
    remove_staging,
)
from map_reduce.errors import ClusterError, JobLostError, NoNodeError, Unreachable
from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.execution.pipeline.staging import StagedFile, Staging, to_custom_header
from map_reduce.execution.saving import partitions
from map_reduce.messages import OutputPart, PartSpan, Storage
from map_reduce.messages.base import msgpack_decoder
from map_reduce.readers.storage.local import is_address
from map_reduce.session.cluster import Session
from map_reduce.system.files import write_file
from map_reduce.system.names import host_name
from map_reduce.util.redaction import redact_url
from map_reduce.util.schema import UNKNOWN, Schema
from map_reduce.util.user_warnings import warning_scope
from map_reduce.writers.chunking import fixed_chunks
from map_reduce.writers.columns import JOB, PIPELINE
from map_reduce.writers.file_limits import NO_LIMITS, FileLimits
from map_reduce.writers.formats import (
    Header,
    item_encoder,
    look_up_format,
)

if TYPE_CHECKING:
    from map_reduce.client.pipeline.source_metadata import SourceMetadata

FIRST_BATCH_ITEMS = 1 << 6
BATCH_ITEMS_MAX = 1 << 12

BATCH_BYTES_TARGET = 16 << 20


@contextmanager
def open_staging_area(
    folder: str | os.PathLike[str],
    storage_options: Mapping[str, Any] | None,
    options: SaveOptions,
    header: Header,
    job_continues: Callable[[], bool],
) -> Iterator[Staging | None]:
    """Yield the staging area for the tasks' files, or None if the script must write the files
    itself.

    The staging area is removed on exit, unless the job keeps running without this script.
    """
    destination = locate_folder(folder)
    has_secret = is_address(destination) and redact_url(destination) != destination
    # A URL with credentials rules out staging, because the tasks' output parts would contain the
    # location.
    if options.single_file or has_secret:
        yield None
        return
    storage = Storage(options=encode_storage_options(storage_options))
    with open_staging(destination, storage, options.mode) as location:
        staging = Staging(location, storage, to_custom_header(header), host_name())
        continues = False
        try:
            yield staging if location else None
        except (KeyboardInterrupt, SystemExit, NoNodeError, Unreachable):
            continues = job_continues()
            raise
        except JobLostError as error:
            # If the nodes were merely unreachable, a later fetch needs the staged files.
            continues = isinstance(error.__cause__, ClusterError) and job_continues()
            raise
        finally:
            if not continues:
                remove_staging(location, storage)


def save_parts(
    parts: Iterable[OutputPart],
    destination: Destination,
    format: str,
    session: Session,
    header: Header = None,
    storage_options: Mapping[str, Any] | None = None,
    find_schema: Callable[[], Schema] = Schema,
    metadata: SourceMetadata | None = None,
    find_query_schema: Callable[[], Schema] = Schema,
) -> list[Any]:
    """Fetch the files of all non-empty output parts, and return their paths or URLs in order.

    If there are no items, write a single file with the known columns. Raises the same exceptions as
    ``save.save_task_files``.
    """
    parts = _with_spans([*parts])
    filled = [part for part in parts if part.records]
    if not filled:
        return save_items(
            (), destination, format, header, (), find_schema, NO_LIMITS, metadata, find_query_schema
        )
    storage = Storage(options=encode_storage_options(storage_options))
    files = _open_files(parts, destination, format, header)
    files.on_aligned = partial(_finish_columns, files, find_query_schema)
    staging_folders: set[str] = set()
    is_repeatable = any(part.joining for part in parts)
    with fixed_chunks(is_repeatable), files.saving():
        for number, part in enumerate(prefetch_parts(filled, session)):
            files.split = _find_split(part, number) if is_repeatable or part.is_shared else None
            if not (part.is_staged or partitions.has_several_files(part)):
                files.add_fetched(part, session)
                continue
            with closing(open_parts([part], session)) as outputs:
                output, _ = next(outputs)
                if part.is_staged:
                    staged = msgpack_decoder(list[StagedFile]).decode(output.read())
                    _add_staged(files, staged, storage, part.span)
                    staging_folders.update(file.folder for file in staged)
                else:
                    _add_partitions(files, output, part.span)
        published = files.publish()
    for folder in staging_folders:
        remove_staging(folder, storage)
    return published


def _find_split(part: OutputPart, number: int) -> int:
    """Return the number of a part's split. Parts that are all merged count as one split."""
    if part.joining == "all":
        return 0
    return number if part.span is None else part.span.split


def _finish_columns(files: NewFiles, find_query_schema: Callable[[], Schema]) -> None:
    """Add the types of a query's empty columns to aligned files."""
    if look_up_format(files.format).kind == "parquet":
        fetch = (files.outlines or Outlines()).fetch
        complete_parquet_files([*files.paths.values()], fetch, find_query_schema)


def _with_spans(parts: list[OutputPart]) -> list[OutputPart]:
    """Return the parts with spans if they are all merged, even if no task was divided."""
    if not any(part.joining == "all" for part in parts):
        return parts
    return [
        part if part.span else replace(part, span=PartSpan(number, 0, 0))
        for number, part in enumerate(parts)
    ]


def _open_files(
    parts: Sequence[OutputPart], destination: Destination, format: str, header: Header
) -> NewFiles:
    """Return the ``NewFiles`` for saving these parts. Parts have spans if tasks were divided."""
    filled = [part for part in parts if part.records]
    rule = JOB if filled[0].is_as_job else PIPELINE
    if parts[0].span is None:
        return NewFiles(destination, format, header, rule)
    # Imported lazily, because it imports csv.
    from map_reduce.client.results.file_layout import FileLayoutDestination
    from map_reduce.client.results.small_files import MergeRule

    limits = partitions.get_file_size_limits(filled)
    merge_rule = MergeRule.of(parts)
    merging = FileLayoutDestination.for_divided_tasks(destination, format, limits, merge_rule)
    files = NewFiles(merging, format, header, rule)
    files.on_add = merging.record_part
    return files


def save_items(
    items: Iterable[Any],
    destination: Destination,
    format: str,
    header: Header = None,
    partition_by: Sequence[str] = (),
    find_schema: Callable[[], Schema] = Schema,
    limits: FileLimits = NO_LIMITS,
    metadata: SourceMetadata | None = None,
    find_query_schema: Callable[[], Schema] = Schema,
) -> list[Any]:
    """Write items from the script's process in the same way as a task. Raises OutputError."""
    items = iter(items)
    first = [*islice(items, 1)]
    kind = look_up_format(format).kind
    schema = find_schema() if kind == "parquet" or (kind == "csv" and not first) else UNKNOWN
    if kind in ("csv", "parquet") and not first:
        schema = find_query_schema() or schema
    files = NewFiles(destination, format, header, PIPELINE)
    files.on_aligned = partial(_finish_columns, files, find_query_schema)
    if metadata:
        schema = metadata.annotate(schema)
    with warning_scope(), files.saving():
        if first and (partition_by or any(limits)):
            items = chain(first, items)
            limits = limits.reserve_header(header)
            with _write_partitions(items, format, partition_by, schema, limits) as output:
                _add_partitions(files, output)
        else:
            name = files.new_part()
            with files.open_part_writer(name, schema) as writer:
                _write(chain(first, items), item_encoder(format), writer)
        return files.publish()


def _write(items: Iterable[Any], encode: Callable[[Any], Any], writer: ResultWriter) -> None:
    encoded = map(encode, items)
    count = FIRST_BATCH_ITEMS
    while values := list(islice(encoded, count)):
        bytes_before = writer.encoded_bytes
        writer.values += values
        writer.keys += [None] * len(values)
        writer.flush()
        fitting = len(values) * BATCH_BYTES_TARGET // max(1, writer.encoded_bytes - bytes_before)
        count = max(1, min(fitting, BATCH_ITEMS_MAX))


@contextmanager
def _write_partitions(
    items: Iterable[Any], format: str, names: Sequence[str], schema: Schema, limits: FileLimits
) -> Iterator[BinaryIO]:
    """Yield the output that a task would write for these items."""
    with tempfile.TemporaryDirectory(prefix="map-reduce-save-") as folder:
        path = Path(folder, "output")
        writer = partitions.PartitionWriter(
            format, names, path, digests=False, schema=schema, limits=limits
        )
        encode = partitions.partition_encoder(format, names) if names else item_encoder(format)
        with closing(writer):
            _write(items, encode, writer)
            finish_file(writer, path)
        with open(path, "rb") as output:
            yield output


def _add_partitions(files: NewFiles, output: BinaryIO, span: PartSpan | None = None) -> None:
    """Split a task's output into the files that it contains, and add them to ``files``."""
    for file in partitions.list_files(output):
        name = files.new_part(file.folder)
        partitions.copy_file(file, output, files.paths[name])
        files.add(name, replace(file.part, span=span))


def _add_staged(
    files: NewFiles, staged: Iterable[StagedFile], storage: Storage, span: PartSpan | None
) -> None:
    outlines = files.outlines = files.outlines or Outlines()
    for file in staged:
        name = files.new_part(file.partition)
        write_file(files.paths[name], file.outline)
        outlines[files.paths[name]] = StagedFileHandle(file, storage)
        files.add(name, replace(file.part, span=span))
