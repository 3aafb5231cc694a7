"""Finds the new items of a preview's round that has run again with a higher limit.

The earlier items are usually the first ones again. But a ``Source`` can give its records in another
order, and a step can draw random numbers. So earlier items are recognized by their contents. Those
that do not recur, such as items with a timestamp, are recognized by their positions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import chain
from typing import Any

from map_reduce.execution.seeding.placed import without_place
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.plan.plan import MapBatches, PlannedStage, keep_batch


def list_new_items(stage: PlannedStage, earlier: list[Any], items: list[Any]) -> list[Any]:
    """Return the ``items`` of a stage's round, without those that ``earlier`` runs have given."""
    digester = ItemDigester(with_code=False)
    has_origins = stage.describe_for_master().keeps_origins

    def digest(item: Any) -> bytes:
        # An origin or a seed path is only a position, which can belong to another item now.
        return digester.digest([without_place(item[1] if has_origins else item)])

    last = next(reversed(stage.operations), None)
    if not (isinstance(last, MapBatches) and last.function is keep_batch):
        return _omit_earlier(earlier, items, digest)
    # Keep the boundaries of the batches if possible, because cached calls depend on them.
    if [*map(digest, earlier)] == [*map(digest, items[: len(earlier)])]:
        return items[len(earlier) :]
    new = _omit_earlier([*chain.from_iterable(earlier)], [*chain.from_iterable(items)], digest)
    return [new[start : start + last.size] for start in range(0, len(new), last.size)]


def _omit_earlier(
    earlier: list[Any], items: list[Any], digest: Callable[[Any], bytes]
) -> list[Any]:
    expected = Counter(map(digest, earlier))
    others = []
    for item in items:
        key = digest(item)
        if expected[key]:
            expected[key] -= 1
        else:
            others.append(item)
    return others[expected.total() :]
