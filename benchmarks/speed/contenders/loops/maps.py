"""Give a loop the parallel map of one contender. Only that contender's packages are imported."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

Function = Callable[..., Any]
Map = Callable[[Function, Iterable[Any]], list[Any]]
Shared = tuple[Any, ...]

# lib.measure has this too, but importing it would add to the time of every contender.
PROCESSORS = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
WORKERS = int(os.environ.get("MR_SLOTS", 0)) or PROCESSORS

_inherited: list[Any] = []


def inherit(*shared: Any) -> None:
    _inherited.extend(shared)


def call_with_inherited(function: Function, item: Any) -> Any:
    return function(item, *_inherited)


@contextmanager
def with_server(shared: Shared, chunksize: int) -> Iterator[Map]:
    from map_reduce import ServerInterface

    repeats = [itertools.repeat(each) for each in shared]
    with ServerInterface() as server:
        yield lambda function, items: list(server.map(function, items, *repeats))


@contextmanager
def with_executor(shared: Shared, chunksize: int) -> Iterator[Map]:
    from map_reduce import ServerInterface

    repeats = [itertools.repeat(each) for each in shared]
    with ServerInterface() as server, server.executor() as executor:
        yield lambda function, items: list(executor.map(function, items, *repeats))


def with_our_pool(shared: Shared, chunksize: int) -> AbstractContextManager[Map]:
    from map_reduce import Pool

    return mapping_with(Pool(WORKERS), shared)


def with_pool(method: str, shared: Shared, chunksize: int) -> AbstractContextManager[Map]:
    import multiprocessing

    return mapping_with(multiprocessing.get_context(method).Pool(WORKERS), shared)


@contextmanager
def mapping_with(pool: Any, shared: Shared) -> Iterator[Map]:
    with pool:
        if shared:
            yield lambda function, items: pool.starmap(function, [(i, *shared) for i in items])
        else:
            yield pool.map


@contextmanager
def with_tuned_pool(method: str, shared: Shared, chunksize: int) -> Iterator[Map]:
    """A forked worker inherits the shared arguments, and a spawned one receives them once."""
    import multiprocessing

    def parallel_map(function: Function, items: Iterable[Any]) -> list[Any]:
        call = partial(call_with_inherited, function) if shared else function
        return list(pool.imap(call, items, chunksize))

    with multiprocessing.get_context(method).Pool(WORKERS, inherit, shared) as pool:
        yield parallel_map


@contextmanager
def with_joblib(shared: Shared, chunksize: int) -> Iterator[Map]:
    from joblib import Parallel, delayed
    from joblib.externals.loky import get_reusable_executor

    def parallel_map(function: Function, items: Iterable[Any]) -> list[Any]:
        call = delayed(function)
        return list(parallel(call(item, *shared) for item in items))

    with Parallel(WORKERS) as parallel:
        yield parallel_map
    get_reusable_executor(reuse=True).shutdown()  # so that the workers' processor time counts


MAPS: dict[str, Callable[[Shared, int], AbstractContextManager[Map]]] = {
    "server.map": with_server,
    "server.executor": with_executor,
    "map_reduce.Pool": with_our_pool,
    "fork": partial(with_pool, "fork"),
    "fork-tuned": partial(with_tuned_pool, "fork"),
    "spawn": partial(with_pool, "spawn"),
    "spawn-tuned": partial(with_tuned_pool, "spawn"),
    "joblib": with_joblib,
}


def open_map(contender: str, *shared: Any, chunksize: int) -> AbstractContextManager[Map]:
    """Open a map that calls ``function(item, *shared)``. Only tuned pools use ``chunksize``."""
    return MAPS[contender](shared, chunksize)
