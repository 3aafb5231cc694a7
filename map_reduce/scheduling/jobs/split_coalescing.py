"""Merges adjacent stored parts into larger splits, with the same result on every master."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import cast

from msgspec.structs import replace

from map_reduce.messages import BlockRef, PartItems, Split, Stage, get_split_bytes
from map_reduce.scheduling.jobs.partitioning import split_bytes_for

JOINED_INLINE_BYTES_MAX = 256 << 10
MERGED_PARTS_MAX = 1000
"""Maximum number of parts in a merged split.

Every message that starts an attempt contains the inline parts, and the names of all other parts.
"""


def join_stored_inputs(
    stage: Stage, inputs: Sequence[tuple[Split, ...]], splits: int
) -> list[tuple[Split, ...]]:
    """Merge the parts that a stage reads from earlier stages into about ``splits`` splits."""
    usual_bytes = split_bytes_for(sum(map(get_split_bytes, chain.from_iterable(inputs))), splits)
    # Allow 50 % more than the target size, as for splits of files.
    bytes_max = usual_bytes * 3 // 2
    return [
        tuple(merge_splits(cast("Sequence[PartItems]", own), bytes_max)) if read.stage else own
        for read, own in zip(stage.inputs, inputs, strict=True)
    ]


def merge_kept_parts(splits: Sequence[Split], bytes_max: int) -> tuple[Split, ...]:
    """Merge the small output parts of an earlier job into larger splits.

    Several parts are never merged into a single split, just as a short list gets two splits.
    """
    sizes = [*map(get_split_bytes, splits)]
    about_half = (sum(sizes) + max(sizes, default=0)) // 2
    return tuple(merge_splits(cast("Sequence[PartItems]", splits), min(bytes_max, about_half)))


def merge_splits(splits: Iterable[PartItems], bytes_max: int) -> Iterator[PartItems]:
    """Merge adjacent splits into splits of at most ``bytes_max`` bytes.

    The inline size and the number of parts of each merged split are limited too.
    """
    group: list[PartItems] = []
    size_bytes = inline_bytes = 0
    for split in splits:
        size_bytes += get_split_bytes(split)
        inline_bytes += len(split.inline)
        is_too_large = size_bytes > bytes_max or inline_bytes > JOINED_INLINE_BYTES_MAX
        if group and (is_too_large or len(group) == MERGED_PARTS_MAX):
            yield _merge(group)
            group = []
            size_bytes = get_split_bytes(split)
            inline_bytes = len(split.inline)
        group.append(split)
    if group:
        yield _merge(group)


def _list_pieces(split: PartItems) -> tuple[bytes | BlockRef, ...]:
    return split.pieces or (split.ref or split.inline,)


def _merge(group: Sequence[PartItems]) -> PartItems:
    if len(group) == 1:
        return group[0]
    pieces = tuple(chain.from_iterable(map(_list_pieces, group)))
    records = sum(split.count for split in group)
    return replace(group[0], inline=b"", ref=None, count=records, pieces=pieces)
