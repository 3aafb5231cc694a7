"""Simulate queues for very different numbers of customers: most runs are short, and a few long."""

from __future__ import annotations

import math
import random
from typing import Any

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

RUNS = 120
CUSTOMERS_MAX = 2_300_000


def mean_wait(customers: int) -> float:
    chance, wait, total = random.Random(customers), 0.0, 0.0
    for _ in range(customers):
        wait = max(0.0, wait + chance.expovariate(1.1) - chance.expovariate(1.0))
        total += wait
    return total / customers


def loop(contender: str, scale: float) -> list[Any]:
    sizes = [math.ceil(CUSTOMERS_MAX * scale / rank) for rank in range(1, RUNS + 1)]
    random.Random(1).shuffle(sizes)
    with open_map(contender, chunksize=1) as parallel_map:
        return parallel_map(mean_wait, sizes)


if __name__ == "__main__":
    run(loop)
