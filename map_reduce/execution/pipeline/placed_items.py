"""Runs operations on items that carry a seed path, which the names here call a "place".

``client/pipeline/planning/seed_paths.py`` describes how seed paths are assigned.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from typing import Any

from map_reduce.analysis.harmless import is_flat
from map_reduce.counters import counter, counting
from map_reduce.execution.diagnostics.error_causes import is_rejected_result
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.joins.joins import join_key_function
from map_reduce.execution.operations import result_reader
from map_reduce.execution.operations.fusion import ItemFunction
from map_reduce.execution.operations.item_watch import watch_generator
from map_reduce.execution.operations.keys import key_function
from map_reduce.execution.seeding.placed import FromFailedBatch, Placed
from map_reduce.execution.seeding.seeders import HarmlessSeeder, Seeder, SuspendedCall
from map_reduce.execution.shuffle.snapshots import ItemSnapshot
from map_reduce.execution.step_failures import KnownCrash
from map_reduce.execution.tracking.progress import RecordSource
from map_reduce.plan import plan
from map_reduce.plan.places import digest_string, seed_path_of_key

RESULTS_PER_SEED = 1 << 12
"""Number of results after which a generator function is reseeded.

Changing this number would change the random numbers of seeded programs.
"""


def make_seed_path_tagger(
    operation: plan.PlacingOperation, locate: Callable[[], RecordSource]
) -> ItemFunction:
    """Return a function that tags an item with the current record's seed path or batch number."""
    if isinstance(operation, plan.NumberBatches):
        size = operation.size
        return lambda item: (locate()[2] // size, item)
    places = operation.places
    if places.by_key:
        return place_by_key

    def place(item: Any) -> Placed:
        path, _, number = locate()
        return Placed(places.of_record(path, number), item)

    return place


def place_by_key(pair: tuple[Any, Any]) -> Placed:
    """Derive a seed path from a pair's key, and attach it to the pair."""
    return Placed(seed_path_of_key(pair[0]), pair)


def place_pair(pair: tuple[Any, ...]) -> Placed:
    """Combine the seed paths of a joined pair's sides into one seed path for the pair.

    The pair can have a third element (``side_columns.py``).
    """
    places, items = zip(*(side or ("", None) for side in pair[:2]), strict=True)
    return Placed(digest_string(repr(places)).hex(), items + pair[2:])


def make_batch(group: tuple[int, list[tuple[int, Any]]]) -> Placed:
    """Combine the items with the same batch number into one list with a seed path."""
    number, pairs = group
    return Placed(_child_seed_path("", number), [item for _, item in pairs])


def _child_seed_path(place: str, number: int) -> str:
    """Return the seed path of an item's n-th child. Such paths sort in numerical order."""
    digits = f"{number:x}"
    return f"{place}\0{len(digits):x}{digits}"


class MarkPlace(plan.PlanFunction, frozen=True):
    """Extends seed paths so that items from the different inputs of a concat stay distinct."""

    number: int

    def __call__(self, placed: Placed) -> Placed:
        return Placed(f"{placed.place}\0+{self.number}", placed.item)


class PlacedKey(plan.PlanFunction, frozen=True, dict=True):
    """Key function for a step whose items carry seed paths."""

    key: plan.ItemKey
    seeder: Seeder | None
    is_for_join: bool = False

    def __call__(self, placed: Placed) -> Any:
        return self._get_key(placed)

    @cached_property
    def _get_key(self) -> ItemFunction:
        get_key = (join_key_function if self.is_for_join else key_function)(self.key)
        return partial(_call, get_key, self.seeder if callable(self.key) else None)


def _call(function: ItemFunction, seeder: plan.CallSeeder | None, placed: Placed) -> Any:
    if seeder is not None and not (type(seeder) is HarmlessSeeder and is_flat(placed.item)):
        seeder.prepare(function, placed.place)
    return function(placed.item)


def adapt_to_seed_paths(operation: plan.PlacedOperation, function: ItemFunction) -> ItemFunction:
    """Adapt an operation's function to items that carry seed paths."""
    if isinstance(operation, plan.TryBatches):
        return partial(_retry if operation.is_retry else _try_batch, function, operation.seeder)
    is_call = isinstance(operation, plan.CallPlaced)
    # A managed call needs no seeder here, because it was seeded when the function was called.
    seeder = None if is_call else operation.seeder
    method = operation.method if isinstance(operation, plan.CallPlaced) else ""
    if method == "filter" or isinstance(operation, plan.FilterPlaced):
        return partial(_call, function, seeder)
    if method == "map" or isinstance(operation, plan.MapPlaced):
        return lambda placed: Placed(placed.place, _call(function, seeder, placed))
    return partial(_expand, function, seeder)


def _expand(
    function: ItemFunction, seeder: plan.CallSeeder | None, placed: Placed
) -> Iterable[Placed]:
    results = _call(function, seeder, placed)
    place = placed.place
    items = result_reader.iterate_results(results)
    is_short_list = type(results) is list and len(results) < RESULTS_PER_SEED
    if seeder is not None and not is_short_list:
        items = _iter_seeded_results(items, function, seeder, place)
    parts = with_child_seed_paths(place, items)
    # Prefer a list, because the next step need not scan a list for items that can still be mutated.
    return [*parts] if is_short_list else parts


def with_child_seed_paths(place: str, items: Iterable[Any]) -> Iterator[Placed]:
    """Assign seed paths to the items that were produced from the item at ``place``."""
    return (Placed(_child_seed_path(place, number), item) for number, item in enumerate(items, 1))


def _iter_seeded_results(
    results: Iterator[Any], function: ItemFunction, seeder: plan.CallSeeder, place: str
) -> Iterator[Any]:
    suspended = SuspendedCall()
    for count, result in enumerate(results, 1):
        with suspended:
            yield result
        if count % RESULTS_PER_SEED == 0:
            seeder.prepare(function, f"{place}\0after {count}")


def _try_batch(
    function: ItemFunction, seeder: plan.CallSeeder | None, batch: Placed
) -> list[Placed]:
    snapshot = ItemSnapshot(batch.item)
    try:
        with counting() as counts:
            stream = _expand(function, seeder, batch._replace(item=[*batch.item]))
            results = [*watch_generator(stream, "the function of map_batches")]
    except Exception as error:
        if isinstance(error, MemoryError) or is_rejected_result(error):
            raise
        # If the batch has broken the worker, the first item that is retried must not be blamed.
        HEALTH.judge(error)
        return _split_failed_batch(batch.place, snapshot.restore())
    for name, amount in counts.items():
        counter(name).add(amount)
    return results


def try_traced_batch(traced: ItemFunction, end_step: Callable[..., None], batch: Placed) -> Any:
    """Make the traced call for a batch, and treat a batch that is known to crash as failed."""
    # The record consists of several items, so it must not be skipped as a whole.
    end_step(None, has_expanded=True)
    try:
        return traced(batch)
    except KnownCrash:
        return _split_failed_batch(batch.place, batch.item)


def _split_failed_batch(place: str, items: list[Any]) -> list[Placed]:
    """Pass on the items of a batch. The bad item fails again when it is retried."""
    return [
        Placed(_child_seed_path(place, at), FromFailedBatch(item)) for at, item in enumerate(items)
    ]


def _retry(
    function: ItemFunction, seeder: plan.CallSeeder | None, placed: Placed
) -> Iterable[Placed]:
    if type(placed.item) is not FromFailedBatch:
        return [placed]
    return _expand(function, seeder, placed._replace(item=[*placed.item]))
