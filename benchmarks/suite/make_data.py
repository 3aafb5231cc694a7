"""Make the inputs of the suite from fixed seeds. Inputs that exist already are kept.

python benchmarks/run.py suite/make_data FOLDER SCALE INPUT ...
"""

from __future__ import annotations

import base64
import multiprocessing
import os
import string
import sys
import tempfile
from collections.abc import Callable, Iterator
from datetime import date, timedelta
from functools import partial
from itertools import accumulate
from pathlib import Path
from random import Random

from lib import measure

VOCABULARY = 100_000
DOCUMENT_FILES = 64
GROUP_ROWS = 250_000
FIRST_TIME = 1_700_000_000
AGENTS = ("Mozilla/5.0 (X11; Linux x86_64) Firefox/128.0", "curl/8.5.0", "Mozilla/5.0 (Mobile)")
STATUSES = [200] * 85 + [304] * 9 + [404] * 5 + [503]
PAGES = [f"/shop/{number % 40}/item-{number}" for number in range(5_000)]
CITIES = [f"City {number}" for number in range(200)]
PRODUCTS = [f"Product {n}" if n % 20 else f'"Product {n}, large"' for n in range(100)]
DAYS = [str(date(2025, 1, 1) + timedelta(number)) for number in range(365)]

Lines = Callable[[Random, int], Iterator[str]]
"""Yields the given number of lines."""


def zipf(chance: Random, items: list[str]) -> Callable[[int], list[str]]:
    """Return a function that draws items; the n-th is n times as rare as the first."""
    weights = list(accumulate(1 / place for place in range(1, len(items) + 1)))
    return lambda count: chance.choices(items, cum_weights=weights, k=count)


def draw_words(chance: Random) -> Callable[[int], list[str]]:
    """Frequent words are short, as in real text."""
    lengths = (len(str(place)) + chance.randint(1, 4) for place in range(VOCABULARY))
    return zipf(chance, ["".join(chance.choices(string.ascii_lowercase, k=n)) for n in lengths])


def letters(chance: Random, count: int) -> str:
    return base64.b64encode(chance.randbytes(count))[:count].decode()


def text(chance: Random, count: int) -> Iterator[str]:
    draw = draw_words(chance)
    return (" ".join(draw(6 + number % 13)) + "\n" for number in range(count))


def records(chance: Random, count: int) -> Iterator[str]:
    return (letters(chance, 99) + "\n" for _ in range(count))


def values(chance: Random, count: int) -> Iterator[str]:
    keys = count // 100 + 1
    return (f"k{chance.randrange(keys)}\t{letters(chance, 100)}\n" for _ in range(count))


def links(chance: Random, count: int) -> Iterator[str]:
    draw = zipf(chance, [f"p{number}" for number in range(count)])
    return (f"p{number} {' '.join(draw(1 + number % 19))}\n" for number in range(count))


def log(chance: Random, count: int) -> Iterator[str]:
    draw, uniform = zipf(chance, PAGES), chance.random
    for number in range(count):
        second = number * 86_400 // count
        yield (
            f"192.0.2.{int(uniform() * 256)} - - "
            f"[14/Mar/2025:{second // 3600:02}:{second // 60 % 60:02}:{second % 60:02} +0000] "
            f'"GET {draw(1)[0]} HTTP/1.1" {STATUSES[int(uniform() * 100)]} '
            f'{int(uniform() * 50_000)} "-" "{AGENTS[number % 3]}"\n'
        )


def sales(chance: Random, count: int) -> Iterator[str]:
    uniform, customers = chance.random, count // 10 + 1
    yield "id,day,customer,city,product,quantity,price\n"
    for number in range(count):
        yield (
            f"{number},{DAYS[int(uniform() * 365)]},{int(uniform() * customers)},"
            f"{CITIES[int(uniform() ** 2 * 200)]},{PRODUCTS[int(uniform() * 100)]},"
            f"{1 + int(uniform() * 9)},{1 + uniform() * 199:.2f}\n"
        )


def events(chance: Random, count: int) -> Iterator[str]:
    """No two events have the same time, so each user has one latest event."""
    draw, users = zipf(chance, PAGES), count // 20 + 1
    for second in chance.sample(range(count), count):
        yield (
            f'{{"user": "u{chance.randrange(users)}", "time": {FIRST_TIME + second}, '
            f'"kind": "{"view" if second % 7 else "click"}", "page": "{draw(1)[0]}", '
            f'"duration": {chance.randrange(5_000)}}}\n'
        )


def write_lines(lines: Lines, path: Path, count: int) -> None:
    with open(path, "w") as file:
        file.writelines(lines(Random(path.name), count))


def write_documents(folder: Path, count: int) -> None:
    """Each line is a document of 100 words, after its number."""
    draw = draw_words(Random(folder.name))
    folder.mkdir()
    for part in range(DOCUMENT_FILES):
        numbers = range(count * part // DOCUMENT_FILES, count * (part + 1) // DOCUMENT_FILES)
        with open(folder / f"{part:02}.txt", "w") as file:
            file.writelines(f"{number}\t{' '.join(draw(100))}\n" for number in numbers)


def write_parquet(path: Path, count: int) -> None:
    """Write groups of rows like those of the CSV file. All groups are equal, which saves time."""
    import pyarrow.csv
    import pyarrow.parquet

    rows = "".join(sales(Random(path.name), min(GROUP_ROWS, count // 2)))
    group = pyarrow.csv.read_csv(pyarrow.BufferReader(rows.encode()))
    with pyarrow.parquet.ParquetWriter(path, group.schema) as writer:
        for _ in range(count // len(group)):
            writer.write_table(group)


INPUTS: dict[str, tuple[Callable[[Path, int], None], int]] = {
    "text.txt": (partial(write_lines, text), 1_250_000),
    "web.log": (partial(write_lines, log), 2_000_000),
    "documents": (write_documents, 75_000),
    "sales.csv": (partial(write_lines, sales), 2_000_000),
    "events.jsonl": (partial(write_lines, events), 1_000_000),
    "values.txt": (partial(write_lines, values), 2_000_000),
    "short.txt": (partial(write_lines, text), 250_000),
    "records.txt": (partial(write_lines, records), 1_000_000),
    "links.txt": (partial(write_lines, links), 200_000),
    "sales.parquet": (write_parquet, 6_000_000),
}
"""How each input is written, and its lines or rows at scale 1."""


def make(folder: Path, scale: float, name: str) -> None:
    """An input gets its name only when it is complete."""
    write, count = INPUTS[name]
    with tempfile.TemporaryDirectory(dir=folder) as unfinished:
        write(Path(unfinished, name), max(DOCUMENT_FILES, round(count * scale)))
        Path(unfinished, name).replace(folder / name)


def main(folder: Path, scale: float, names: list[str]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    missing = [name for name in INPUTS if name in names and not (folder / name).exists()]
    if missing:
        with multiprocessing.Pool(measure.processors()) as pool:
            pool.map(partial(make, folder, scale), missing, chunksize=1)
        os.sync()  # Otherwise the system would write the files during the first measurements.


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]), sys.argv[3:])
