"""Splits a frame's rows among the ``partition_by`` folders, without leaving Arrow format."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, repeat
from typing import Any

import pyarrow as pa

from map_reduce.execution.operations.fusion import ItemChain, ItemPairs
from map_reduce.readers.frames import DataFrameRows
from map_reduce.writers.arrow_rows import ArrowRows

_DUMMY_CELL = "…"


def pairs_by_partition(names: Sequence[str], end: ItemChain, rows: ArrowRows) -> ItemPairs:
    """Group a frame's rows by partition folder, and return the groups as pairs.

    This works like ``files.frame_to_pairs``, but each value is tagged with its partition.

    Args:
        end: the chain that encodes single items. It receives one dummy row per partition, to
            compute the folder name or raise an error.
    """
    table = rows.table
    keys = [name for name in table.column_names if name in names]
    if not keys or any(pa.types.is_nested(table[name].type) for name in keys):
        return end.many([*DataFrameRows.of(table)])
    others = table.drop_columns(keys)

    def pairs_of_group(key: dict[str, Any], numbers: Any) -> ItemPairs:
        [(_, (partition, _))] = end.one(dict.fromkeys(table.column_names, _DUMMY_CELL) | key)
        group = ArrowRows(others.take(numbers))
        return chain(
            [(None, (partition, group))], repeat((None, (partition, None)), len(group) - 1)
        )

    return chain.from_iterable(pairs_of_group(*group) for group in _group(table.select(keys)))


def _group(keys: Any) -> Iterator[tuple[dict[str, Any], Any]]:
    """Yield each distinct row of a table, with the indexes of all rows that equal it."""
    from pyarrow import compute

    positions = [str(at) for at in range(keys.num_columns)]
    numbers = compute.indices_nonzero(pa.repeat(True, len(keys)))
    numbered = keys.rename_columns(positions).append_column("row", numbers)
    groups = numbered.group_by(positions, use_threads=False).aggregate([("row", "list")])
    values = DataFrameRows.of(groups.select(positions).rename_columns(keys.column_names))
    return zip(values, (cell.values for cell in groups["row_list"]), strict=True)
