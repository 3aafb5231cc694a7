"""Carries a worker's request for one item's cached result to its node, and the reply back."""

from __future__ import annotations

import msgspec

from map_reduce.execution.calls.lookup_channel import PART_BYTES_MAX
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.call_cache import CachedCallResult
from map_reduce.messages.item_cache import ItemQuery


def encode_reply(result: CachedCallResult | None) -> list[bytes]:
    """Return a reply in chunks. Only the last chunk is shorter than the maximum."""
    data = b"" if result is None else msgspec.msgpack.encode(result)
    return [data[at : at + PART_BYTES_MAX] for at in range(0, len(data) + 1, PART_BYTES_MAX)]


def request_result(tracker: ProgressTracker, query: ItemQuery) -> CachedCallResult | None:
    """Claim a stored result for an item, and wait for the node's reply."""
    tracker.request_cached_results(msgspec.msgpack.encode(query))
    parts = [tracker.reply_parts.get()]
    while len(parts[-1]) == PART_BYTES_MAX:
        parts.append(tracker.reply_parts.get())
    return msgpack_decoder(CachedCallResult).decode(b"".join(parts)) if parts[0] else None
