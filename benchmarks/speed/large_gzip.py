"""Compare a search in one large gzip file with only unpacking that file.

    python benchmarks/run.py speed/large_gzip TEXT [--rounds 5]

The text is packed first. The job runs on a node in this process that has started already.
"""

from __future__ import annotations

import argparse
import gzip
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from isal import igzip

from lib import measure
from map_reduce import ServerInterface, maps, reducers

PATTERN = "buffer over(flow|run)s?"
PIECE_BYTES = 1 << 17


def unpack(opener: Callable[[Path], Any], path: Path) -> None:
    with opener(path) as file:
        while file.read(PIECE_BYTES):
            continue


def search(server: ServerInterface, path: Path) -> dict[str, int]:
    return server.startup(path, maps.matches(PATTERN), reducers.sum).result()


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("text", type=Path)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ServerInterface("embedded") as server:
        packed = Path(folder, "text.gz")
        with open(options.text, "rb") as text, gzip.open(packed, "wb", compresslevel=6) as file:
            shutil.copyfileobj(text, file)
        if search(server, packed) != search(server, options.text):
            raise SystemExit("the packed file gives another answer than the text")
        ways: dict[str, Callable[[], object]] = {
            "unpacking with isal": partial(unpack, igzip.open, packed),
            "unpacking with gzip of Python": partial(unpack, gzip.open, packed),
            "map-reduce, matches": partial(search, server, packed),
        }
        times_s: dict[str, list[float]] = {name: [] for name in ways}
        for _ in range(options.rounds):
            for name, way in ways.items():
                began_s = time.perf_counter()
                way()
                times_s[name].append(time.perf_counter() - began_s)
    medians = {name: statistics.median(samples_s) for name, samples_s in times_s.items()}
    first_s = next(iter(medians.values()))
    rows = [(name, f"{time_s:.2f}", f"{time_s / first_s:.2f}") for name, time_s in medians.items()]
    measure.print_table(("", "seconds", "ratio"), rows)


if __name__ == "__main__":
    main()
