"""Describes how a job with ``Cache(per_item=True)`` stores and finds the results of slow calls.

See "Results by item" in ``docs/internals/cache.md``. The plan is stored in the job's specification,
so the order of its fields must not change.
"""

import msgspec

from map_reduce.messages.base import Count, ObjectTokens
from map_reduce.messages.cache import CacheKey, derive_key
from map_reduce.messages.call_cache import CachedCallResult
from map_reduce.messages.identifiers import Member

RESULTS_FILE = "items-"
"""Prefix of the files in which an attempt passes :class:`NewResults` to its node."""

RUN_IDS_FILE = "run-ids"
"""The file with the ids that an attempt has reused, if other jobs of the same run can follow."""

CHUNK_BITS = 8
"""The ids of a worker's consecutive results differ only in these low bits, and form a *chunk*."""


class CachedFunction(msgspec.Struct, frozen=True, array_like=True):
    """A function of the user's, whose slow calls are stored by item.

    Attributes:
        step, index: the number of the function's step, and its position among that step's
            functions. Both are 0 for the map function of a job.
        name: the step's label, for messages.
        key: the same key as if the step had call limits.
        has_results: whether the key had any results when the job was submitted.
        obstacle: why no call can be reused, or "". The key is then not used.
        owns_items: whether no other code can see what the function changes inside its item.
        uses_key: whether a job's map function can read its first argument.
    """

    step: int
    index: Count
    name: str
    key: str = ""
    has_results: bool = False
    obstacle: str = ""
    owns_items: bool = False
    uses_key: bool = True


class ItemCachePlan(msgspec.Struct, frozen=True, array_like=True):
    """The functions of a job that are cached by item.

    Attributes:
        run: a random key that identifies the run. A loop or a ``take`` is one run of several jobs.
        is_series: whether the run can have several jobs.
        label: the job's name, which is shown in listings of the cache.
        registry: the node that assigns each chunk of results to the node that grants them.
    """

    run: CacheKey
    is_series: bool
    label: str
    registry: Member
    functions: tuple[CachedFunction, ...]
    tokens: ObjectTokens

    @property
    def notes_key(self) -> str:
        """The key of the notes that say which results the run is already using."""
        return derive_key("results in use", self.run)


class ItemQuery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A worker's request for a stored result that no other item of the run has received.

    Attributes:
        digest: the item's digest, or b"" if the worker only reports on its offers.
        offers_max: the number of results for later items that the node can offer.
        taken, declined: the ids of earlier offers that the worker has used, or does not need.
    """

    key: str
    digest: bytes
    offers_max: Count
    taken: list[int]
    declined: list[int]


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
