"""Measure the cost of moving map outputs to the reducing nodes, on a ring of three processes.

    python benchmarks/run.py cluster/shuffle grouped [--megabytes 300] [--rounds 3]
    python benchmarks/run.py cluster/shuffle tiny [--tasks 2000] [--rounds 3]
    python benchmarks/run.py cluster/shuffle grouped --megabytes 10 --kbit-per-s 4000 (root)

``grouped``: map returns this many megabytes of random values of 100 characters, which hardly
compress; reduce gets those of each key. ``tiny``: this many map tasks with almost no work, each of
which returns 4 kB for all partitions, so their outputs are many ranges of some hundred bytes. For
both, the time of the job is printed, and the processor time of all processes, of the nodes' own
processes, and each map task's share of that.

``--kbit-per-s`` makes loopback slow, in its own network namespace (``unshare``, ``tc``): one link
that all three nodes share. The last line of each job shows the number of repeated attempts.
"""

from __future__ import annotations

import argparse
import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import NamedTuple

import psutil

from map_reduce import Options, ServerInterface
from map_reduce.client.inputs.items import chunking
from map_reduce.session.local_cluster import LocalCluster

NODES = 3
KEYS = 20_000
VALUE_BYTES = 100
ITEM_BYTES = 1 << 20
TINY_PAIRS = 40
ON_SLOW_LINK = "MAP_REDUCE_BENCHMARK_ON_SLOW_LINK"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["grouped", "tiny"])
    parser.add_argument("--megabytes", type=int, default=300)
    parser.add_argument("--tasks", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--kbit-per-s", type=int, default=0)
    options = parser.parse_args()
    if options.kbit_per_s and not os.environ.get(ON_SLOW_LINK):
        sys.exit(on_slow_link(options.kbit_per_s))
    if options.what == "tiny":
        chunking.TASKS_PER_SLOT = options.tasks
    os.environ["MR_ITEMS_PER_CHUNK"] = "1"
    with (
        LocalCluster(NODES, slots=1) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True, progress=False) as server,
    ):
        run(server, options.what, 12, 40)  # starts the workers
        measured = [
            measure(cluster, server, options.what, options.megabytes, options.tasks)
            for _ in range(options.rounds)
        ]
    report(measured)


def on_slow_link(kbit_per_s: int) -> int:
    """Run this program again with a slow loopback; return its exit status."""
    burst_bytes = 16 << 10
    slow = f"ip link set lo up mtu 1500; tc qdisc add dev lo root tbf rate {kbit_per_s}kbit "
    slow += f'burst {burst_bytes} latency 100ms; exec "$@"'
    command = ["unshare", "-n", "sh", "-ec", slow, "sh", sys.executable, *sys.argv]
    return subprocess.run(command, env={**os.environ, ON_SLOW_LINK: "1"}, check=False).returncode


def many_values(number: int, seed: int) -> Iterator[tuple[int, str]]:
    dice = random.Random(seed)
    for _ in range(ITEM_BYTES // VALUE_BYTES):
        yield dice.randrange(KEYS), dice.randbytes(VALUE_BYTES // 2).hex()


def few_values(number: int, seed: int) -> list[tuple[int, str]]:
    return [(seed * TINY_PAIRS + n, "x" * VALUE_BYTES) for n in range(TINY_PAIRS)]


def lengths(key: int, values: list[str]) -> int:
    return sum(map(len, values))


def run(server: ServerInterface, workload: str, megabytes: int, tasks: int) -> int:
    """Run the job; return the number of characters that the reduce tasks got."""
    data, mapped = (
        (range(megabytes), many_values) if workload == "grouped" else (range(tasks), few_values)
    )
    handle = server.startup(data, mapped, lengths, options=Options(timeout_s=600))
    came: int = sum(handle.result().values())
    print(f"    {handle.report}")
    return came


class Cost(NamedTuple):
    took_s: float
    all_cpu_s: float
    nodes_cpu_s: float
    tasks: int


def measure(
    cluster: LocalCluster, server: ServerInterface, workload: str, megabytes: int, tasks: int
) -> Cost:
    before, begun_s = cpu_s(cluster), time.perf_counter()
    came = run(server, workload, megabytes, tasks)
    took_s, after = time.perf_counter() - begun_s, cpu_s(cluster)
    if workload == "grouped":
        assert came == megabytes * (ITEM_BYTES // VALUE_BYTES) * VALUE_BYTES
    else:
        assert came == tasks * TINY_PAIRS * VALUE_BYTES
    return Cost(took_s, after[0] - before[0], after[1] - before[1], tasks)


def cpu_s(cluster: LocalCluster) -> tuple[float, float]:
    """Return the processor time of nodes, workers and this process together, and that of the nodes'
    processes."""
    own = [psutil.Process(node.process.pid) for node in cluster.nodes]
    workers = [child for node in own for child in node.children(recursive=True)]
    nodes_s = sum(spent_s(process) for process in own)
    return nodes_s + sum(map(spent_s, workers)) + spent_s(psutil.Process()), nodes_s


def spent_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return float(times.user + times.system)


def report(costs: list[Cost]) -> None:
    for cost in costs:
        print(
            f"{cost.took_s:8.2f} s  processor time {cost.all_cpu_s:7.2f} s, "
            f"of nodes {cost.nodes_cpu_s:7.2f} s"
        )
    median = [statistics.median(column) for column in zip(*costs, strict=True)]
    print(
        f"medians: {median[0]:.2f} s, {median[1]:.2f} s, {median[2]:.2f} s, for each of "
        f"{median[3]:,.0f} tiny tasks {median[1] / median[3] * 1e3:.2f} ms"
    )


if __name__ == "__main__":
    main()
