"""Count the requests for each page and status in a folder of logs, with the cache or without."""

from __future__ import annotations

import re
import sys

from lib import measure
from map_reduce import Options, ServerInterface, reducers

REQUEST = re.compile(r'(\S+) \S+ \S+ \[([^\]]+)\] "(\S+) (\S+) [^"]*" (\d{3}) (\d+)')


def page(number: int, line: str) -> list[tuple[str, int]]:
    match = REQUEST.match(line)
    return [(f"{match[4]} {match[5]}", 1)] if match else []


if __name__ == "__main__":
    mode, folder = sys.argv[1:]
    with ServerInterface(quiet=True, progress=False) as server:
        options = Options(cache=mode == "cached")
        counts = server.startup(f"{folder}/*.log", page, reducers.sum, options=options).result()
    measure.report(counts)
