"""Cuts items into batches whose borders depend on content, so that the cache finds them again.

A batch has between half of ``size`` and ``size`` items. Among these lengths, it ends behind the
item with the lowest digest. After an edit, the old and the new batches soon choose the same item,
and from there on they are equal. The cache knows answers by these batches, so the rule must stay.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from map_reduce.execution.pipeline import fusion
from map_reduce.execution.pipeline.fusion import ItemChain
from map_reduce.execution.pipeline.plan import keep_batch
from map_reduce.execution.step_failures import StepLabel
from map_reduce.fingerprints.fingerprint import fingerprint_items


def cut_by_content(size: int, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Replace lists by other lists with the same items, of which none is longer than ``size``."""
    held: list[Any] = []

    def fill(lists: Iterable[list[Any]]) -> Iterator[list[Any]]:
        for items in lists:
            held.extend(items)
            while len(held) >= size:
                batch = held[: _choose_length(held, size)]
                del held[: len(batch)]
                yield batch

    return fusion.over_batches(keep_batch, size, fill, lambda: held, label, rest)


def _choose_length(items: list[Any], size: int) -> int:
    lengths = range(size, (size - 1) // 2, -1)  # of equal items, the last one wins
    return min(lengths, key=lambda length: _digest(items[length - 1]))


def _digest(item: Any) -> bytes:
    return fingerprint_items([item], with_code=False).digest
