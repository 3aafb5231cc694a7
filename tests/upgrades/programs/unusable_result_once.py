"""A function that gives an unusable result once is tried again. Works since 0.5.0."""

from functools import partial
from pathlib import Path

from map_reduce import ServerInterface


def fetch(marker, failure, rows):
    if marker.exists():
        return rows
    marker.touch()
    return failure


with ServerInterface("embedded", slots=1, quiet=True) as server:
    for name, failure in {"none": None, "error": [{"error": "busy"}]}.items():
        rows = server.read([{"a": 1}]).map_batches(partial(fetch, Path(name).resolve(), failure))
        print(rows.select("a").collect())
