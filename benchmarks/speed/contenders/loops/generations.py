"""Breed generations of 1,000 small objects, which are both the items and the results."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from typing import Any

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

GENERATIONS = 100
POPULATION = 1000
GENES = 10
WAVES = 150


@dataclass
class Individual:
    genes: list[float]
    fitness: float = 0.0


def evaluate(one: Individual) -> Individual:
    one.fitness = sum(math.cos(wave * gene) for gene in one.genes for wave in range(WAVES))
    return one


def loop(contender: str, scale: float) -> list[Any]:
    chance = random.Random(1)
    best = [Individual([1.0] * GENES)]
    with open_map(contender, chunksize=125) as parallel_map:
        for _ in range(math.ceil(GENERATIONS * scale)):
            children = [
                Individual([gene + chance.random() - 0.5 for gene in best[-1].genes])
                for _ in range(POPULATION)
            ]
            best.append(max(parallel_map(evaluate, children), key=lambda one: one.fitness))
    return best


if __name__ == "__main__":
    run(loop)
