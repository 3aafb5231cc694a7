"""The programs of ``speed/databases``: read JSON lines, export a table, and load a table.

python with_databases.py PROGRAM FOLDER URL

Each program imports only what it needs, because its whole process is timed.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

from lib import measure

Row = dict[str, Any]
Check = Callable[[], str]
"""Computes a digest of a program's result, outside the measured time."""

QUERY = "select * from orders"
LOADED_FILE = "loaded.parquet"
CHUNK_ROWS = 20_000


def read_rows(path: str) -> Iterator[Row]:
    with open(path, encoding="utf-8") as file:
        for line in file:
            yield json.loads(line)


def enrich(row: Row) -> Row:
    words = row["note"].split()
    return {
        "id": row["id"],
        "customer": row["customer"].upper(),
        "gross": round(row["amount"] * 1.22, 2),
        "words": len(words),
        "longest": max(words, key=len),
    }


def list_parts(folder: Path) -> list[str]:
    return sorted(map(str, folder.glob("orders/*.jsonl")))


def for_psycopg(url: str) -> str:
    return url.replace("+psycopg://", "://")


def check_parquet(folder: Path) -> Check:
    def check() -> str:
        import pyarrow.compute as pc
        import pyarrow.parquet as pq

        # Read in batches, because the peak memory of this process is measured until it exits.
        totals = Counter[str]()
        for file in folder.rglob("*.parquet"):
            for batch in pq.ParquetFile(file).iter_batches(columns=["id", "words"]):
                totals["rows"] += len(batch)
                totals.update({name: pc.sum(batch[name]).as_py() for name in batch.column_names})
        return str(totals)

    return check


def read_with_source(folder: Path, url: str) -> Check:
    from map_reduce import ServerInterface, Source

    with ServerInterface("embedded", quiet=True) as server:
        rows = server.read(Source(list_parts(folder), read_rows))
        count = rows.filter(lambda row: row["amount"] > 50).count()
    return lambda: str(count)


def read_with_flat_map(folder: Path, url: str) -> Check:
    from map_reduce import ServerInterface

    with ServerInterface("embedded", quiet=True) as server:
        rows = server.read(list_parts(folder)).flat_map(read_rows)
        count = rows.filter(lambda row: row["amount"] > 50).count()
    return lambda: str(count)


def export_with_sql(folder: Path, url: str) -> Check:
    from map_reduce import ServerInterface, Sql

    with ServerInterface("embedded", quiet=True) as server:
        rows = server.read(Sql(url, QUERY, split_by="id"))
        rows.map(enrich).save(folder / "out/rows", format="parquet")
    return check_parquet(folder / "out")


def export_with_cursor(folder: Path, url: str) -> Check:
    import psycopg
    import pyarrow as pa
    import pyarrow.parquet as pq
    from psycopg.rows import dict_row

    path = folder / "out/rows.parquet"
    with (
        psycopg.connect(for_psycopg(url)) as connection,
        connection.cursor("export", row_factory=dict_row) as cursor,
    ):
        cursor.execute(QUERY)
        chunks = iter(lambda: cursor.fetchmany(CHUNK_ROWS), [])
        tables = (pa.Table.from_pylist([*map(enrich, chunk)]) for chunk in chunks)
        first = next(tables)
        with pq.ParquetWriter(path, first.schema) as writer:
            writer.write_table(first)
            for table in tables:
                writer.write_table(table)
    return check_parquet(folder / "out")


def omit_status(row: Row) -> Row:
    """Omit the column ``status`` from every second row, in which it has its default value."""
    return {name: value for name, value in row.items() if name != "status" or row["id"] % 2}


def keep_status(row: Row) -> Row:
    """Do the work of `omit_status`, but omit nothing."""
    return {name: value for name, value in row.items() if name != "status" or row["id"] >= 0}


def load_with_to_sql(
    folder: Path, url: str, *, change: Callable[[Row], Row] | None = None, **arguments: Any
) -> None:
    from map_reduce import Parquet, ServerInterface

    with ServerInterface("embedded", quiet=True) as server:
        rows = server.read(Parquet(folder / LOADED_FILE))
        if change is not None:
            rows = rows.map(change)
        rows.to_sql(url, "loaded", **arguments)


def load_with_pandas(folder: Path, url: str) -> None:
    import pandas as pd

    frame = pd.read_parquet(folder / LOADED_FILE)
    transaction: AbstractContextManager[Any]
    options: dict[str, Any]
    # With SQLite, pandas is faster without SQLAlchemy, and with statements of many rows. Through
    # SQLAlchemy, such statements take more than four times as long.
    if url.startswith("sqlite"):
        import sqlite3

        transaction = sqlite3.connect(url.removeprefix("sqlite:///"))
        options = {"method": "multi", "chunksize": 1000}
    else:
        import sqlalchemy as sa

        transaction = sa.create_engine(url).begin()
        options = {"chunksize": CHUNK_ROWS}
    with transaction as connection:
        frame.to_sql("loaded", connection, if_exists="append", index=False, **options)


def load_with_copy(folder: Path, url: str) -> None:
    import psycopg
    import pyarrow.parquet as pq

    with (
        psycopg.connect(for_psycopg(url)) as connection,
        connection.cursor().copy("copy loaded from stdin") as copy,
    ):
        for batch in pq.ParquetFile(folder / LOADED_FILE).iter_batches(CHUNK_ROWS):
            for row in zip(*batch.to_pydict().values(), strict=True):
                copy.write_row(row)


PROGRAMS: dict[str, Callable[[Path, str], Check | None]] = {
    "Source": read_with_source,
    "flat_map": read_with_flat_map,
    "Sql": export_with_sql,
    "cursor": export_with_cursor,
    "to_sql": load_with_to_sql,
    "pandas": load_with_pandas,
    "COPY": load_with_copy,
    "key": partial(load_with_to_sql, key="id"),
    "sparse": partial(load_with_to_sql, change=omit_status),
    "full": partial(load_with_to_sql, change=keep_status),
}

if __name__ == "__main__":
    name, folder, url = sys.argv[1:]
    check = PROGRAMS[name](Path(folder), url)
    # A loaded table is checked by the benchmark, after it has measured the server.
    measure.report_digest(check or (lambda: ""))
