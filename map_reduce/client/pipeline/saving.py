"""Saves the items of a pipeline: as files that its tasks have written, or from this process."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from itertools import islice
from typing import Any

from map_reduce.client.results.publishing import Destination
from map_reduce.client.results.save import align_if_needed, part_name, save_error, save_task_files
from map_reduce.execution.pipeline.files import open_file_writer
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
    filled = [part for part in parts if part.records]
    if not filled:
        return save_items((), destination, format, header)
    rule = JOB if filled[0].is_as_job else PIPELINE
    return save_task_files(filled, destination, format, session, header, rule)


def save_items(
    items: Iterable[Any], destination: Destination, format: str, header: Header = None
) -> list[Any]:
    """Write items that this process has into one file, as a task would. Raises OutputError."""
    encode, name = item_encoder(format), part_name(0, format)
    with destination:
        path = destination.new(name)
        try:
            with closing(open_file_writer(format, path, digests=False)) as writer:
                encoded = map(encode, items)
                while values := list(islice(encoded, ITEMS_AT_A_TIME)):
                    writer.values += values
                    writer.keys += [None] * len(values)
                    writer.flush()
                part = writer.finish()
            if part.ref is None:
                path.write_bytes(part.inline)
            align_if_needed([(name, path)], [part], format, header, PIPELINE)
            destination.complete(name)
        except OSError as error:
            raise save_error(destination, error) from error
        return destination.publish()
