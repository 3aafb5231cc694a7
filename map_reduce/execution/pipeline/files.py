"""Turns the items of a task into the values that ``execution/reduce/file_writers.py`` writes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, repeat
from typing import Any

from map_reduce.execution.pipeline import plan
from map_reduce.writers.formats import item_encoder, look_up_format, result_encoder


def make_encoder(output: plan.WriteFiles) -> Callable[[Any], Any]:
    """Return the function that encodes an item; for results, it keeps the key beside the text."""
    if not isinstance(output, plan.WriteResults):
        return item_encoder(output.format)
    encode = result_encoder(output.format)
    return lambda pair: (pair[0], encode(*pair))


def takes_frames(output: plan.WriteFiles) -> bool:
    """Whether the writer of this output takes the rows of a frame in Arrow's form."""
    is_parquet = look_up_format(output.format).kind == "parquet"
    return is_parquet and not isinstance(output, plan.WriteResults)


def pairs_of_frame(rows: Any) -> Iterator[tuple[None, Any]]:
    """Return the pairs for some ``ArrowRows``. The first has all rows, and the others are empty:
    the task counts its items, and bounds its memory, by the number of pairs."""
    return chain([(None, rows)], repeat((None, None), len(rows) - 1))
