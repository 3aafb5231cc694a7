"""Messages to and from a *call stream*: an attempt that makes a loop's calls within call limits.

A call stream occupies its worker for as long as the script sends items, and returns each item's
outcome separately. Tags and stored names use the older words "lane" for a call stream, and "answer"
for a call result.
"""

import msgspec

from map_reduce.messages.base import Count, ObjectTokens
from map_reduce.messages.splits import BlockItems, InlineItems
from map_reduce.messages.tally import Handover, Tally
from map_reduce.messages.work import AttemptId, Counts, Failed, MapOutput


class CallStreamItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An input item for a call stream, encoded as a single-item split.

    Attributes:
        failures: the number of earlier attempts at this item that have failed.
        digest: the digest under which the result is cached, if the loop uses the cache. If it is a
            script digest (``call_cache.py``), the call stream computes its own digest, and stores a
            link under this one.
        recovered: the row of a :class:`RecoveredCallResult`, which is used instead of making the
            call.
        is_moved: whether the item comes from a node on which its calls could not connect.
        handover: set if the item has had calls in a worker that was then replaced.
        causes: the error classes of the earlier attempts.
    """

    split: InlineItems | BlockItems
    failures: Count = 0
    digest: bytes = b""
    recovered: bytes = b""
    is_moved: bool = False
    handover: Handover | None = None
    causes: tuple[str, ...] = ()


class FeedCallStream(msgspec.Struct, frozen=True, tag="FeedLane", array_like=True):
    """Order for a call stream: call the function for these items.

    Attributes:
        recalls: whether to first return the earlier items whose calls have not started.
        tokens: the object tokens to store with results from now on, or None if they are unchanged.
        ends: whether to start no more calls, and to finish after the calls in flight.
        is_idle: whether the call stream has completed all its items, and the loop has no more for
            it.
    """

    attempt: AttemptId
    items: tuple[CallStreamItem, ...]
    recalls: bool = False
    tokens: ObjectTokens | None = None
    ends: bool = False
    is_idle: bool = False


ItemOutcome = bytes | MapOutput | Failed
"""The outcome of one item in a call stream.

It is the pickle of ``([], [result])`` for a small result, a ``MapOutput`` for a large result or a
skipped item, or a ``Failed``.
"""


class ItemResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The outcome of the item with this number.

    ``stored_id`` is the id of the cached result that was used instead of a call, if any.
    """

    number: Count
    outcome: ItemOutcome
    stored_id: int | None = None


class RecoveredCallResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An encoded call result that was recovered from the journal of a dead worker."""

    number: Count
    row: bytes


class CallStreamResults(msgspec.Struct, frozen=True, tag="LaneAnswers", array_like=True):
    """A call stream's progress since its previous message. The first message signals its start.

    Attributes:
        results: the outcomes of the items that have completed.
        returned: the numbers of the items that it returns without calling the function.
        tally: the counters and warnings of these outcomes.
        is_closing: whether it accepts no more items.
        counts: the time since its previous message, and the total number of its calls. They are
            sent here because a loop can finish before its call streams do.
        recovered: the results that the node recovered after the worker died. The call stream's
            outcome follows this message.
        store_s: the time that the node has recently needed to store results in the cache.
        called_s: the time spent inside the function since the previous message, or None if unknown.
    """

    attempt: AttemptId
    results: tuple[ItemResult, ...] = ()
    returned: tuple[Count, ...] = ()
    tally: Tally = Tally()
    is_closing: bool = False
    counts: Counts = Counts()
    recovered: tuple[RecoveredCallResult, ...] = ()
    store_s: float = 0.0
    called_s: float | None = None
