"""Map items that take long, and compare with a ``multiprocessing.Pool`` with single items.

    python benchmarks/heavy_items.py [--items 12] [--seconds 0.5] [--slots 4] [--nodes 0]

The items sleep, so the result depends on their distribution and not on the speed of the machine.
They come as a list, as a generator, as the lines of a file, as files, and to be sorted. Each round
runs the pool and all kinds in turn; the table shows their medians, and the ratios to the pool.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from multiprocessing import Pool
from pathlib import Path
from typing import Any

from map_reduce import ServerInterface
from map_reduce.session.local_cluster import LocalCluster


def simulate(seconds: float, item: Any) -> int:
    time.sleep(seconds)
    return int(item)


def simulated(seconds: float) -> Callable[[Any, Any], list[tuple[int, int]]]:
    def map(key: Any, item: Any) -> list[tuple[int, int]]:
        time.sleep(seconds)
        return [(int(item), 1)]

    return map


def total(item: int, ones: list[int]) -> int:
    return sum(ones)


def clocked(run: Callable[[], Any]) -> tuple[float, Any]:
    began_s = time.perf_counter()
    result = run()
    return time.perf_counter() - began_s, result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=int, default=12)
    parser.add_argument("--seconds", type=float, default=0.5, help="that each item takes")
    parser.add_argument("--slots", type=int, default=4, help="workers, of all nodes together")
    parser.add_argument("--nodes", type=int, default=0, help="0: in the script itself")
    parser.add_argument("--rounds", type=int, default=3)
    asked = parser.parse_args()
    items = [*range(asked.items)]
    with ExitStack() as stack:
        pool = stack.enter_context(Pool(asked.slots))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "lines").write_text("".join(f"{item}\n" for item in items))
        (folder / "files").mkdir()
        for item in items:
            (folder / "files" / f"{item:06}").write_text(f"{item}\n")
        address = None
        if asked.nodes:
            slots = max(1, asked.slots // asked.nodes)
            ring = stack.enter_context(LocalCluster(asked.nodes, slots=slots))
            address = str(ring.nodes[0].address)
        else:
            os.environ["MR_SLOTS"] = str(asked.slots)
        server = stack.enter_context(ServerInterface(address, quiet=True, progress=False))
        kinds: dict[str, tuple[Callable[[], Any], bool]] = {
            "list": (lambda: items, False),
            "generator": (lambda: iter(items), False),
            "lines of a file": (lambda: str(folder / "lines"), False),
            "files": (lambda: str(folder / "files" / "*"), False),
            "list, sorted": (lambda: items, True),
        }
        pool.map(partial(simulate, 0.01), items, chunksize=1)
        server.startup(items, simulated(0.01), total).result()
        by_pool: list[float] = []
        taken: dict[str, list[float]] = {name: [] for name in kinds}
        for _ in range(asked.rounds):
            run = partial(pool.map, partial(simulate, asked.seconds), items, chunksize=1)
            by_pool.append(clocked(run)[0])
            for name, (data, sort) in kinds.items():
                start = partial(server.startup, data(), simulated(asked.seconds), total, sort=sort)
                seconds, result = clocked(lambda start=start: start().result())  # type: ignore[misc]
                assert result == dict.fromkeys(items, 1)
                taken[name].append(seconds)
        reference_s = statistics.median(by_pool)
        print(f"{'multiprocessing.Pool':22} {reference_s:7.3f} s")
        for name, seconds_taken in taken.items():
            median_s = statistics.median(seconds_taken)
            print(f"{name:22} {median_s:7.3f} s   {median_s / reference_s:.2f} x", flush=True)


if __name__ == "__main__":
    main()
