"""Sends cache requests to all members of a ring concurrently."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TypeVar

from map_reduce.dht.records.parallel import ParallelRequester
from map_reduce.dht.transport.peers import Peers
from map_reduce.messages import (
    CACHE_GROUPS_MAX,
    CACHE_KEYS_MAX,
    BlockRef,
    CachedBlocks,
    CacheGroups,
    CacheState,
    DeleteCached,
    DeleteCacheGroups,
    Done,
    FindCached,
    FindJournals,
    FindOutdated,
    GetCacheState,
    ListCacheGroups,
    Message,
)
from map_reduce.messages.identifiers import Member

Page = TypeVar("Page", CachedBlocks, CacheGroups)

RESPONSE_S_MAX = 4.0
"""Timeout for cache requests. It is shorter than the time a closing node waits for a thread."""


class CacheRequests:
    """Sends cache requests to the members of a ring. Thread-safe.

    A member that does not respond is skipped for the rest of the call, because other members have
    copies of its blocks.

    Args:
        members: a function that returns the ring's members. All methods propagate its ClusterError.
    """

    def __init__(self, peers: Peers, members: Callable[[], Sequence[Member]]) -> None:
        self._peers = peers
        self._members = members
        self._parallel = ParallelRequester(peers, "map-reduce-cache-ask", threads_max=32)

    def find(self, keys: Sequence[str], *, is_automatic: bool = False) -> Iterator[BlockRef]:
        """Yield the blocks of the entries under the given keys, once per copy."""
        members = list(self._members())
        for start in range(0, len(keys), CACHE_KEYS_MAX):
            batch = tuple(keys[start : start + CACHE_KEYS_MAX])
            request = partial(FindCached, batch, is_automatic=is_automatic)
            replies = self._fetch_pages(members, request, CachedBlocks)
            members = list(replies)
            yield from (ref for pages in replies.values() for page in pages for ref in page.rows)

    def find_journals(self, prefix: str) -> Iterator[BlockRef]:
        """Yield the call journal blocks whose names start with ``prefix``, once per copy."""
        replies = self._fetch_pages(self._members(), partial(FindJournals, prefix), CachedBlocks)
        return (ref for pages in replies.values() for page in pages for ref in page.rows)

    def find_outdated(self) -> set[str]:
        """Return the names of the blocks with entries of earlier epochs."""
        replies = self._fetch_pages(self._members(), FindOutdated, CachedBlocks)
        return {ref.name for pages in replies.values() for page in pages for ref in page.rows}

    def groups(self) -> dict[Member, list[CacheGroups]]:
        """Return the cache groups of each member that responds."""
        return self._fetch_pages(self._members(), ListCacheGroups, CacheGroups)

    def delete(self, ids: Sequence[str]) -> list[Member]:
        """Delete cache groups, and return the members that did not confirm the deletion.

        Those members learn about the deletion when they next compare their blocks with other
        members.
        """
        starts = range(0, len(ids), CACHE_GROUPS_MAX)
        return self._broadcast(
            DeleteCacheGroups(tuple(ids[start : start + CACHE_GROUPS_MAX])) for start in starts
        )

    def delete_entries(self, blocks: Sequence[str], result_evictions: int = 0) -> list[Member]:
        """Delete the blocks of single entries, and return the members that did not confirm that."""
        return self._broadcast(
            DeleteCached(tuple(blocks[start : start + CACHE_KEYS_MAX]), result_evictions)
            for start in range(0, len(blocks), CACHE_KEYS_MAX)
        )

    def states(self, probe: str = "") -> dict[Member, CacheState]:
        """Return the cache state of each member that responds."""
        replies = self.request_all(dict.fromkeys(self._members(), GetCacheState(probe)))
        return {member: one for member, one in replies.items() if isinstance(one, CacheState)}

    def sort_by_cost(self, members: Sequence[Member]) -> list[Member]:
        """Return members in query order: this node first, and unresponsive members last."""
        peers = self._peers
        return sorted(members, key=lambda peer: (peer != peers.me, peers.is_silent(peer.address)))

    def _broadcast(self, requests: Iterable[Message]) -> list[Member]:
        """Send each request to all members, and return the members that failed to confirm one."""
        members = responsive = list(self._members())
        for request in requests:
            replies = self.request_all(dict.fromkeys(responsive, request))
            responsive = [member for member, reply in replies.items() if isinstance(reply, Done)]
        return sorted({*members} - {*responsive})

    def close(self) -> None:
        self._parallel.close()

    def _fetch_pages(
        self, members: Sequence[Member], request: Callable[[int], Message], kind: type[Page]
    ) -> dict[Member, list[Page]]:
        pages: dict[Member, list[Page]] = {}
        skips = dict.fromkeys(members, 0)
        while skips:
            replies = self.request_all({member: request(skip) for member, skip in skips.items()})
            previous_skips = skips
            skips = {}
            for member, reply in replies.items():
                if isinstance(reply, kind):
                    pages.setdefault(member, []).append(reply)
                    if reply.more and reply.rows:
                        skips[member] = previous_skips[member] + len(reply.rows)
        return pages

    def request_all(self, requests: Mapping[Member, Message]) -> dict[Member, Message]:
        """Send each member its request, and return the replies.

        This does not wait for members that are known to be unresponsive, unless all of them are.
        """
        awaited = {member for member in requests if not self._peers.is_silent(member.address)}
        awaited = awaited or {*requests}
        return self._parallel.ask(
            requests, RESPONSE_S_MAX, lambda replies: replies.keys() >= awaited, for_all=True
        )
