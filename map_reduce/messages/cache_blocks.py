"""Messages about the blocks that hold a ring's cache (``docs/internals/cache.md``).

Long responses are paginated: if ``more`` is true, repeat the request with ``skip`` set to the
number of rows received so far.
"""

from typing import Annotated

import msgspec

from map_reduce.messages.base import ClientRequest, Count, NodeRequest, Response
from map_reduce.messages.blocks import REQUEST_DATA_BYTES_MAX
from map_reduce.messages.splits import BlockRef

CACHE_KEYS_MAX = 4096
"""Maximum number of cache keys per request."""

CACHE_GROUPS_MAX = 64
"""Maximum number of groups to delete per request, because each deletion is a disk write."""

CACHE_ROWS_MAX = 8192
"""Maximum number of rows per page, so that a page fits into a transport message."""


class FindCached(ClientRequest, frozen=True):
    """List a node's entries under these keys, and mark them as used. Response: CachedBlocks.

    With ``is_automatic``, only the files of automatic results are marked.
    """

    keys: Annotated[tuple[str, ...], msgspec.Meta(max_length=CACHE_KEYS_MAX)]
    skip: Count = 0
    is_automatic: bool = False


class FindJournals(NodeRequest, frozen=True):
    """List a node's call journals whose names start with ``prefix``. Response: CachedBlocks."""

    prefix: str
    skip: Count = 0


class FindOutdated(ClientRequest, frozen=True):
    """List a node's entries of earlier epochs. Response: CachedBlocks."""

    skip: Count = 0


class CachedBlocks(Response, frozen=True):
    rows: tuple[BlockRef, ...]
    more: bool


class ListCacheGroups(ClientRequest, frozen=True):
    """Request a summary of each group of cache entries on a node. Response: CacheGroups."""

    skip: Count = 0


class CacheGroup(msgspec.Struct, frozen=True, array_like=True):
    """A summary of the part of a group of cache entries that one node holds.

    Attributes:
        label: the group's label, or "" if it is stored on other nodes.
        used_at_s: the Unix time of the last use.
        result_files: the number of entries that contain paid call results.
        automatic_files: the number of entries that contain automatic results.
        outdated_entries, outdated_bytes: the number and the size of the entries of earlier epochs.
    """

    id: str
    label: str
    entries: Count
    size_bytes: Count
    used_at_s: float
    result_files: Count = 0
    automatic_files: Count = 0
    outdated_entries: Count = 0
    outdated_bytes: Count = 0


class CacheGroups(Response, frozen=True):
    rows: tuple[CacheGroup, ...]
    more: bool
    limit_mb: Count


class DeleteCacheGroups(ClientRequest, frozen=True):
    """Permanently delete the blocks of these cache groups. Response: Done."""

    ids: Annotated[tuple[str, ...], msgspec.Meta(max_length=CACHE_GROUPS_MAX)]


class DeleteCached(ClientRequest, frozen=True):
    """Delete individual cache entries. Response: Done.

    Nodes do not remember these deletions, so a node that missed one can bring the entries back. If
    call results are being evicted, ``result_evictions`` is the new number of such evictions.
    """

    names: Annotated[tuple[str, ...], msgspec.Meta(max_length=CACHE_KEYS_MAX)]
    result_evictions: Count = 0


class ReadCached(ClientRequest, frozen=True):
    """Read byte ranges of cache blocks, without verifying them. Response: CachedRanges.

    Each row is (index of the block in ``names``, offset, length).
    """

    names: tuple[str, ...]
    rows: Annotated[tuple[tuple[Count, Count, Count], ...], msgspec.Meta(max_length=CACHE_ROWS_MAX)]

    def __post_init__(self) -> None:
        if sum(length_bytes for _, _, length_bytes in self.rows) > REQUEST_DATA_BYTES_MAX:
            raise ValueError(f"more than {REQUEST_DATA_BYTES_MAX} bytes in one request")
        if any(index >= len(self.names) for index, _, _ in self.rows):
            raise ValueError("a range refers to a block that the request does not name")


class CachedRanges(Response, frozen=True):
    """The data of each requested range, or None if the node does not hold the range's block."""

    parts: tuple[bytes | None, ...]


class GetCacheState(ClientRequest, frozen=True):
    """Request a node's cache limit, disk status and count of call-result evictions.

    Response: CacheState.

    Attributes:
        probe: the name of a file that the client has created in the shared cache folder, or "". A
            node that does not see this file has a different folder at that path.
    """

    probe: Annotated[str, msgspec.Meta(pattern=r"^\w*$")] = ""


class CacheState(Response, frozen=True):
    """Response to :class:`GetCacheState`.

    Attributes:
        failure: why the node cannot use the shared folder, or else the error of its last failed
            write.
        failure_age_s: the time since that write, or 0 for a problem with the shared folder.
        has_outdated: whether the node stores any entry of an earlier epoch.
    """

    limit_mb: Count
    result_evictions: Count
    is_disk_short: bool = False
    failure: str = ""
    failure_age_s: float = 0.0
    has_outdated: bool = False
