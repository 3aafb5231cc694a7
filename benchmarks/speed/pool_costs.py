"""Compare the processor time and memory of ``map_reduce.Pool`` and the standard class with fork.

    python benchmarks/run.py speed/pool_costs [--rounds 3]

Each figure covers the script and all its processes, and is the median of the rounds. Memory is the
peak of their total PSS, which counts a shared page once. Needs Linux and about 4 GB of memory.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from typing import NamedTuple

import psutil

from lib import measure, usage

CASES = {
    "array": "an array of 512 MB",
    "functions": "the same, with three functions",
    "dict": "a dict of 2 million entries",
    "pools": "ten pools, one after another",
}
LIBRARIES = ("standard", "map_reduce")
SAMPLE_INTERVAL_S = 0.02


class Run(NamedTuple):
    output: str
    processor_s: float
    peak_bytes: int


def read_total_pss() -> int:
    total = 0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(*usage.ENDED):
            total += process.memory_full_info().pss
    return total


def run_case(case: str, library: str, env: Mapping[str, str]) -> Run:
    command = [sys.executable, str(measure.CONTENDERS / "pool_cases.py"), case, library]
    before_s = usage.read_totals(()).processor_s
    peak_bytes = 0
    with ThreadPoolExecutor(1) as executor:
        output = executor.submit(measure.run, command, env)
        while not wait([output], SAMPLE_INTERVAL_S).done:
            peak_bytes = max(peak_bytes, read_total_pss())
    return Run(output.result(), usage.read_totals(()).processor_s - before_s, peak_bytes)


def format_medians(runs: list[Run]) -> str:
    processor_s = statistics.median(run.processor_s for run in runs)
    peak_mb = statistics.median(run.peak_bytes for run in runs) / 1e6
    return f"{processor_s:.1f}; {peak_mb:,.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    rounds = parser.parse_args().rounds
    print(measure.describe_machine())
    rows = []
    with measure.isolated_environment() as env:
        for case, title in CASES.items():
            runs: dict[str, list[Run]] = {library: [] for library in LIBRARIES}
            for library in LIBRARIES * rounds:
                runs[library].append(run_case(case, library, env))
            if len({run.output for group in runs.values() for run in group}) > 1:
                sys.exit(f"{title}: the results differ")
            rows.append((title, *map(format_medians, runs.values())))
    measure.print_table(("processor seconds; peak MB", *LIBRARIES), rows)


if __name__ == "__main__":
    main()
