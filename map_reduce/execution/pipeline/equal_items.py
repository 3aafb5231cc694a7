"""Implements ``dedupe``, with which equal items of a step share one call.

``client/pipeline/planning/dedupe.py`` plans the stages. Items are equal if the cache would treat
them as equal: their contents and types are the same. In the names here, a *question* is the input
of a call, and an *answer* is its pickled result. Each item unpickles its own copy of the result.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from map_reduce.execution.calls.function import FailedItem
from map_reduce.execution.operations import fusion, result_reader
from map_reduce.execution.operations.keys import key_function
from map_reduce.execution.pipeline import placed_items
from map_reduce.execution.seeding.placed import Placed, without_place
from map_reduce.execution.tracking.progress import RecordSource
from map_reduce.fingerprints.fingerprint import fingerprint_items
from map_reduce.pickling import dumps
from map_reduce.plan import plan

EQUAL_ITEM_FAILED = "the call for an equal item failed, and dedupe is on"

USE_DEFAULT = b""
"""Marker that replaces the result of a failed call, so that the step's default is used."""


class EqualItemError(Exception):
    """Raised to skip an item because the call for an equal item has failed."""


class Occurrence(NamedTuple):
    """An item and its position among its step's items. The item can have a seed path."""

    position: int
    digest: str
    origin: RecordSource
    item: Any


def digest_item(item: Any) -> str:
    return fingerprint_items([without_place(item)]).digest.hex()


def make_digester(columns: plan.ItemKey) -> Callable[[Any], str]:
    """Return a function that digests the given columns of an item, or the whole item for None."""
    pick = key_function(columns)
    return lambda item: digest_item(pick(without_place(item)))


def make_dedupe_function(
    operation: plan.DigestItems | plan.NumberOccurrences, locate: Callable[[], RecordSource]
) -> fusion.ItemFunction:
    """Return the item function for a ``DigestItems`` or ``NumberOccurrences`` operation."""
    if isinstance(operation, plan.DigestItems):
        digest = make_digester(operation.columns)
        return lambda item: (digest(item), locate(), item)
    return lambda digested: (digested[0], Occurrence(locate()[2], *digested))


def make_question(first: Occurrence) -> tuple[RecordSource, Placed]:
    """Return the origin and the input record for the call that a group of equal items shares.

    The item's digest serves as its seed path, and so determines the call's random numbers.
    """
    return first.origin, Placed(first.digest, without_place(first.item))


def join_questions(questions: list[Placed]) -> Placed:
    """Combine the input records of several calls into one record for a batch call."""
    return Placed(" ".join(one.place for one in questions), [one.item for one in questions])


def split_answers(answered: Any) -> list[tuple[str, bytes]]:
    """Return the digest and the pickled result of each item in a batch that did not fail."""
    return [pair for pair in zip(answered.place.split(), answered.item, strict=True) if pair[1]]


def pickle_call_result(
    method: str, function: fusion.ItemFunction, item: Any
) -> bytes | list[bytes]:
    """Call the function, and return its pickled result.

    For ``map_batches``, the result is a list with one pickle per item.
    """
    result = function(item)
    if method == "map_batches":
        return [b"" if type(one) is FailedItem else dumps(one) for one in result]
    if method == "flat_map":
        return dumps([*result_reader.iterate_results(result)])
    return dumps(bool(result) if method == "filter" else result)


def hand_out(
    group: tuple[str, Iterable[Any]], has_default: bool = False
) -> Iterator[tuple[int, RecordSource, Placed]]:
    """Yield each item of a group of equal items, together with the result of their shared call.

    The result is the group's first value. If it is missing, the call has failed, and the first item
    has already been reported as a bad record. The other items then fail in ``TakeAnswer``.
    """
    values = iter(group[1])
    first = next(values)
    answer = None if isinstance(first, Occurrence) else first
    if answer is None and has_default:
        yield first.position, first.origin, attach_call_result(first.item, USE_DEFAULT)
    for position, _, origin, item in values:
        yield position, origin, attach_call_result(item, answer)


def attach_call_result(item: Any, answer: bytes | None) -> Placed:
    """Attach a pickled call result to an item, such that error messages show only the item."""
    carried: Any = (item.place if type(item) is Placed else None, answer)
    return Placed(carried, without_place(item))


def drop_position(handed: tuple[int, RecordSource, Placed]) -> tuple[RecordSource, Placed]:
    return handed[1:]


class TakeAnswer(plan.PlanFunction, frozen=True):
    """Turns an item and its pickled call result (the "answer") into the step's output items."""

    method: str

    def __call__(
        self, record: Any, rule: plan.ResultRule | None = None, has_failed: bool = False
    ) -> list[Any]:
        (place, answer), item = record
        if rule and (has_failed or answer == USE_DEFAULT):
            result = rule.with_default(item)
        elif answer is None:
            raise EqualItemError(EQUAL_ITEM_FAILED)
        else:
            result = rule(item, pickle.loads(answer)) if rule else pickle.loads(answer)
        if self.method == "flat_map":
            return result if place is None else [*placed_items.with_child_seed_paths(place, result)]
        items = [result] if self.method != "filter" else [item] if result else []
        return items if place is None else [Placed(place, one) for one in items]
