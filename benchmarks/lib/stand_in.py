"""Sleep that stands for a costly function, so that 64 workers can be busy on two processors.

Each process appends a byte to its own file for each tick that it has slept.
"""

from __future__ import annotations

import os
import time

FOLDER_VARIABLE = "BENCHMARK_SLEEP_FOLDER"
TICK_S = 0.01


def work(ticks: int = 1) -> None:
    with open(f"{os.environ[FOLDER_VARIABLE]}/{os.getpid()}", "ab", buffering=0) as file:
        for _ in range(ticks):
            time.sleep(TICK_S)
            file.write(b".")


def read_slept_s(folder: str, pid: int) -> float:
    try:
        return os.path.getsize(f"{folder}/{pid}") * TICK_S
    except FileNotFoundError:
        return 0.0
