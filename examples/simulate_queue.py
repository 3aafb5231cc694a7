"""Simulate a queue at many loads. An interrupted run goes on where it has stopped.

python examples/simulate_queue.py

Press Ctrl-C and start it again: the cache has the simulations that have ended. With the seed, each
load gets the same random numbers in every run, so the table is that of a run without a break.
"""

from __future__ import annotations

import random

from map_reduce import Options, ServerInterface

CUSTOMERS = 300_000
LOADS = [percent / 100 for percent in range(10, 100, 10)]


def mean_wait(load: float) -> float:
    """Return how long customers wait at a counter that needs a minute for each, on average."""
    wait = total = 0.0
    for _ in range(CUSTOMERS):
        wait = max(0.0, wait + random.expovariate(1.0) - random.expovariate(load))
        total += wait
    return total / CUSTOMERS


def main() -> None:
    with ServerInterface() as server:
        waits = server.map(mean_wait, LOADS, options=Options(seed=1, cache=True))
        for load, wait in zip(LOADS, waits, strict=True):
            print(f"busy {load:.0%} of the time: customers wait {wait:.3f} min", flush=True)


if __name__ == "__main__":
    main()
