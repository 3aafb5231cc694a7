"""Generate the inputs from fixed seeds, and compare results."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from functools import partial
from itertools import accumulate, product
from pathlib import Path
from random import Random
from typing import Any

from lib import inputs

START = datetime(2026, 3, 1)
COUNTRIES = ("BR", "CN", "DE", "FR", "GB", "IN", "IT", "JP", "NG", "US")
SYLLABLES = [consonant + vowel for consonant in "bdgklmnrst" for vowel in "aeiou"]


def write_lines(path: Path, lines: Iterable[str]) -> None:
    with path.open("w") as file:
        file.writelines(f"{line}\n" for line in lines)


def scaled(count: int, scale: float) -> int:
    return max(2, round(count * scale))


def zipf_weights(count: int) -> list[float]:
    """Return cumulative weights under which the frequency is inversely proportional to the rank."""
    return list(accumulate(1 / rank for rank in range(1, count + 1)))


def make_documents(count: int, length: int, path: Path, scale: float, random: Random) -> None:
    """Write lines with an ID, a host, a label and a text, separated by tabs."""
    words = ["".join(parts) for parts in product(SYLLABLES, repeat=3)][:30_000]
    weights = zipf_weights(len(words))

    def document(number: int) -> str:
        label = random.randrange(5)
        text = random.choices(words, cum_weights=weights, k=length - 3)
        # A few words depend on the label, so that a classifier has something to learn.
        text += random.choices(words[100 + 50 * label : 200 + 50 * label], k=3)
        return f"{number}\thost{random.randrange(200)}.example\ttopic{label}\t{' '.join(text)}"

    write_lines(path, map(document, range(scaled(count, scale))))


def make_visits(path: Path, scale: float, random: Random) -> None:
    """Write lines with a visitor, a time and a page, in random order."""
    visitors = scaled(15_000, scale)

    def visit() -> str:
        time = START + timedelta(seconds=random.randrange(2 * 86_400))
        return f"v{random.randrange(visitors)} {time.isoformat()} /page/{random.randrange(500)}"

    write_lines(path, (visit() for _ in range(100 * visitors)))


def make_purchases(path: Path, scale: float, random: Random) -> None:
    """Write lines with a customer and a product."""
    weights = zipf_weights(1000)
    lines = [
        f"{customer} {item}"
        for customer in range(scaled(40_000, scale))
        for item in sorted(set(random.choices(range(1000), cum_weights=weights, k=20)))
    ]
    random.shuffle(lines)
    write_lines(path, lines)


def make_graph(
    nodes: int, degree: int, size: int, path: Path, scale: float, random: Random
) -> None:
    """Write distinct edges, the smaller node first, within communities of ``size`` nodes."""
    nodes = scaled(nodes, scale)
    edges = set()
    for node in range(nodes):
        first = node - node % size
        others = random.choices(range(first, min(first + size, nodes)), k=degree // 2)
        edges |= {(min(node, other), max(node, other)) for other in others if other != node}
    lines = [f"{source} {target}" for source, target in sorted(edges)]
    random.shuffle(lines)
    write_lines(path, lines)


def make_points(path: Path, scale: float, random: Random) -> None:
    """Write lines with the 16 coordinates of a point near one of ten centers."""
    centers = [[random.uniform(-5, 5) for _ in range(16)] for _ in range(10)]

    def point() -> str:
        return " ".join(f"{random.gauss(mean, 2):.4f}" for mean in random.choice(centers))

    write_lines(path, (point() for _ in range(scaled(80_000, scale))))


def make_matrices(path: Path, scale: float, random: Random) -> None:
    """Write the square matrices ``a`` and ``b`` as one file per block of 256 by 256 floats."""
    import numpy as np

    path.mkdir()
    generator = np.random.default_rng(random.getrandbits(32))
    blocks = range(scaled(16, scale ** (1 / 3)))
    for name, row, column in product("ab", blocks, blocks):
        np.save(path / f"{name}-{row}-{column}.npy", generator.random((256, 256)))


def make_clicks(factor: int, path: Path, scale: float, random: Random) -> None:
    """Write users, and ten times as many clicks. A single user has 30 % of the clicks."""
    path.mkdir()
    users = scaled(200_000 * factor, scale)

    def click() -> str:
        user = 0 if random.random() < 0.3 else int(users * random.random() ** 3)
        return f"{user},/page/{random.getrandbits(9)},{random.getrandbits(7)}"

    def user(number: int) -> str:
        return f"{number},{random.choice(COUNTRIES)},user{number}@mail.example"

    write_lines(path / "users.txt", map(user, range(users)))
    write_lines(path / "clicks.txt", (click() for _ in range(10 * users)))


def make_orders(path: Path, scale: float, random: Random) -> None:
    """Write a CSV file of eight columns, in which no two rows have the same ``updated`` time."""
    customers = scaled(50_000, scale)
    seconds = random.sample(range(365 * 86_400), 20 * customers)

    def lines() -> Iterator[str]:
        yield "id,customer,country,quantity,price,paid,day,updated"
        for number, second in enumerate(seconds):
            updated = START + timedelta(seconds=second)
            yield (
                f"{number},c{random.randrange(customers)},{random.choice(COUNTRIES)},"
                f"{random.randint(1, 9)},{random.uniform(1, 500):.2f},"
                f"{random.choice(('true', 'false'))},{updated.date()},{updated}"
            )

    write_lines(path, lines())


GENERATORS: dict[str, Callable[[Path, float, Random], None]] = {
    "documents": partial(make_documents, 30_000, 100),
    "few_documents": partial(make_documents, 10_000, 100),
    "long_documents": partial(make_documents, 20_000, 400),
    "visits": make_visits,
    "purchases": make_purchases,
    "dense_graph": partial(make_graph, 6000, 120, 1000),
    "sparse_graph": partial(make_graph, 80_000, 6, 200),
    "points": make_points,
    "matrices": make_matrices,
    "clicks": partial(make_clicks, 1),
    "many_clicks": partial(make_clicks, 10),
    "orders": make_orders,
}


def ensure_input(name: str, folder: Path, scale: float) -> Path:
    """Return the path of an input, and generate the input if it does not exist yet."""
    generate = GENERATORS[name]
    return inputs.ensure(
        folder / f"{name}-{scale:g}", lambda path: generate(path, scale, Random(name))
    )


def are_equal(result: Any, expected: Any) -> bool:
    """Compare nested results. Floats can differ slightly, since the order of addition varies."""
    if isinstance(expected, float):
        return math.isclose(result, expected, rel_tol=1e-9)
    if isinstance(expected, Path):
        return have_equal_rows(result, expected)
    if isinstance(expected, dict):
        same_keys = result.keys() == expected.keys()
        return same_keys and all(are_equal(result[key], expected[key]) for key in expected)
    if isinstance(expected, list | tuple):
        return len(result) == len(expected) and all(map(are_equal, result, expected))
    return bool(result == expected)


def have_equal_rows(folder: Path, expected_folder: Path) -> bool:
    """Compare two folders of Parquet files. Types can differ, such as the unit of a timestamp."""
    import pyarrow.parquet as pq

    table, expected = pq.read_table(folder), pq.read_table(expected_folder)
    return bool(table.cast(expected.schema).equals(expected))
