"""Bootstrap the medians of a table of 80 MB, which is an argument of every call."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

ROWS = 1_000_000
COLUMNS = 10
SAMPLES = 420
SAMPLE_ROWS = 50_000


def sample_medians(seed: int, table: Any) -> Any:
    rows = np.random.default_rng(seed).integers(len(table), size=SAMPLE_ROWS)
    return np.median(table[rows], axis=0)


def loop(contender: str, scale: float) -> list[Any]:
    table = np.random.default_rng(1).random((math.ceil(ROWS * scale), COLUMNS))
    with open_map(contender, table, chunksize=4) as parallel_map:
        return parallel_map(sample_medians, range(math.ceil(SAMPLES * scale)))


if __name__ == "__main__":
    run(loop)
