"""Splits items into batches at content-defined boundaries, so that cached batches survive edits.

A batch has between half of ``size`` and ``size`` items. Within that range, it ends after the item
with the lowest digest. After the input is edited, the old and the new batches soon end at the same
item, and are identical from there on. Call results are cached per batch, so this rule must not
change.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from map_reduce.execution.operations import fusion
from map_reduce.execution.operations.fusion import ItemChain
from map_reduce.fingerprints.fingerprint import fingerprint_items
from map_reduce.plan.labels import StepLabel
from map_reduce.plan.plan import keep_batch


def rebatch_by_content(size: int, label: StepLabel, rest: ItemChain) -> ItemChain:
    """Return a chain that regroups lists of items into batches of at most ``size`` items."""
    held: list[Any] = []

    def fill(lists: Iterable[list[Any]]) -> Iterator[list[Any]]:
        for items in lists:
            held.extend(items)
            while len(held) >= size:
                batch = held[: _choose_length(held, size)]
                del held[: len(batch)]
                yield batch

    return fusion.prepend_batch_step(keep_batch, size, fill, lambda: held, label, rest)


def _choose_length(items: list[Any], size: int) -> int:
    # Try the lengths in descending order, so that the longest batch wins if digests are equal.
    lengths = range(size, (size - 1) // 2, -1)
    return min(lengths, key=lambda length: _digest(items[length - 1]))


def _digest(item: Any) -> bytes:
    return fingerprint_items([item], with_code=False).digest
