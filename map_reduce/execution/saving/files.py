"""Encodes a task's items for the writers in ``execution/outputs/file_writers.py``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, repeat
from typing import Any

from map_reduce.plan import plan
from map_reduce.writers.formats import item_encoder, look_up_format, result_encoder


def make_encoder(output: plan.WriteFiles) -> Callable[[Any], Any]:
    """Return a function that encodes an item in the output's file format.

    For ``WriteResults``, the function returns the item's key together with the encoded item.
    """
    if not isinstance(output, plan.WriteResults):
        return item_encoder(output.format)
    encode = result_encoder(output.format)
    return lambda pair: (pair[0], encode(*pair))


def accepts_frames(output: plan.WriteFiles) -> bool:
    """Whether the output's writer accepts whole frames as ``ArrowRows``."""
    is_parquet = look_up_format(output.format).kind == "parquet"
    return is_parquet and not isinstance(output, plan.WriteResults)


def frame_to_pairs(rows: Any) -> Iterator[tuple[None, Any]]:
    """Return one pair per row of an ``ArrowRows``. The first pair holds all the rows.

    The other pairs are empty placeholders. They are needed because a task counts its items, and
    limits its memory, by the number of pairs.
    """
    return chain([(None, rows)], repeat((None, None), len(rows) - 1))
