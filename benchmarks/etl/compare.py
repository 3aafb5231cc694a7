"""Time jobs that read files, apply a Python function, and save the results. Needs Linux.

    python benchmarks/run.py etl/compare [--programs tokens ...] [--contenders loop ...]

    loop       a plain loop in one process
    pool       the same code in a multiprocessing.Pool
    daft       Daft, in the interpreter of --peers-python
    datasets   Hugging Face Datasets, in the same interpreter; it has no partitions or groups
    other      another version of map-reduce, in the interpreter of --other-python
    embedded   map-reduce on an embedded node
    inline     map-reduce in one process, which suits profilers; runs only if requested

Daft and Datasets run without telemetry, in a network namespace that has only loopback.

Each contender is a whole process. Times are medians, and ratios are relative to the first
contender. The processor time covers all processes. The peak memory is that of the largest process.
The exit status is 1 if a contender fails, or if its rows differ from the first contender's.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import geometric_mean

from etl import data, offline, outputs
from etl.programs import MODULES, PEERS, PROGRAMS, implements
from lib import markdown, measure, usage
from lib.usage import Run

PROGRAM = str(Path(__file__).with_name("contender.py"))


def run_once(
    contender: str, program: str, flags: argparse.Namespace, env: Mapping[str, str]
) -> Run:
    """Run a job once, and load its output."""
    with tempfile.TemporaryDirectory(dir=env["TMPDIR"]) as scratch:
        out = Path(scratch, "out")
        options = f"--data={flags.data}", f"--scale={flags.scale}", f"--out={out}"
        arguments = PROGRAM, contender, program, *options
        if contender in PEERS:
            python = flags.peers_python or sys.executable
            command = offline.wrap([python, *arguments, "--in-namespace"])
        elif contender == "other":
            command = [flags.other_python, *arguments]
        else:
            command = [sys.executable, *arguments]
        run = usage.time_contender(command, env)
        return run._replace(result=outputs.load(out))


def time_program(
    program: str, flags: argparse.Namespace, env: Mapping[str, str]
) -> tuple[dict[str, Run], list[str]]:
    """Return the measurements of the contenders that succeeded, and the failures of the others."""
    data.ensure_input(program, flags.data, flags.scale)
    runs: dict[str, list[Run]] = {
        name: [] for name in flags.contenders if implements(name, program)
    }
    failures = []
    expected = None
    for number in range(1, flags.rounds + 1):
        for contender in list(runs):
            try:
                run = run_once(contender, program, flags, env)
                if expected is None:
                    expected = run.result
                if not outputs.are_equal(run.result, expected):
                    raise RuntimeError("the result differs")
            except RuntimeError as error:
                failures.append(f"{program}, {contender}: {error}")
                del runs[contender]
                continue
            runs[contender].append(run._replace(result=None))
            progress = f"round {number}/{flags.rounds}: {program}, {contender}: {run.wall_s:.2f} s"
            print(progress, file=sys.stderr, flush=True)
    return {name: usage.summarize(each) for name, each in runs.items()}, failures


def print_times(title: str, names: Sequence[str], seconds: Mapping[str, dict[str, float]]) -> None:
    """Print the jobs with their mean."""
    reference = names[0]
    jobs: dict[tuple[str, ...], dict[str, float]] = {
        (f"`{program}`",): times for program, times in seconds.items()
    }
    print()
    print(*markdown.ratio_table([title], jobs, names, reference), sep="\n")
    for name in names[1:]:
        ratios = [
            row[name] / row[reference] for row in jobs.values() if {name, reference} <= {*row}
        ]
        if 0 < len(ratios) < len(jobs):
            print(f"\nGeometric mean of {name}, {len(ratios)} jobs: {geometric_mean(ratios):.2f}")


def print_results(names: Sequence[str], results: Mapping[str, Mapping[str, Run]]) -> None:
    for title, field in ("wall time", "wall_s"), ("processor time", "processor_s"):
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
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=PROGRAMS)
    parser.add_argument("--contenders", nargs="+", choices=MODULES)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the input sizes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data", type=Path, help="a folder that keeps the inputs for later runs")
    parser.add_argument("--peers-python", help="an interpreter with etl/requirements.txt installed")
    parser.add_argument("--other-python", help="an interpreter with another version of map-reduce")
    flags = parser.parse_args()
    if flags.contenders is None:
        peers = PEERS if flags.peers_python else ()
        other = ["other"] if flags.other_python else []
        flags.contenders = ["loop", "pool", *peers, *other, "embedded"]
    if "other" in flags.contenders and not flags.other_python:
        parser.error("the contender 'other' needs --other-python")
    return flags


def main() -> None:
    flags = parse_flags()
    if any(name in PEERS for name in flags.contenders):
        offline.check_available()
    print(f"Scale {flags.scale:g}, {flags.rounds} rounds; {measure.describe_machine()}")
    results = {}
    failures = []
    with measure.isolated_environment() as env:
        flags.data = flags.data or Path(env["TMPDIR"])
        for program in flags.programs:
            results[program], failed = time_program(program, flags, env)
            failures += failed
    print_results(flags.contenders, results)
    if failures:
        sys.exit("\n".join(f"Failed: {failure}" for failure in failures))


if __name__ == "__main__":
    main()
