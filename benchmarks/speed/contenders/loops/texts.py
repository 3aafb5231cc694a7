"""Normalise two million short texts."""

from __future__ import annotations

import math
import re
from typing import Any

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

TEXTS = 2_000_000
OPINIONS = ("Great value, and it came in a day!", "NOT what I ordered...", "It's fine, I think.")
STOP_WORDS = frozenset({"a", "and", "i", "in", "it", "the"})
WORD = re.compile(r"[a-z0-9']+")


def normalise(text: str) -> str:
    return " ".join(word for word in WORD.findall(text.lower()) if word not in STOP_WORDS)


def loop(contender: str, scale: float) -> list[Any]:
    texts = [f"Order #{n}: {OPINIONS[n % len(OPINIONS)]}" for n in range(math.ceil(TEXTS * scale))]
    with open_map(contender, chunksize=5000) as parallel_map:
        return parallel_map(normalise, texts)


if __name__ == "__main__":
    run(loop)
