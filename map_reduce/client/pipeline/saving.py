"""Saves the items of a pipeline: as files that its tasks have written, or from this process."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO

from map_reduce.client.results.fetch import open_parts
from map_reduce.client.results.publishing import Destination
from map_reduce.client.results.save import (
    align_if_needed,
    gets_header,
    part_name,
    save_error,
    save_task_files,
)
from map_reduce.execution.pipeline import partitions
from map_reduce.execution.pipeline.files import open_file_writer
from map_reduce.execution.reduce.output_writer import ResultWriter
from map_reduce.messages import OutputPart
from map_reduce.session.cluster import Session
from map_reduce.writers.columns import JOB, PIPELINE
from map_reduce.writers.formats import Header, item_encoder

ITEMS_AT_A_TIME = 1 << 12


def save_parts(
    parts: Iterable[OutputPart],
    destination: Destination,
    format: str,
    session: Session,
    header: Header = None,
) -> list[Any]:
    """Fetch each part that has items into its own file, and return the paths or addresses in order.

    Without any items there is one empty file. Raises as :func:`save_task_files`.
    """
    parts = [*parts]
    filled = [part for part in parts if part.records]
    if not filled:
        return save_items((), destination, format, header, partitions.partition_names(parts))
    if partitions.partition_names(filled):
        with closing(open_parts(filled, session)) as outputs:
            return _save_partitions((file for file, _ in outputs), destination, format, header)
    rule = JOB if filled[0].is_as_job else PIPELINE
    return save_task_files(filled, destination, format, session, header, rule)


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
            with closing(_write_partitions(chain(first, items), format, partition_by)) as outputs:
                return _save_partitions(outputs, destination, format, header)
        header = None  # a later save can append partitions only if this file is empty
    name = part_name(0, format)
    with destination:
        try:
            path = destination.new(name)
            writer = open_file_writer(format, path, digests=False)
            _complete(
                {name: (path, _write(items, item_encoder(format), writer, path))},
                destination,
                format,
                header,
            )
        except OSError as error:
            raise save_error(destination, error) from error
        return destination.publish()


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


def _write_partitions(
    items: Iterable[Any], format: str, names: Sequence[str]
) -> Generator[BinaryIO, None, None]:
    """Yield the output that a task would write for these items."""
    with tempfile.TemporaryDirectory(prefix="map-reduce-save-") as folder:
        path = Path(folder, "output")
        writer = partitions.PartitionWriter(format, names, path, digests=False)
        _write(items, partitions.partition_encoder(format, names), writer, path)
        with open(path, "rb") as output:
            yield output


def _save_partitions(
    outputs: Iterable[BinaryIO], destination: Destination, format: str, header: Header
) -> list[Any]:
    """Cut the outputs of tasks into their files, and publish these."""
    files: dict[str, tuple[Path, OutputPart]] = {}
    with destination:
        try:
            for output in outputs:
                for file in partitions.list_files(output):
                    name = file.folder + part_name(len(files), format)
                    files[name] = destination.new(name), file.part
                    partitions.copy_file(file, output, files[name][0])
            _complete(files, destination, format, header)
        except OSError as error:
            raise save_error(destination, error) from error
        return destination.publish()


def _complete(
    files: dict[str, tuple[Path, OutputPart]], destination: Destination, format: str, header: Header
) -> None:
    written = [(name, path) for name, (path, _) in files.items()]
    parts = [part for _, part in files.values()]
    align_if_needed(written, parts, format, header, PIPELINE)
    has_header = gets_header(parts, format, header, PIPELINE)
    for name in files:
        destination.complete(name, has_header=has_header)
