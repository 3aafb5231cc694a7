"""Carries a worker's requests for cached results to its node, and the replies back.

With each result, the node offers those that were stored after it, so most items need no request.
Other attempts wait for these offers, so the worker accepts only as many as it can use soon.
"""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import nullcontext

import msgspec

from map_reduce.execution.calls.lookup_channel import PART_BYTES_MAX
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.call_cache import CachedCallResult
from map_reduce.messages.item_cache import CHUNK_BITS, ItemQuery, ItemReply

OFFERS_MAX = 1 << CHUNK_BITS

OFFER_S = 0.05
"""The time within which a worker expects to use its offers."""

WAIT_S_MAX = 2.0
POLL_S = 0.005
"""How long to wait for a result that is offered to another attempt, and how often to ask for it."""


def encode_reply(reply: ItemReply) -> list[bytes]:
    """Return a reply in chunks. Only the last chunk is shorter than the maximum."""
    data = msgspec.msgpack.encode(reply)
    return [data[at : at + PART_BYTES_MAX] for at in range(0, len(data) + 1, PART_BYTES_MAX)]


class _Offers:
    """The offers from one reply."""

    def __init__(self, offers: list[tuple[bytes, CachedCallResult]]) -> None:
        self.taken: list[int] = []
        self._received_s = time.monotonic()
        self._by_digest: defaultdict[bytes, list[CachedCallResult]] = defaultdict(list)
        for digest, result in reversed(offers):
            self._by_digest[digest].append(result)

    def take(self, digest: bytes) -> CachedCallResult | None:
        if not (results := self._by_digest.get(digest)):
            return None
        self.taken.append(results[-1].id)
        return results.pop()

    def list_remaining(self) -> list[int]:
        return [result.id for results in self._by_digest.values() for result in results]

    def choose_next_count(self) -> int:
        """Return how many offers to accept next, given how quickly these have been used."""
        used = 1 + len(self.taken)
        in_time = used * OFFER_S / max(time.monotonic() - self._received_s, 1e-9)
        return min(2 * used, int(in_time), OFFERS_MAX)


class ItemChannel:
    """The worker's end of an attempt's channel."""

    def __init__(self, tracker: ProgressTracker) -> None:
        self._tracker = tracker
        self._offers: dict[str, _Offers] = {}
        self._can_wait = True

    def find(self, key: str, digest: bytes) -> CachedCallResult | None:
        """Claim a stored result for an item."""
        offers = self._offers.get(key)
        if offers is not None and (result := offers.take(digest)) is not None:
            return result
        count = 0 if offers is None else offers.choose_next_count()
        # A task's first lookups wait for the node. If they counted as slow records, the task would
        # be divided into tiny ones, which consist of nothing but such lookups.
        window = self._tracker.window
        with window.paused() if window.is_mapping else nullcontext():
            return self._claim(key, digest, count)

    def settle(self) -> None:
        """Report the offers that have been taken, and decline all others."""
        if self._offers:
            self._request("", b"", 0, [*self._offers])

    def _claim(self, key: str, digest: bytes, count: int) -> CachedCallResult | None:
        reply = self._request(key, digest, count, [key])
        if reply.result is None:
            # A wait or a slow call follows, during which no offer can stay reserved.
            self.settle()
        if reply.is_reserved and self._can_wait:
            reply = self._await_release(key, digest)
        if reply.result is not None:
            self._offers[key] = _Offers(reply.offers)
        return reply.result

    def _await_release(self, key: str, digest: bytes) -> ItemReply:
        deadline_s = time.monotonic() + WAIT_S_MAX
        while time.monotonic() < deadline_s:
            # The holder can be on another node, which sends no notification.
            time.sleep(POLL_S)
            if not (reply := self._request(key, digest, 0, [])).is_reserved:
                return reply
        # The holder has probably died, so its other offers will not be declined either.
        self._can_wait = False
        return ItemReply()

    def _request(self, key: str, digest: bytes, count: int, settled: list[str]) -> ItemReply:
        offers = [self._offers.pop(one) for one in settled if one in self._offers]
        taken = [result_id for one in offers for result_id in one.taken]
        declined = [result_id for one in offers for result_id in one.list_remaining()]
        query = ItemQuery(key, digest, count, taken, declined)
        tracker = self._tracker
        tracker.request_cached_results(msgspec.msgpack.encode(query))
        parts = [tracker.reply_parts.get()]
        while len(parts[-1]) == PART_BYTES_MAX:
            parts.append(tracker.reply_parts.get())
        return msgpack_decoder(ItemReply).decode(b"".join(parts))
