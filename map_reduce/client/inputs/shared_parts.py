"""Presents the stored items of a task that idle slots have shared as one split, as if undivided.

Later jobs then have the same tasks, batches and cache keys, however the task was divided.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import groupby
from typing import Any

from msgspec.structs import replace

from map_reduce.messages import BlockRef, OutputPart, PartItems, Split, parts_to_splits

INLINE_BYTES_MAX = 64 << 10
"""Maximum size of a merged split's inline data, which every order for the split contains."""


def merge_shared_parts(parts: Iterable[OutputPart]) -> tuple[PartItems, ...]:
    """Convert a pipeline's output parts to splits, with one split for each shared task.

    Workers share a task only if its items would be a separate split (``outputs/sharing.py``).
    """
    parts = [*parts]
    shared = {part.span.split for part in parts if part.is_shared and part.span}

    def find_shared_split(part: OutputPart) -> int | None:
        return part.span.split if part.span and part.span.split in shared else None

    splits: list[PartItems] = []
    index = 0
    for number, neighbours in groupby(parts, find_shared_split):
        group = [*neighbours]
        count = sum(part.records for part in group)
        if number is None:
            splits += parts_to_splits(group, as_items=True, index=index)
        elif count:
            pieces = tuple(part.ref or part.inline for part in group if part.records)
            splits.append(PartItems(b"", None, count, index, pieces=pieces))
        index += count
    return tuple(splits)


def store_inline_pieces(
    split: Split, put: Callable[[bytes], BlockRef], bytes_max: int = INLINE_BYTES_MAX
) -> Split:
    """Move a merged split's inline pieces to blocks, if they exceed ``bytes_max`` together."""
    if not isinstance(split, PartItems):
        return split
    if sum(len(piece) for piece in split.pieces if isinstance(piece, bytes)) <= bytes_max:
        return split
    pieces: list[bytes | BlockRef] = []
    for kind, neighbours in groupby(split.pieces, type):
        run: list[Any] = [*neighbours]
        pieces += [put(b"".join(run))] if kind is bytes else run
    return replace(split, pieces=tuple(pieces))
