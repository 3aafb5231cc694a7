"""Asks all members of a ring about their parts of the cache, at the same time."""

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
    GetCacheState,
    ListCacheGroups,
    Message,
)
from map_reduce.messages.identifiers import Member

Page = TypeVar("Page", CachedBlocks, CacheGroups)

ANSWER_S_MAX = 4.0
"""Shorter than a closing node waits for a thread."""


class CacheRequests:
    """Sends the requests about the cache. A member that does not answer is not asked again in the
    same call: others have copies of its blocks. Safe to use from many threads.

    Args:
        members: returns the members of the ring. All methods raise its ClusterError.
    """

    def __init__(self, peers: Peers, members: Callable[[], Sequence[Member]]) -> None:
        self._peers = peers
        self._members = members
        self._parallel = ParallelRequester(peers, "map-reduce-cache-ask", threads_max=32)

    def find(self, keys: Sequence[str]) -> Iterator[BlockRef]:
        """Yield the blocks of these keys' entries, once for each copy."""
        members = list(self._members())
        for start in range(0, len(keys), CACHE_KEYS_MAX):
            request = partial(FindCached, tuple(keys[start : start + CACHE_KEYS_MAX]))
            answers = self._pages(members, request, CachedBlocks)
            members = list(answers)
            yield from (ref for pages in answers.values() for page in pages for ref in page.rows)

    def find_journals(self, prefix: str) -> Iterator[BlockRef]:
        """Yield the journals of calls whose names begin like this, once for each copy."""
        answers = self._pages(self._members(), partial(FindJournals, prefix), CachedBlocks)
        return (ref for pages in answers.values() for page in pages for ref in page.rows)

    def groups(self) -> dict[Member, list[CacheGroups]]:
        """Return the groups of each member that answers."""
        return self._pages(self._members(), ListCacheGroups, CacheGroups)

    def delete(self, ids: Sequence[str]) -> list[Member]:
        """Delete groups, and return the members that have not confirmed that. These learn of it
        when they next compare their blocks with others."""
        starts = range(0, len(ids), CACHE_GROUPS_MAX)
        return self._tell_all(
            DeleteCacheGroups(tuple(ids[start : start + CACHE_GROUPS_MAX])) for start in starts
        )

    def delete_entries(self, blocks: Sequence[str], answer_evictions: int = 0) -> None:
        """Delete the blocks of single entries on all members that answer."""
        self._tell_all(
            DeleteCached(tuple(blocks[start : start + CACHE_KEYS_MAX]), answer_evictions)
            for start in range(0, len(blocks), CACHE_KEYS_MAX)
        )

    def states(self) -> dict[Member, CacheState]:
        """Return the state of each member that answers."""
        replies = self.ask(dict.fromkeys(self._members(), GetCacheState()))
        return {member: one for member, one in replies.items() if isinstance(one, CacheState)}

    def sort_by_cost(self, members: Sequence[Member]) -> list[Member]:
        """Return members in the order in which to ask them: this node first, silent ones last."""
        peers = self._peers
        return sorted(members, key=lambda one: (one != peers.me, peers.is_silent(one.address)))

    def _tell_all(self, requests: Iterable[Message]) -> list[Member]:
        """Send each request to all members, and return those that have not confirmed them all."""
        members = answering = list(self._members())
        for request in requests:
            replies = self.ask(dict.fromkeys(answering, request))
            answering = [member for member, reply in replies.items() if isinstance(reply, Done)]
        return sorted({*members} - {*answering})

    def close(self) -> None:
        self._parallel.close()

    def _pages(
        self, members: Sequence[Member], request: Callable[[int], Message], kind: type[Page]
    ) -> dict[Member, list[Page]]:
        pages: dict[Member, list[Page]] = {}
        skips = dict.fromkeys(members, 0)
        while skips:
            replies = self.ask({member: request(skip) for member, skip in skips.items()})
            asked = skips
            skips = {}
            for member, reply in replies.items():
                if isinstance(reply, kind):
                    pages.setdefault(member, []).append(reply)
                    if reply.more and reply.rows:
                        skips[member] = asked[member] + len(reply.rows)
        return pages

    def ask(self, requests: Mapping[Member, Message]) -> dict[Member, Message]:
        """Return the replies, without waiting for members that were silent before."""
        awaited = {member for member in requests if not self._peers.is_silent(member.address)}
        awaited = awaited or {*requests}
        return self._parallel.ask(
            requests, ANSWER_S_MAX, lambda replies: replies.keys() >= awaited, for_all=True
        )
