"""The contenders of ``speed/pipelines``. Those of one job call the same functions for each row.

    python benchmarks/run.py speed/contenders/pipeline_jobs JOB CONTENDER FOLDER

"By hand" is ``multiprocessing`` and the standard library, with a process for each processor. Each
reads its own pieces of the file, and writes its own files or returns only sums. For the join, the
parent reads the customers once, and its children inherit them. The garbage collector is off.
"""

from __future__ import annotations

import collections
import csv
import gc
import hashlib
import json
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from lib import measure, words

PIECE_BYTES = 4 << 20

Row = dict[str, Any]
Piece = tuple[Path, int, int]

CUSTOMERS: dict[str, Row] = {}
"""The table of the join by hand."""


def has_email(event: Row) -> bool:
    return event["email"] is not None


def cleaned(event: Row) -> Row:
    return {
        "id": event["id"],
        "day": event["time"][:10],
        "email": event["email"].strip().lower(),
        "country": event["country"],
        "amount": float(event["amount"]),
    }


def is_paid(order: Row) -> bool:
    return bool(order["status"] == "paid")


def revenue(pair: tuple[Row, Row]) -> tuple[str, float]:
    return pair[1]["country"], float(pair[0]["amount"])


def is_match(pair: tuple[Row | None, Row | None]) -> bool:
    return pair[0] is not None and pair[1] is not None


def word_pairs(line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def open_server() -> Any:
    from map_reduce import ServerInterface

    return ServerInterface(quiet=True, progress=False)


def open_pool() -> Any:
    import multiprocessing

    return multiprocessing.get_context("fork").Pool(measure.processors())


def pieces_of(path: Path, *, has_header: bool = False) -> Iterator[Piece]:
    size = path.stat().st_size
    with open(path, "rb") as file:
        start = len(file.readline()) if has_header else 0
        while start < size:
            file.seek(min(start + PIECE_BYTES, size))
            file.readline()
            yield path, start, file.tell()
            start = file.tell()


def read_lines(piece: Piece) -> list[str]:
    path, start, end = piece
    with open(path, "rb") as file:
        file.seek(start)
        return file.read(end - start).decode().splitlines()


def read_rows(piece: Piece) -> Iterator[Row]:
    with open(piece[0], newline="") as file:
        names = next(csv.reader(file))
    return (dict(zip(names, row)) for row in csv.reader(read_lines(piece)))  # noqa: B905  faster


def clean_by_hand(folder: Path) -> None:
    gc.disable()
    (folder / "out").mkdir()
    with open_pool() as pool:
        pool.map(clean_piece, pieces_of(folder / "events.jsonl"), chunksize=1)


def clean_piece(piece: Piece) -> None:
    path, start, _ = piece
    events = filter(has_email, map(json.loads, read_lines(piece)))
    with open(path.parent / "out" / f"part-{start:015}.jsonl", "w") as file:
        file.writelines(json.dumps(cleaned(event)) + "\n" for event in events)


def clean_with_dask(folder: Path) -> None:
    import dask
    import dask.bag

    lines = dask.bag.read_text(str(folder / "events.jsonl"), blocksize=4 * PIECE_BYTES)
    events = lines.map(json.loads).filter(has_email).map(cleaned)
    with dask.config.set(scheduler="processes", num_workers=measure.processors()):
        events.map(json.dumps).to_textfiles(str(folder / "out" / "part-*.jsonl"), last_endline=True)


def clean_with_pipeline(folder: Path) -> None:
    from map_reduce import JsonLines

    with open_server() as server:
        events = server.read(JsonLines(folder / "events.jsonl"))
        events.filter(has_email).map(cleaned).save(folder / "out")


def join_by_hand(folder: Path) -> dict[str, float]:
    gc.disable()
    for piece in pieces_of(folder / "customers.csv", has_header=True):
        CUSTOMERS.update((row["customer_id"], row) for row in read_rows(piece))
    totals: collections.Counter[str] = collections.Counter()
    with open_pool() as pool:
        pieces = pieces_of(folder / "orders.csv", has_header=True)
        for part in pool.imap_unordered(join_piece, pieces):
            totals.update(part)
    return dict(totals)


def join_in_one_loop(folder: Path) -> dict[str, float]:
    gc.disable()
    for piece in pieces_of(folder / "customers.csv", has_header=True):
        CUSTOMERS.update((row["customer_id"], row) for row in read_rows(piece))
    totals: collections.Counter[str] = collections.Counter()
    for piece in pieces_of(folder / "orders.csv", has_header=True):
        totals.update(join_piece(piece))
    return dict(totals)


def join_piece(piece: Piece) -> dict[str, float]:
    totals: collections.defaultdict[str, float] = collections.defaultdict(float)
    for order in filter(is_paid, read_rows(piece)):
        if (customer := CUSTOMERS.get(order["customer_id"])) is not None:
            country, amount = revenue((order, customer))
            totals[country] += amount
    return dict(totals)


def join_with_pipeline(how: str, folder: Path) -> dict[str, float]:
    """An outer join is always shuffled."""
    from map_reduce import Csv, reducers

    with open_server() as server:
        orders = server.read(Csv(folder / "orders.csv")).filter(is_paid)
        pairs = orders.join(server.read(Csv(folder / "customers.csv")), "customer_id", how)
        matches = pairs.filter(is_match) if how == "outer" else pairs
        return dict(matches.map(revenue).reduce_by_key(reducers.sum).collect())


def count_with_startup(folder: Path) -> Any:
    from map_reduce import reducers

    with open_server() as server:
        return server.startup(folder / "text.txt", words.map, reducers.sum).result()


def count_with_pipeline(steps: Callable[[Any, Any], Any], folder: Path) -> dict[str, int]:
    """``steps`` gets the pipeline of the lines, and the reducer that adds up."""
    from map_reduce import reducers

    with open_server() as server:
        return dict(steps(server.read(folder / "text.txt"), reducers.sum).collect())


WORD_COUNTS: dict[str, Callable[[Any, Any], Any]] = {
    "count_by()": lambda lines, _: lines.flat_map(str.split).count_by(),
    "count_by(key)": lambda lines, _: lines.flat_map(str.split).count_by(lambda word: word),
    "flat_map to pairs": lambda lines, add: lines.flat_map(word_pairs).reduce_by_key(add),
    "map to pairs": lambda lines, add: (
        lines.flat_map(str.split).map(lambda word: (word, 1)).reduce_by_key(add)
    ),
}

LENGTHS: dict[str, int] = {"the": 3}


def word_rows(line: str) -> Iterator[Row]:
    for word in line.split():
        yield {"word": word}


def changeable_word_rows(line: str) -> Iterator[Row]:
    """Yield rows that have to be compared, although no word is empty and so none changes."""
    for word in line.split():
        row: Row = {"word": word}
        yield row
        if not word:
            row["word"] += "?"


def length(row: Row) -> int:
    return len(row["word"])


def length_from_table(row: Row) -> int:
    return LENGTHS.get(row["word"]) or len(row["word"])


def length_from_memo(row: Row) -> int:
    return LENGTHS.setdefault(row["word"], len(row["word"]))


def count_lengths(rows: Callable[[str], Any], function: Callable[[Row], int], folder: Path) -> Any:
    with open_server() as server:
        lengths = server.read(folder / "text.txt").flat_map(rows).map(function)
        return dict(lengths.count_by(str).collect())


JOBS: dict[str, dict[str, Callable[[Path], Any]]] = {
    "clean": {
        "by hand": clean_by_hand,
        "Dask bag": clean_with_dask,
        "pipeline": clean_with_pipeline,
    },
    "join": {
        "one loop": join_in_one_loop,
        "by hand": join_by_hand,
        "pipeline": partial(join_with_pipeline, "inner"),
        "shuffled": partial(join_with_pipeline, "outer"),
    },
    "words": {
        "startup": count_with_startup,
        **{name: partial(count_with_pipeline, steps) for name, steps in WORD_COUNTS.items()},
    },
    "checks": {
        "plain": partial(count_lengths, word_rows, length),
        "lookup table": partial(count_lengths, word_rows, length_from_table),
        "memo": partial(count_lengths, word_rows, length_from_memo),
        "compared items": partial(count_lengths, changeable_word_rows, length),
    },
}
"""The contenders of each job. They return their result, or None if it is in the folder "out"."""


def digest_of_files(folder: Path) -> str:
    """Return a digest of the lines of all parts, in order. Spaces in JSON are a matter of style."""
    digest = hashlib.sha256()
    for path in sorted(folder.glob("part-*")):
        digest.update(path.read_bytes().replace(b'": ', b'":').replace(b', "', b',"'))
    return digest.hexdigest()[:16]


if __name__ == "__main__":
    job, contender, data = sys.argv[1:]
    result = JOBS[job][contender](Path(data))
    if result is None:
        measure.report_digest(partial(digest_of_files, Path(data, "out")))
    else:
        measure.report(result)
