"""Reads a job's input records in the current process, with the same code that workers use."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.client.inputs.dataset import StoredInput
from map_reduce.client.inputs.describe import describe_input, list_inputs, pin_inputs
from map_reduce.client.inputs.files.text_splits import TextBlock, plan_file_splits, read_file_blocks
from map_reduce.client.inputs.inference import recognise_inputs
from map_reduce.client.inputs.items.chunking import stable_items
from map_reduce.client.inputs.items.snapshots import restore
from map_reduce.client.inputs.kinds import Converters, FileInput, ItemInput, RingInput, SourceInput
from map_reduce.counters import Origin
from map_reduce.execution.batches import record_location
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.operations.result_reader import iterate_results
from map_reduce.maps import Fields
from map_reduce.messages import BlockRef, BlockText, Split
from map_reduce.messages.splits import SourcePart
from map_reduce.readers.csv.typed_rows import CONVERTERS
from map_reduce.shipping.items import pickle_items, unpickle


class InputRecord(NamedTuple):
    """The key and value for one map call, and the result of ``origin()`` during that call."""

    key: Any
    value: Any
    origin: Origin


def read_records(data: Any, *, keep: bool = False) -> Generator[InputRecord, None, None]:
    """Yield the input's records in sequential order.

    Args:
        keep: whether the caller retains the records. If so, items that their iterator later
            modifies are copied.

    Raises:
        InputError: in the same cases as ``startup`` or its job.
        MapReduceError: the input is a failed job, or its data cannot be fetched.
    """
    with ExitStack() as stack:
        for part in pin_inputs(data):
            stack.callback(part.let_go)
        parts = list_inputs(data)
        sources = [
            one.as_source() if isinstance(one, StoredInput) else describe_input(one)
            for one in parts
        ]
        sources = recognise_inputs(None, sources)[0]
        for part, source in zip(parts, sources, strict=True):
            if isinstance(source, ItemInput):
                yield from _read_items(source, keep)
            elif isinstance(source, FileInput):
                yield from _with_converters(_read_files(source), source.converters)
            elif isinstance(source, SourceInput):
                yield from _read_source(source, keep)
            else:
                yield from _with_converters(_read_ring(source, part.fetch_block), source.converters)


def recognise_map(data: Any, function: Any) -> Any:
    """Return the map function, configured with the decimal separator detected in the input."""
    if not (type(function) is Fields and function.is_number):
        return function
    parts = (part for part in list_inputs(data) if not isinstance(part, StoredInput))
    return recognise_inputs(None, [describe_input(part) for part in parts], function)[1]


def _with_converters(
    records: Iterator[InputRecord], converters: Converters
) -> Iterator[InputRecord]:
    """Yield the records, binding the user's column converters only while each one is read."""
    if not converters:
        yield from records
        return
    while True:
        with CONVERTERS.bind(converters):
            record = next(records, None)
        if record is None:
            return
        yield record


def _read_items(source: ItemInput, keep: bool) -> Iterator[InputRecord]:
    items = restore([*stable_items(source.records)]) if keep else source.records
    for index, item in enumerate(items):
        key, value = item if source.keyed else (index, item)
        yield InputRecord(key, value, Origin("", index))


def _read_source(source: SourceInput, keep: bool) -> Iterator[InputRecord]:
    [read] = source.converters.values()
    for split, part in zip(source.splits, source.parts, strict=True):
        assert isinstance(split, SourcePart)
        records = ItemInput(iterate_results(read(part)), keyed=False, length=None)
        for number, record, _ in _read_items(records, keep):
            yield InputRecord(number, record, Origin(split.name, number))


def _read_files(files: FileInput) -> Iterator[InputRecord]:
    if not files.pipes:
        for split in plan_file_splits(files, slots=1).splits:
            yield from _read_split(split, None)
        return
    with tempfile.TemporaryDirectory(prefix="map-reduce-input-") as folder:
        path = Path(folder, "block")
        for block in read_file_blocks(files, slots=1):
            assert isinstance(block, TextBlock), "unreadable files raise an error"
            ref = BlockRef(path.name, path.write_bytes(block.data), b"")
            text = BlockText(ref, block.path, block.start, block.first_line, block.format)
            yield from _read_split(text, path)


def _read_ring(source: RingInput, fetch: Callable[[BlockRef, Path], Path]) -> Iterator[InputRecord]:
    for split in source.splits:
        ref = getattr(split, "ref", None)
        with tempfile.TemporaryDirectory(prefix="map-reduce-input-") as folder:
            yield from _read_split(split, ref and fetch(ref, Path(folder, "block")))


def _read_split(split: Split, block: Path | None) -> Iterator[InputRecord]:
    for batch in read_batches(split, block):
        for index, (key, value) in enumerate(zip(batch.keys, batch.values, strict=True)):
            yield InputRecord(key, value, record_location(split, batch, index))


SentRecord = tuple[Any, Any, str, int | None]
"""A record as it is sent to nodes: its key, its value, and its origin's file and number."""


def copy_records(records: Sequence[InputRecord]) -> list[SentRecord]:
    """Return pickled copies of the records for the nodes, which local calls cannot modify."""
    items = [(key, value, *origin) for key, value, origin in records]
    copies: list[SentRecord] = unpickle(pickle_items(items))
    return copies
