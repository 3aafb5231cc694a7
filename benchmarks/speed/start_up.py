"""Measure small jobs: from process start to the first result, and three lines on a warm ring.

    python benchmarks/run.py speed/start_up [--rounds 3] [--runs 50] [--peers-python PATH]

The first table compares a fresh script with one tiny action to the same script with the standard
Pool. The second is about readme_example.py, the README's classic job, in its own process: the time
until its result is printed, and until it has ended. The third is about the same three lines as one
of many jobs of a connected client. If Dask is installed, its LocalCluster does the same for
comparison.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from lib import local_ring, measure

OURS, DASK = "map-reduce", "Dask LocalCluster"
TIMEOUT_S = 120.0

STANDARD = "the standard Pool"
TINY_SCRIPT = """
def square(number):
    return number * number

{opening} as runner:
    assert sum({action}) == 285
"""
SERVER = "from map_reduce import ServerInterface\nwith ServerInterface(slots=2, quiet=True)"
TINY_ACTIONS = {
    STANDARD: (
        "from multiprocessing import get_context\nwith get_context('fork').Pool(2)",
        "runner.map(square, range(10))",
    ),
    "server.map": (SERVER, "runner.map(square, range(10))"),
    "Pool": ("from map_reduce import Pool\nwith Pool(2)", "runner.map(square, range(10))"),
    "startup": (
        SERVER,
        "runner.startup(range(10), lambda _, n: [(0, square(n))], lambda _, values: sum(values))"
        ".result().values()",
    ),
    "pipeline": (SERVER, "runner.read(range(10)).map(square).collect()"),
}


def show_tiny_actions(rounds: int, env: Mapping[str, str]) -> None:
    clock_s: dict[str, list[float]] = {name: [] for name in TINY_ACTIONS}
    processor_s: dict[str, list[float]] = {name: [] for name in TINY_ACTIONS}
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder, "tiny.py")
        for _ in range(rounds):
            for name, (opening, action) in TINY_ACTIONS.items():
                script.write_text(TINY_SCRIPT.format(opening=opening, action=action))
                used_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
                before = time.perf_counter()
                measure.run([sys.executable, str(script)], env, TIMEOUT_S)
                clock_s[name].append(time.perf_counter() - before)
                total_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
                processor_s[name].append(total_s - used_s)
    rows = []
    for name in TINY_ACTIONS:
        cells = [name]
        for times_s in (clock_s, processor_s):
            least_s = min(times_s[name])
            cells += f"{1000 * least_s:.0f}", f"{least_s / min(times_s[STANDARD]):.1f}"
        rows.append(cells)
    print(f"\nA fresh script with one tiny action on two slots, least of {rounds}")
    measure.print_table(("", "ms", "× Pool", "processor ms", "× Pool"), rows)


def time_to_print(command: Sequence[str], env: Mapping[str, str]) -> tuple[float, float]:
    """Return the seconds from process start until the result is printed, and until the end."""
    before = time.perf_counter()
    printed_s = None
    child = subprocess.Popen(
        command,
        env=dict(env),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    )
    too_late = threading.Timer(TIMEOUT_S, _kill_group, (child.pid,))
    too_late.start()
    try:
        with child:
            for line in child.stdout or ():
                if line.startswith("Word counts:"):
                    printed_s = time.perf_counter() - before
        ended_s = time.perf_counter() - before
    finally:
        too_late.cancel()
    if printed_s is None or child.returncode:
        raise RuntimeError(f"{' '.join(command)} ended with {child.returncode} and no result")
    return printed_s, ended_s


def _kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def show_snippet(
    commands: Mapping[str, Sequence[str]], rounds: int, env: Mapping[str, str]
) -> None:
    times: dict[str, list[tuple[float, float]]] = {name: [] for name in commands}
    for number in range(rounds):
        for name, command in commands.items():
            print(f"round {number + 1}/{rounds}: {name}", file=sys.stderr, flush=True)
            times[name].append(time_to_print(command, env))
    medians = {
        name: (
            statistics.median(printed for printed, _ in runs),
            statistics.median(end for _, end in runs),
        )
        for name, runs in times.items()
    }
    print(f"\nThe README's example from process start, medians of {rounds}")
    rows = [
        (name, f"{printed_s:.2f}", f"{ended_s:.2f}", f"{printed_s / medians[OURS][0]:.2f}")
        for name, (printed_s, ended_s) in medians.items()
    ]
    measure.print_table(("", "s to result", "s to end", "× ours"), rows)


def show_lines(commands: Mapping[str, Sequence[str]], runs: int, env: Mapping[str, str]) -> None:
    rows = []
    for name, command in commands.items():
        with local_ring.running_ring(env) if name == OURS else contextlib.nullcontext():
            output = measure.run([*command, str(runs)], env, TIMEOUT_S)
        times_ms = sorted(1000 * time_s for time_s in json.loads(output.splitlines()[-1]))
        shown = (statistics.median(times_ms), times_ms[0], times_ms[-1])
        rows.append((name, *(f"{time_ms:.1f}" for time_ms in shown)))
    print(f"\nThree lines on a warm cluster (ours: {local_ring.NODES} node processes), {runs} jobs")
    measure.print_table(("", "ms, median", "least", "most"), rows)


def main() -> None:
    parser = argparse.ArgumentParser(description="Time small jobs.")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--runs", type=int, default=50)
    parser.add_argument("--peers-python", default=sys.executable, metavar="PATH")
    arguments = parser.parse_args()
    peers = [arguments.peers_python, str(measure.CONTENDERS / "with_peers.py")]
    with measure.isolated_environment() as env:
        snippets = {OURS: [sys.executable, str(measure.CONTENDERS / "readme_example.py")]}
        lines = {OURS: [sys.executable, str(measure.CONTENDERS / "with_map_reduce.py"), "lines"]}
        print()
        if "dask-cluster" in json.loads(measure.run([*peers, "available"], env, 60)):
            snippets[DASK] = [*peers, "snippet", "-"]
            lines[DASK] = [*peers, "lines"]
        else:
            print(f"Left out, as not installed here: {DASK}.")
        print(measure.describe_machine())
        show_tiny_actions(arguments.rounds, env)
        show_snippet(snippets, arguments.rounds, env)
        show_lines(lines, arguments.runs, env)


if __name__ == "__main__":
    main()
