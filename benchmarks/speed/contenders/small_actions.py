"""Run tiny actions with a function from the module ``shop``, and print their median times.

    python small_actions.py ours|pool ACTIONS

``speed/further_actions`` writes ``shop`` into a folder on ``PYTHONPATH``.
"""

from __future__ import annotations

import importlib
import json
import multiprocessing
import statistics
import sys
import time
from collections.abc import Callable

SLOTS = 2
WARM_UPS = 2

scale = importlib.import_module("shop").scale

Actions = dict[str, Callable[[], object]]


def list_our_actions() -> Actions:
    from map_reduce import ServerInterface, reducers

    server = ServerInterface("embedded", slots=SLOTS, quiet=True, progress=False)

    def run_pipeline() -> object:
        pairs = server.read(range(100)).map(lambda number: (number % 5, scale(number)))
        return sorted(pairs.reduce_by_key(reducers.sum).collect())

    return {"map": lambda: list(server.map(scale, range(16))), "pipeline": run_pipeline}


def list_pool_actions() -> Actions:
    def map_in_new_pool(count: int) -> list[int]:
        with multiprocessing.get_context("fork").Pool(SLOTS) as pool:
            return pool.map(scale, range(count))

    def run_pipeline() -> object:
        values = map_in_new_pool(100)
        return [(key, sum(values[key::5])) for key in range(5)]

    return {"map": lambda: map_in_new_pool(16), "pipeline": run_pipeline}


def main() -> None:
    actions = list_our_actions() if sys.argv[1] == "ours" else list_pool_actions()
    results = []
    medians_s = {}
    for name, action in actions.items():
        times_s = []
        for _ in range(WARM_UPS + int(sys.argv[2])):
            started_s = time.perf_counter()
            results.append(action())
            times_s.append(time.perf_counter() - started_s)
        medians_s[name] = statistics.median(times_s[WARM_UPS:])
    print(json.dumps({"results": results, "medians_s": medians_s}))


if __name__ == "__main__":
    main()
