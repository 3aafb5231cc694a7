"""Reads byte ranges of cache blocks from a ring in bulk, with one request per node at a time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from map_reduce.cache.ring_requests import CacheRequests
from map_reduce.dht.blocks.service import Locate
from map_reduce.messages import CACHE_ROWS_MAX, PIECE_BYTES_MAX, CachedRanges, ReadCached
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
        asked: defaultdict[Member, dict[str, Sequence[tuple[int, int]]]] = defaultdict(dict)
        for name, members in holders.items():
            if members:
                asked[members.pop(0)][name] = ranges[name]
        results.update(_read_from(requests, asked))
        holders = {name: rest for name, rest in holders.items() if rest and name not in results}
    return results


def _read_from(
    requests: CacheRequests, asked: Mapping[Member, BlockRanges]
) -> dict[str, list[bytes]]:
    pieces: dict[str, list[bytes | None]] = {name: [] for own in asked.values() for name in own}
    waiting = {member: _make_requests(own) for member, own in asked.items()}
    while messages := {one: sent for one, own in waiting.items() if (sent := next(own, None))}:
        replies = requests.ask(messages)
        for member, message in messages.items():
            reply = replies.get(member)
            if isinstance(reply, CachedRanges) and len(reply.parts) == len(message.rows):
                for (place, _, _), part in zip(message.rows, reply.parts, strict=True):
                    pieces[message.names[place]].append(part)
            else:
                del waiting[member]
                for name in asked[member]:
                    pieces[name].append(None)
    return {
        name: _join_pieces(ranges, [piece or b"" for piece in pieces[name]])
        for own in asked.values()
        for name, ranges in own.items()
        if None not in pieces[name]
    }


def _make_requests(ranges: BlockRanges) -> Iterator[ReadCached]:
    """Yield read requests that stay within the message limits. Long ranges are split into
    chunks."""
    places: dict[str, int] = {}
    rows: list[tuple[int, int, int]] = []
    size_bytes = 0
    for name, own in ranges.items():
        for offset, length_bytes in own:
            for start in _piece_starts(length_bytes):
                piece_bytes = min(PIECE_BYTES_MAX, length_bytes - start)
                is_full = len(rows) >= CACHE_ROWS_MAX or len(places) >= NAMES_MAX
                if is_full or size_bytes + piece_bytes > PIECE_BYTES_MAX:
                    yield ReadCached(tuple(places), tuple(rows))
                    places = {}
                    rows = []
                    size_bytes = 0
                rows.append((places.setdefault(name, len(places)), offset + start, piece_bytes))
                size_bytes += piece_bytes
    if rows:
        yield ReadCached(tuple(places), tuple(rows))


def _piece_starts(length_bytes: int) -> range:
    return range(0, max(1, length_bytes), PIECE_BYTES_MAX)


def _join_pieces(ranges: Sequence[tuple[int, int]], pieces: list[bytes]) -> list[bytes]:
    if len(pieces) == len(ranges):
        return pieces
    following = iter(pieces)
    return [b"".join(next(following) for _ in _piece_starts(length)) for _, length in ranges]
