"""Run one case of ``speed/pool_costs``: ``python pool_cases.py CASE standard|map_reduce``."""

import multiprocessing
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

WORKERS = 8
ROWS = 64
HOLD_S = 0.5

case, library = sys.argv[1:]
if library == "standard":
    Pool: Callable[[int], Any] = multiprocessing.get_context("fork").Pool
else:
    import map_reduce

    Pool = map_reduce.Pool


def row_sum(row: int) -> float:
    return float(grid[row].sum())


def row_min(row: int) -> float:
    return float(grid[row].min())


def row_max(row: int) -> float:
    return float(grid[row].max())


def look_up(row: int) -> int:
    return table[f"key{row}"]


def square_root(row: int) -> float:
    return float(np.sqrt(row))


def run_pool(*functions: Callable[[int], float]) -> None:
    with Pool(WORKERS) as pool:
        print([sum(pool.map(function, range(ROWS))) for function in functions])
        # Keep the workers alive until the benchmark has sampled their memory.
        time.sleep(HOLD_S)


if case == "array":
    grid = np.ones((ROWS, 1_000_000))
    run_pool(row_sum)
elif case == "functions":
    grid = np.ones((ROWS, 1_000_000))
    run_pool(row_sum, row_min, row_max)
elif case == "dict":
    table = {f"key{number}": number for number in range(2_000_000)}
    run_pool(look_up)
else:
    for _ in range(10):
        run_pool(square_root)
