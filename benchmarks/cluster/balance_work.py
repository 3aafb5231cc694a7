"""Simulated work for ``cluster/balance``: calls that sleep, and a log of these calls.

The settings are environment variables and the log is a file, because a step that keeps state in
its process is scheduled differently.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import NamedTuple

LOG_VARIABLE = "BALANCE_BENCHMARK_LOG"
SCALE_VARIABLE = "BALANCE_BENCHMARK_SCALE"
SLOW_NODE_VARIABLE = "BALANCE_BENCHMARK_SLOW_NODE"
SLOWDOWN = 10
QUICK_S = 0.0005
QUICK_RECORDS_PER_SLEEP = 20


class Call(NamedTuple):
    started_s: float
    finished_s: float
    nominal_s: float
    depends_on_node: bool


def work(seconds: float, *, depends_on_node: bool = False) -> None:
    """Sleep and log the call. With ``depends_on_node``, it takes longer on the slow node."""
    factor = float(os.environ[SCALE_VARIABLE])
    if depends_on_node and SLOW_NODE_VARIABLE in os.environ:
        factor *= SLOWDOWN
    started_s = time.time()
    time.sleep(seconds * factor)
    with open(os.environ[LOG_VARIABLE], "a") as log:
        log.write(f"{started_s} {time.time()} {seconds} {depends_on_node:d}\n")


def quick_work(number: int) -> None:
    """Take ``QUICK_S`` per record on average, for consecutive numbers.

    Only some records sleep, because so many short sleeps would saturate the processors.
    """
    if number % QUICK_RECORDS_PER_SLEEP == QUICK_RECORDS_PER_SLEEP - 1:
        work(QUICK_S * QUICK_RECORDS_PER_SLEEP)


def read_calls(log: Path) -> list[Call]:
    rows = (line.split() for line in log.read_text().splitlines())
    return [Call(float(row[0]), float(row[1]), float(row[2]), row[3] == "1") for row in rows]


def become_slow_node() -> None:
    os.environ[SLOW_NODE_VARIABLE] = "1"
