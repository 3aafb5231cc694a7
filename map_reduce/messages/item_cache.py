"""The messages between a worker and its node about results that are cached by item.

See "Results by item" in ``docs/internals/cache.md``. The job's plan is in ``cache.py``.
"""

import msgspec

from map_reduce.messages.base import Count, ObjectTokens
from map_reduce.messages.cache import CacheKey
from map_reduce.messages.call_cache import CachedCallResult

RESULTS_FILE = "items-"
"""Prefix of the files in which an attempt passes :class:`NewResults` to its node."""

JOURNAL_FILE = "calls-"
"""Prefix of the journals with a fused step's results. The step's key and a hyphen follow it."""

RUN_IDS_FILE = "run-ids"
"""The file with the ids that an attempt has reused, if other jobs of the same run can follow."""

CHUNK_BITS = 8
"""The ids of a worker's consecutive results differ only in these low bits, and form a *chunk*."""


class ItemQuery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A worker's request for a stored result that no other item of the run has received.

    Attributes:
        digest: the item's digest, or b"" if the worker only reports on its offers.
        offers_max: the number of results for later items that the node can offer.
        taken, declined: the ids of earlier offers that the worker has used, or does not need.
        keys: set instead by a fused step, which claims nothing (``calls/lookup_channel.py``).
    """

    key: str
    digest: bytes
    offers_max: Count
    taken: list[int]
    declined: list[int]
    keys: bytes = b""


class ItemReply(msgspec.Struct, frozen=True, array_like=True):
    """The reply to an :class:`ItemQuery`.

    Attributes:
        offers: the results that were stored after ``result``, with the digests of their items.
            They are reserved for the attempt until it takes or declines them.
        is_reserved: whether there is no result now, but another attempt can still decline one.
    """

    result: CachedCallResult | None = None
    offers: list[tuple[bytes, CachedCallResult]] = []
    is_reserved: bool = False


class NewResults(msgspec.Struct, frozen=True, array_like=True):
    """The results of one function's slow calls, each with the digest of its item."""

    key: CacheKey
    tokens: ObjectTokens
    results: list[tuple[bytes, CachedCallResult]]


class UseRecord(msgspec.Struct, frozen=True, array_like=True):
    """The results by item that a run is already using."""

    ids: list[int]
