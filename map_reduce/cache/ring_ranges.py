"""Reads byte ranges of cache blocks from a ring in bulk, with one request per node at a time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from map_reduce.cache.ring_requests import CacheRequests
from map_reduce.dht.blocks.service import Locate
from map_reduce.messages import CACHE_ROWS_MAX, REQUEST_DATA_BYTES_MAX, CachedRanges, ReadCached
from map_reduce.messages.identifiers import Member, identifier_of

NAMES_MAX = 512
"""Maximum number of blocks per request."""

BlockRanges = Mapping[str, Sequence[tuple[int, int]]]


def read_block_ranges(
    requests: CacheRequests, locate: Locate, ranges: BlockRanges
) -> dict[str, list[bytes]]:
    """Read the given ranges of each block, omitting blocks that no node can provide.

    Raises:
        ClusterError: the blocks cannot be located.
    """
    results: dict[str, list[bytes]] = {}
    holders = {name: requests.sort_by_cost(locate(identifier_of(name))) for name in ranges}
    while holders:
        assigned: defaultdict[Member, dict[str, Sequence[tuple[int, int]]]] = defaultdict(dict)
        for name, members in holders.items():
            if members:
                assigned[members.pop(0)][name] = ranges[name]
        results.update(_read_from(requests, assigned))
        holders = {name: rest for name, rest in holders.items() if rest and name not in results}
    return results


def _read_from(
    requests: CacheRequests, assigned: Mapping[Member, BlockRanges]
) -> dict[str, list[bytes]]:
    chunks: dict[str, list[bytes | None]] = {name: [] for own in assigned.values() for name in own}
    waiting = {member: _build_requests(own) for member, own in assigned.items()}
    while messages := {peer: sent for peer, own in waiting.items() if (sent := next(own, None))}:
        replies = requests.request_all(messages)
        for member, message in messages.items():
            reply = replies.get(member)
            if isinstance(reply, CachedRanges) and len(reply.parts) == len(message.rows):
                for (name_index, _, _), part in zip(message.rows, reply.parts, strict=True):
                    chunks[message.names[name_index]].append(part)
            else:
                del waiting[member]
                for name in assigned[member]:
                    chunks[name].append(None)
    return {
        name: _join_chunks(ranges, [chunk or b"" for chunk in chunks[name]])
        for own in assigned.values()
        for name, ranges in own.items()
        if None not in chunks[name]
    }


def _build_requests(ranges: BlockRanges) -> Iterator[ReadCached]:
    """Yield read requests within the message limits, splitting long ranges into chunks."""
    indexes: dict[str, int] = {}
    rows: list[tuple[int, int, int]] = []
    size_bytes = 0
    for name, own in ranges.items():
        for offset, length_bytes in own:
            for start in _chunk_starts(length_bytes):
                chunk_bytes = min(REQUEST_DATA_BYTES_MAX, length_bytes - start)
                is_full = len(rows) >= CACHE_ROWS_MAX or len(indexes) >= NAMES_MAX
                if is_full or size_bytes + chunk_bytes > REQUEST_DATA_BYTES_MAX:
                    yield ReadCached(tuple(indexes), tuple(rows))
                    indexes = {}
                    rows = []
                    size_bytes = 0
                rows.append((indexes.setdefault(name, len(indexes)), offset + start, chunk_bytes))
                size_bytes += chunk_bytes
    if rows:
        yield ReadCached(tuple(indexes), tuple(rows))


def _chunk_starts(length_bytes: int) -> range:
    return range(0, max(1, length_bytes), REQUEST_DATA_BYTES_MAX)


def _join_chunks(ranges: Sequence[tuple[int, int]], chunks: list[bytes]) -> list[bytes]:
    if len(chunks) == len(ranges):
        return chunks
    following = iter(chunks)
    return [b"".join(next(following) for _ in _chunk_starts(length)) for _, length in ranges]
