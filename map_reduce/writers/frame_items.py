"""Rejects an item that is a whole data frame, which a table would store in one cell."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from map_reduce.errors import OutputError

FRAME_HINT = "To turn each frame into its rows, add the step flat_map(lambda frame: frame)"


@lru_cache(maxsize=256)
def is_frame_class(kind: type) -> bool:
    """Return whether ``flat_map`` turns the instances of a class into rows."""
    return hasattr(kind, "__arrow_c_stream__") and hasattr(kind, "columns")


def reject_frame(item: Any) -> None:
    """Raise OutputError if an item is a data frame, an Arrow table or a record batch."""
    kind: type = type(item)
    if is_frame_class(kind):
        raise OutputError(
            f"an item is a whole {kind.__name__}, so all of its rows would become one value. "
            f"{FRAME_HINT}. To keep each frame as one value, put it in a dict"
        )
