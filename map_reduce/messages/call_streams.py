"""Describes what flows to and from a *lane*: an attempt that makes the calls of a loop with limits.

A lane keeps its worker for as long as its script sends items, and answers each item separately.
"""

import msgspec

from map_reduce.messages.base import Count, ObjectTokens
from map_reduce.messages.splits import BlockItems, InlineItems
from map_reduce.messages.tally import Tally
from map_reduce.messages.work import AttemptId, Counts, Failed, MapOutput


class LaneItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A split of one item.

    Attributes:
        failures: how many earlier attempts at it have failed.
        digest: under which its answer is stored, if the loop has a cache. If it is the script's
            own (``call_cache.py``), the lane digests the item itself, and stores a link under this.
        rescued: the row of a :class:`RescuedAnswer`, which takes the place of its call.
    """

    split: InlineItems | BlockItems
    failures: Count = 0
    digest: bytes = b""
    rescued: bytes = b""


class FeedLane(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Call the function for these items.

    Attributes:
        recalls: whether to give back first those that have not begun.
        tokens: are stored with the answers from now on; None if the lane has the latest ones.
        ends: whether to begin no further call, and to end after those in flight.
        is_idle: whether the lane has answered all its items, and the loop has no other for it.
    """

    lane: AttemptId
    items: tuple[LaneItem, ...]
    recalls: bool = False
    tokens: ObjectTokens | None = None
    ends: bool = False
    is_idle: bool = False


ItemOutcome = bytes | MapOutput | Failed
"""A small result as the pickle of ``([], [result])``; a large result or a skipped item; or a
failure."""


class ItemAnswer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The outcome of the item with this number. ``stored_id`` is the id of the stored answer
    that has taken the place of its call, if there was one."""

    number: Count
    outcome: ItemOutcome
    stored_id: int | None = None


class RescuedAnswer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The encoded row that a worker has written to its journal, but has not sent before it died."""

    number: Count
    row: bytes


class LaneAnswers(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """What a lane has done since it last said so. Its first message says that it has begun.

    Attributes:
        given_back: the numbers of items that it will not call.
        tally: the counters and warnings of these answers.
        is_closing: whether it takes no further items.
        counts: the time since its previous message, and all its calls so far. A loop can end before
            its lanes do.
        rescued: what its node has found after its death. The end of the lane follows.
        store_s: how long its node has lately taken to store answers in the cache.
        called_s: the time inside the function since its previous message; None if it is unknown.
    """

    lane: AttemptId
    answers: tuple[ItemAnswer, ...] = ()
    given_back: tuple[Count, ...] = ()
    tally: Tally = Tally()
    is_closing: bool = False
    counts: Counts = Counts()
    rescued: tuple[RescuedAnswer, ...] = ()
    store_s: float = 0.0
    called_s: float | None = None
