"""The shapes of work that ``speed/cores`` compares, each with map-reduce and with ``Pool``.

    shapes.py {map-reduce,pool} SHAPE FOLDER ROWS

``MR_SLOTS`` is the number of workers of both. Each imports only what its shape needs.
"""

from __future__ import annotations

import csv
import gzip
import os
import sys
from collections import Counter
from functools import partial
from operator import itemgetter
from typing import Any

from lib import measure, stand_in

ROWS_PER_TICK = 20  # So a row takes 0.5 ms.
FRAME_ROWS = 500
POINTS = 20_000
MODULI = range(2, 32)
CONCURRENCY = 32
FILES = {"gzip": "rows.csv.gz", "row_group": "rows.parquet", "row_frames": "rows.parquet"}


def score(row: Any) -> int:
    number = int(row["id"])
    if number % ROWS_PER_TICK == 0:
        stand_in.work()
    return number % 7


def score_frame(frame: Any) -> Any:
    stand_in.work(len(frame) // ROWS_PER_TICK)
    return frame[["id"]] % 7


def make_row(number: int) -> dict[str, Any]:
    return {"id": number, "name": f"n{number}", "share": number / 7}


def make_frame(numbers: range) -> Any:
    import pandas as pd

    return pd.DataFrame(map(make_row, numbers))


def to_pair(modulus: int, number: int) -> tuple[int, int]:
    return number % modulus, number


def sum_by_remainder(modulus: int, numbers: range) -> Counter[int]:
    sums: Counter[int] = Counter()
    for number in numbers:
        sums[number % modulus] += number
    return sums


def cut(count: int, size: int) -> list[range]:
    return [range(first, min(count, first + size)) for first in range(0, count, size)]


def with_map_reduce(shape: str, path: str, count: int) -> int:
    from map_reduce import Csv, Parquet, ServerInterface, reducers

    with ServerInterface("embedded", quiet=True) as server:
        if shape == "to_pandas":
            return int(server.read(range(10 * count)).map(make_row).to_pandas()["id"].sum())
        if shape == "calls":
            return sum(server.map(int.bit_length, range(count // 10), concurrency=CONCURRENCY))
        if shape == "iterations":
            points = server.read(range(POINTS)).persist()
            pairs = (points.map(partial(to_pair, modulus)) for modulus in MODULI)
            return sum(dict(one.reduce_by_key(reducers.sum).collect())[1] for one in pairs)
        rows: Any = server.read(Parquet(path) if path.endswith(".parquet") else Csv(path))
        if shape == "row_frames":
            scores = rows.map_batches(score_frame, size=FRAME_ROWS, format="pandas")
            return int(scores.to_pandas()["id"].sum())
        if shape == "after_sort":
            rows = rows.sort("name")
        if shape == "after_aggregate":
            rows = rows.aggregate("id", count=reducers.count)
        return sum(rows.map(score).collect())


def read_rows(path: str) -> Any:
    if path.endswith(".parquet"):
        import pyarrow.parquet as pq

        return pq.ParquetFile(path).read().to_pylist()
    with gzip.open(path, "rt") if path.endswith(".gz") else open(path) as file:
        return list(csv.DictReader(file))


def with_pool(shape: str, path: str, count: int) -> int:
    import multiprocessing.pool

    if shape == "calls":
        with multiprocessing.pool.ThreadPool(CONCURRENCY) as threads:
            return sum(threads.imap(int.bit_length, range(count // 10)))
    if shape in ("to_pandas", "row_frames"):
        import pandas as pd  # before the fork, so that the workers have it
    with multiprocessing.get_context("fork").Pool(int(os.environ["MR_SLOTS"])) as pool:
        if shape == "to_pandas":
            return int(pd.concat(pool.map(make_frame, cut(10 * count, 10_000)))["id"].sum())
        if shape == "iterations":
            parts = cut(POINTS, POINTS // 4)
            rounds = (pool.map(partial(sum_by_remainder, modulus), parts) for modulus in MODULI)
            return sum(sums[1] for one in rounds for sums in one)
        if shape == "row_frames":
            table = pd.read_parquet(path)
            frames = (table[part.start : part.stop] for part in cut(count, FRAME_ROWS))
            return int(pd.concat(pool.imap(score_frame, frames))["id"].sum())
        rows = read_rows(path)
        if shape == "after_sort":
            rows.sort(key=itemgetter("name"))
        if shape == "after_aggregate":
            counts = Counter(row["id"] for row in rows)
            rows = [{"id": key, "count": counts[key]} for key in counts]
        return sum(pool.map(score, rows))


def main(contender: str, shape: str, folder: str, count: str) -> None:
    run = with_pool if contender == "pool" else with_map_reduce
    path = os.path.join(folder, FILES.get(shape, "rows.csv"))
    measure.report({shape: run(shape, path, int(count))})


if __name__ == "__main__":
    main(*sys.argv[1:])
