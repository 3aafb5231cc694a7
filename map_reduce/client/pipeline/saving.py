"""Saves the items of a pipeline: as files that its tasks have written, or from this process."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO

from map_reduce.client.inputs.finding.listing import encode_storage_options
from map_reduce.client.results.destinations import locate_folder
from map_reduce.client.results.fetch import open_parts
from map_reduce.client.results.publishing import Destination
from map_reduce.client.results.save import (
    align_if_needed,
    fetch_part,
    gets_header,
    part_name,
    save_error,
    save_task_files,
)
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.client.results.staged_files import (
    Outlines,
    ReachableFile,
    open_staging,
    remove_staging,
)
from map_reduce.errors import NoNodeError, Unreachable
from map_reduce.execution.pipeline import partitions
from map_reduce.execution.pipeline.files import open_file_writer
from map_reduce.execution.pipeline.staging import StagedFile, Staging, to_other_header
from map_reduce.execution.reduce.output_writer import ResultWriter
from map_reduce.messages import OutputPart, Storage
from map_reduce.messages.base import msgpack_decoder
from map_reduce.readers.storage.local import is_address
from map_reduce.session.cluster import Session
from map_reduce.system.names import host_name
from map_reduce.util.redaction import redact_address
from map_reduce.writers.columns import JOB, PIPELINE
from map_reduce.writers.formats import Header, item_encoder

ITEMS_AT_A_TIME = 1 << 12


@contextmanager
def staging_in(
    folder: str | os.PathLike[str],
    storage_options: Mapping[str, Any] | None,
    options: SaveOptions,
    header: Header,
    job_goes_on: Callable[[], bool],
) -> Iterator[Staging | None]:
    """Yield the place for the files of a run's tasks, or None if this process has to write them.

    It is removed at the end. But a job that goes on without this script keeps the place.
    """
    destination = locate_folder(folder)
    has_secret = is_address(destination) and redact_address(destination) != destination
    if options.single_file or has_secret:  # the parts of tasks name the place
        yield None
        return
    storage = Storage(options=encode_storage_options(storage_options))
    with open_staging(destination, storage, options.mode) as made:
        staging = Staging(made, storage, to_other_header(header), host_name())
        goes_on = False
        try:
            yield staging if made else None
        except (KeyboardInterrupt, SystemExit, NoNodeError, Unreachable):
            goes_on = job_goes_on()
            raise
        finally:
            if not goes_on:
                remove_staging(made, storage)


def save_parts(
    parts: Iterable[OutputPart],
    destination: Destination,
    format: str,
    session: Session,
    header: Header = None,
    storage_options: Mapping[str, Any] | None = None,
) -> list[Any]:
    """Fetch each part that has items into its own file, and return the paths or addresses in order.

    Without any items there is one empty file. Raises as :func:`save_task_files`.
    """
    parts = [*parts]
    filled = [part for part in parts if part.records]
    if not filled:
        return save_items((), destination, format, header, partitions.partition_names(parts))
    if not any(part.is_staged for part in filled) and not partitions.partition_names(filled):
        rule = JOB if filled[0].is_as_job else PIPELINE
        return save_task_files(filled, destination, format, session, header, rule)
    storage = Storage(options=encode_storage_options(storage_options))
    with _NewFiles(destination, format).saving() as files:
        for part in filled:
            files.add_part(part, session, storage)
        published = files.publish(header)
    for folder in files.staging_folders:
        remove_staging(folder, storage)
    return published


def save_items(
    items: Iterable[Any],
    destination: Destination,
    format: str,
    header: Header = None,
    partition_by: Sequence[str] = (),
) -> list[Any]:
    """Write items that this process has, as one task would. Raises OutputError."""
    if partition_by:
        items = iter(items)
        if first := [*islice(items, 1)]:
            with (
                _NewFiles(destination, format).saving() as files,
                _write_partitions(chain(first, items), format, partition_by) as output,
            ):
                files.add_partitions(output)
                return files.publish(header)
        header = None  # a later save can append partitions only if this file is empty
    with _NewFiles(destination, format).saving() as files:
        files.add_items(items)
        return files.publish(header)


def _write(
    items: Iterable[Any], encode: Callable[[Any], Any], writer: ResultWriter, path: Path
) -> OutputPart:
    with closing(writer):
        encoded = map(encode, items)
        while values := list(islice(encoded, ITEMS_AT_A_TIME)):
            writer.values += values
            writer.keys += [None] * len(values)
            writer.flush()
        part = writer.finish()
    if part.ref is None:
        path.write_bytes(part.inline)
    return part


@contextmanager
def _write_partitions(
    items: Iterable[Any], format: str, names: Sequence[str]
) -> Iterator[BinaryIO]:
    """Yield the output that a task would write for these items."""
    with tempfile.TemporaryDirectory(prefix="map-reduce-save-") as folder:
        path = Path(folder, "output")
        writer = partitions.PartitionWriter(format, names, path, digests=False)
        _write(items, partitions.partition_encoder(format, names), writer, path)
        with open(path, "rb") as output:
            yield output


class _NewFiles:
    """The files of one save, in order. Its methods are for the block of :meth:`saving`."""

    def __init__(self, destination: Destination, format: str) -> None:
        self.staging_folders: set[str] = set()
        self._destination = destination
        self._format = format
        self._paths: dict[str, Path] = {}
        self._parts: list[OutputPart] = []
        self._outlines = Outlines()

    @contextmanager
    def saving(self) -> Iterator[_NewFiles]:
        with self._destination:
            try:
                yield self
            except OSError as error:
                raise save_error(self._destination, error) from error

    def add_items(self, items: Iterable[Any]) -> None:
        path = self._new("")
        writer = open_file_writer(self._format, path, digests=False)
        self._parts.append(_write(items, item_encoder(self._format), writer, path))

    def add_part(self, part: OutputPart, session: Session, storage: Storage) -> None:
        """Add the files of a task."""
        if not (part.is_staged or partitions.partition_names([part])):
            fetch_part(part, self._new(""), session)
            self._parts.append(part)
            return
        with closing(open_parts([part], session)) as outputs:
            output, _ = next(outputs)
            if part.is_staged:
                self._add_staged(msgpack_decoder(list[StagedFile]).decode(output.read()), storage)
            else:
                self.add_partitions(output)

    def add_partitions(self, output: BinaryIO) -> None:
        """Cut the output of a task into its files."""
        for file in partitions.list_files(output):
            partitions.copy_file(file, output, self._new(file.folder))
            self._parts.append(file.part)

    def publish(self, header: Header) -> list[Any]:
        """Give all files the same columns, and then their names."""
        parts, format, outlines = self._parts, self._format, self._outlines
        align_if_needed(self._paths.items(), parts, format, header, PIPELINE, outlines)
        has_header = gets_header(parts, format, header, PIPELINE)
        for name, path in self._paths.items():
            self._destination.complete(name, has_header=has_header, staged=outlines.get(path))
        return self._destination.publish()

    def _add_staged(self, files: Iterable[StagedFile], storage: Storage) -> None:
        for file in files:
            path = self._new(file.partition)
            path.write_bytes(file.outline)
            self._outlines[path] = ReachableFile(file, storage)
            self._parts.append(file.part)
            self.staging_folders.add(file.folder)

    def _new(self, folder: str) -> Path:
        name = folder + part_name(len(self._paths), self._format)
        self._paths[name] = self._destination.new(name)
        return self._paths[name]
