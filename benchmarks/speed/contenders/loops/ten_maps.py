"""Search by evolution. Each generation is a map that needs the results of the one before."""

from __future__ import annotations

import math
import random
from typing import Any

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

GENERATIONS = 10
CANDIDATES = 500
POINTS = 5000


def misfit(candidate: tuple[float, float]) -> float:
    """Return how far a damped wave with these parameters is from the wanted one."""
    damping, frequency = candidate
    times = (point / POINTS for point in range(POINTS))
    return sum(
        (math.exp(-damping * t) * math.cos(frequency * t) - math.cos(3 * t)) ** 2 for t in times
    )


def loop(contender: str, scale: float) -> list[Any]:
    chance, best, history = random.Random(1), (1.0, 1.0), []
    count = math.ceil(CANDIDATES * scale)
    with open_map(contender, chunksize=8) as parallel_map:
        for _ in range(GENERATIONS):
            candidates = [
                (chance.gauss(best[0], 0.1), chance.gauss(best[1], 0.1)) for _ in range(count)
            ]
            misfits = parallel_map(misfit, candidates)
            best = candidates[misfits.index(min(misfits))]
            history.append(misfits)
    return history


if __name__ == "__main__":
    run(loop)
