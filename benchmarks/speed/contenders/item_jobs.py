"""Call one function for many items, with map-reduce or one of its peers.

    item_jobs.py WORKLOAD CONTENDER SCALE STEPS_PER_S CHUNKSIZE

Each peer gets the shared array in the way that its manual recommends.
"""

from __future__ import annotations

import functools
import itertools
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import contextmanager
from typing import Any, NamedTuple

from lib import measure

CALLS = {"quick": 1_000_000, "medium": 2000, "unequal": 40, "shared": 200, "submits": 10_000}
CALL_S = {"quick": 5e-6, "medium": 5e-3, "shared": 20e-3, "submits": 5e-6}
LONGEST_CALL_S = 2.0
ARRAY_BYTES = 200_000_000
ROUND_TRIPS = 50

_inherited: list[Any] = []


class Work(NamedTuple):
    """The items, the array that all calls share if there is one, and the peers' chunksize."""

    items: list[int]
    array: Any
    chunksize: int


def spin(steps: int, array: Any = None) -> int:
    total = 0
    for step in range(steps):
        total += step
    return total if array is None else total + int(array[steps % 512 :: 512].sum())


def spin_on_inherited(steps: int) -> int:
    return spin(steps, _inherited[0])


def inherit(array: Any) -> None:
    _inherited.append(array)


def spin_all(chunk: Sequence[int], array: Any) -> list[int]:
    return [spin(steps, array) for steps in chunk]


def count_calls(workload: str, scale: float) -> int:
    return CALLS[workload] if workload == "unequal" else max(1, round(CALLS[workload] * scale))


def make_work(workload: str, scale: float, steps_per_s: float, chunksize: int) -> Work:
    calls, array = count_calls(workload, scale), None
    if workload == "unequal":  # 1, 1/2, 1/3, … of the longest call, in a mixed order
        longest = LONGEST_CALL_S * scale * steps_per_s
        return Work(
            [int(longest / (1 + (7 * n + 5) % calls)) for n in range(calls)], None, chunksize
        )
    if workload == "shared":
        import numpy as np

        array = np.arange(round(ARRAY_BYTES * scale) // 8)
    steps = int(CALL_S[workload] * steps_per_s)
    return Work([steps + n % 2 for n in range(calls)], array, chunksize)


def with_map_reduce(work: Work) -> list[int]:
    from map_reduce import ServerInterface

    function = spin if work.array is None else functools.partial(spin, array=work.array)
    with ServerInterface() as server:
        return list(server.map(function, work.items))


def with_repeat(work: Work) -> list[int]:
    from map_reduce import ServerInterface

    with ServerInterface() as server:
        return list(server.map(spin, work.items, itertools.repeat(work.array)))


def with_pool(work: Work) -> list[int]:
    import multiprocessing

    function = spin if work.array is None else spin_on_inherited
    with multiprocessing.Pool(measure.processors(), inherit, (work.array,)) as pool:
        return pool.map(function, work.items, work.chunksize)


def with_process_pool(work: Work) -> list[int]:
    from concurrent.futures import ProcessPoolExecutor

    function = spin if work.array is None else spin_on_inherited
    with ProcessPoolExecutor(measure.processors(), None, inherit, (work.array,)) as pool:
        return list(pool.map(function, work.items, chunksize=work.chunksize))


def with_joblib(work: Work) -> list[int]:
    from joblib import Parallel, delayed
    from joblib.externals.loky import get_reusable_executor

    call = delayed(spin)
    results = Parallel(measure.processors())(call(steps, work.array) for steps in work.items)
    get_reusable_executor(reuse=True).shutdown()  # so that the workers' processor time counts
    return list(results)


def with_dask(work: Work) -> list[int]:
    from distributed import Client

    items, size = work.items, work.chunksize
    chunks = [tuple(items[start : start + size]) for start in range(0, len(items), size)]
    with Client(
        n_workers=measure.processors(),
        threads_per_worker=1,
        host="127.0.0.1",
        dashboard_address=None,
        scheduler_kwargs={"dashboard_address": "127.0.0.1:0"},
    ) as client:
        array = None if work.array is None else client.scatter(work.array, broadcast=True)
        futures = client.map(spin_all, chunks, array=array, pure=False)
        return [*itertools.chain.from_iterable(client.gather(futures))]


@contextmanager
def open_executor(contender: str) -> Iterator[Executor]:
    if contender == "ProcessPoolExecutor":
        from concurrent.futures import ProcessPoolExecutor

        with ProcessPoolExecutor(measure.processors()) as pool:
            yield pool
    else:
        from map_reduce import ServerInterface

        with ServerInterface() as server, server.executor() as executor:
            yield executor


def submit_all(contender: str, work: Work) -> list[int]:
    with open_executor(contender) as executor:
        futures = [executor.submit(spin, steps) for steps in work.items]
        return [future.result() for future in futures]


def time_round_trip(contender: str) -> float:
    """Return the median time from a ``submit`` to its result, once the workers run."""
    times_s = []
    with open_executor(contender) as executor:
        list(executor.map(time.sleep, [0.1] * measure.processors()))
        for _ in range(ROUND_TRIPS):
            start_s = time.perf_counter()
            executor.submit(spin, 1).result()
            times_s.append(time.perf_counter() - start_s)
    return statistics.median(times_s)


MAPS: dict[str, Callable[[Work], list[int]]] = {
    "server.map": with_map_reduce,
    "server.map, repeat": with_repeat,
    "Pool.map": with_pool,
    "ProcessPoolExecutor": with_process_pool,
    "joblib": with_joblib,
    "Dask": with_dask,
}
EXECUTORS = ("server.executor", "ProcessPoolExecutor")


def main(workload: str, contender: str, *sizes: str) -> None:
    if workload == "round-trip":
        print(time_round_trip(contender))
        return
    scale, steps_per_s, chunksize = sizes
    work = make_work(workload, float(scale), float(steps_per_s), int(chunksize))
    results = submit_all(contender, work) if workload == "submits" else MAPS[contender](work)
    measure.report_digest(lambda: str(hash(tuple(results))))


if __name__ == "__main__":
    main(*sys.argv[1:])
