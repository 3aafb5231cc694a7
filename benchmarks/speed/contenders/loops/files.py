"""Read, parse and summarise each of the small CSV files in a folder, which is the last argument."""

from __future__ import annotations

import csv
import statistics
from datetime import datetime
from pathlib import Path
from typing import Any

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run


def summarise(path: Path) -> dict[str, Any]:
    with path.open(newline="") as file:
        rows = [row for row in csv.DictReader(file) if row["status"] == "ok"]
    times = [datetime.fromisoformat(row["time"]) for row in rows]
    values = [float(row["value"]) for row in rows]
    return {
        "sensor": path.stem,
        "span": max(times) - min(times),
        "mean": statistics.fmean(values),
        "median": statistics.median(values),
    }


def loop(contender: str, scale: float, folder: str) -> list[Any]:
    paths = sorted(Path(folder).glob("*.csv"))
    with open_map(contender, chunksize=100) as parallel_map:
        return parallel_map(summarise, paths)


if __name__ == "__main__":
    run(loop)
