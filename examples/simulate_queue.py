"""Simulate a queue at several loads. An interrupted run resumes where it stopped.

python examples/simulate_queue.py

Press Ctrl-C and run the program again: finished simulations are read from the cache. If you add a
load, only that load is simulated. This requires that each result depends only on its item, so each
simulation seeds its own random numbers with its load.
"""

from __future__ import annotations

import random

from map_reduce import Cache, Options, ServerInterface

CUSTOMERS = 300_000
LOADS = [percent / 100 for percent in range(10, 100, 10)]


def mean_wait(load: float) -> float:
    """Return the mean waiting time at a counter whose mean service time is one minute."""
    rng = random.Random(load)
    wait = total = 0.0
    for _ in range(CUSTOMERS):
        wait = max(0.0, wait + rng.expovariate(1.0) - rng.expovariate(load))
        total += wait
    return total / CUSTOMERS


def main() -> None:
    with ServerInterface() as server:
        waits = server.map(mean_wait, LOADS, options=Options(cache=Cache(per_item=True)))
        for load, wait in zip(LOADS, waits, strict=True):
            print(f"busy {load:.0%} of the time: customers wait {wait:.3f} min", flush=True)


if __name__ == "__main__":
    main()
