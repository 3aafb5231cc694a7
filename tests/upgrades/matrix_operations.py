"""The cost matrix's operations, and some whose results reveal the boundaries between tasks."""

from __future__ import annotations

import operator
from functools import partial, reduce
from pathlib import Path
from typing import Any

from map_reduce import Pipeline, ServerInterface
from matrix.items import ITEMS
from matrix.keys import FORMS, KEYS
from matrix.operations import KEYED_OPERATIONS, OPERATIONS
from matrix.workload import Workload

ITEM_TYPES = ITEMS | {"dict with a key function": FORMS["function"]}


def fold_by_key(server: ServerInterface, work: Workload, path: Path) -> Any:
    """Add floats for each key. Releases without this step use the equivalent combiner."""
    key = work.item.getter("key")
    amount = work.item.getter("amount")
    pairs = work.facts.read(server).map(lambda item: (key(item), amount(item)))
    if hasattr(Pipeline, "fold_by_key"):
        return pairs.fold_by_key(operator.add).collect()

    def add(_: Any, values: list[float]) -> float:
        return reduce(operator.add, values)

    return pairs.reduce_by_key(add, combine=add).collect()


def sort(server: ServerInterface, work: Workload) -> Pipeline[Any]:
    return work.facts.read(server).sort(work.item.selector("key"), reverse=True)


def join(server: ServerInterface, work: Workload) -> Pipeline[Any]:
    return work.facts.read(server).join(work.lookup.read(server), on=work.item.selector("key"))


def save_after(step: Any, server: ServerInterface, work: Workload, path: Path) -> Any:
    items = step(server, work)
    return (items if work.item.has_columns else items.map(repr)).save(path, format="jsonl")


def sort_and_subtract(server: ServerInterface, work: Workload, path: Path) -> Any:
    """Subtraction is not associative, so it detects any change in the order of a float sum."""
    amounts = sort(server, work).map(work.item.getter("amount"))

    def subtract(_: Any, values: list[float]) -> float:
        return reduce(operator.sub, values)

    # The action ``reduce`` has a combiner only in releases up to 0.11.0.
    pairs = amounts.map(lambda amount: (0, amount))
    return pairs.reduce_by_key(subtract, combine=subtract).collect()


RUNS = {name: operation.run for name, operation in OPERATIONS.items()} | {
    "fold_by_key": fold_by_key,
    "sort_and_save": partial(save_after, sort),
    "sort_and_subtract": sort_and_subtract,
    "shuffled_inner_and_save": partial(save_after, join),
}

UNORDERED = {*KEYED_OPERATIONS, "shuffled_inner_and_save"} - {"sort"}
"""The operations whose order the manual leaves unspecified."""


def is_defined(operation: str, item: str, key: str) -> bool:
    if operation.startswith("sort"):
        return KEYS[key].is_sortable
    work = Workload(ITEM_TYPES[item], KEYS[key], 0)
    return operation not in OPERATIONS or OPERATIONS[operation].supports(work)
