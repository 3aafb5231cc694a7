"""Find the largest eigenvalue of random covariance matrices, with BLAS and LAPACK."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

MATRICES = 270
SHAPE = (1000, 500)


def largest_eigenvalue(seed: int) -> float:
    samples = np.random.default_rng(seed).standard_normal(SHAPE)
    eigenvalues = np.linalg.eigvalsh(samples.T @ samples / len(samples))
    return round(float(eigenvalues[-1]), 6)  # The last digits depend on the number of threads.


def loop(contender: str, scale: float) -> list[Any]:
    with open_map(contender, chunksize=2) as parallel_map:
        return parallel_map(largest_eigenvalue, range(math.ceil(MATRICES * scale)))


if __name__ == "__main__":
    run(loop)
