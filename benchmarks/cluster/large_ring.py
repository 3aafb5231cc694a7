"""Measure what a ring of many nodes on one machine costs, idle and with a small job.

    python benchmarks/run.py cluster/large_ring [--nodes 5 30 70] [--seconds 300]

Each ring is started with ``map-reduce cluster --slots 1``. The job is a ``group_by`` of 200,000
small pairs, and its answer is checked. It runs twice undisturbed: the first run also starts the
worker processes. In a third run two nodes are killed. On a small machine a large ring is
overloaded, so this also shows whether overload only makes a job slower.

Each ring has ``--seconds`` for everything. Then its processes are killed, and the exit status is 1.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import psutil

from lib import measure, usage
from map_reduce import ServerInterface
from map_reduce.session.node_process import program_command

PAIRS = 200_000
KEYS = 1_000
KILLED = 2
SETTLE_S = 65.0
"""The threads and connections with which a ring has formed take this long to end."""

IDLE_S = 10.0
POLL_S = 0.02
STOP_S_MAX = 10.0
RUNS = ("first", "second", "with kills")


def run_job(marker: Path) -> None:
    """Run the job, and print its time and its takeovers. It creates ``marker`` when it maps the
    pair in the middle."""

    def key_of(pair: tuple[int, int]) -> int:
        if pair[1] == PAIRS // 2:
            marker.touch()
        return pair[0]

    pairs = [(number % KEYS, number) for number in range(PAIRS)]
    with ServerInterface() as server:
        begin_s = time.monotonic()
        job = server.read(pairs).group_by(key_of).start()
        groups = dict(job.result())
        job_s = time.monotonic() - begin_s
        if groups != {key: pairs[key::KEYS] for key in range(KEYS)}:
            sys.exit("The job's answer is wrong.")
        takeovers = job.report.masters - 1
    print(json.dumps({"job_s": job_s, "takeovers": takeovers}))


@contextlib.contextmanager
def running_ring(
    env: Mapping[str, str], count: int, until_s: float, log: Path
) -> Iterator[list[psutil.Process]]:
    """Yield the nodes of a new ring. All their processes have ended after the block."""
    command = [*program_command(), "cluster", "--nodes", str(count), "--slots", "1"]
    with log.open("w") as output:
        ring = psutil.Popen(
            command, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
    try:
        while not Path(env["MAP_REDUCE_CLUSTER_FILE"]).exists():
            if ring.poll() is not None or time.monotonic() > until_s:
                last = log.read_text().strip().rpartition("\n")[2]
                raise RuntimeError(f"the ring did not start: {last or 'the time is over'}")
            time.sleep(POLL_S)
        yield ring.children()
    finally:
        processes = []
        with contextlib.suppress(psutil.NoSuchProcess):
            processes = [ring, *ring.children(recursive=True)]
            ring.terminate()
        for process in psutil.wait_procs(processes, STOP_S_MAX)[1]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


def measure_idle(nodes: list[psutil.Process]) -> str:
    """Describe an idle node: its share of a core, and its threads."""

    def used_s() -> float:
        return sum(sum(node.cpu_times()[:2]) for node in nodes)

    time.sleep(SETTLE_S)
    before_s, begin_s = used_s(), time.monotonic()
    time.sleep(IDLE_S)
    share = (used_s() - before_s) / (time.monotonic() - begin_s) / len(nodes)
    threads = statistics.median(node.num_threads() for node in nodes)
    return f"an idle node has {share:.2%} of a core and {threads:.0f} threads"


def kill(node: psutil.Process) -> float:
    """Kill a node. Returns the processor time of its workers, which no parent will count."""
    used_s = 0.0
    for worker in node.children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            used_s += sum(worker.cpu_times()[:4])
    node.kill()
    return used_s


def measure_job(env: Mapping[str, str], victims: list[psutil.Process], until_s: float) -> str:
    """Run the job in a script of its own, kill the victims meanwhile, and describe the run."""
    marker = Path(env["TMPDIR"], "marker")
    marker.unlink(missing_ok=True)
    command = [sys.executable, __file__, "--job", str(marker)]
    before_s = usage.read_totals(()).processor_s
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE) as script:
        try:
            while script.poll() is None:
                if time.monotonic() > until_s:
                    raise RuntimeError("the job has not ended within the time limit")
                while victims and marker.exists():
                    before_s -= kill(victims.pop())
                time.sleep(POLL_S)
        finally:
            script.kill()
        output, _ = script.communicate()
    if script.returncode:
        raise RuntimeError(f"the job's script has ended with status {script.returncode}")
    result = json.loads(output)
    processor_s = usage.read_totals(()).processor_s - before_s
    return (
        f"{result['job_s']:.1f} s, {processor_s:.1f} s of processor time, "
        f"{result['takeovers']} takeovers"
    )


def measure_ring(count: int, seconds: float, logs: Path | None) -> None:
    """Print the figures of one ring. Raises RuntimeError if it fails or its time is over."""
    begin_s = time.monotonic()
    until_s = begin_s + seconds
    with measure.isolated_environment() as env:
        log = (logs or Path(env["TMPDIR"])) / f"ring-of-{count}.log"
        with running_ring(env, count, until_s, log) as nodes:
            print(f"{count} nodes: started in {time.monotonic() - begin_s:.1f} s", flush=True)
            print(f"{count} nodes: {measure_idle(nodes)}", flush=True)
            for run in RUNS:
                victims = nodes[-KILLED:] if run == RUNS[-1] else []
                print(f"{count} nodes, {run}: {measure_job(env, victims, until_s)}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=[5, 30, 70], help="at least 5")
    parser.add_argument("--seconds", type=float, default=300.0, help="time limit for each ring")
    parser.add_argument("--logs", type=Path, help="a folder in which to keep the nodes' logs")
    parser.add_argument("--job", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.job:
        run_job(options.job)
        return 0
    if min(options.nodes) <= 2 * KILLED:
        parser.error(f"a ring needs {2 * KILLED + 1} nodes to survive the loss of {KILLED}")
    print(measure.describe_machine(), flush=True)
    status = 0
    for count in options.nodes:
        try:
            measure_ring(count, options.seconds, options.logs)
        except RuntimeError as error:
            print(f"{count} nodes: {error}", flush=True)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
