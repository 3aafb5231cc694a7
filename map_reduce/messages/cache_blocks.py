"""Messages about the blocks that hold the cache of a ring (``docs/internals/cache.md``).

A long answer comes in pages: if it has ``more``, ask again, and ``skip`` the rows that have come.
"""

from typing import Annotated

import msgspec

from map_reduce.messages.base import ClientRequest, Count, NodeRequest, Response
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
    seconds since 1970."""

    id: str
    label: str
    entries: Count
    size_bytes: Count
    used_at_s: float


class CacheGroups(Response, frozen=True):
    rows: tuple[CacheGroup, ...]
    more: bool
    limit_mb: Count


class DeleteCacheGroups(ClientRequest, frozen=True):
    """Delete the blocks of these groups for good. -> Done"""

    ids: Annotated[tuple[str, ...], msgspec.Meta(max_length=CACHE_GROUPS_MAX)]
