"""Run a suite of workloads with other libraries and with map-reduce.

    python benchmarks/run.py speed/suite SUITE DATA [--rounds 5] [--workloads w1,w4]
        [--contenders mp,ray] [--reference mp] [--peers-python PATH] [--log FILE] [--phases]
        [--map NAME [ARGUMENT]]

SUITE is a folder with a program for each contender, called as ``NAME.py WORKLOAD INPUT --out
FOLDER``. The last line that it prints is JSON with at least ``startup_s``, ``total_s`` (from
process start, which is in BENCH_T0, to the end of its shutdown), ``cpu_s`` of all its processes,
``others_cpu_s`` of the rest of the machine, ``peak_rss_mb`` and ``result_hash``. The suite's
``workloads.py`` has the user functions and, as INPUT, the part of DATA that each workload reads
("-": nothing). ``suite_contender.py`` imports these to run map-reduce.

Each round runs all contenders, one after the other. The table has medians, the ratio to the
reference's median, the median of the ratios within rounds, and that of the processor time; if other
programs use the machine, only the last one can be compared. The exit status is 1 if a hash differs.

``--phases`` shows how map-reduce's time divides: its start, submitting (pickling functions and
items, cutting files), map and reduce tasks, fetching results, and the rest.

``--map`` gives map-reduce one of its ready-made map functions in place of the workload's own one:
``--workloads w1 --map words``. The reducer is then ``reducers.sum``.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from lib import measure

OURS = "map-reduce"
Run = dict[str, Any]


def load_inputs(suite: Path) -> dict[str, str]:
    spec = importlib.util.spec_from_file_location("suite_workloads", suite / "workloads.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    inputs: dict[str, str] = module.INPUT
    return inputs


def run_once(
    suite: Path,
    contender: str,
    python: str,
    workload: str,
    input_path: str,
    env: Mapping[str, str],
    in_phases: bool,
) -> Run:
    """Return the report of a run, or its failure."""
    program = (
        measure.CONTENDERS / "suite_contender.py"
        if contender == OURS
        else suite / f"{contender}.py"
    )
    with tempfile.TemporaryDirectory(prefix="out-", dir=env["TMPDIR"]) as out:
        command = [python, str(program), workload, input_path, "--out", os.path.join(out, "out")]
        phases = Path(out, "phases")
        started = repr(time.clock_gettime(time.CLOCK_BOOTTIME))
        try:
            phases_env = {"BENCH_PHASES": str(phases)} if in_phases and contender == OURS else {}
            output = measure.run(command, {**env, **phases_env, "BENCH_T0": started})
            run: Run = json.loads(output.splitlines()[-1])
            if phases_env:
                run["phases"] = {"start": run["startup_s"], **json.loads(phases.read_text())}
        except (RuntimeError, ValueError, IndexError) as error:
            run = {"failed": str(error)}
    return {**run, "contender": contender, "workload": workload}


def show(workload: str, runs: Mapping[str, Sequence[Run]], reference: str) -> bool:
    """Print a table; return whether all answers are equal."""
    good = {name: [run for run in samples if "failed" not in run] for name, samples in runs.items()}
    hashes = {run["result_hash"] for samples in good.values() for run in samples}
    base = good[reference]
    rows = []
    for name, samples in good.items():
        if samples:
            rows.append((name, *_cells(samples, base)))
        elif runs[name]:
            print(f"Failed: {name}: {runs[name][0]['failed']}")
    load = f", load average {os.getloadavg()[0]:.1f}" if hasattr(os, "getloadavg") else ""
    print(f"\n{workload}: answers {'agree' if len(hashes) <= 1 else 'DIFFER'}{load}")
    head = ("", "start s", "total s", "least", "ratio", "by rounds", "cpu s", "cpu ratio", "MB")
    measure.print_table((*head, "others"), rows)
    if divided := [run for run in good[OURS] if "phases" in run]:
        shares = {
            name: statistics.median(run["phases"][name] / run["total_s"] for run in divided)
            for name in divided[0]["phases"]
        }
        shares["rest"] = 1 - sum(shares.values())
        print(f"{OURS}: {', '.join(f'{name} {share:.0%}' for name, share in shares.items())}")
    return len(hashes) <= 1


def _cells(samples: Sequence[Run], base: Sequence[Run]) -> tuple[str, ...]:
    def median(name: str, runs: Sequence[Run] = samples) -> float:
        return float(statistics.median(run[name] for run in runs))

    least = min(run["total_s"] for run in samples)
    rounds = [a["total_s"] / b["total_s"] for a, b in zip(samples, base, strict=False)]
    others = statistics.median(
        run["others_cpu_s"] / (measure.processors() * run["total_s"]) for run in samples
    )
    ratios = ["", "", ""]
    if base:
        total = median("total_s") / median("total_s", base)
        cpu = median("cpu_s") / median("cpu_s", base)
        ratios = [f"{ratio:.2f}" for ratio in (total, statistics.median(rounds), cpu)]
    return (
        f"{median('startup_s'):.2f}",
        f"{median('total_s'):.2f}",
        f"{least:.2f}",
        *ratios[:2],
        f"{median('cpu_s'):.2f}",
        ratios[2],
        f"{max(run['peak_rss_mb'] for run in samples):.0f}",
        f"{others:.0%}",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare with other libraries.")
    parser.add_argument("suite", type=Path)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--workloads", default="")
    parser.add_argument("--contenders", default="mp")
    parser.add_argument("--reference", default="mp")
    parser.add_argument("--peers-python", default=sys.executable, metavar="PATH")
    parser.add_argument("--log", type=Path, help="append every run to this file, as JSON")
    parser.add_argument("--map", nargs="+", metavar=("NAME", "ARGUMENT"), help="such as words")
    parser.add_argument("--phases", action="store_true", help="show how map-reduce's time divides")
    arguments = parser.parse_args()
    suite = arguments.suite.resolve()
    inputs = load_inputs(suite)
    names = [OURS, *arguments.contenders.split(",")]
    if arguments.reference not in names:
        parser.error(f"--contenders lacks the reference, {arguments.reference}")
    print(measure.describe_machine())
    agree = True
    with measure.isolated_environment() as surroundings:
        env = {**surroundings, "PYTHONPATH": str(suite)}
        if arguments.map:
            env["BENCH_MAP"] = json.dumps(arguments.map)
        for workload in arguments.workloads.split(",") if arguments.workloads else inputs:
            name = inputs[workload]
            input_path = name if name == "-" else str(arguments.data.resolve() / name)
            runs: dict[str, list[Run]] = {name: [] for name in names}
            for number in range(arguments.rounds):
                for name in names:
                    python = sys.executable if name == OURS else arguments.peers_python
                    place = f"round {number + 1}/{arguments.rounds}: {workload}, {name}"
                    print(place, file=sys.stderr, flush=True)
                    run = run_once(suite, name, python, workload, input_path, env, arguments.phases)
                    runs[name].append(run)
                    if arguments.log is not None:
                        with open(arguments.log, "a") as log:
                            log.write(json.dumps(run) + "\n")
            agree = show(workload, runs, arguments.reference) and agree
    if not agree:
        sys.exit(1)


if __name__ == "__main__":
    main()
