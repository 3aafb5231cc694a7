"""Time classic MapReduce programs against a plain loop and other libraries. Needs Linux.

    python benchmarks/run.py classics/compare [--programs triangles ...] [--contenders loop ...]

    loop       the same algorithm in one process
    embedded   map-reduce on an embedded node
    ring       map-reduce on a local ring of three nodes, whose start is not measured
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
import pickle
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from classics import data
from classics.programs import CLASSICS, CSV_JOBS, INPUTS, LARGE, LONG_SCALES, TUNED
from lib import local_ring, markdown, measure, usage
from lib.usage import Run

PROGRAM = str(Path(__file__).with_name("contender.py"))
IMPLEMENTATIONS = {
    "loop": "loops",
    "embedded": "map_reduce",
    "ring": "map_reduce",
    "spark": "spark",
    "dask": "dask",
    "pandas": "pandas",
}
COLUMNS = {
    "loop": "loop",
    "embedded": "map-reduce",
    "spark": "PySpark",
    "dask": "dask.bag",
    "pandas": "pandas",
    "ring": "ring",
}
"""The heading of each contender's column, in the order of the columns."""

PEERS = ("spark", "dask", "pandas")
# Without this limit, the loop's matrix product would use all cores.
ONE_BLAS_THREAD = {"OPENBLAS_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}


def implements(contender: str, program: str) -> bool:
    if contender == "pandas":
        return program in CSV_JOBS
    return contender not in PEERS or program not in CSV_JOBS


def choose_python(contender: str, flags: argparse.Namespace) -> str:
    if contender in PEERS and flags.peers_python:
        return str(flags.peers_python)
    return sys.executable


def run_once(contender: str, python: str, program: str, path: Path, env: Mapping[str, str]) -> Run:
    """Run a program once, and load its result."""
    result_file = Path(env["TMPDIR"], "result.pickle")
    command = (python, PROGRAM, IMPLEMENTATIONS[contender], program, str(path), str(result_file))
    with contextlib.ExitStack() as stack:
        node_pids = []
        if contender == "ring":
            stack.enter_context(local_ring.running_ring(env))
            node_pids = local_ring.node_pids(env)
        run = usage.time_contender(command, env, node_pids)
    return run._replace(result=pickle.loads(result_file.read_bytes()))


def time_program(
    program: str, pythons: Mapping[str, str], flags: argparse.Namespace, env: Mapping[str, str]
) -> tuple[dict[str, Run], list[str]]:
    """Return the measurements of the contenders that succeeded, and the failures of the others."""
    scale = flags.scale * (LONG_SCALES[program] if flags.long else 1)
    path = data.ensure_input(INPUTS[program], Path(flags.data or env["TMPDIR"]), scale)
    runs: dict[str, list[Run]] = {name: [] for name in pythons if implements(name, program)}
    failures = []
    expected = None
    for number in range(1, flags.rounds + 1):
        for contender in list(runs):
            try:
                run = run_once(contender, pythons[contender], program, path.resolve(), env)
                result = run.result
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
            runs[contender].append(run._replace(result=None))
            progress = f"round {number}/{flags.rounds}: {program}, {contender}: {run.wall_s:.2f} s"
            print(progress, file=sys.stderr, flush=True)
    return {contender: usage.summarize(rounds) for contender, rounds in runs.items()}, failures


def format_table(names: Sequence[str], seconds: Mapping[str, Mapping[str, float]]) -> Iterator[str]:
    """Return a Markdown table with the first contender's times, and the others' ratios to them."""
    rows: dict[tuple[str, ...], dict[str, float]] = {
        (f"`{program}`",): {COLUMNS[name]: time_s for name, time_s in times.items()}
        for program, times in seconds.items()
    }
    columns = [heading for name, heading in COLUMNS.items() if name in names]
    return markdown.ratio_table(["program"], rows, columns, COLUMNS[names[0]])


def print_results(names: list[str], results: Mapping[str, Mapping[str, Run]]) -> None:
    for title, field in (("Wall time", "wall_s"), ("Processor time", "processor_s")):
        print(f"\n{title}")
        for group in (CLASSICS, CSV_JOBS, LARGE, TUNED):
            seconds = {
                program: {name: getattr(run, field) for name, run in runs.items()}
                for program, runs in results.items()
                if program in group
            }
            columns = [name for name in names if any(implements(name, each) for each in seconds)]
            if columns:
                print("", *format_table(columns, seconds), sep="\n")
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
    parser.add_argument("--programs", nargs="+", choices=INPUTS)
    parser.add_argument("--long", action="store_true", help="four programs with loops of over 30 s")
    parser.add_argument("--contenders", nargs="+", choices=IMPLEMENTATIONS)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the input sizes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data", type=Path, help="a folder that keeps the inputs for later runs")
    parser.add_argument("--peers-python", help="an interpreter with PySpark, Dask and pandas")
    flags = parser.parse_args()
    available = LONG_SCALES if flags.long else INPUTS
    flags.programs = flags.programs or [*available]
    if not available.keys() >= {*flags.programs}:
        parser.error(f"--long has only these programs: {', '.join(available)}")
    if flags.contenders is None:
        flags.contenders = ["loop", "embedded", "ring", *(PEERS if flags.peers_python else ())]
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
