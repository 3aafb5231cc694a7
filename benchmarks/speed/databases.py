"""Time ``Source``, ``Sql`` and ``to_sql`` against the programs that they replace.

    python benchmarks/run.py speed/databases [--only load ...] [--databases sqlite ...] [--rounds 3]
    python benchmarks/run.py speed/databases --rows 10000000 --rounds 1 --no-baselines

    read       a Source of JSON lines, against flat_map
    export     a PostgreSQL table to Parquet, against a server-side cursor
    load       a Parquet file into an empty table, against pandas and psycopg's COPY
    key        a load with key="id" that updates every second row, against an append
    defaults   a load in which every second row omits a column, against one with full rows

The benchmark starts its own PostgreSQL and MariaDB, with their default settings. It needs Linux,
psycopg, PyMySQL, SQLAlchemy, pandas and pyarrow. The exit status is 1 if a result is wrong.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import shutil
import statistics
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import sqlalchemy as sa

from lib import measure, usage
from lib.mariadb import mariadb_server
from lib.postgres import postgres_server

PROGRAM = str(measure.CONTENDERS / "with_databases.py")
DATABASES = ("postgresql", "mariadb", "sqlite")
READS = {"read": ("Source", "flat_map"), "export": ("Sql", "cursor")}
LOADS = {
    "load": ("to_sql", "pandas", "COPY"),
    "key": ("key", "to_sql"),
    "defaults": ("sparse", "full"),
}
CASES = READS | LOADS
"""The programs of each case. Ratios are relative to the second program."""

READ_ROWS = 1_000_000
LOADED_ROWS = 300_000
PARTS = 8
COLUMNS = "id bigint primary key, customer text, amount double precision, items int, note text"
WORDS = ("please", "deliver", "before", "noon", "fragile", "gift", "call", "at", "the", "door")
LOADED = sa.Table(
    "loaded",
    sa.MetaData(),
    sa.Column(
        "id",
        sa.BigInteger().with_variant(sa.Integer, "sqlite"),
        primary_key=True,
        autoincrement=False,
    ),
    sa.Column("customer", sa.String(40)),
    sa.Column("amount", sa.Double),
    sa.Column("items", sa.Integer),
    sa.Column("note", sa.String(80)),
    sa.Column("ordered", sa.DateTime),
    sa.Column("status", sa.String(10), server_default="new"),
)

Row = dict[str, Any]


@dataclass(frozen=True)
class Database:
    """A running database. SQLite has no server, and so no ``pid``."""

    name: str
    url: str
    pid: int | None

    @contextlib.contextmanager
    def begin(self) -> Iterator[sa.Connection]:
        with sa.create_engine(self.url, poolclass=sa.NullPool).begin() as connection:
            yield connection

    def read_server_seconds(self) -> float:
        """Return the CPU time of the server's processes, including those that have exited."""
        if self.pid is None:
            return 0.0
        server = psutil.Process(self.pid)
        seconds = 0.0
        for process in (server, *server.children()):
            with contextlib.suppress(*usage.ENDED):
                seconds += sum(process.cpu_times()[:4])
        return seconds


@contextlib.contextmanager
def open_database(name: str, folder: Path) -> Iterator[Database]:
    if name == "sqlite":
        yield Database(name, f"sqlite:///{folder / 'loaded.db'}", None)
        return
    with postgres_server() if name == "postgresql" else mariadb_server() as (url, pid):
        yield Database(name, url, pid)


def make_rows(numbers: range) -> Iterator[Row]:
    draw = random.Random(numbers.start)
    for number in numbers:
        yield {
            "id": number,
            "customer": f"customer {draw.randrange(50_000)}",
            "amount": draw.randrange(10_000) / 100,
            "items": draw.randrange(1, 9),
            "note": " ".join(draw.choices(WORDS, k=6)),
        }


def make_orders(folder: Path, database: Database, rows: int) -> None:
    """Write the same rows to files of JSON lines, and to the PostgreSQL table ``orders``."""
    (folder / "orders").mkdir()
    with database.begin() as connection:
        connection.exec_driver_sql(f"create table orders ({COLUMNS})")
        cursor = connection.connection.cursor()
        for part in range(PARTS):
            numbers = range(rows * part // PARTS, rows * (part + 1) // PARTS)
            path = folder / f"orders/{part}.jsonl"
            with open(path, "w") as file, cursor.copy("copy orders from stdin") as copy:
                for row in make_rows(numbers):
                    print(json.dumps(row), file=file)
                    copy.write_row([*row.values()])
    engine = sa.create_engine(database.url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.exec_driver_sql("vacuum analyze orders")


def make_loaded_rows(folder: Path, count: int) -> list[Row]:
    """Write the input file of the loads, and return its rows."""
    rows = [*make_rows(range(count))]
    for number, row in enumerate(rows):
        row["ordered"] = datetime(2026, 1, 1) + timedelta(seconds=97 * number)
        row["status"] = "paid" if number % 2 else "new"
        if number % 7 == 3:
            row["note"] = None
        if number % 11 == 5:
            row["amount"] = None
    pq.write_table(pa.Table.from_pylist(rows), folder / "loaded.parquet", row_group_size=50_000)
    return rows


@dataclass(frozen=True)
class Runner:
    """Times programs on one database. ``loaded_rows`` is the correct result of every load."""

    database: Database
    folder: Path
    env: Mapping[str, str]
    loaded_rows: Sequence[Row]

    def compare(self, case: str, names: Sequence[str], rounds: int) -> Iterator[list[str]]:
        """Run the programs in turns, and yield a line of the result table for each."""
        turns = [[self._run(case, name) for name in names] for _ in range(rounds)]
        if len({run.result for turn in turns for run, _ in turn}) > 1:
            sys.exit(f"The results of {case!r} differ.")
        by_program = [*zip(*turns, strict=True)]
        summaries = [usage.summarize([run for run, _ in runs]) for runs in by_program]
        baseline_s = summaries[:2][-1].wall_s
        for name, runs, run in zip(names, by_program, summaries, strict=True):
            server_s = statistics.median(seconds for _, seconds in runs)
            numbers = run.wall_s, run.wall_s / baseline_s, run.processor_s, server_s
            cells = [f"{number:.2f}" for number in numbers]
            yield [f"{self.database.name} {case}: {name}", *cells, f"{run.peak_bytes / 2**20:.0f}"]

    def _run(self, case: str, name: str) -> tuple[usage.Run, float]:
        """Time a program, and return its run and the server's CPU time."""
        self._reset(has_old_rows=name == "key")
        command = sys.executable, PROGRAM, name, str(self.folder), self.database.url
        before_s = self.database.read_server_seconds()
        run = usage.time_contender(command, self.env)
        server_s = self.database.read_server_seconds() - before_s
        if case in LOADS and self._read_table() != self.loaded_rows:
            sys.exit(f"{name!r} has loaded wrong rows into {self.database.name}.")
        return run, server_s

    def _reset(self, *, has_old_rows: bool) -> None:
        """Remove the last run's output, and create the table for a load."""
        shutil.rmtree(self.folder / "out", ignore_errors=True)
        (self.folder / "out").mkdir()
        with self.database.begin() as connection:
            LOADED.drop(connection, checkfirst=True)
            LOADED.create(connection)
            if has_old_rows:
                outdated = {"customer": "old", "amount": -1.0, "items": 0, "status": "old"}
                connection.execute(
                    LOADED.insert(), [row | outdated for row in self.loaded_rows[::2]]
                )
        if self.database.name == "postgresql":
            with self.database.begin() as connection:
                connection.exec_driver_sql("checkpoint")

    def _read_table(self) -> list[Row]:
        with self.database.begin() as connection:
            return [*map(dict, connection.execute(LOADED.select().order_by("id")).mappings())]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "--rows", type=int, help=f"default: {READ_ROWS}, and {LOADED_ROWS} for loads"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--databases", nargs="+", choices=DATABASES, default=DATABASES)
    parser.add_argument("--no-baselines", action="store_true", help="run only each first program")
    flags = parser.parse_args()
    read_count = flags.rows or READ_ROWS
    loaded_count = flags.rows or LOADED_ROWS
    sizes = f"reads of {read_count:,} rows, loads of {loaded_count:,} rows"
    print(f"{sizes}, {flags.rounds} rounds; {measure.describe_machine()}")
    table: list[list[str]] = []
    with measure.isolated_environment() as env:
        folder = Path(env["TMPDIR"])
        loaded_rows = make_loaded_rows(folder, loaded_count)
        for name in flags.databases:
            is_postgres = name == "postgresql"
            cases = [case for case in flags.only if is_postgres or case in LOADS]
            if not cases:
                continue
            with open_database(name, folder) as database:
                if READS.keys() & cases:
                    make_orders(folder, database, read_count)
                runner = Runner(database, folder, env, loaded_rows)
                for case in cases:
                    programs = [each for each in CASES[case] if is_postgres or each != "COPY"]
                    chosen = programs[:1] if flags.no_baselines else programs
                    table += runner.compare(case, chosen, flags.rounds)
    head = "program", "seconds", "ratio", "client CPU, s", "server CPU, s", "largest process, MiB"
    measure.print_table(head, table)


if __name__ == "__main__":
    main()
