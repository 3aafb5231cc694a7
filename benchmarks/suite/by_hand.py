"""The jobs of the suite with ``multiprocessing``, as a reference for all other contenders.

There is a forked process for each processor. Each reads its own part of the input, calls the user's
``map`` and fills a dict: with running totals if the job only adds up, and otherwise with lists,
which it combines if the job has a combiner. The parent merges the dicts in order, and reduces. The
garbage collector is off, because it would visit millions of live objects.
"""

from __future__ import annotations

import csv
import gc
import json
import multiprocessing
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from multiprocessing.connection import Connection
from operator import itemgetter
from pathlib import Path
from typing import Any

from lib import measure
from suite import functions
from suite.workloads import WORKLOADS

PARTS = measure.processors()
BLOCK_BYTES = 1 << 18
BATCH_ROWS = 4096
FORK = multiprocessing.get_context("fork")


def blocks_of(path: Path, part: int, has_header: bool) -> Iterator[list[str]]:
    """Yield the lines that begin in one of the equal byte ranges of a file."""
    size = path.stat().st_size
    start, end = size * part // PARTS, size * (part + 1) // PARTS
    with open(path, "rb") as file:
        if start or has_header:
            file.seek(max(0, start - 1))
            file.readline()
        while (left := end - file.tell()) > 0:
            block = file.read(min(left, BLOCK_BYTES) - 1) + file.readline()
            yield block.decode().splitlines()


def lines_of(path: Path, part: int, has_header: bool = False) -> Iterator[str]:
    return chain.from_iterable(blocks_of(path, part, has_header))


def parquet_rows(path: Path, part: int, columns: list[str] | None) -> Iterator[Any]:
    import pyarrow.parquet

    file = pyarrow.parquet.ParquetFile(path)
    count = file.num_row_groups
    groups = range(count * part // PARTS, count * (part + 1) // PARTS)
    batches = file.iter_batches(BATCH_ROWS, groups, columns, use_threads=False) if groups else ()
    return chain.from_iterable(batch.to_pylist() for batch in batches)


def read(path: Path, part: int, columns: list[str] | None) -> Iterator[Any]:
    """Return the lines or rows of a part of the input."""
    if path.is_dir():
        files = sorted(path.iterdir())
        own = files[len(files) * part // PARTS : len(files) * (part + 1) // PARTS]
        return chain.from_iterable(file.read_text().splitlines() for file in own)
    if path.suffix == ".parquet":
        return parquet_rows(path, part, columns)
    if path.suffix == ".jsonl":
        return map(json.loads, lines_of(path, part))
    if path.suffix == ".csv":
        with open(path, newline="") as file:
            names = next(csv.reader(file))
        rows = csv.reader(lines_of(path, part, has_header=True))
        return (dict(zip(names, row)) for row in rows)  # noqa: B905  faster
    return lines_of(path, part)


def in_processes(work: Callable[[int], Any]) -> Iterator[Any]:
    with FORK.Pool(PARTS) as pool:
        yield from pool.imap(work, range(PARTS))


def add_part(name: str, path: Path, part: int) -> dict[Any, Any]:
    map_, totals = WORKLOADS[name].map, defaultdict[Any, Any](int)
    for number, record in enumerate(read(path, part, WORKLOADS[name].columns)):
        for key, value in map_(number, record):
            totals[key] += value
    return totals


def merge_totals(parts: Iterable[dict[Any, Any]]) -> dict[Any, Any]:
    totals, *others = parts
    for other in others:
        for key, value in other.items():
            totals[key] += value
    return totals


def group_part(name: str, path: Path, part: int) -> dict[Any, list[Any]]:
    workload = WORKLOADS[name]
    map_, groups = workload.map, defaultdict(list)
    for number, record in enumerate(read(path, part, workload.columns)):
        for key, value in map_(number, record):
            groups[key].append(value)
    if combine := workload.combine:
        return {key: [combine(key, values)] for key, values in groups.items()}
    return groups


def group_and_reduce(name: str, path: Path) -> dict[Any, Any]:
    reduce, groups = WORKLOADS[name].reduce, defaultdict[Any, list[Any]](list)
    for part in in_processes(partial(group_part, name, path)):
        for key, values in part.items():
            groups[key] += values
    return {key: reduce(key, values) for key, values in groups.items()}


def sort_part(path: Path, part: int) -> list[str]:
    lines = enumerate(lines_of(path, part))
    pairs = [pair for number, line in lines for pair in functions.key_and_rest(number, line)]
    pairs.sort(key=itemgetter(0))
    return [key + rest for key, rest in pairs]


def sort(path: Path, output: Path) -> None:
    """The parent's sort only merges the sorted parts."""
    records = sorted(chain.from_iterable(in_processes(partial(sort_part, path))))
    output.mkdir()
    (output / "part-0.txt").write_text("\n".join(records) + "\n")


def share_ranks(path: Path, part: int, parent: Connection) -> None:
    """Keep a part of the links for all steps."""
    links = [functions.parse_links(line) for line in lines_of(path, part)]
    for _ in range(functions.RANK_STEPS):
        ranks, totals = parent.recv(), defaultdict[str, int](int)
        for page, targets in links:
            for target, share in functions.rank_shares(page, targets, ranks):
                totals[target] += share
        parent.send(totals)


def page_rank(path: Path) -> dict[str, int]:
    children = []
    for part in range(PARTS):
        child, parent = FORK.Pipe()
        FORK.Process(target=share_ranks, args=(path, part, parent), daemon=True).start()
        parent.close()
        children.append(child)
    ranks: dict[str, int] = {}
    for _ in range(functions.RANK_STEPS):
        for child in children:
            child.send(ranks)
        totals = merge_totals(child.recv() for child in children)
        ranks = {page: functions.rank(page, [total]) for page, total in totals.items()}
    return ranks


def run(name: str, path: Path, output: Path) -> dict[Any, Any] | None:
    gc.disable()
    if name == "sort":
        sort(path, output)
        return None
    if name == "pagerank":
        return page_rank(path)
    if WORKLOADS[name].reduce is WORKLOADS[name].combine is functions.total:
        return merge_totals(in_processes(partial(add_part, name, path)))
    return group_and_reduce(name, path)
