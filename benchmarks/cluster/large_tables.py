"""Sort a large CSV file into files, and join it, on a ring of which one node is killed.

    python benchmarks/run.py cluster/large_tables [--gigabytes 1] [--row-bytes 1000] [--nodes 3]
        [--jobs sort join] [--no-kill]

The join is an outer join with a table of a fifth of the size, so both are shuffled. Each job has a
ring of its own, with one worker on each node, and its answer is checked. The temporary folder
needs room for about six times the input, which is included.

"script" is what this process reads and writes, and the next two columns are what the nodes shuffle
and copy. "disk" is the most space that the job takes, beside its input. All these are ratios to
the input. "processor" is the time of the tasks for each MB.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from lib import local_ring, measure
from map_reduce import Csv, ServerInterface, reducers
from map_reduce.util.fs import LOCK_NAME

ORDERS_PER_CUSTOMER = 5
COUNTRIES = 50
WATCH_INTERVAL_S = 0.2


class LargeTables(NamedTuple):
    folder: Path
    orders: int
    totals: dict[int, int]


def write_tables(folder: Path, gigabytes: float, row_bytes: int, for_join: bool) -> LargeTables:
    chance, orders = random.Random(1), round(gigabytes * 1e9 / row_bytes)
    customers, totals = orders // ORDERS_PER_CUSTOMER, Counter[int]()
    notes = [chance.randbytes(max(1, row_bytes // 2 - 10)).hex() for _ in range(4096)]
    if for_join:
        with open(folder / "customers.csv", "w") as file:
            file.write("customer,country,address\n")
            file.writelines(f"{n},{n % COUNTRIES},{notes[n % 4096]}\n" for n in range(customers))
    with open(folder / "orders.csv", "w") as file:
        file.write("order,customer,amount,note\n")
        for number in range(orders):
            customer, amount = chance.randrange(customers), number % 1000
            totals[customer % COUNTRIES] += amount
            file.write(f"{number},{customer},{amount},{notes[number % 4093]}\n")
    return LargeTables(folder, orders, dict(totals))


def read_orders(server: ServerInterface, tables: LargeTables) -> Any:
    return server.read(Csv(tables.folder / "orders.csv", types={"customer": int, "amount": int}))


def sort(server: ServerInterface, tables: LargeTables) -> Callable[[], bool]:
    """Run the job, and return the check of its answer."""
    files = read_orders(server, tables).sort("customer").save(tables.folder / "sorted", "csv")

    def is_right() -> bool:
        last, seen = (-1, -1), bytearray(tables.orders)
        for path in files:
            with open(path, "rb") as file:
                next(file)
                for line in file:
                    order, customer, _ = line.split(b",", 2)
                    if last >= (last := (int(customer), int(order))):
                        return False
                    seen[last[1]] = 1
            os.unlink(path)
        return all(seen)

    return is_right


def join(server: ServerInterface, tables: LargeTables) -> Callable[[], bool]:
    """The function passes each row on, so all columns are read and shuffled."""
    types = {"customer": int, "country": int}
    customers = server.read(Csv(tables.folder / "customers.csv", types=types))
    sales = read_orders(server, tables).join(customers, "customer", "outer", merge=True).map(dict)
    rows = sales.aggregate("country", total=("amount", reducers.sum)).collect()
    return lambda: {row["country"]: row["total"] for row in rows} == tables.totals


JOBS = {"sort": sort, "join": join}


@contextmanager
def watching(pids: list[int], kill_after_bytes: float, notes: dict[str, int]) -> Iterator[None]:
    """Note the peak memory of workers and the least free space, and kill a node when the
    workers have read so many bytes."""
    nodes, has_ended, read = [*map(psutil.Process, pids)], threading.Event(), {}

    def watch() -> None:
        while not has_ended.wait(WATCH_INTERVAL_S):
            notes["free"] = min(notes["free"], count_free_bytes())
            for worker in [child for node in nodes for child in node.children(recursive=True)]:
                try:
                    notes["peak"] = max(notes["peak"], worker.memory_info().rss)
                    read[worker.pid] = worker.io_counters().read_chars
                except (psutil.NoSuchProcess, psutil.AccessDenied):
                    continue  # it has just ended
            if not notes["killed"] and sum(read.values()) > kill_after_bytes:
                kill_with_disk(nodes.pop())
                notes["killed"] = 1
        notes["watcher bytes"] = count_bytes("thread-self")

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
    finally:
        has_ended.set()
        watcher.join()


def kill_with_disk(node: psutil.Process) -> None:
    """Kill a node and delete its data, as if its machine were lost."""
    (lock,) = {file.path for file in node.open_files() if file.path.endswith(LOCK_NAME)}
    node.kill()
    shutil.rmtree(Path(lock).parent, ignore_errors=True)


def count_free_bytes() -> int:
    return shutil.disk_usage(tempfile.gettempdir()).free


def count_bytes(who: str) -> int:
    """Return what this process or thread has read and written."""
    lines = Path(f"/proc/{who}/io").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(("rchar", "wchar")))


def measure_job(
    name: str, tables: LargeTables, flags: argparse.Namespace, env: Mapping[str, str]
) -> list[str]:
    size_bytes, free_bytes = flags.gigabytes * 1e9, count_free_bytes()
    notes = {"peak": 0, "killed": 0, "free": free_bytes}
    kill_after_bytes = float("inf") if flags.no_kill else 1.8 * size_bytes  # during the shuffle
    with (
        local_ring.running_ring(env, flags.nodes, "--slots", "1"),
        ServerInterface(quiet=True, progress=False) as server,
    ):
        pids, before = local_ring.node_pids(env), count_bytes("self")
        with watching(pids, kill_after_bytes, notes):
            is_right = JOBS[name](server, tables)
        own_bytes = count_bytes("self") - before - notes["watcher bytes"]
        report = server.record(server.history(1)[0].id).report
    if not is_right():
        sys.exit(f"Failed: the answer of the {name} is wrong")
    return [
        name,
        f"{report.time_s:.1f}",
        f"{own_bytes / size_bytes:.2%}",
        f"{report.shuffled_bytes / size_bytes:.2f}",
        f"{report.replicated_bytes / size_bytes:.2f}",
        f"{(free_bytes - notes['free']) / size_bytes:.2f}",
        f"{report.cpu_s / size_bytes * 1e9:.1f} ms",
        f"{notes['peak'] >> 20} MiB",
        "yes" if notes["killed"] else "no",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--gigabytes", type=float, default=1.0)
    parser.add_argument("--row-bytes", type=int, default=1000)
    parser.add_argument("--nodes", type=int, default=local_ring.NODES)
    parser.add_argument("--jobs", nargs="+", choices=[*JOBS], default=[*JOBS])
    parser.add_argument("--no-kill", action="store_true")
    flags = parser.parse_args()
    print(
        f"{flags.gigabytes:g} GB in rows of {flags.row_bytes} bytes; {measure.describe_machine()}"
    )
    with measure.isolated_environment() as env, tempfile.TemporaryDirectory() as folder:
        os.environ["MAP_REDUCE_CLUSTER_FILE"] = env["MAP_REDUCE_CLUSTER_FILE"]
        tables = write_tables(Path(folder), flags.gigabytes, flags.row_bytes, "join" in flags.jobs)
        rows = [measure_job(name, tables, flags, env) for name in flags.jobs]
    head = (
        "job",
        "seconds",
        "script",
        "shuffled",
        "copied",
        "disk",
        "processor",
        "worker",
        "killed",
    )
    measure.print_table(head, rows)


if __name__ == "__main__":
    main()
