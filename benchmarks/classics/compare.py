"""Time classic MapReduce programs against a plain loop and other libraries. Needs Linux.

    python benchmarks/run.py classics/compare [--programs triangles ...] [--contenders loop ...]

    loop       the same algorithm in one process
    embedded   map-reduce on an embedded node
    ring       map-reduce on a local ring of three nodes, whose start is not measured
    other      like embedded, with the interpreter of --other-python, such as an older release
    spark      the RDDs of PySpark, for all programs except the CSV jobs; needs a Java runtime
    dask       dask.bag, for the same programs
    pandas     for the CSV jobs

The last three run in the interpreter of --peers-python, and take part by default if it is given.

Each contender is a whole process. Times are medians, and ratios are relative to the first
contender. The processor time covers all processes, including the ring's. The peak memory is that of
the largest process. The exit status is 1 if a contender fails, or if its result differs from the
first contender's.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import pickle
import shutil
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from classics import data
from classics.programs import CLASSICS, CSV_JOBS, INPUTS
from lib import local_ring, measure, usage

PROGRAM = str(Path(__file__).with_name("contender.py"))
IMPLEMENTATIONS = {
    "loop": "loops",
    "embedded": "map_reduce",
    "ring": "map_reduce",
    "other": "map_reduce",
    "spark": "spark",
    "dask": "dask",
    "pandas": "pandas",
}
PEERS = ("spark", "dask", "pandas")
# Without this limit, the loop's matrix product would use all cores.
ONE_BLAS_THREAD = {"OPENBLAS_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}


class Measurement(NamedTuple):
    wall_s: float
    processor_s: float
    peak_bytes: float


def implements(contender: str, program: str) -> bool:
    if contender == "pandas":
        return program in CSV_JOBS
    return contender not in PEERS or program not in CSV_JOBS


def choose_python(contender: str, flags: argparse.Namespace) -> str:
    if contender == "other":
        return str(flags.other_python)
    if contender in PEERS and flags.peers_python:
        return str(flags.peers_python)
    return sys.executable


def run_once(
    contender: str, python: str, program: str, path: Path, env: Mapping[str, str]
) -> tuple[Measurement, object]:
    """Return the measurement and the result of one run."""
    result_file = Path(env["TMPDIR"], "result.pickle")
    command = (python, PROGRAM, IMPLEMENTATIONS[contender], program, str(path), str(result_file))
    with contextlib.ExitStack() as stack:
        node_pids = []
        if contender == "ring":
            stack.enter_context(local_ring.running_ring(env))
            node_pids = local_ring.node_pids(env)
        with usage.measured(node_pids) as used:
            started = time.perf_counter()
            output = measure.run(command, env)
            wall_s = time.perf_counter() - started
    saving_s = json.loads(output.splitlines()[-1])["hashing_s"]
    measurement = Measurement(wall_s - saving_s, used.processor_s - saving_s, used.peak_bytes)
    return measurement, pickle.loads(result_file.read_bytes())


def time_program(
    program: str, pythons: Mapping[str, str], flags: argparse.Namespace, env: Mapping[str, str]
) -> tuple[dict[str, Measurement], list[str]]:
    """Return the measurements of the contenders that succeeded, and the failures of the others."""
    path = data.ensure_input(INPUTS[program], Path(flags.data or env["TMPDIR"]), flags.scale)
    runs: dict[str, list[Measurement]] = {name: [] for name in pythons if implements(name, program)}
    failures = []
    expected = None
    for number in range(1, flags.rounds + 1):
        for contender in list(runs):
            try:
                run, result = run_once(contender, pythons[contender], program, path.resolve(), env)
                if expected is None:
                    expected = result
                if not data.are_equal(result, expected):
                    raise RuntimeError("the result differs")
            except RuntimeError as error:
                failures.append(f"{program}, {contender}: {error}")
                del runs[contender]
                continue
            if isinstance(result, Path) and result is not expected:
                shutil.rmtree(result)
            runs[contender].append(run)
            progress = f"round {number}/{flags.rounds}: {program}, {contender}: {run.wall_s:.2f} s"
            print(progress, file=sys.stderr, flush=True)
    return {contender: summarize(rounds) for contender, rounds in runs.items()}, failures


def summarize(runs: Sequence[Measurement]) -> Measurement:
    wall, processor, peaks = zip(*runs, strict=True)
    return Measurement(statistics.median(wall), statistics.median(processor), max(peaks))


def print_times(title: str, names: list[str], seconds: Mapping[str, Mapping[str, float]]) -> None:
    """Print the times and their ratios, and the geometric mean of the classic programs' ratios."""
    ratios: dict[str, list[float]] = {name: [] for name in names}
    rows = []
    for program, times in seconds.items():
        cells = {name: f"{time_s:.2f}" for name, time_s in times.items()}
        for name in names[1:]:
            if name in times and names[0] in times:
                ratio = times[name] / times[names[0]]
                cells[name] += f" ({ratio:.2f}x)"
                if program in CLASSICS:
                    ratios[name].append(ratio)
        rows.append([program, *(cells.get(name, "-") for name in names)])
    # A mean over fewer programs would not be comparable, so it is omitted after a failure.
    if count := len(seconds.keys() & CLASSICS.keys()):
        means = [
            f"{statistics.geometric_mean(column):.2f}x" if len(column) == count else "-"
            for column in ratios.values()
        ]
        rows.append([f"geometric mean of {count}", *means])
    print()
    measure.print_table([title, *names], rows)


def print_results(names: list[str], results: Mapping[str, Mapping[str, Measurement]]) -> None:
    for title, field in (("wall time, s", "wall_s"), ("processor time, s", "processor_s")):
        seconds = {
            program: {name: getattr(run, field) for name, run in runs.items()}
            for program, runs in results.items()
        }
        print_times(title, names, seconds)
    rows = [
        [program, *(f"{runs[n].peak_bytes / 1e6:.0f}" if n in runs else "-" for n in names)]
        for program, runs in results.items()
    ]
    print()
    measure.print_table(["peak memory, MB", *names], rows)


def parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--programs", nargs="+", choices=INPUTS, default=[*INPUTS])
    parser.add_argument("--contenders", nargs="+", choices=IMPLEMENTATIONS)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the input sizes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data", type=Path, help="a folder that keeps the inputs for later runs")
    parser.add_argument("--other-python", help="an interpreter with another version of map-reduce")
    parser.add_argument("--peers-python", help="an interpreter with PySpark, Dask and pandas")
    flags = parser.parse_args()
    if flags.contenders is None:
        flags.contenders = ["loop", "embedded", "ring", *(PEERS if flags.peers_python else ())]
    if flags.other_python and "other" not in flags.contenders:
        flags.contenders.append("other")
    if "other" in flags.contenders and not flags.other_python:
        parser.error("the contender 'other' needs --other-python")
    return flags


def main() -> None:
    flags = parse_flags()
    pythons = {name: choose_python(name, flags) for name in flags.contenders}
    print(f"Scale {flags.scale:g}, {flags.rounds} rounds; {measure.describe_machine()}")
    results = {}
    failures = []
    with measure.isolated_environment() as env:
        env.update(ONE_BLAS_THREAD)
        for program in flags.programs:
            results[program], failed = time_program(program, pythons, flags, env)
            failures += failed
    print_results(list(pythons), results)
    if failures:
        sys.exit("\n".join(f"Failed: {failure}" for failure in failures))


if __name__ == "__main__":
    main()
