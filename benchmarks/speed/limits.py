"""Work at a tenth of a limit and just below it: the time and memory for ten times the work.

    python benchmarks/run.py speed/limits [--rounds 3] [--only counters]

The limits are those of docs/reference/limits.md. Each job runs on a node embedded in a process of
its own, and its answer is checked. The table has the processor time of all processes from the
submission to the result, which depends less on what else the machine does than the time that
passes, and the largest peak memory of a process: the script with its node, a worker process, or
another node. Both are medians.

``concurrent_jobs.py`` does the same for many jobs at a time, and ``bounded_memory.py`` for inputs
larger than memory.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import resource
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil

from lib import measure
from map_reduce import Csv, JsonArray, ServerInterface, counter
from map_reduce.dht.ring.member import RingMember
from map_reduce.messages import FindSuccessor, Route, identifier_bytes
from map_reduce.messages.identifiers import Address, Member, identifier_of
from map_reduce.testing import ChaosCluster

LINE = "a line of a long field\n"
FILES_EACH = 1000
"""Files in each folder."""

RECORDS_EACH, LOOKUPS_EACH = 10_000, 100
"""For each counter, and for each known node."""

PROCESSOR_S_MAX, MIB_MAX = 60, 2200
"""Work that takes more fails."""

SECONDS_MAX = 900
"""Slow disks need minutes to make and delete 100,000 files."""


def used_s() -> float:
    """Return the processor time of this process and of all that it has started."""
    me = psutil.Process()
    total_s = 0.0
    for process in (me, *me.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):  # its parent's time contains it now
            total_s += sum(process.cpu_times()[:4])  # with the children that it has waited for
    return total_s


def length(key: Any, values: list[int]) -> int:
    return sum(values)


def functions(mib: int, folder: Path) -> tuple[Any, Callable[..., Any], int]:
    """A map that uses a variable of this size."""
    data = bytes(mib << 20)
    return [0], lambda key, item: [("all", len(data))], len(data)


def files(count: int, folder: Path) -> tuple[Any, Callable[..., Any], int]:
    for number in range(count):
        path = folder / str(number // FILES_EACH) / f"{number}.txt"
        path.parent.mkdir(exist_ok=True)
        path.write_text("a line\n")
    return folder / "*" / "*.txt", lambda key, line: [("all", 1)], count


def csv_row(mib: int, folder: Path) -> tuple[Any, Callable[..., Any], int]:
    text = LINE * ((mib << 20) // len(LINE))
    path = folder / "rows.csv"
    path.write_text(f'name,text\na,"{text}"\nb,c\n')
    return Csv(path), lambda key, row: [("all", len(row["text"]))], len(text) + 1


def json_item(mib: int, folder: Path) -> tuple[Any, Callable[..., Any], int]:
    text = "a" * (mib << 20)
    path = folder / "items.json"
    path.write_text(json.dumps(["b", text]))
    return JsonArray(path), lambda key, item: [("all", len(item))], len(text) + 1


def counters(count: int, folder: Path) -> tuple[Any, Callable[..., Any], int]:
    def counts(number: int, item: int) -> list[tuple[str, int]]:
        counter(f"counter {number % count}").add()
        return [("all", 1)]

    return range(RECORDS_EACH * count), counts, RECORDS_EACH * count


def waits(number: int, file: str) -> list[tuple[str, int]]:
    while not Path(file).exists():
        time.sleep(0.01)
    return [("all", 1)]


def clients(count: int, folder: Path) -> float:
    """Let many threads wait for one job, each with its own connection."""
    file, barrier = folder / "go on", threading.Barrier(count + 1)
    with ChaosCluster(1) as ring, ring.server() as server, ThreadPoolExecutor(count) as threads:
        job = server.startup([str(file)], waits, length)

        def wait(number: int) -> str:
            handle = server.attach(job.id)
            barrier.wait()
            handle.wait()
            return handle.state

        begin_s = used_s()
        answers = threads.map(wait, range(count))
        barrier.wait()
        file.touch()
        assert all(answer == "done" for answer in answers)
        return used_s() - begin_s


def members(count: int, folder: Path) -> float:
    """Let a node that knows this many others find the owners of keys."""
    begin_s = used_s()
    node = RingMember(Member(Address("node", 1), 1), now_s=time.monotonic)
    node.create()
    node.acquaintances.learn(Member(Address("node", 2 + port), 1) for port in range(count))
    for number in range(LOOKUPS_EACH * count):
        key = identifier_bytes(identifier_of(f"key {number}"))
        assert isinstance(node.handle(FindSuccessor(key)), Route)
    return used_s() - begin_s


JOBS: dict[str, tuple[Callable[[int, Path], tuple[Any, Callable[..., Any], int]], int]] = {
    "MiB of variables in functions": (functions, 100),
    "small files": (files, 10_000),
    "MiB in a row of CSV": (csv_row, 2),
    "MiB in an item of a JSON array": (json_item, 25),
    "counters": (counters, 10),
}
"""For each kind the job, and its size at a tenth of the limit."""

OTHERS: dict[str, tuple[Callable[[int, Path], float], int]] = {
    "clients that wait for a job": (clients, 100),
    "nodes that know each other": (members, 100),
}
"""The same for what is no size of a job. The functions return the time."""


def run_job(source: Any, count: Callable[..., Any], expected: int) -> float:
    with ServerInterface(slots=2, quiet=True) as server:
        begin_s = used_s()
        result = server.startup(source, count, length).result()
        took_s = used_s() - begin_s
    assert result == {"all": expected}, result
    return took_s


def run(kind: str, size: int) -> None:
    """Do the work once, and print its time and memory as JSON."""
    with tempfile.TemporaryDirectory() as name:
        if kind in OTHERS:
            took_s = OTHERS[kind][0](size, Path(name))
        else:
            took_s = run_job(*JOBS[kind][0](size, Path(name)))
    used = [
        resource.getrusage(who).ru_maxrss
        for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)
    ]
    assert took_s <= PROCESSOR_S_MAX, f"{took_s:.0f} s"
    assert max(used) <= MIB_MAX << 10, f"{max(used) >> 10} MiB"
    print(json.dumps([took_s, max(used) / 1024]))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--only", nargs="+", default=[*JOBS, *OTHERS], metavar="KIND")
    parser.add_argument("--run", nargs=2, metavar=("KIND", "SIZE"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        run(options.run[0], int(options.run[1]))
        return
    print(measure.describe_machine(), flush=True)
    rows = []
    with measure.isolated_environment() as env:
        for kind in options.only:
            tenth = {**JOBS, **OTHERS}[kind][1]
            measurements: dict[int, list[list[float]]] = {tenth: [], 10 * tenth: []}
            for _ in range(options.rounds):
                for size, runs in measurements.items():
                    command = [sys.executable, __file__, "--run", kind, str(size)]
                    runs.append(json.loads(measure.run(command, env, SECONDS_MAX)))
            medians = [
                [*map(statistics.median, zip(*runs, strict=True))] for runs in measurements.values()
            ]
            (one_s, one_mib), (ten_s, ten_mib) = medians
            rows.append(
                (
                    f"{tenth:,} and {10 * tenth:,} {kind}",
                    f"{one_s:.2f}",
                    f"{ten_s:.2f}",
                    f"{ten_s / one_s:.1f}",
                    f"{one_mib:.0f}",
                    f"{ten_mib:.0f}",
                )
            )
    measure.print_table(("", "s", "s", "times as much", "MiB", "MiB"), rows)


if __name__ == "__main__":
    main()
