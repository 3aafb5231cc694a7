"""Cached loops accept any path as an item, and pay once for it, also across an upgrade."""

import os
from pathlib import Path

from map_reduce import Options, ServerInterface

NAMES = ["plain.txt", "pipe.txt", "missing.txt", "a\0.txt", "\ud800.txt", "x" * 5000, "", "."]


def measure(path):
    with open("path_calls.log", "a") as calls:
        calls.write("x")
    return len(str(path))


Path("plain.txt").write_text("text")
if hasattr(os, "mkfifo"):
    os.mkfifo("pipe.txt")
log = Path("path_calls.log")
with ServerInterface("embedded", slots=1, quiet=True) as server:
    for kind in str, Path:
        for limits in {}, {"concurrency": 2}:
            case = " ".join([kind.__name__, *limits])
            log.write_text("")
            paths = [*map(kind, NAMES)]
            print(case, *server.map(measure, paths, options=Options(cache=True), **limits))
            print(case, "paid calls:", len(log.read_text()))
Path("pipe.txt").unlink(missing_ok=True)
