"""Messages about the blocks that hold the cache of a ring (``docs/internals/cache.md``).

A long answer comes in pages: if it has ``more``, ask again, and ``skip`` the rows that have come.
"""

from typing import Annotated

import msgspec

from map_reduce.messages.base import ClientRequest, Count, NodeRequest, Response
from map_reduce.messages.blocks import PIECE_BYTES_MAX
from map_reduce.messages.splits import BlockRef

CACHE_KEYS_MAX = 4096
"""The most keys in one request."""

CACHE_GROUPS_MAX = 64
"""The most groups that one request deletes: a node writes each deletion to its disk."""

CACHE_ROWS_MAX = 8192
"""The most rows in one page, which must fit into a message of the transport."""


class FindCached(ClientRequest, frozen=True):
    """Ask which entries of these keys a node holds, and note that they are used. -> CachedBlocks"""

    keys: Annotated[tuple[str, ...], msgspec.Meta(max_length=CACHE_KEYS_MAX)]
    skip: Count = 0


class FindJournals(NodeRequest, frozen=True):
    """Ask which journals of calls with this prefix a node holds. -> CachedBlocks"""

    prefix: str
    skip: Count = 0


class CachedBlocks(Response, frozen=True):
    rows: tuple[BlockRef, ...]
    more: bool


class ListCacheGroups(ClientRequest, frozen=True):
    """Ask what a node holds of each group of entries. -> CacheGroups"""

    skip: Count = 0


class CacheGroup(msgspec.Struct, frozen=True, array_like=True):
    """One node's part of a group. ``label`` is "" if other nodes hold that. ``used_at_s`` is in
    seconds since 1970. ``answer_files`` counts the entries with answers of calls."""

    id: str
    label: str
    entries: Count
    size_bytes: Count
    used_at_s: float
    answer_files: Count = 0


class CacheGroups(Response, frozen=True):
    rows: tuple[CacheGroup, ...]
    more: bool
    limit_mb: Count


class DeleteCacheGroups(ClientRequest, frozen=True):
    """Delete the blocks of these groups for good. -> Done"""

    ids: Annotated[tuple[str, ...], msgspec.Meta(max_length=CACHE_GROUPS_MAX)]


class DeleteCached(ClientRequest, frozen=True):
    """Delete single entries. Nodes do not remember this, so one that has missed it can bring them
    back. If answers are evicted, ``answer_evictions`` is their new count. -> Done"""

    names: Annotated[tuple[str, ...], msgspec.Meta(max_length=CACHE_KEYS_MAX)]
    answer_evictions: Count = 0


class ReadCached(ClientRequest, frozen=True):
    """Read ranges of the cache's blocks, without checking them. -> CachedRanges

    Each of ``rows`` has the place of a block in ``names``, an offset and a length.
    """

    names: tuple[str, ...]
    rows: Annotated[tuple[tuple[Count, Count, Count], ...], msgspec.Meta(max_length=CACHE_ROWS_MAX)]

    def __post_init__(self) -> None:
        if sum(length_bytes for _, _, length_bytes in self.rows) > PIECE_BYTES_MAX:
            raise ValueError(f"more than {PIECE_BYTES_MAX} bytes in one request")
        if any(place >= len(self.names) for place, _, _ in self.rows):
            raise ValueError("a range refers to a block that the request does not name")


class CachedRanges(Response, frozen=True):
    """The bytes of each range, or None if the node does not hold its block."""

    parts: tuple[bytes | None, ...]


class GetCacheState(ClientRequest, frozen=True):
    """Ask for a node's limit, its disk, and the evictions of answers it knows of. -> CacheState"""


class CacheState(Response, frozen=True):
    limit_mb: Count
    answer_evictions: Count
    is_disk_short: bool = False
