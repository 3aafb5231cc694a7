"""A cached program whose function returns a different result on every call, for tests that kill it.

    python random_results.py KIND FOLDER

It prints each item with its result, and logs each call in FOLDER just before the call returns.
"""

import os
import secrets
import sys
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

from waiting import hang, take_time

from map_reduce import Options, ServerInterface

ITEMS = 1000
CONCURRENCY = 4
QUICK_CALL_S = 0.005
SLOW_CALL_S = 0.6
LINE_BYTES = 64


class Call(NamedTuple):
    item: int
    answer: str
    ended_s: float


def draw(folder, item):
    take_time(SLOW_CALL_S if os.path.exists(f"{folder}/slow") else QUICK_CALL_S)
    if count_calls(folder) >= os.path.getsize(f"{folder}/allowed"):
        hang()
    answer = secrets.token_hex(8)
    with open(f"{folder}/calls", "a") as log:
        log.write(f"{item} {answer} {time.time()}".ljust(LINE_BYTES - 1) + "\n")
    return item, answer


def prepare(folder, calls_max, is_slow=False):
    """Make calls hang once ``calls_max`` are logged, so that the test can kill the run in time."""
    Path(folder, "calls").touch()
    Path(folder, "allowed").write_bytes(bytes(calls_max))
    Path(folder, "slow").unlink(missing_ok=True)
    if is_slow:
        Path(folder, "slow").touch()


def count_calls(folder):
    return os.path.getsize(f"{folder}/calls") // LINE_BYTES


def list_calls(folder):
    rows = map(str.split, Path(folder, "calls").read_text().splitlines())
    return [Call(int(item), answer, float(ended_s)) for item, answer, ended_s in rows]


def run(server, kind, folder):
    call, items, cached = partial(draw, folder), list(range(ITEMS)), Options(cache=True)
    if kind == "map":
        return server.map(call, items, concurrency=CONCURRENCY, options=cached)
    return server.read(items, options=cached).map(call, concurrency=CONCURRENCY)


if __name__ == "__main__":
    with ServerInterface(quiet=True) as server:
        for item, answer in run(server, *sys.argv[1:]):
            os.write(sys.stdout.fileno(), f"{item} {answer}\n".encode())
