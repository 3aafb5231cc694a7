"""Reads Parquet for the loops, as quickly as pyarrow allows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import date
from decimal import Decimal
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import parquet, types


def read_rows(
    folder: Path, name: str, columns: str, row_groups: list[int] | None = None
) -> Iterator[tuple[Any, ...]]:
    """Yield these columns of a table as tuples."""
    names = columns.split()
    batches = parquet.ParquetFile(folder / f"{name}.parquet").iter_batches(
        row_groups=row_groups, columns=names, use_threads=False
    )
    return chain.from_iterable(
        zip(*(_to_values(batch.column(name)) for name in names), strict=True) for batch in batches
    )


def _to_values(column: Any) -> Iterable[Any]:
    """Make each different date or decimal once, and from its text: ``to_pylist`` is slow at it."""
    is_date = types.is_date(column.type)
    if not (is_date or types.is_decimal(column.type)):
        values: list[Any] = column.to_pylist()
        return values
    encoded = column.dictionary_encode()
    texts = encoded.dictionary.cast(pa.string()).to_pylist()
    different = [*map(date.fromisoformat if is_date else Decimal, texts)]
    return map(different.__getitem__, encoded.indices.to_pylist())
