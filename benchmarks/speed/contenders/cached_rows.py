"""Map the rows of a JSON Lines file with the cache, for ``speed/by_item``."""

from __future__ import annotations

import sys
import time
from functools import partial
from typing import Any

from lib import measure
from map_reduce import Cache, JsonLines, Options, ServerInterface

SLOTS = 8
SLOW_S = 0.002


def score(call_log: str, is_slow: bool, row: dict[str, Any]) -> Any:
    if is_slow:
        time.sleep(SLOW_S)
        with open(call_log, "ab", buffering=0) as log:
            log.write(b"x")
    return len(row["text"]) + row["id"]


def add_length(row: dict[str, Any]) -> Any:
    return len(row["text"]) + row["id"]


def main(path: str, function: str, cache: str, call_log: str, place: str) -> None:
    options = Options(cache=Cache(per_item=cache == "by-item"))
    with ServerInterface(slots=None if place == "ring" else SLOTS, quiet=True) as server:
        rows = server.read(JsonLines(path), options=options)
        costly = partial(score, call_log, function == "slow")
        total = sum(rows.map(add_length if function == "trivial" else costly))
    measure.report_digest(lambda: str(total))


if __name__ == "__main__":
    main(*sys.argv[1:])
