"""Run many small jobs at once on a ring of three: how the time for each grows with their number.

    python benchmarks/run.py cluster/concurrent_jobs [100 1000]

Several threads submit the jobs, so that the nodes have more work than they can do. The client waits
for results only after it has submitted the last job. For each number of jobs, the table shows the
time from the first submission to the last result, the processor time of client, nodes and worker
processes, and the memory of the largest node.
"""

from __future__ import annotations

import argparse
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psutil

from lib import measure, words
from map_reduce.testing import ChaosCluster, sequential

LINES = [f"common word{number % 5} x{number}" for number in range(64)]
RESULT_S_MAX = 600.0
THREADS = 16


def processor_s(process: psutil.Process) -> tuple[float, float]:
    """Return the processor time of the process, and of its running and ended children."""
    times = process.cpu_times()
    others_s = times.children_user + times.children_system
    for child in process.children():
        with contextlib.suppress(psutil.NoSuchProcess):
            others_s += sum(processor_s(child))
    return times.user + times.system, others_s


def run(jobs: int) -> tuple[str, ...]:
    """Measure on a new ring, and return a row of the table."""
    with ChaosCluster(3) as cluster, cluster.server() as server:
        server.startup(LINES, words.map, words.reduce).result(RESULT_S_MAX)
        expected = sequential(LINES, words.map, words.reduce)
        nodes = [psutil.Process(node.pid) for node in cluster.nodes]
        processes = [psutil.Process(), *nodes]
        before = [*map(processor_s, processes)]
        begin_s = time.monotonic()
        with ThreadPoolExecutor(THREADS) as pool:
            data = [LINES] * jobs
            submit = partial(server.startup, map=words.map, reduce=words.reduce)
            handles = list(pool.map(submit, data))
        submitted_s = time.monotonic() - begin_s
        memory_mib = max(node.memory_info().rss for node in nodes) / (1 << 20)
        wrong = sum(handle.result(RESULT_S_MAX) != expected for handle in handles)
        took_s = time.monotonic() - begin_s
        after = [*map(processor_s, processes)]
    client_s = after[0][0] - before[0][0]
    nodes_s, workers_s = (
        sum(now[part] - then[part] for now, then in zip(after[1:], before[1:], strict=True))
        for part in (0, 1)
    )
    each = [1000 * seconds / jobs for seconds in (took_s, client_s, nodes_s, workers_s)]
    if wrong:
        raise SystemExit(f"{wrong} of {jobs} jobs gave another answer")
    return (
        str(jobs),
        f"{submitted_s:.1f}",
        f"{took_s:.1f}",
        *(f"{milliseconds:.1f}" for milliseconds in each),
        f"{memory_mib:.0f}",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("jobs", nargs="*", type=int, default=[100, 1000])
    options = parser.parse_args()
    print(measure.describe_machine(), flush=True)
    head = ("jobs", "submitted s", "done s", "ms a job", "client", "nodes", "workers", "MiB")
    measure.print_table(head, [run(jobs) for jobs in options.jobs])


if __name__ == "__main__":
    main()
