"""Presents the stored items of a task that idle slots have shared as one split, as if undivided.

Later jobs then have the same tasks, batches and cache keys, however the task was divided.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from pathlib import Path

from msgspec.structs import replace

from map_reduce.client.inputs.kinds import RingInput
from map_reduce.messages import BlockRef, OutputPart, PartItems, Split, parts_to_splits
from map_reduce.system.files import delete_file

INLINE_BYTES_MAX = 64 << 10
"""Maximum size of a joined split's inline data, which every order for the split contains."""


def join_shared_parts(parts: Iterable[OutputPart]) -> tuple[PartItems, ...]:
    """Convert a pipeline's output parts to splits, with one split for each shared task.

    Workers share only tasks whose items would be a separate split (``execution/outputs/sharing.py``).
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


def store_joined_splits(
    source: RingInput, put: Callable[[bytes], BlockRef]
) -> Iterator[Split]:
    """Yield a source's splits, and copy those with much inline data to blocks.

    Raises ClusterError.
    """
    for split in source.splits:
        if isinstance(split, PartItems) and _count_inline_bytes(split) > INLINE_BYTES_MAX:
            data = b"".join(read_pieces(split, source))
            yield replace(split, ref=put(data), pieces=())
        else:
            yield split


def _count_inline_bytes(split: PartItems) -> int:
    return sum(len(piece) for piece in split.pieces if isinstance(piece, bytes))


def read_pieces(split: PartItems, source: RingInput) -> Iterator[bytes]:
    """Yield the data of a joined split's pieces. Raises ClusterError."""
    assert source.fetch_block is not None
    with tempfile.TemporaryDirectory(prefix="map-reduce-") as folder:
        for piece in split.pieces:
            if isinstance(piece, bytes):
                yield piece
            else:
                path = source.fetch_block(piece, Path(folder, "block"))
                yield path.read_bytes()
                delete_file(path)
