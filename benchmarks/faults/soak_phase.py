"""Run a part of ``soak.py``, with nodes and clients of this interpreter's version of map-reduce.

It uses only functions that all versions since 0.1.0 have. The jobs that the previous part has left
are read from standard input, and a report goes to standard output, both as JSON.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import logging
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import MapReduceError
from map_reduce.testing import ChaosCluster, ChaosNode, sequential

KINDS = ("killed", "stopped", "frozen", "full")
FROZEN_S = 6.0
FULL_S = 10.0
RESULT_S_MAX = 120.0
STOP_S_MAX = 60.0
LINE_S = 0.1
"""Time for each line in a job that must still run when all nodes are stopped."""

Left = dict[str, Any]
"""A job that the next part has to check: its id and its number."""


def count(line_number: int, line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def count_slowly(line_number: int, line: str) -> list[tuple[str, int]]:
    time.sleep(LINE_S)
    return [(word, 1) for word in line.split()]


def total(word: str, counts: list[int]) -> int:
    return sum(counts)


def make_lines(number: int) -> list[str]:
    """Return the input of a job, which differs for each number."""
    return [f"common word{n % 7} job{number} x{n}" for n in range(50 + number % 400)]


def expected_counts(number: int) -> dict[str, int]:
    return sequential(make_lines(number), count, total)


class PersistentCluster(ChaosCluster):
    """A cluster whose data folders exist before it and stay after it."""

    def __init__(self, folders: Sequence[Path], **options: Any) -> None:
        self._folders = folders
        super().__init__(len(folders), keep_data=True, **options)

    def _data_folder(self, number: int) -> Path | None:
        return self._folders[number]

    _folder_of = _data_folder  # its name up to version 0.2

    def stop_all(self) -> None:
        """Stop all nodes, like an operator who stops the service on all machines."""
        nodes = self.running
        for node in nodes:
            node.process.send_signal(signal.SIGTERM)
        for node in nodes:
            try:
                node.process.wait(STOP_S_MAX)
            except subprocess.TimeoutExpired:
                print(f"{node} did not stop in {STOP_S_MAX:g} s", file=sys.stderr, flush=True)
                self.kill(node)


@contextlib.contextmanager
def full_disk(folder: Path) -> Iterator[None]:
    """Leave 1 MiB free on the disk that is mounted at this folder, until the block ends.

    Raises:
        OSError: the folder is on a disk that others use too.
    """
    if not folder.is_mount():
        raise OSError(f"{folder} is not a disk of its own, so it must not be filled")
    filler, free = folder / "filler", os.statvfs(folder)
    try:
        with filler.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, free.f_bavail * free.f_frsize - (1 << 20))
        yield
    finally:
        filler.unlink(missing_ok=True)


class FaultInjector:
    """Injects faults one after another, until the ``with`` block ends."""

    def __init__(self, cluster: PersistentCluster, every_s: float, kinds: Sequence[str]) -> None:
        self._cluster = cluster
        self._every_s = every_s
        self._kinds = kinds
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="events")
        self.counts: Counter[str] = Counter()
        self.problem = ""

    def __enter__(self) -> FaultInjector:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        draw = random.Random(self._cluster.seed)
        try:
            while not self._stop.wait(draw.uniform(0.5, 1.5) * self._every_s):
                kind, node = draw.choice(self._kinds), draw.choice(self._cluster.nodes)
                print(f"{time.strftime('%X')} {kind}: {node}", file=sys.stderr, flush=True)
                self._inject(kind, node)
                self._cluster.await_copies()
                self.counts[kind] += 1
        except (MapReduceError, OSError) as error:
            self.problem = str(error)

    def _inject(self, kind: str, node: ChaosNode) -> None:
        if kind == "frozen":
            self._cluster.pause(node)
            self._stop.wait(FROZEN_S)
            self._cluster.resume(node)
        elif kind == "full":
            assert node.data_folder is not None
            with full_disk(node.data_folder):
                self._stop.wait(FULL_S)
        else:
            if kind == "stopped":
                self._cluster.stop(node)
            self._cluster.restart(node)


class GrowthMonitor:
    """Measures memory and log after each job."""

    def __init__(self, cluster: PersistentCluster) -> None:
        self._cluster = cluster
        self._begin_s = time.monotonic()
        self.looks: list[tuple[float, float, int]] = []  # seconds, largest node's MiB, log lines

    def look(self) -> None:
        sizes = []
        for node in self._cluster.running:
            try:
                sizes.append(psutil.Process(node.pid).memory_info().rss / (1 << 20))
            except psutil.NoSuchProcess:
                continue
        lines = self._cluster.log_path.read_bytes().count(b"\n")
        self.looks.append((time.monotonic() - self._begin_s, max(sizes, default=0.0), lines))


def check_answer(number: int, result: Callable[[], dict[str, int]]) -> str:
    """Return the problem with a job's answer; "" if it is right."""
    try:
        actual = result()
    except MapReduceError as error:
        return f"job {number}: {type(error).__name__}: {error}"
    return "" if actual == expected_counts(number) else f"job {number}: another answer"


def run(server: ServerInterface, number: int) -> dict[str, int]:
    return server.startup(make_lines(number), count, total).result(RESULT_S_MAX)


def run_jobs(
    server: ServerInterface, first: int, until: Callable[[], bool], watch: GrowthMonitor
) -> Any:
    """Run jobs one after another; return the problem of each, "" if it was right."""
    problems: list[str] = []
    while not until():
        number = first + len(problems)

        problems.append(check_answer(number, partial(run, server, number)))
        watch.look()
    return problems


def fetch(server: ServerInterface, left: Sequence[Left]) -> list[str]:
    """Return the problem of each job that was left, "" if it is right."""

    def result(job_id: str) -> dict[str, int]:
        return server.attach(job_id).result(RESULT_S_MAX)

    return [check_answer(job["number"], partial(result, job["id"])) for job in left]


def leave(server: ServerInterface, first: int, ended: int, at_work: int) -> list[Left]:
    """Start jobs for the next part: some that have ended, and some that still run."""
    left = []
    for number in range(first, first + ended + at_work):
        is_slow = number >= first + ended
        job = server.startup(make_lines(number), count_slowly if is_slow else count, total)
        if not is_slow:
            job.wait(RESULT_S_MAX)
        left.append({"id": job.id, "number": number})
    return left


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("folders", nargs="+", type=Path, help="of the nodes' data")
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--event-every-s", type=float, required=True)
    parser.add_argument("--events", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--first", type=int, default=0, help="the number of the first job")
    parser.add_argument("--leave", type=int, nargs=2, default=(0, 0), metavar="ENDED AT_WORK")
    parser.add_argument("--settings", type=json.loads, default={}, help="of the nodes")
    parser.add_argument("--keep-log", type=Path, metavar="FILE", help="copy the nodes' log there")
    options = parser.parse_args()
    logging.disable()  # of this client, whose certificates always end soon
    before: list[Left] = json.loads(sys.stdin.read() or "[]")
    until_s = time.monotonic() + options.seconds
    cluster = PersistentCluster(options.folders, seed=options.seed, settings=options.settings)
    try:
        with cluster.server() as server:
            watch = GrowthMonitor(cluster)
            fetched = fetch(server, before)
            with FaultInjector(cluster, options.event_every_s, options.events) as events:
                problems = run_jobs(
                    server,
                    options.first,
                    lambda: time.monotonic() > until_s or bool(events.problem),
                    watch,
                )
            left = leave(server, options.first + len(problems), *options.leave)
            cluster.stop_all()
    finally:
        if options.keep_log:
            options.keep_log.write_bytes(cluster.log_path.read_bytes())
        cluster.close()
    report = {
        "jobs": len(problems),
        "wrong": [problem for problem in problems if problem],
        "fetched": len(fetched),
        "lost": [problem for problem in fetched if problem],
        "left": left,
        "events": events.counts,
        "problem": events.problem,
        "looks": watch.looks,
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main()
