"""Wait for 1,000 answers, 20 at a time. Most take 0.1 s, and one in fifty takes 3 s."""

from __future__ import annotations

import random
import time
from typing import Any

from speed.contenders.loops.script import run

CALLS = 1000
CONCURRENCY = 20
ANSWER_S, SLOW_ANSWER_S = 0.1, 3.0
SLOW_SHARE = 0.02


def ask(question: tuple[int, float]) -> str:
    number, answer_s = question
    time.sleep(answer_s)
    return f"answer {number}"


def loop(contender: str, scale: float) -> list[Any]:
    chance, factor = random.Random(1), scale**0.5  # The calls and their times share the scale.
    questions = [
        (number, factor * (SLOW_ANSWER_S if chance.random() < SLOW_SHARE else ANSWER_S))
        for number in range(round(CALLS * factor))
    ]
    if contender == "ThreadPoolExecutor":
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(CONCURRENCY) as threads:
            return list(threads.map(ask, questions))

    from map_reduce import Options, ServerInterface

    options = Options(cache=contender == "server.map-cached")
    with ServerInterface() as server:
        return list(server.map(ask, questions, concurrency=CONCURRENCY, options=options))


if __name__ == "__main__":
    run(loop)
