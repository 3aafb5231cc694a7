"""A script that loads numbered rows into a table, and pauses once so that a fault can be injected.

    python script.py NODE FOLDER TABLE MODE ROWS PAUSE_ROW

``MODE`` is a key of ``ARGUMENTS``. The database's URL is in ``DATABASE_URL``. The first worker to
reach ``PAUSE_ROW`` writes its process ID to ``FOLDER/paused``, and waits until ``FOLDER/resume``
exists.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from map_reduce.client.server_interface import ServerInterface
from map_reduce.source import Source

PART_ROWS = 12_000
"""The size of a part, which is several of the load's batches."""

POLL_S = 0.005

ARGUMENTS: dict[str, dict[str, Any]] = {
    "append": {},
    "overwrite": {"mode": "overwrite"},
    "key": {"key": "id"},
    "key_overwrite": {"key": "id", "mode": "overwrite"},
}
"""The arguments of ``to_sql`` for each mode."""


def main(node: str, folder: str, table: str, mode: str, rows: str, pause_row: str) -> None:
    """Run the load, and print the number of rows."""
    paused = Path(folder, "paused")
    resume = Path(folder, "resume")
    pause_number = int(pause_row)

    def read(part: range) -> Iterator[int]:
        yield from part

    def to_row(number: int) -> dict[str, object]:
        if number == pause_number and not paused.exists():
            # The rename keeps the test from reading an incomplete file.
            draft = Path(folder, str(os.getpid()))
            draft.write_text(draft.name)
            draft.replace(paused)
            while not resume.exists():
                time.sleep(POLL_S)
        return {"id": number, "label": f"row {number}"}

    numbers = range(int(rows))
    parts = [numbers[start : start + PART_ROWS] for start in numbers[::PART_ROWS]]
    with ServerInterface(node, quiet=True) as server:
        pipeline = server.read(Source(parts, read)).map(to_row)
        print(pipeline.to_sql(os.environ["DATABASE_URL"], table, **ARGUMENTS[mode]))


if __name__ == "__main__":
    main(*sys.argv[1:])
