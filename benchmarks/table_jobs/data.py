"""Generate the tables from fixed seeds."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from random import Random

from lib import inputs
from table_jobs.questions import COLUMNS, FILES, list_tables

ROWS = 1_000_000
"""The number of rows of the large tables at scale 1. There are ten times as many measurements."""

GROUP_FACTOR = 100
"""The number of distinct values of a coarse key, and the number of rows per value of a fine key."""

STATION_COUNT = 413


def make_groups(rows: int, random: Random) -> Iterator[str]:
    coarse = partial(random.randint, 1, GROUP_FACTOR)
    fine = partial(random.randint, 1, max(1, rows // GROUP_FACTOR))
    for _ in range(rows):
        strings = f"id{coarse():03},id{coarse():03},id{fine():010}"
        values = f"{random.randint(1, 5)},{random.randint(1, 15)},{random.uniform(0, 100):.6f}"
        yield f"{strings},{coarse()},{coarse()},{fine()},{values}"


def list_join_keys(count: int, is_left: bool) -> list[int]:
    """Return one side's distinct keys. A tenth of them do not occur on the other side."""
    keys = [*range(1, count + count // 10 + 1)]
    Random(count).shuffle(keys)
    return keys[:count] if is_left else keys[-count:]


def make_join_side(table: str, rows: int, random: Random) -> Iterator[str]:
    """Yield rows with up to three keys, first as numbers and then as strings, and a value.

    Each key has more distinct values than the previous one, and the last key is unique.
    """
    counts = [max(10, rows // 1_000_000), max(10, rows // 1000), max(10, rows)]
    levels = {"small": 1, "medium": 2}.get(table, 3)
    *repeated, unique = (list_join_keys(count, table == "left") for count in counts[:levels])
    random.shuffle(unique)
    for last in unique:
        keys = [*map(random.choice, repeated), last]
        cells = [*map(str, keys), *(f"id{key}" for key in keys), f"{random.uniform(0, 100):.6f}"]
        yield ",".join(cells)


def make_measurements(rows: int, random: Random) -> Iterator[str]:
    """Yield the temperatures of weather stations, some of whose names are not ASCII."""
    syllables = [consonant + vowel for consonant in "bdgklmnrst" for vowel in "aeiou" * 4 + "é"]
    means: dict[str, float] = {}
    while len(means) < STATION_COUNT:
        name = "".join(random.choices(syllables, k=random.randint(2, 6)))
        means[name.capitalize()] = random.uniform(-10, 30)
    stations = [*means.items()]
    for _ in range(10 * rows):
        name, mean = random.choice(stations)
        yield f"{name};{random.gauss(mean, 10):.1f}"


GENERATORS: dict[str, Callable[[int, Random], Iterator[str]]] = {
    "groups": make_groups,
    "measurements": make_measurements,
    **{table: partial(make_join_side, table) for table in ("left", "small", "medium", "big")},
}


def write_table(table: str, rows: int, path: Path) -> None:
    with path.open("w", encoding="utf-8") as file:
        if table != "measurements":
            print(*COLUMNS[table], sep=",", file=file)
        file.writelines(f"{line}\n" for line in GENERATORS[table](rows, Random(table)))


def ensure_tables(name: str, folder: Path, scale: float) -> Path:
    """Generate the missing tables of a question, and return the folder that contains them."""
    rows = max(1, round(ROWS * scale))
    data = folder / f"table-jobs-{rows}"
    for table in list_tables(name):
        inputs.ensure(data / FILES[table], partial(write_table, table, rows))
    return data
