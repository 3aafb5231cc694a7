"""A program that simulates paid calls, for tests that terminate and restart it.

    python paid_calls.py KIND FOLDER

It logs each result in FOLDER. While FOLDER contains the file ``stall``, only the first few calls
return.
"""

import os
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

from switches import is_on, locate
from waiting import hang

from map_reduce import Options, ServerInterface

ITEMS = [str(number) for number in range(60)]
ANSWERS_BEFORE_STALL = 25
CONCURRENCY = 8
TOTAL = sum(int(item) ** 2 for item in ITEMS)


def take_ticket(folder):
    for ticket in range(ANSWERS_BEFORE_STALL):
        with suppress(FileExistsError):
            os.mkdir(f"{folder}/ticket-{ticket}")
            return True
    return False


def square(folder, item):
    if is_on(locate(folder, "stall")) and not take_ticket(folder):
        Path(folder, f"waits-{item}").touch()
        hang()
    with open(f"{folder}/answers", "a") as file:
        file.write(f"{item}\n")
    return int(item) ** 2


def square_to_pairs(folder, _, item):
    return [("total", square(folder, item))]


def list_answers(folder):
    path = Path(folder, "answers")
    return sorted(path.read_text().split(), key=int) if path.exists() else []


def has_stalled(folder, in_flight=CONCURRENCY):
    """Return whether all in-flight calls are blocked, so that a kill loses no logged result."""
    return len([*Path(folder).glob("waits-*")]) >= in_flight


def run(server, kind, folder):
    call, cached = partial(square, folder), Options(cache=True)
    if kind == "map":
        return sum(server.map(call, ITEMS, concurrency=CONCURRENCY, options=cached))
    if kind == "retry":
        return sum(server.map(call, ITEMS, retry=2, options=cached))
    if kind == "startup":
        pairs, options = (
            partial(square_to_pairs, folder),
            Options(cache=True, concurrency=CONCURRENCY),
        )
        job = server.startup(ITEMS, pairs, lambda _, squares: sum(squares), options=options)
        return job.result()["total"]
    path = Path(folder, "items.txt")
    path.write_text("\n".join(ITEMS))
    limits = {"pipeline": {"concurrency": CONCURRENCY}, "no limits": {}}[kind]
    return sum(server.read(path, options=cached).map(call, **limits).collect())


if __name__ == "__main__":
    with ServerInterface(quiet=True) as server:
        print("total", run(server, *sys.argv[1:]), "embedded", server.is_embedded)
