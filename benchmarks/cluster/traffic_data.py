"""The seeded inputs of ``cluster/traffic``, and the right answers, found without either engine.

Each function of ``INPUTS`` writes about ``rows`` times 100 bytes into a folder, and returns the
answer of its job. Tables are written and checked in chunks, so they can be larger than memory.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from numpy.typing import NDArray

from cluster import traffic_jobs as jobs

ROW_BYTES = 100
CHUNK_ROWS = 200_000
LINKS_PER_PAGE = 11
ID_DIGITS = 9
PRIME = 2_654_435_761
ORDERS_HEADER = b"customer,order,date,country,status,cents,comment"

COUNTRIES = ("United States", "Germany", "India", "Brazil", "Japan", "France", "Italy", "Norway")
STATUSES = ("delivered", "shipped", "pending", jobs.RETURNED)
SEGMENTS = ("household", "retail", "industry", "education", "government")
DATES: NDArray[np.str_] = np.arange("2022-01-01", "2026-01-01", dtype="datetime64[D]").astype(str)
SYLLABLES = [first + second for first in "bcdfghlmnprstv" for second in ("a", "e", "i", "on", "ur")]
WORDS = ["".join(random.Random(n).choices(SYLLABLES, k=2 + n % 2)) for n in range(1000)]


def pick(values: Any, rows: int, dice: np.random.Generator) -> pa.Array:
    """Return a column in which the first values are the most frequent, as by Zipf's law."""
    return pa.array(values).take(((len(values) + 1) ** dice.random(rows)).astype(int) - 1)


def phrases(words: int, rows: int, dice: np.random.Generator) -> pa.Array:
    return pc.binary_join_element_wise(*(pick(WORDS, rows, dice) for _ in range(words)), " ")


def ids(letter: str, numbers: NDArray[np.int64]) -> pa.Array:
    digits = pc.ascii_lpad(pa.array(numbers).cast(pa.string()), ID_DIGITS, "0")
    return pc.binary_join_element_wise(letter, digits, "")


def chunks(rows: int) -> Iterator[NDArray[np.int64]]:
    for first in range(0, rows, CHUNK_ROWS):
        yield np.arange(first, min(rows, first + CHUNK_ROWS))


def orders(rows: int) -> Iterator[pa.Table]:
    """Yield orders, of which each customer has two in distant places."""
    dice = np.random.default_rng(1)
    for numbers in chunks(rows):
        size = len(numbers)
        columns = [
            ids("C", numbers * PRIME % (rows // 2)),
            ids("O", numbers),
            pa.array(DATES).take(dice.integers(len(DATES), size=size)),
            pick(COUNTRIES, size, dice),
            pick(STATUSES, size, dice),
            dice.lognormal(8, 1, size).astype(int),
            phrases(6, size, dice),
        ]
        yield pa.table(columns, names=ORDERS_HEADER.decode().split(","))


def customers(rows: int) -> Iterator[pa.Table]:
    dice = np.random.default_rng(2)
    for numbers in chunks(rows):
        size = len(numbers)
        columns = {
            "customer": ids("C", numbers),
            "segment": pick(SEGMENTS, size, dice),
            "name": phrases(2, size, dice),
            "phone": dice.integers(10**9, 10**10, size),
            "address": phrases(8, size, dice),
        }
        yield pa.table(columns)


def append_csv(path: Path, tables: Iterable[pa.Table], *, header: bool = True) -> None:
    options = pyarrow.csv.WriteOptions(include_header=False, quoting_style="none")
    with path.open("ab") as file:
        for table in tables:
            if header and not file.tell():
                file.write(f"{','.join(table.column_names)}\n".encode())
            pyarrow.csv.write_csv(table, file, options)


def summarize(paths: Iterable[Path], sorted_columns: int = 0) -> list[int]:
    """Return the number of orders in files, and a checksum that ignores their order.

    Raises:
        RuntimeError: the rows are not sorted by this many of their first columns, which are ids.
    """
    key_of = itemgetter(slice(sorted_columns * (ID_DIGITS + len("C,"))))
    rows = 0
    checksum = 0
    keys: list[bytes] = []
    for path in paths:
        with path.open("rb") as file:
            if file.readline().rstrip() != ORDERS_HEADER:
                file.seek(0)
            while lines := (file.read(1 << 20) + file.readline()).splitlines():
                rows += len(lines)
                checksum += sum(map(zlib.crc32, lines))
                if sorted_columns:
                    keys = [*keys[-1:], *map(key_of, lines)]
                    if keys != sorted(keys):
                        raise RuntimeError(f"wrong answer: {path.name} is out of order")
    return [rows, checksum]


def for_sort(folder: Path, rows: int) -> list[int]:
    append_csv(folder / "orders.csv", orders(rows))
    return summarize([folder / "orders.csv"])


def for_join(folder: Path, rows: int) -> list[list[Any]]:
    append_csv(folder / "orders.csv", orders(rows // 3 * 2))
    append_csv(folder / "customers.csv", customers(rows // 3))
    left = pyarrow.csv.read_csv(folder / "orders.csv")
    joined = left.join(pyarrow.csv.read_csv(folder / "customers.csv"), "customer")
    figures = [("cents", "sum"), ("comment", "max"), ("address", "max")]
    groups = joined.group_by("segment").aggregate(figures).to_pylist()
    cells_of = itemgetter("segment", *map("_".join, figures))
    return sorted(list(cells_of(group)) for group in groups)


def for_distinct(folder: Path, rows: int) -> list[int]:
    """A tenth of the lines repeat earlier ones, mostly from other tasks."""
    path = folder / "orders.txt"
    unique = rows * 9 // 10
    append_csv(path, orders(unique), header=False)
    answer = summarize([path])
    append_csv(path, (table[::9] for table in orders(unique)))
    return answer


def for_pagerank(folder: Path, rows: int) -> int:
    dice = np.random.default_rng(3)
    pages = np.arange(rows)
    links = (rows * dice.random((rows, LINKS_PER_PAGE)) ** 3).astype(int) * PRIME % rows
    links[:, 0] = np.roll(pages, 1)  # so that each page gets a share, and keeps a rank
    np.savetxt(folder / "links.txt", np.column_stack([pages, links]), fmt="%07d")
    ranks = np.full(rows, jobs.FIRST_RANK)
    for _ in range(jobs.ROUNDS):
        shares = np.zeros_like(ranks)
        np.add.at(shares, links, (ranks // LINKS_PER_PAGE)[:, None])
        _, ranks = jobs.damp((pages, shares))
    return sum(map(jobs.hash_rank, enumerate(ranks.tolist())))


def for_counts(folder: Path, rows: int) -> list[int]:
    """Return the number of returned orders, and that of the others."""
    returned = 0
    for table in orders(rows):
        append_csv(folder / "orders.csv", [table])
        returned += pc.sum(pc.equal(table["status"], jobs.RETURNED)).as_py()
    return [returned, rows - returned]


def for_model(folder: Path, rows: int) -> list[int]:
    """The model is random bytes, since weights hardly compress."""
    model = np.random.default_rng(4).bytes(rows * ROW_BYTES)
    (folder / "model.bin").write_bytes(model)
    return [zlib.crc32(model[item :: jobs.ITEMS]) for item in range(jobs.ITEMS)]


INPUTS: dict[str, Callable[[Path, int], object]] = {
    "sort": for_sort,
    "join": for_join,
    "distinct": for_distinct,
    "pagerank": for_pagerank,
    "count": lambda folder, rows: for_counts(folder, rows)[0],
    "upload": for_counts,
    "model": for_model,
}
