"""Look words up in a global dict of 300,000 entries, in many maps."""

from __future__ import annotations

import math
from typing import Any

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

MAPS = 60
TEXTS = 100
TEXT_WORDS = 2500
WORDS = 300_000
WEIGHTS = {f"word{number}": number % 97 for number in range(WORDS)}


def score(text: int) -> int:
    return sum(WEIGHTS[f"word{text * place % WORDS}"] for place in range(TEXT_WORDS))


def loop(contender: str, scale: float) -> list[Any]:
    with open_map(contender, chunksize=10) as parallel_map:
        return [
            parallel_map(score, range(number * TEXTS, (number + 1) * TEXTS))
            for number in range(math.ceil(MAPS * scale))
        ]


if __name__ == "__main__":
    run(loop)
