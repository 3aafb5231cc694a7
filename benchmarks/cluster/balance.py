"""Measure how evenly five nodes of eight slots share work without options, against Dask.

    python benchmarks/run.py cluster/balance [--only NAME ...] [--without-dask]

The functions sleep, so a few idle processors are enough. Each figure is the time from the start of
the first call to the end of the last, divided by the ideal time. The ideal is the total sleep
divided by the slots, or the longest call if that is more. Where a node is ten times slower, its
slots count as a tenth. Every result must equal that of a plain loop.

Dask has a worker process for each node, a thread for each slot, and hand-made partitions.
The situations are in ``balance_situations.py`` and ``balance_user_situations.py``.
"""

from __future__ import annotations

import argparse
import importlib.util
import logging
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

from cluster import balance_user_situations  # noqa: F401 (registers its situations)
from cluster.balance_situations import SITUATIONS, Programs, Situation, map_programs
from cluster.balance_work import (
    LOG_VARIABLE,
    SCALE_VARIABLE,
    SLOW_NODE_VARIABLE,
    SLOWDOWN,
    Call,
    become_slow_node,
    read_calls,
    work,
)
from lib import markdown, measure
from map_reduce import ServerInterface
from map_reduce.client.cluster.status import cluster_status
from map_reduce.session.node_process import NodeLaunch, terminate_all

RING_TIMEOUT_S = 60

# Runs its own version of a situation, and returns the result.
Contender = Callable[[Programs], object]


@contextmanager
def our_cluster(nodes: int, slots: int) -> Iterator[Contender]:
    """Run a ring whose last node is the slow one."""
    launches = [NodeLaunch(slots=slots, output=subprocess.DEVNULL)]
    try:
        address = launches[0].await_ready().address
        for number in range(1, nodes):
            settings = {SLOW_NODE_VARIABLE: "1"} if number == nodes - 1 else {}
            launches.append(
                NodeLaunch(
                    slots=slots, join=[address], settings=settings, output=subprocess.DEVNULL
                )
            )
        for launch in launches[1:]:
            launch.await_ready()
        deadline_s = time.monotonic() + RING_TIMEOUT_S
        while len(cluster_status(str(address)).nodes) < nodes:
            if time.monotonic() > deadline_s:
                raise SystemExit(f"The ring is incomplete after {RING_TIMEOUT_S} s.")
            time.sleep(0.1)
        with ServerInterface(str(address), quiet=True, progress=False) as server:
            yield lambda programs: programs.ours(server)
    finally:
        terminate_all([launch.process for launch in launches])


@contextmanager
def dask_cluster(nodes: int, slots: int) -> Iterator[Contender]:
    """Run a Dask cluster of which one worker is the slow node."""
    import dask.bag
    from distributed import Client, LocalCluster

    with (
        LocalCluster(
            n_workers=nodes,
            threads_per_worker=slots,
            host="127.0.0.1",
            dashboard_address=None,
            silence_logs=logging.ERROR,
        ) as cluster,
        Client(cluster) as client,
    ):
        client.wait_for_workers(nodes)
        client.run(become_slow_node, workers=[max(client.nthreads())])
        yield lambda programs: programs.dask(dask.bag)


def warm_up(folder: Path) -> Programs:
    """Return a job that makes all workers start and import the situations."""

    def wait(number: int) -> int:
        work(0.25)
        return number

    return map_programs(wait, range(320))


def run(situation: Situation, contender: Contender) -> tuple[object, list[Call]]:
    """Run a situation in a new folder, and return its result and its calls."""
    log = Path(os.environ[LOG_VARIABLE])
    with tempfile.TemporaryDirectory() as folder:
        programs = situation(Path(folder))
        log.write_text("")
        started_s = time.time()
        result = contender(programs)
        # An abandoned backup attempt of the previous job can log a call late.
        return result, [call for call in read_calls(log) if call.started_s >= started_s]


def ideal_time_s(calls: list[Call], nodes: int, slots: int) -> float:
    """Return a lower bound for the duration of the calls, at scale 1."""
    capacity = float(nodes * slots)
    if all(call.depends_on_node for call in calls):
        capacity -= slots - slots / SLOWDOWN
    durations_s = [call.nominal_s for call in calls]
    return max(sum(durations_s) / capacity, *durations_s)


def compare(
    name: str, contenders: Mapping[str, Contender], options: argparse.Namespace
) -> tuple[float, list[float]]:
    """Return a situation's ideal time, and each contender's median ratio to that time."""
    with mock.patch.dict(os.environ, {SCALE_VARIABLE: "0"}):
        expected, calls = run(SITUATIONS[name], lambda programs: programs.loop())
    ideal_s = options.scale * ideal_time_s(calls, options.nodes, options.slots)
    spans_s: dict[str, list[float]] = {label: [] for label in contenders}
    for _ in range(options.rounds):
        for label, contender in contenders.items():
            result, calls = run(SITUATIONS[name], contender)
            if result != expected:
                raise SystemExit(f"In {name}, the result of {label} differs from the loop's.")
            first_s = min(call.started_s for call in calls)
            last_s = max(call.finished_s for call in calls)
            spans_s[label].append(last_s - first_s)
    return ideal_s, [statistics.median(spans) / ideal_s for spans in spans_s.values()]


def report(contenders: Mapping[str, Contender], options: argparse.Namespace) -> None:
    """Print a Markdown table, with each row as soon as it has been measured."""
    print(markdown.row("situation", "ideal, s", *contenders))
    print(markdown.row(*["---"] * (2 + len(contenders))))
    rows = []
    for name in options.only:
        ideal_s, ratios = compare(name, contenders, options)
        rows.append(ratios)
        print(markdown.row(name, *(f"{cell:.2f}" for cell in (ideal_s, *ratios))), flush=True)
    columns = list(zip(*rows, strict=True))
    means = (f"**{statistics.geometric_mean(column):.2f}**" for column in columns)
    print(markdown.row("**geometric mean**", "", *means))
    print(markdown.row("maximum", "", *(f"{max(column):.2f}" for column in columns)))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = list(SITUATIONS)
    parser.add_argument(
        "--only", nargs="+", choices=names, default=names, metavar="NAME", help=", ".join(names)
    )
    parser.add_argument("--without-dask", action="store_true")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--slots", type=int, default=8, help="per node")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies every sleep")
    options = parser.parse_args()
    if options.nodes < 2:
        parser.error("--nodes must be at least 2, because one node is the slow one")
    if min(options.rounds, options.slots, options.scale) <= 0:
        parser.error("--rounds, --slots and --scale must be positive")
    if not options.without_dask and importlib.util.find_spec("distributed") is None:
        parser.error("Dask is missing; install 'dask[distributed]', or pass --without-dask")
    return options


def main() -> None:
    options = parse_options()
    clusters = {"map-reduce": our_cluster}
    if not options.without_dask:
        clusters["Dask"] = dask_cluster
    print(measure.describe_machine(), flush=True)
    with ExitStack() as stack:
        env = stack.enter_context(measure.isolated_environment())
        env[LOG_VARIABLE] = str(Path(env["TMPDIR"], "calls.log"))
        env[SCALE_VARIABLE] = str(options.scale)
        os.environ.update(env)
        contenders = {}
        for label, cluster in clusters.items():
            contenders[label] = stack.enter_context(cluster(options.nodes, options.slots))
            run(warm_up, contenders[label])
        report(contenders, options)


if __name__ == "__main__":
    main()
