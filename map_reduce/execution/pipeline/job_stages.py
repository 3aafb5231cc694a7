"""Provides the task functions for a classic job whose map function has call limits.

::

    1. store the arguments of map ─▶ 2. call it, and store its pairs ─▶ 3. shuffle and reduce

Pairs are validated as soon as their call returns, so that a bug is detected before all calls have
been made.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from map_reduce import reducers
from map_reduce.calls import Retry
from map_reduce.counters import PerTask, TaskFunction, no_final_pairs
from map_reduce.errors import BadKeyError, BadPairError
from map_reduce.execution.batches import KEY_UNIT, NO_ORIGIN_UNIT, MapArguments
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.inputs.side_inputs import read_sample
from map_reduce.execution.map.sort_sample import choose_bounds
from map_reduce.execution.outputs.item_writers import PairWriter, SamplingWriter
from map_reduce.execution.pipeline.staged_functions import StagedFunctions, StageTask
from map_reduce.execution.seeding.placed import Placed
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.ranges import sorted_keys
from map_reduce.execution.shuffle.serialization import explain_unpicklable, pickling_error
from map_reduce.execution.skipping.map_wrappers import check_pair
from map_reduce.execution.user_code.functions import LoadedFunctions, assemble_functions
from map_reduce.execution.user_code.map_errors import RejectedPair
from map_reduce.pickling.job_functions import JobFunctions

if TYPE_CHECKING:
    from map_reduce.execution.seeding.seeders import SeededMap

STORE_STAGE = 1
CALL_STAGE = 2


class JobProgram(StagedFunctions):
    """The functions of a three-stage job whose map function has call limits.

    Args:
        reducing: the fields of the job's ``JobFunctions`` that follow ``map``.
        passes_keys: if false, map ignores its first argument and receives None. This lets the cache
            find the result for a line that has moved.
        records_max: the maximum number of records to map per split, or None for all.

    Attributes:
        seeded: the map function with the data for seeding its calls, if the job has a seed.
    """

    seeded: SeededMap | None = None

    def __init__(
        self,
        map: Callable[[Any, Any], Any],
        retry: Retry | None,
        reducing: tuple[Any, ...],
        *,
        passes_keys: bool,
        records_max: int | None,
    ) -> None:
        self.map = map
        self.retry = retry
        self.reducing = reducing
        self.passes_keys = passes_keys
        self.records_max = records_max

    def __call__(self, key: Any, value: Any) -> Any:
        return self.map(key, value)

    def for_task(self, task: StageTask) -> LoadedFunctions:
        last = assemble_functions(JobFunctions(_pass_through_pairs, *self.reducing))
        if task.stage == STORE_STAGE:
            store = _StoreArgumentsMap(task, self.passes_keys, self.records_max, self.seeded)
            return _map_only(store, PairWriter)
        if task.stage == CALL_STAGE:
            seeder = None if self.seeded is None else self.seeded.seeder
            managed = ManagedFunction(self.map, self.retry, spreads=True, seeder=seeder)
            call = partial(_call_and_check, managed, task, last.sorts)
            writer = _KeySamplingWriter if last.sorts else _RecordPairsWriter
            return _map_only(call, writer)._replace(managed=managed)
        if last.sorts and task.input is not None:
            sample = task.samples[CALL_STAGE]
            combines = last.combine is not None
            return last._replace(bounds=partial(_find_bounds, sample, task.partitions, combines))
        return last


def _map_only(map: Callable[[Any, Any], Any], writer: type[PairWriter]) -> LoadedFunctions:
    return LoadedFunctions(
        map, reducers.first, None, open_writer=lambda path, digests: writer(path, digests=digests)
    )


class _StoreArgumentsMap(PerTask):
    """The first stage's map function, which emits each record's location and call arguments."""

    def __init__(
        self, task: StageTask, passes_keys: bool, records_max: int | None, seeded: SeededMap | None
    ) -> None:
        self._task = task
        self._seeded = seeded
        # Error messages identify a keyed record by its key, so the key must be stored.
        self._passes_keys = passes_keys or task.is_keyed
        self._records_max = records_max

    def begin(self) -> TaskFunction:
        numbers = count()

        def store(key: Any, value: Any) -> list[tuple[Any, Any]]:
            if self._records_max is not None and next(numbers) >= self._records_max:
                return []
            path, unit, number = self._task.locate()
            place: tuple[str, str, int | None] = path, unit, number
            if self._task.is_keyed and not path:
                place = path, KEY_UNIT, None if unit == NO_ORIGIN_UNIT else number
            arguments = MapArguments(key if self._passes_keys else None, value)
            if self._seeded is not None:
                return [(place, Placed(self._seeded.find_seed_path(key), arguments))]
            return [(place, arguments)]

        return TaskFunction(store, no_final_pairs)


def _call_and_check(
    managed: ManagedFunction, task: StageTask, sorts: bool, _: Any, record: MapArguments
) -> list[tuple[Any, Any]]:
    """Call map, validate its pairs, and return ``[(location, pairs)]``, or [] if there are none."""
    pairs = []
    for pair in managed(record):
        try:
            pairs.append(check_pair(pair, sorts))
        # The methods of a user-defined key can raise anything.
        except Exception as error:
            raise RejectedPair(pair, error) from error
    path, unit, number = task.locate()
    return [((path, unit if path else "", number), pairs)] if pairs else []


def _pass_through_pairs(_: Any, pairs: list[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    return pairs


class _RecordPairsWriter(PairWriter):
    """Writes each record's location together with the list of its pairs."""

    def _explain_unpicklable(
        self, keys: list[Any], values: list[Any], error: Exception
    ) -> UserCodeFailure:
        for key, value in (pair for pairs in values for pair in pairs):
            for kind, role, part in (BadKeyError, "key", key), (BadPairError, "value", value):
                if reason := pickling_error(part):
                    headline = explain_unpicklable(part, role, reason)
                    return UserCodeFailure(kind, "from map", headline, unpicklable=True)
        return super()._explain_unpicklable(keys, values, error)


class _KeySamplingWriter(_RecordPairsWriter, SamplingWriter):
    """A ``_RecordPairsWriter`` that also samples the pairs' keys, for a job that sorts."""

    def _list_keys(self) -> list[Any]:
        return [key for pairs in self.values for key, _ in pairs]


def _find_bounds(sample: Path, partitions: int, combines: bool) -> list[Any]:
    """Return the keys that split the sampled pairs into ranges. Raises UnsortableKeys."""
    weights = Groups()
    for key, weight in read_sample(sample):
        weights[key].append(weight)
    ordered = sorted_keys(weights)
    sizes = [1 if combines else sum(weights[key]) for key in ordered]
    return choose_bounds(ordered, sizes, partitions)
