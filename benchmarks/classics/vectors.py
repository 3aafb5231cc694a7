"""The shared functions that need NumPy. The other programs do not pay for its import."""

from __future__ import annotations

from itertools import islice
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]
Block = tuple[int, tuple[int, Array]]

CLUSTERS = 10
ITERATIONS = 5


def parse_point(line: str) -> Array:
    return np.array(line.split(), dtype=float)


def initial_centers(path: Path) -> Array:
    with path.open() as lines:
        return np.array([parse_point(line) for line in islice(lines, CLUSTERS)])


def nearest(centers: Array, point: Array) -> tuple[int, Array]:
    return int(((centers - point) ** 2).sum(axis=1).argmin()), point


def stack_centers(means: dict[int, Array]) -> Array:
    return np.array([means[cluster] for cluster in sorted(means)])


def block_files(folder: Path, matrix: str) -> list[str]:
    return sorted(map(str, folder.glob(f"{matrix}-*.npy")))


def load_block(file: str) -> Block:
    """Return a block, keyed by the index that the product sums over."""
    matrix, row, column = Path(file).stem.split("-")
    inner, outer = (column, row) if matrix == "a" else (row, column)
    return int(inner), (int(outer), np.load(file))


def multiply(left: tuple[int, Array], right: tuple[int, Array]) -> tuple[tuple[int, int], Array]:
    return (left[0], right[0]), left[1] @ right[1]


def block_norm(block: tuple[tuple[int, int], Array]) -> tuple[tuple[int, int], float]:
    return block[0], float(np.linalg.norm(block[1]))
