"""Smooth images of 1 MB; each result is as large as its item."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

IMAGES = 400
SIDE = 512
PASSES = 6


def smooth(image: Any) -> Any:
    for _ in range(PASSES):
        neighbours = sum(np.roll(image, step, axis) for step in (-1, 1) for axis in (0, 1))
        image = (image + neighbours) / 5
    return (image - image.min()) / np.ptp(image)


def loop(contender: str, scale: float) -> list[Any]:
    chance = np.random.default_rng(1)
    images = [chance.random((SIDE, SIDE), np.float32) for _ in range(math.ceil(IMAGES * scale))]
    with open_map(contender, chunksize=2) as parallel_map:
        return parallel_map(smooth, images)


if __name__ == "__main__":
    run(loop)
