"""Move 32 walkers uphill, as a sampler does: hundreds of maps whose calls take about 1 ms."""

from __future__ import annotations

import math
import random
from typing import Any

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

ROUNDS = 400
WALKERS = 32
POINTS = 8000


def likelihood(position: float) -> float:
    return -sum((math.sin(point) - position) ** 2 for point in range(POINTS))


def loop(contender: str, scale: float) -> list[Any]:
    chance = random.Random(1)
    walkers = [(-math.inf, 1.0)] * WALKERS
    with open_map(contender, chunksize=4) as parallel_map:
        for _ in range(math.ceil(ROUNDS * scale)):
            steps = [chance.gauss(position, 0.1) for _, position in walkers]
            proposals = zip(parallel_map(likelihood, steps), steps, strict=True)
            walkers = [max(pair) for pair in zip(walkers, proposals, strict=True)]
    return walkers


if __name__ == "__main__":
    run(loop)
