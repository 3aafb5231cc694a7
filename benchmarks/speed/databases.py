"""Time ``Source``, ``Sql`` and ``to_sql`` against the programs that they replace.

    python benchmarks/run.py speed/databases [--rows 1000000] [--rounds 3] [--only read ...]
    python benchmarks/run.py speed/databases --rows 10000000 --rounds 1 --no-baselines

The benchmark starts its own PostgreSQL. It needs Linux, psycopg, SQLAlchemy, pandas and pyarrow.
The exit status is 1 if the results differ.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import psycopg

from lib import measure, usage
from lib.postgres import postgres_server

PROGRAM = str(measure.CONTENDERS / "with_databases.py")
PAIRS = {"read": ("Source", "flat_map"), "export": ("Sql", "cursor"), "load": ("to_sql", "pandas")}
PARTS = 8
COLUMNS = "id bigint primary key, customer text, amount double precision, items int, note text"
WORDS = ("please", "deliver", "before", "noon", "fragile", "gift", "call", "at", "the", "door")


def make_rows(numbers: range) -> Iterator[dict[str, object]]:
    draw = random.Random(numbers.start)
    for number in numbers:
        yield {
            "id": number,
            "customer": f"customer {draw.randrange(50_000)}",
            "amount": draw.randrange(10_000) / 100,
            "items": draw.randrange(1, 9),
            "note": " ".join(draw.choices(WORDS, k=6)),
        }


def make_inputs(folder: Path, url: str, rows: int) -> None:
    """Write the same rows to files of JSON lines, and to the table ``orders``."""
    (folder / "orders").mkdir()
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f"create table orders ({COLUMNS})")
        for part in range(PARTS):
            numbers = range(rows * part // PARTS, rows * (part + 1) // PARTS)
            path = folder / f"orders/{part}.jsonl"
            with (
                open(path, "w") as file,
                connection.cursor().copy("copy orders from stdin") as copy,
            ):
                for row in make_rows(numbers):
                    print(json.dumps(row), file=file)
                    copy.write_row([*row.values()])
        connection.execute("vacuum analyze orders")


def run_once(name: str, folder: Path, url: str, env: Mapping[str, str]) -> usage.Run:
    """Remove the last run's output, and time a program."""
    shutil.rmtree(folder / "out", ignore_errors=True)
    (folder / "out").mkdir()
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("drop table if exists loaded")
        connection.execute("checkpoint")
    return usage.time_contender((sys.executable, PROGRAM, name, str(folder), url), env)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=PAIRS, default=PAIRS)
    parser.add_argument("--no-baselines", action="store_true", help="run only map-reduce")
    flags = parser.parse_args()
    print(f"{flags.rows:,} rows, {flags.rounds} rounds; {measure.describe_machine()}")
    table = []
    with postgres_server() as url, measure.isolated_environment() as env:
        folder = Path(env["TMPDIR"])
        make_inputs(folder, url, flags.rows)
        for work in flags.only:
            names = PAIRS[work][: 1 if flags.no_baselines else 2]
            rounds = [[run_once(n, folder, url, env) for n in names] for _ in range(flags.rounds)]
            if len({run.result for runs in rounds for run in runs}) > 1:
                sys.exit(f"The results of {work!r} differ.")
            summaries = [usage.summarize(runs) for runs in zip(*rounds, strict=True)]
            for name, run in zip(names, summaries, strict=True):
                figures = run.wall_s, run.wall_s / summaries[-1].wall_s, run.processor_s
                cells = [f"{figure:.2f}" for figure in figures]
                table.append((f"{work}: {name}", *cells, f"{run.peak_bytes / 2**20:.0f}"))
    measure.print_table(("program", "seconds", "ratio", "CPU, s", "largest process, MiB"), table)


if __name__ == "__main__":
    main()
