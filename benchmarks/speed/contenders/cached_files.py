"""Map the paths of a folder's files with a function that reads them, for ``speed/by_item``."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from lib import measure
from map_reduce import Cache, Options, ServerInterface

CACHES: dict[str, bool | Cache] = {"none": False, "plain": True, "by-item": Cache(per_item=True)}


def sum_ids(path: str) -> int:
    with open(path) as file:
        return sum(json.loads(line)["id"] for line in file)


def main(folder: str, cache: str) -> None:
    files = sorted(map(str, Path(folder).iterdir()))
    with ServerInterface("embedded", quiet=True) as server:
        paths = server.read(files, options=Options(cache=CACHES[cache]))
        total = sum(paths.map(sum_ids).collect())
    measure.report_digest(lambda: str(total))


if __name__ == "__main__":
    main(*sys.argv[1:])
