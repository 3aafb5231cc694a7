"""The jobs of the suite with map-reduce, on the node in the script, with the default options."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import map_reduce
from map_reduce import ServerInterface
from suite import functions
from suite.workloads import WORKLOADS


def input_of(path: Path, columns: list[str] | None) -> Any:
    if path.is_dir():
        return sorted(path.iterdir())
    if path.suffix == ".parquet":
        return map_reduce.Parquet(path, columns=columns)
    if path.suffix == ".jsonl":
        return map_reduce.JsonLines(path)
    return map_reduce.Csv(path) if path.suffix == ".csv" else path


def rank_step(ranks: Mapping[str, int]) -> Callable[[int, str], functions.Pairs]:
    parse, shares = functions.parse_links, functions.rank_shares
    return lambda number, line: shares(*parse(line), ranks)


def page_rank(server: ServerInterface, path: Path) -> Any:
    """Each step is a job, which reads the links and looks up the ranks of the step before."""
    job = None
    for _ in range(functions.RANK_STEPS):
        step = rank_step(job.broadcast() if job else {})
        job = server.startup(path, step, functions.rank, combine=functions.total)
    assert job is not None
    return job.result()


def run(name: str, path: Path, output: Path) -> Any:
    workload = WORKLOADS[name]
    data = input_of(path, workload.columns)
    with ServerInterface(quiet=True, progress=False) as server:
        if name == "sort":
            job = server.startup(data, workload.map, workload.reduce, sort=True, save_as="lines")
            job.save(output)
            return None
        if name == "pagerank":
            return page_rank(server, path)
        if workload.figures:
            if path.suffix == ".csv":
                data = map_reduce.Csv(path, types={"quantity": int, "price": float})
            cities = server.read(data).aggregate("city", **workload.figures(map_reduce.reducers))
            return {row.pop("city"): row for row in cities.collect()}
        if workload.ready_made:
            from map_reduce import maps, reducers

            return server.startup(data, *workload.ready_made(maps, reducers)).result()
        job = server.startup(data, workload.map, workload.reduce, combine=workload.combine)
        return job.result()
