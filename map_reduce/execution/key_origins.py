"""Finds the records that gave the keys in an error message.

Keys are compared far from the record that gave them, and tracking that for every key would be slow.
So the search happens only after an error, by reading the input of the task again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from map_reduce.execution.batches import describe_record, read_batches
from map_reduce.execution.error_text import format_value
from map_reduce.execution.functions import LoadedFunctions
from map_reduce.execution.shuffle.sources import ShuffleReader, source_names
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.work import MapWork, ReduceWork, WholeWork, Work
from map_reduce.pickling import dumps


def describe_key_origins(
    work: Work, local: LocalInput, functions: LoadedFunctions, keys: Sequence[Any]
) -> str:
    """Explain which record or map output gave each key, or return "" if that cannot be found.

    This maps the split again, up to these records.
    """
    descriptions: dict[int, str] = {}
    try:
        for key, name in _keys_with_origins(work, local, functions):
            for number, wanted in enumerate(keys):
                if number not in descriptions and _is_same_key(key, wanted):
                    descriptions[number] = f"{format_value(wanted)} is from {name}"
            if len(descriptions) == len(keys):
                break
    except Exception:  # noqa: BLE001  report the original error instead
        return ""
    return " and ".join(descriptions[number] for number in sorted(descriptions))


def _is_same_key(key: Any, wanted: Any) -> bool:
    """Whether this is the same key, or a copy. Compares the pickled keys if ``==`` raises."""
    if type(key) is not type(wanted):
        return False
    try:
        return bool(key == wanted)
    except Exception:  # noqa: BLE001  this is the error to explain
        return dumps(key) == dumps(wanted)


def _keys_with_origins(
    work: Work, local: LocalInput, functions: LoadedFunctions
) -> Iterator[tuple[Any, str]]:
    if isinstance(work, MapWork | WholeWork):
        for batch in read_batches(work.split, local.split):
            for index, value in enumerate(batch.values):
                for key, _ in functions.map(batch.keys[index], value):
                    yield (
                        key,
                        f"{describe_record(work.split, batch, index)} ({format_value(value)})",
                    )
    elif isinstance(work, ReduceWork):
        names = source_names(work)
        partitions = range(work.first_partition, work.last_partition)
        sources = ShuffleReader(local.sources, names, partitions)
        for partition in partitions:
            for _, segment, name in sources.segments(partition):
                for key in segment.keys:
                    yield key, name
