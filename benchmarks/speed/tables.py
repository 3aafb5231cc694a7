"""Add up a column of a large table: CSV, JSON lines, Parquet; map-reduce, by hand, and peers.

    python benchmarks/run.py speed/tables [--megabytes 1000] [--rounds 3]
        [--formats csv jsonl parquet]
        [--peers-python PATH]

"By hand" is ``multiprocessing`` with a process for each processor; the processes read equal parts
of the file and pass each row to the same function. A Dask bag calls that function, too. Contenders
marked with * add up by expressions and call no function for each row. Dask, Polars and DuckDB take
part if the interpreter of ``--peers-python`` has them.

The size is that of the rows as CSV; a Parquet file of the same rows is much smaller. Each contender
is a whole process; medians are compared. If other programs use the machine, compare the processor
time of all its processes. "largest" is the memory of the largest of them. The exit status is 1 if a
contender fails, or the sums differ.
"""

from __future__ import annotations

import argparse
import collections
import csv
import importlib.util
import io
import json
import multiprocessing
import operator
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from lib import measure
from lib.measure import Contender

CITIES = [f"city {number:03}" for number in range(500)]
ROWS_OF_BLOCK = 50_000
BLOCKS_OF_GROUP = 10
PIECE_BYTES = 8 << 20
DASK_JSON_BYTES = 1 << 25
COLUMNS = ["city", "amount"]


def amount(number: int, row: dict[str, Any]) -> list[tuple[str, int]]:
    return [(row["city"], int(row["amount"]))]


def write_table(path: Path, size: int) -> None:
    """Write the same rows, of about 100 bytes as CSV, again and again, up to this size."""
    rows = [
        {
            "id": number,
            "city": CITIES[number * 7919 % len(CITIES)],
            "amount": number % 1000,
            "note": f"order {number}{', urgent' if number % 10 == 0 else ''}: {'by post ' * 7}",
        }
        for number in range(ROWS_OF_BLOCK)
    ]
    text = io.StringIO()
    csv.DictWriter(text, rows[0], lineterminator="\n").writerows(rows)
    blocks = max(1, round(size / text.tell()))
    if path.suffix == ".parquet":
        write_parquet(path, rows, blocks)
        return
    head = ",".join(rows[0]) + "\n"
    if path.suffix == ".jsonl":
        head, text = "", io.StringIO("".join(json.dumps(row) + "\n" for row in rows))
    with open(path, "w", newline="") as file:
        file.write(head)
        for _ in range(blocks):
            file.write(text.getvalue())


def write_parquet(path: Path, rows: list[dict[str, Any]], blocks: int) -> None:
    import pyarrow
    import pyarrow.parquet

    block = pyarrow.Table.from_pylist(rows)
    with pyarrow.parquet.ParquetWriter(path, block.schema) as writer:
        for first in range(0, blocks, BLOCKS_OF_GROUP):
            several = [block] * min(BLOCKS_OF_GROUP, blocks - first)
            writer.write_table(pyarrow.concat_tables(several))


def with_map_reduce(path: str) -> dict[str, int]:
    from map_reduce import Csv, JsonLines, Parquet, ServerInterface, reducers

    if path.endswith(".parquet"):
        files: Any = Parquet(path, columns=COLUMNS)
    else:
        files = Csv(path) if path.endswith(".csv") else JsonLines(path)
    with ServerInterface(quiet=True, progress=False) as server:
        totals: dict[str, int] = server.startup(files, amount, reducers.sum).result()
    return totals


def by_hand(path: str) -> dict[str, int]:
    totals: collections.Counter[str] = collections.Counter()
    count, parts = (
        (totals_of_group, groups_of(path))
        if path.endswith(".parquet")
        else (totals_of, parts_of(path))
    )
    with multiprocessing.Pool(measure.processors()) as pool:
        for part in pool.imap_unordered(count, parts):
            totals.update(part)
    return dict(totals)


def parts_of(path: str) -> Iterator[tuple[str, int, int]]:
    size, start = os.path.getsize(path), 0
    with open(path, "rb") as file:
        if path.endswith(".csv"):
            start = len(file.readline())
        while start < size:
            file.seek(min(start + PIECE_BYTES, size))
            file.readline()
            yield path, start, file.tell()
            start = file.tell()


def totals_of(part: tuple[str, int, int]) -> dict[str, int]:
    path, start, end = part
    with open(path, "rb") as file:
        names = next(csv.reader([file.readline().decode()])) if path.endswith(".csv") else []
        file.seek(start)
        lines = file.read(end - start).decode().splitlines()
    if names:
        return added_up(dict(zip(names, row, strict=True)) for row in csv.reader(lines))
    return added_up(map(json.loads, lines))


def groups_of(path: str) -> Iterator[tuple[str, int, int]]:
    import pyarrow.parquet

    with pyarrow.parquet.ParquetFile(path) as file:
        for group in range(file.num_row_groups):
            yield path, group, group + 1


def totals_of_group(part: tuple[str, int, int]) -> dict[str, int]:
    import pyarrow.parquet

    path, group, _ = part
    with pyarrow.parquet.ParquetFile(path) as file:
        batches = file.iter_batches(row_groups=[group], columns=COLUMNS)
        return added_up(row for batch in batches for row in batch.to_pylist())


def added_up(rows: Iterator[dict[str, Any]]) -> dict[str, int]:
    totals: collections.defaultdict[str, int] = collections.defaultdict(int)
    for number, row in enumerate(rows):
        for key, value in amount(number, row):
            totals[key] += value
    return dict(totals)


def dask_frame(path: str) -> Any:
    import dask.dataframe

    if path.endswith(".parquet"):
        return dask.dataframe.read_parquet(path, columns=COLUMNS)
    return dask.dataframe.read_csv(path)


def dask_bag(path: str) -> dict[str, int]:
    import dask
    import dask.bag

    if path.endswith(".jsonl"):
        rows = dask.bag.read_text(path, blocksize=PIECE_BYTES).map(json.loads)
    else:
        rows = dask_frame(path).to_bag(format="dict")
    with dask.config.set(scheduler="processes", num_workers=measure.processors()):
        pairs = rows.map(lambda row: amount(0, row)).flatten()
        return dict(pairs.foldby(first, add, 0, operator.add, 0).compute())


def first(pair: tuple[str, int]) -> str:
    return pair[0]


def add(total: int, pair: tuple[str, int]) -> int:
    return total + pair[1]


def dask_expressions(path: str) -> dict[str, int]:
    import dask.dataframe

    frame = (
        dask.dataframe.read_json(path, lines=True, blocksize=DASK_JSON_BYTES)
        if path.endswith(".jsonl")
        else dask_frame(path)
    )
    with dask.config.set(scheduler="processes", num_workers=measure.processors()):
        return dict(frame.groupby("city")["amount"].sum().compute())


def polars_expressions(path: str) -> dict[str, int]:
    import polars

    format = path.rpartition(".")[2]
    table: Any = getattr(polars, f"scan_{'ndjson' if format == 'jsonl' else format}")(path)
    totals = table.group_by("city").agg(polars.col("amount").sum()).collect(engine="streaming")
    return dict(totals.iter_rows())


def duckdb_expressions(path: str) -> dict[str, int]:
    import duckdb

    query = f"SELECT city, sum(amount)::BIGINT FROM '{path}' GROUP BY city"
    return dict(duckdb.sql(query).fetchall())


CONTENDERS: dict[str, Callable[[str], dict[str, int]]] = {
    "by hand": by_hand,
    "map-reduce": with_map_reduce,
}
PEERS: dict[str, tuple[str, Callable[[str], dict[str, int]]]] = {
    "Dask bag": ("dask", dask_bag),
    "Dask *": ("dask", dask_expressions),
    "Polars *": ("polars", polars_expressions),
    "DuckDB *": ("duckdb", duckdb_expressions),
}
"""By name: the module that the peer needs, and its function."""


def compare(path: Path, rounds: int, env: dict[str, str], peers: dict[str, str]) -> bool:
    """Print the times; return whether all sums are equal.

    Args:
        peers: the interpreter of each peer, by the peer's name.
    """
    entrants = [
        Contender(name, (python, __file__, "--contender", name, str(path)))
        for name, python in {**dict.fromkeys(CONTENDERS, sys.executable), **peers}.items()
    ]
    records = measure.compete(entrants, rounds, env)
    rows: list[tuple[str, ...]] = []
    yardstick = (0.0, 0.0)
    failed = [f"{name}: {result.failure}" for name, result in records.items() if result.failure]
    for name, record in records.items():
        if record.failure:
            continue
        cost = record.cost
        medians = record.median_s, cost.processor_s
        yardstick = yardstick if any(yardstick) else medians
        ratios = [f"{value / other:.2f}" for value, other in zip(medians, yardstick, strict=True)]
        times = [f"{seconds:.1f}" for seconds in medians]
        largest = f"{max(cost.script_bytes, cost.worker_bytes) / 1e6:.0f} MB"
        rows.append((name, times[0], ratios[0], times[1], ratios[1], largest))
    head = (path.name, "seconds", "ratio", "processor s", "ratio", "largest")
    measure.print_table(head, rows)
    if len({record.digest for record in records.values() if not record.failure}) > 1:
        failed.append("their sums differ")
    print(*(f"Failed: {failure}" for failure in failed), sep="\n")
    return not failed


def main() -> None:
    parser = argparse.ArgumentParser(description="Add up a column of a large table.")
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--formats", nargs="+", default=["csv", "jsonl", "parquet"])
    parser.add_argument("--peers-python", default=sys.executable, metavar="PATH")
    parser.add_argument("--contender", nargs=2, help=argparse.SUPPRESS)
    parser.add_argument("--available", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--write", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.write:
        write_table(Path(arguments.write[0]), int(arguments.write[1]))
        return
    if arguments.available:
        installed = [
            name for name, (module, _) in PEERS.items() if importlib.util.find_spec(module)
        ]
        print(json.dumps(installed))
        return
    if arguments.contender:
        name, table = arguments.contender
        totals = (CONTENDERS[name] if name in CONTENDERS else PEERS[name][1])(table)
        measure.report(totals)
        return
    print(f"A column of {arguments.megabytes} MB, {arguments.rounds} rounds")
    print(measure.describe_machine())
    installed = json.loads(
        measure.run([arguments.peers_python, __file__, "--available"], os.environ)
    )
    peers = dict.fromkeys(installed, arguments.peers_python)
    with (
        measure.isolated_environment() as env,
        tempfile.TemporaryDirectory(dir=env["TMPDIR"]) as folder,
    ):
        agree = True
        for format in arguments.formats:
            path = Path(folder, f"table.{format}")
            # Another process writes the table: a child starts with its parent's largest memory.
            size = str(arguments.megabytes * 1_000_000)
            measure.run([sys.executable, __file__, "--write", str(path), size], env)
            agree = compare(path, arguments.rounds, env, peers) and agree
            path.unlink()
    sys.exit(not agree)


if __name__ == "__main__":
    main()
