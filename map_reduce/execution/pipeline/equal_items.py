"""Lets the equal items of a step with ``dedupe`` share a call
(``client/pipeline/planning/dedupe.py``).

Items are equal if the cache would take them as equal: their contents and types are the same. An
*answer* is the pickled result of a call, so each item gets a copy of its own.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from map_reduce.execution.calls.function import FailedItem
from map_reduce.execution.pipeline import fusion, placed_items, plan
from map_reduce.execution.pipeline.keys import key_function
from map_reduce.execution.placed import Placed, without_place
from map_reduce.execution.progress import RecordPlace
from map_reduce.fingerprints.fingerprint import fingerprint_items
from map_reduce.pickling import dumps

EQUAL_ITEM_FAILED = "the call for an equal item failed, and dedupe is on"

USE_DEFAULT = b""
"""The answer of an item that is a bad record already, in a step with a default."""


class EqualItemError(Exception):
    """The call for an equal item has failed, so this one is skipped too."""


class Occurrence(NamedTuple):
    """An item, which can have a place, with its position among the items of its step."""

    position: int
    digest: str
    origin: RecordPlace
    item: Any


def digest_item(item: Any) -> str:
    return fingerprint_items([without_place(item)]).digest.hex()


def make_digester(columns: plan.ItemKey) -> Callable[[Any], str]:
    """Return the function that digests these columns of an item, or all of it for None."""
    pick = key_function(columns)
    return lambda item: digest_item(pick(without_place(item)))


def make_marker(
    operation: plan.DigestItems | plan.NumberOccurrences, locate: Callable[[], RecordPlace]
) -> fusion.ItemFunction:
    """Return the function of an operation that needs to know the record that is being mapped."""
    if isinstance(operation, plan.DigestItems):
        digest = make_digester(operation.columns)
        return lambda item: (digest(item), locate(), item)
    return lambda digested: (digested[0], Occurrence(locate()[2], *digested))


def make_question(first: Occurrence) -> tuple[RecordPlace, Placed]:
    """Return the record for a call. Its digest is its place, so it decides the random numbers."""
    return first.origin, Placed(first.digest, without_place(first.item))


def join_questions(questions: list[Placed]) -> Placed:
    """Return the record for the call of a batch."""
    return Placed(" ".join(one.place for one in questions), [one.item for one in questions])


def split_answers(answered: Any) -> list[tuple[str, bytes]]:
    """Return the digest and the answer of each good item of a batch."""
    return [pair for pair in zip(answered.place.split(), answered.item, strict=True) if pair[1]]


def make_answer(method: str, function: fusion.ItemFunction, item: Any) -> bytes | list[bytes]:
    """Return the answer for an item, or those for the items of a batch."""
    result = function(item)
    if method == "map_batches":
        return [b"" if type(one) is FailedItem else dumps(one) for one in result]
    if method == "flat_map":
        return dumps([*fusion.iterate_results(result)])
    return dumps(bool(result) if method == "filter" else result)


def hand_out(
    group: tuple[str, Iterable[Any]], has_default: bool = False
) -> Iterator[tuple[int, RecordPlace, Placed]]:
    """Yield a record for each item of a group, which begins with its answer if there is one.

    Without one, the first item is a bad record already. The others become one in ``TakeAnswer``.
    """
    values = iter(group[1])
    first = next(values)
    answer = None if isinstance(first, Occurrence) else first
    if answer is None and has_default:
        yield first.position, first.origin, with_answer(first.item, USE_DEFAULT)
    for position, _, origin, item in values:
        yield position, origin, with_answer(item, answer)


def with_answer(item: Any, answer: bytes | None) -> Placed:
    """Return a record in which people see only the item."""
    carried: Any = (item.place if type(item) is Placed else None, answer)
    return Placed(carried, without_place(item))


def drop_position(handed: tuple[int, RecordPlace, Placed]) -> tuple[RecordPlace, Placed]:
    return handed[1:]


class TakeAnswer(plan.PlanFunction, frozen=True):
    """Gives the items that the step makes of a record with an answer."""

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
            return result if place is None else [*placed_items.place_parts(place, result)]
        items = [result] if self.method != "filter" else [item] if result else []
        return items if place is None else [Placed(place, one) for one in items]
