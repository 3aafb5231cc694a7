"""Run the library as a contender in a suite of other libraries (``suite.py``).

    python benchmarks/speed/contenders/suite_contender.py WORKLOAD INPUT --out FOLDER

with the suite's folder in PYTHONPATH. The suite's ``workloads`` has the user functions of all
contenders, and its ``common`` the clocks and the hash of the result. Only the library's public API
is used. If BENCH_PHASES names a file, it gets the seconds that each phase of the jobs took.
BENCH_MAP, a JSON array of name and arguments, puts a ready-made map function in the place of the
workload's.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import common
import workloads

from map_reduce import ServerInterface

if TYPE_CHECKING:
    from map_reduce import JobHandle

RECORD_BYTES = 100

PHASES = {"submit": 0.0, "map": 0.0, "reduce": 0.0, "results": 0.0}
LOOK_S = 0.001


@contextmanager
def phase(name: str) -> Iterator[None]:
    """Add the time of the ``with`` block to a phase."""
    began_s = time.perf_counter()
    try:
        yield
    finally:
        PHASES[name] += time.perf_counter() - began_s


def follow(job: JobHandle) -> JobHandle:
    """Wait for the job's end if its phases are measured."""
    if "BENCH_PHASES" in os.environ:
        for name, earlier in (("map", ("waiting", "map")), ("reduce", ("reduce",))):
            with phase(name):
                while job.state in earlier:
                    time.sleep(LOOK_S)
    return job


def open_session() -> ServerInterface:
    server = ServerInterface(quiet=True, progress=False)
    server.startup([-1, 1], lambda key, number: [(key, abs(number))], lambda key, values: values)
    server.await_results()
    return server


def run(server: ServerInterface, workload: str, path: str, out: str) -> Any:
    if workload == "w5":
        return page_rank(server, path)
    map_, reduce = workloads.MAP[workload], workloads.REDUCE[workload]
    combine = reduce if workload in workloads.COMBINES else None
    if "BENCH_MAP" in os.environ:
        from map_reduce import maps, reducers

        name, *arguments = json.loads(os.environ["BENCH_MAP"])
        ready = getattr(maps, name)
        map_, reduce, combine = ready(*arguments) if arguments else ready, reducers.sum, None
    data = workloads.w6_input(workload) if path == "-" else files_in(path)
    if workload == "w3":
        return sort(server, data, map_, reduce, out)
    with phase("submit"):
        job = server.startup(data, map_, reduce, combine=combine)
    follow(job)
    with phase("results"):
        return job.result()


def sort(server: ServerInterface, data: Any, map_: Any, reduce: Any, out: str) -> int:
    """Sort the records; the reduce tasks write them into files."""

    def lines(key: str, rests: list[str]) -> list[str]:
        return [key + rest for rest in reduce(key, rests)]

    with phase("submit"):
        job = server.startup(data, map_, lines, sort=True, save_as="lines")
    follow(job)
    with phase("results"):
        paths = job.save(out)
    return int(sum(path.stat().st_size for path in paths) // RECORD_BYTES)


def files_in(path: str) -> Path | list[Path]:
    return sorted(Path(path).iterdir()) if os.path.isdir(path) else Path(path)


def page_rank(server: ServerInterface, path: str) -> dict[str, int]:
    """Compute page ranks. Each step reads the file of links, and sends the ranks with its map
    function."""
    ranks: Mapping[str, int] = {}
    for _ in range(workloads.W5_ITERATIONS):
        with phase("submit"):
            job = server.startup(Path(path), ranked(ranks), workloads.w5_reduce, combine=added)
        follow(job)
        with phase("results"):
            ranks = job.broadcast()
    with phase("results"):
        return job.result()


def added(node: str, shares: list[int]) -> int:
    """Add up shares. This can run before reduce, which also only adds them."""
    return sum(shares)


def ranked(ranks: Mapping[str, int]) -> Callable[[int, str], Any]:
    """Return the map function of a step. Before the first one, all nodes have the same rank."""
    parse, share, first = workloads.w5_parse, workloads.w5_map, workloads.W5_ONE

    def shares(number: int, line: str) -> Any:
        node, outs = parse(line)
        return share(node, (ranks.get(node, first), outs))

    return shares


def close(server: ServerInterface) -> None:
    server.close()
    if "BENCH_PHASES" in os.environ:
        Path(os.environ["BENCH_PHASES"]).write_text(json.dumps(PHASES))


if __name__ == "__main__":
    common.main("map-reduce", open_session, run, close)
