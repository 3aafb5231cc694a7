"""Count words with map-reduce, as a contender.

python benchmarks/run.py speed/contenders/with_map_reduce MODE ARGUMENT

embedded FILE    the node in the script's own process
ring FILE        start a ring of three processes, count, stop it
client FILE      on the ring that the cluster file names
lines RUNS       the time of a three-line job, RUNS times, as JSON
"""

from __future__ import annotations

import json
import os
import sys
import time

from lib import local_ring, measure, words
from map_reduce.client.server_interface import ServerInterface
from map_reduce.files import Files

LINES = ["hello world", "hello distributed computing", "world of mapreduce"]


def count_words(path: str) -> dict[str, int]:
    with ServerInterface() as server:
        server.startup(Files(path), words.map, words.reduce, combine=words.reduce)
        results: dict[str, int] = server.await_results()
    return results


def time_three_lines(runs: int) -> list[float]:
    """Return the seconds of each run, after a warm-up run."""
    times_s = []
    with ServerInterface() as server:
        for _ in range(runs + 1):
            before = time.perf_counter()
            server.startup(LINES, words.map, words.reduce)
            server.await_results()
            times_s.append(time.perf_counter() - before)
    return times_s[1:]


if __name__ == "__main__":
    how, argument = sys.argv[1:]
    if how == "lines":
        print(json.dumps(time_three_lines(int(argument))))
    elif how == "ring":
        with local_ring.running_ring(os.environ):
            counts = count_words(argument)
        measure.report(counts)
    else:
        measure.report(count_words(argument))
