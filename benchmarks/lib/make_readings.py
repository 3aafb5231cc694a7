"""Make the small CSV files that ``speed/loops`` reads. The same number gives the same bytes.

python benchmarks/run.py lib/make_readings FOLDER [FILES]
"""

from __future__ import annotations

import random
import sys
from pathlib import Path

FILES = 13_000
READINGS_PER_FILE = 300


def write_readings(folder: Path, files: int = FILES) -> None:
    """Write a file of about 10 kB for each sensor. A twentieth of the readings have failed."""
    chance = random.Random(1)
    lines = [
        f"2024-05-{chance.randint(1, 28):02}T{chance.randrange(24):02}:15:00,"
        f"{chance.gauss(20, 5):.3f},{'ok' if number % 20 else 'failed'}\n"
        for number in range(10 * READINGS_PER_FILE)
    ]
    folder.mkdir(parents=True, exist_ok=True)
    for number in range(files):
        readings = "".join(chance.choices(lines, k=READINGS_PER_FILE))
        (folder / f"sensor-{number:05}.csv").write_text(f"time,value,status\n{readings}")


if __name__ == "__main__":
    write_readings(Path(sys.argv[1]), *map(int, sys.argv[2:]))
