"""Time one function over many items, against Pool.map, ProcessPoolExecutor, joblib and Dask.

    python benchmarks/run.py speed/items [--scale 1] [--rounds 3] [--workloads quick ...]
        [--without Dask ...] [--peers-python PATH]

    quick        1,000,000 calls of 5 µs
    medium       2,000 calls of 5 ms
    unequal      40 calls of 0.05 to 2 s
    shared       200 calls of 20 ms that read one array of 200 MB. ``server.map`` gets it with the
                 function, and in a second row from ``itertools.repeat``
    submits      10,000 calls of 5 µs, each with a ``submit`` of its own
    round-trip   one ``submit`` and its result, once the workers run

``--scale 0.05`` makes a small run. The programs are in ``contenders/item_jobs.py``; all options of
map-reduce are the defaults. A trial finds the best chunksize for ``Pool.map``.
``ProcessPoolExecutor`` and Dask's client get chunks of that size too. joblib chooses its own.
joblib and Dask take part if the interpreter of ``--peers-python`` has them.

Each contender is a whole process; medians are compared with those of the fastest peer. If other
programs use the machine, compare the processor time of all its processes. The exit status is 1 if a
contender fails, or the answers differ.
"""

from __future__ import annotations

import argparse
import math
import statistics
import sys
import time
import timeit
from collections.abc import Mapping

from lib import measure
from lib.measure import Contender, Timings
from speed.contenders.item_jobs import CALLS, EXECUTORS, MAPS, count_calls, spin

PROGRAM = str(measure.CONTENDERS / "item_jobs.py")
WORKLOADS = (*CALLS, "round-trip")
PACKAGES = {"joblib": "joblib", "Dask": "distributed"}
CHUNKS_PER_PROCESSOR = (4, 20, 100)


def measure_steps_per_s() -> float:
    """Return the speed of the loop that all calls consist of."""
    steps = 100_000
    return steps / min(timeit.repeat(lambda: spin(steps), timer=time.process_time, number=1))


def make_contender(
    workload: str, name: str, chunksize: int, flags: argparse.Namespace
) -> Contender:
    python = flags.peers_python if name in PACKAGES else sys.executable
    sizes = map(str, (flags.scale, flags.steps_per_s, chunksize))
    return Contender(name, (python, PROGRAM, workload, name, *sizes))


def find_chunksize(workload: str, flags: argparse.Namespace, env: Mapping[str, str]) -> int:
    """Return the chunksize with which ``Pool.map`` is fastest."""

    def time_pool(chunksize: int) -> float:
        command = make_contender(workload, "Pool.map", chunksize, flags).command
        return timeit.timeit(lambda: measure.run(command, env), number=1)

    share = count_calls(workload, flags.scale) / measure.processors()
    return min({math.ceil(share / chunks) for chunks in CHUNKS_PER_PROCESSOR}, key=time_pool)


def print_results(title: str, records: Mapping[str, Timings]) -> dict[str, float]:
    """Print a table, and return each contender's time over that of the fastest peer.

    Raises:
        RuntimeError: a contender has failed, or the answers differ.
    """
    if failed := [f"{name}: {each.failure}" for name, each in records.items() if each.failure]:
        raise RuntimeError("; ".join(failed))
    if len({record.digest for record in records.values()}) > 1:
        raise RuntimeError("their answers differ")
    peers = [
        record
        for name, record in records.items()
        if not name.startswith(("server.", "map_reduce."))
    ]
    best = min(peers or records.values(), key=lambda record: record.median_s)
    ratios, rows = {}, []
    for name, record in records.items():
        ratios[name], processor_s = record.median_s / best.median_s, record.cost.processor_s
        figures = record.median_s, ratios[name], processor_s, processor_s / best.cost.processor_s
        rows.append((name, *(f"{figure:.2f}" for figure in figures)))
    print()
    measure.print_table((title, "seconds", "ratio", "processor s", "ratio"), rows)
    return ratios


def compare(workload: str, flags: argparse.Namespace, env: Mapping[str, str]) -> dict[str, float]:
    """Time the contenders of a workload; see :func:`print_results`."""
    names, title, chunksize = [*EXECUTORS], workload, 1
    if workload != "submits":
        names = [name for name in MAPS if workload == "shared" or name != "server.map, repeat"]
        chunksize = find_chunksize(workload, flags, env)
        title = f"{workload}, chunksize {chunksize}"
    contenders = [
        make_contender(workload, name, chunksize, flags)
        for name in names
        if name not in flags.without
    ]
    return print_results(title, measure.compete(contenders, flags.rounds, env))


def print_round_trips(flags: argparse.Namespace, env: Mapping[str, str]) -> None:
    rows = []
    for name in EXECUTORS:
        if name not in flags.without:
            time_s = float(measure.run([sys.executable, PROGRAM, "round-trip", name], env))
            rows.append((name, f"{1000 * time_s:.1f}"))
    print()
    measure.print_table(("round-trip", "ms"), rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=WORKLOADS)
    names = sorted({*MAPS, *EXECUTORS})
    parser.add_argument("--without", nargs="+", choices=names, default=[], help="these contenders")
    parser.add_argument("--peers-python", default=sys.executable, metavar="PATH")
    flags = parser.parse_args()
    flags.steps_per_s = measure_steps_per_s()
    print(f"Items at {flags.scale:g} times the usual sizes, {flags.rounds} rounds")
    print(measure.describe_machine())
    ratios, has_failed = [], False
    with measure.isolated_environment() as env:
        for name, package in PACKAGES.items():
            if name not in flags.without and not measure.has(flags.peers_python, package, env):
                print(f"{name} is left out: {flags.peers_python} does not have {package}")
                flags.without.append(name)
        for workload in flags.workloads:
            try:
                if workload == "round-trip":
                    print_round_trips(flags, env)
                elif ratio := compare(workload, flags, env).get("server.map"):
                    ratios.append(ratio)
            except RuntimeError as error:
                print(f"\nFailed: {workload}: {error}")
                has_failed = True
    if ratios:
        print(f"\nserver.map, geometric mean: {statistics.geometric_mean(ratios):.2f}")
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
