"""Passes batches to user functions as data frames, and handles the frames that they return.

Between steps, the rows of a frame stay in Arrow format (:class:`ArrowRows`) as long as the next
consumer supports it: a step on frames, a Parquet file, a count or a table. For any other consumer
they are converted to dicts, with the same values that ``read`` produces for that frame.

    Parquet ─ record batches ─▶ step ─ ArrowRows ─▶ step ─ ArrowRows ─▶ Parquet
    other items ──────────────▶      ─ dicts ─▶ other steps

This module is imported only if a pipeline uses frames.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any

import pyarrow as pa

from map_reduce.execution.batches import Batch
from map_reduce.execution.current_step import ROWS_READ
from map_reduce.execution.operations import fusion
from map_reduce.execution.operations.fusion import ItemChain, ItemFunction
from map_reduce.execution.operations.record_steps import StepCount
from map_reduce.execution.operations.returned_frames import as_frame_or_items
from map_reduce.plan.labels import StepLabel
from map_reduce.readers.tables.arrow_values import simplify
from map_reduce.util.schema import UNKNOWN, Schema
from map_reduce.writers.arrow_rows import ArrowRows
from map_reduce.writers.arrow_table import TableTypes
from map_reduce.writers.items import items_to_table
from map_reduce.writers.pandas_frames import to_pandas
from map_reduce.writers.portable_zones import warn_if_shown_in_utc, with_portable_zones


def _to_polars(table: Any) -> Any:
    import polars

    # With this setting, Polars accepts any offset.
    if os.environ.get("POLARS_IGNORE_TIMEZONE_PARSE_ERROR") == "1":
        return polars.from_arrow(table)
    warn_if_shown_in_utc(table.schema)
    return polars.from_arrow(with_portable_zones(table))


_FRAME_MAKERS: dict[str, Callable[[Any], Any]] = {
    "arrow": lambda table: table,
    "pandas": lambda table: to_pandas(table, keeps_ints=True),
    "polars": _to_polars,
}


def call_with_frame(
    function: ItemFunction, format: str, batch: list[Any], schema: Schema = UNKNOWN
) -> Any:
    """Convert a batch to a data frame of the given format, and call the function with it."""
    result = function(_make_frame(format, batch, schema))
    return _await_result(result) if inspect.isawaitable(result) else as_frame_or_items(result)


def _make_frame(format: str, batch: list[Any], schema: Schema) -> Any:
    if format == "pandas":
        # Imported lazily, because it requires pandas.
        from map_reduce.writers.small_frames import build_small_frame

        if (frame := build_small_frame(batch, schema)) is not None:
            return frame
    return _FRAME_MAKERS[format](items_to_table(batch, None, TableTypes("frame", schema)))


async def _await_result(result: Awaitable[Any]) -> Any:
    return as_frame_or_items(await result)


class FrameRecord(list[ArrowRows]):
    """The rows of one frame, which can span several record batches and several files."""


def rebatch_into_frames(size: int, batches: Iterator[Batch]) -> Iterator[Batch]:
    """Regroup Arrow record batches into frames of ``size`` rows. The last frame can be shorter.

    A frame's key is the number of its last row, because error messages refer to "the batch that
    ends with" a record.
    """
    frame = FrameRecord()
    rows_before = 0
    for batch in batches:
        [first_row], [record_batch] = batch.keys, batch.values
        rows = _to_rows(record_batch)
        ends = range(size - rows_before % size, len(rows) + 1, size)
        frames = []
        start = 0
        for end in ends:
            frames.append(FrameRecord([*frame, rows[start:end]]))
            frame.clear()
            start = end
        if start < len(rows):
            frame.append(rows[start:])
        if frames:
            positions = range(rows_before // size, rows_before // size + len(frames))
            last_rows = [first_row + end - 1 for end in ends]
            yield batch._replace(positions=positions, keys=last_rows, values=frames)
        rows_before += len(rows)
    if frame:
        last_row = first_row + len(rows) - 1
        yield batch._replace(positions=[rows_before // size], keys=[last_row], values=[frame])


def _to_rows(record_batch: Any) -> ArrowRows:
    return ArrowRows(simplify(pa.Table.from_batches([record_batch])))


def prepend_frame_step(
    function: ItemFunction, size: int, label: StepLabel, rest: ItemChain, *, reads_batches: bool
) -> ItemChain:
    """Return a chain that calls the function for every ``size`` rows, and passes on its results.

    Args:
        function: receives a list that can contain both single items and :class:`ArrowRows`.
        reads_batches: whether each incoming item is a record batch or frame that holds many rows.
    """
    held: list[Any] = []
    missing = size
    rows_read = StepCount(ROWS_READ)

    def fill(items: Iterable[Any]) -> Iterator[list[Any]]:
        nonlocal held, missing
        # The batcher may have removed an incomplete batch since the last call.
        missing = missing if held else size
        for item in items:
            if type(item) is FrameRecord:
                rows_read.items_out += sum(map(len, item))
                yield item
                continue
            if reads_batches and type(item) is not ArrowRows:
                item = _to_rows(item)
                rows_read.items_out += len(item)
            rows = item if type(item) is ArrowRows else [item]
            start = 0
            while start < len(rows):
                part = rows[start : start + missing]
                held += part if isinstance(part, list) else [part]
                start += len(part)
                missing -= len(part)
                if not missing:
                    batch = held
                    held = []
                    missing = size
                    yield batch

    batched = fusion.prepend_batch_step(function, size, fill, lambda: held, label, rest)
    counts = (rows_read, *batched.counts) if reads_batches else batched.counts
    assert batched.batcher is not None
    batcher = batched.batcher._replace(count_rows=_count_rows)
    return batched._replace(frame=batched.one, counts=counts, batcher=batcher)


def _count_rows(item: Any) -> int:
    return len(item) if type(item) is ArrowRows else 1
