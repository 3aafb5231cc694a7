"""Square 16 numbers. A last argument asks for further maps, and prints their times in seconds."""

from __future__ import annotations

import time
from typing import Any

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run


def square(number: int) -> int:
    return number * number


def loop(contender: str, scale: float, further_maps: str = "0") -> list[Any]:
    with open_map(contender, chunksize=8) as parallel_map:
        squares = parallel_map(square, range(16))
        for _ in range(int(further_maps)):
            start_s = time.perf_counter()
            if parallel_map(square, range(16)) != squares:
                raise RuntimeError("a further map has another answer")
            print(time.perf_counter() - start_s)
    return squares


if __name__ == "__main__":
    run(loop)
