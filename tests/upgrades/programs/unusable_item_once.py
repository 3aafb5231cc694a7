"""A batch function whose item fails in a later step is tried again."""

from pathlib import Path

from map_reduce import ServerInterface

MARKER = Path("marker").resolve()


def fetch(rows):
    if MARKER.exists():
        return rows
    MARKER.touch()
    return [{"error": "busy"}]


with ServerInterface("embedded", slots=1, quiet=True) as server:
    print(server.read([{"a": 1}]).map_batches(fetch).select("a").collect())
