"""Wraps a job's functions so that their random numbers are seeded (``execution/seeding/``)."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import Any

from msgspec.structs import replace

from map_reduce import maps, reducers
from map_reduce.client.inputs.kinds import Converters, FileInput, ItemInput, RingInput
from map_reduce.counters import PerTask, PlainSum
from map_reduce.errors import ConfigError
from map_reduce.execution.seeding.seeders import (
    SeededMap,
    SeededRead,
    SeededReduce,
    Seeder,
    WatchedFunction,
)
from map_reduce.job import Job
from map_reduce.messages import BlockText
from map_reduce.messages.splits import SourcePart, is_keyed
from map_reduce.plan.places import InputPlaces
from map_reduce.shipping.functions import recognise_sum


def seed_job(job: Job, sources: Sequence[Any]) -> Job:
    """Return a copy of the job whose functions seed the random number generators for each call.

    Raises:
        ConfigError: the map or reduce function processes whole tasks instead of single records.
    """
    seed = job.options.seed
    assert seed is not None
    if isinstance(job.map, PerTask) or isinstance(job.reduce, PerTask):
        raise ConfigError(
            "a function for whole tasks cannot have a seed, because the records of a task "
            "depend on the cluster; remove Options(seed=), or use functions that take one record"
        )
    function = job.map
    if not maps.is_ready_made(function):
        function = SeededMap(function, Seeder(seed, "map"), describe_job_seed_paths(sources))
    reduce, combine = seed_reduce(job.reduce, job.combine, Seeder(seed, "reduce"))
    sort_values = job.sort_values
    if callable(sort_values):
        sort_values = WatchedFunction(sort_values, "sort_values")
    return replace(job, map=function, reduce=reduce, combine=combine, sort_values=sort_values)


def seed_readers(converters: Converters, sources: Sequence[Any], seed: int) -> Converters:
    """Return a job's converters, with the ``read`` function of each ``Source`` seeded."""
    seeded: dict[int, Any] = dict(converters)
    by_name: dict[str, list[int]] = {}
    # A sample of an input, as for `take`, has pieces instead of splits.
    splits = chain.from_iterable(
        one.splits if isinstance(one, RingInput) else getattr(one, "pieces", ()) for one in sources
    )
    for number in dict.fromkeys(one.function for one in splits if isinstance(one, SourcePart)):
        read = named = converters[number]
        while isinstance(named, partial):
            named = named.func
        name = getattr(named, "__name__", type(named).__name__)
        # Different functions with the same name, such as lambdas, need different numbers.
        if id(read) not in (equally_named := by_name.setdefault(name, [])):
            equally_named.append(id(read))
        step = f"read {name} {equally_named.index(id(read))}"
        seeded[number] = SeededRead(read, Seeder(seed, step))
    return seeded


def seed_reduce(reduce: Any, combine: Any, seeder: Seeder) -> tuple[Any, Any]:
    """Return the reduce function and the combiner, wrapped as needed for a job with a seed."""
    if combine is reduce and isinstance(reduce, reducers.Reducer):
        return reduce, combine
    return (
        SeededReduce(reduce, seeder) if _can_use_randomness(reduce) else reduce,
        WatchedFunction(combine, "combine") if _can_use_randomness(combine) else combine,
    )


def _can_use_randomness(function: Any) -> bool:
    if isinstance(function, reducers.Reducer):
        return function.calls_functions
    return function is not None and not isinstance(recognise_sum(function), PlainSum)


def describe_job_seed_paths(sources: Sequence[Any]) -> tuple[InputPlaces, ...]:
    """Return, for each input of a job, the rule that assigns seed paths to its records."""
    return tuple(InputPlaces(find_folder(source), _is_keyed(source)) for source in sources)


def _is_keyed(source: Any) -> bool:
    if isinstance(source, RingInput):
        return any(map(is_keyed, source.splits))
    return isinstance(source, ItemInput) and source.keyed


def find_folder(source: Any) -> str:
    """Return the deepest folder that contains all files of an input, with a trailing slash.

    Raises:
        ConfigError: the input names a file twice, whose records would have the same seed paths.
    """
    if isinstance(source, FileInput):
        paths = [*map(source.name_of, source.paths)]
        if len(set(paths)) < len(paths):
            twice = next(path for path, count in Counter(paths).items() if count > 1)
            raise ConfigError(
                f"one input names {twice} twice, so both copies of a record would get the same "
                "random numbers. Pass the file as two inputs, as in [Files(path), Files(path)]"
            )
    else:
        splits = source.splits if isinstance(source, RingInput) else ()
        paths = [split.path for split in splits if isinstance(split, BlockText)]
        paths += (split.name for split in splits if isinstance(split, SourcePart))
    common = os.path.commonprefix(paths)  # noqa: RUF071  the paths can be URLs
    return common[: common.rfind("/") + 1]
