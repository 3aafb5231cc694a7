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

from switches import is_on, locate
from waiting import hang, take_time

from map_reduce import Options, ServerInterface
from map_reduce.execution.files.file_log import paused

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
    take_time(SLOW_CALL_S if is_on(locate(folder, "slow")) else QUICK_CALL_S)
    with paused():
        is_over_limit = count_calls(folder) >= os.path.getsize(locate(folder, "allowed"))
    if is_over_limit:
        hang()
    answer = secrets.token_hex(8)
    with open(f"{folder}/calls", "a") as log:
        log.write(f"{item} {answer} {time.time()}".ljust(LINE_BYTES - 1) + "\n")
    return item, answer


def prepare(folder, calls_max, is_slow=False):
    """Make calls hang once ``calls_max`` are logged, so that the test can kill the run in time."""
    Path(folder, "calls").touch()
    locate(folder, "allowed").write_bytes(bytes(calls_max))
    locate(folder, "slow").unlink(missing_ok=True)
    if is_slow:
        locate(folder, "slow").touch()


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
