"""The queries of TPC-H with DuckDB, whose answers are the expected ones."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import duckdb


def run(number: int, folder: Path) -> list[tuple[Any, ...]]:
    query = Path(__file__).with_name("queries.sql").read_text().split(";")[number - 1]
    with duckdb.connect() as database:
        for path in folder.glob("*.parquet"):
            if path.stem in query:
                database.read_parquet(str(path)).create_view(path.stem)
        rows: list[tuple[Any, ...]] = database.execute(query).fetchall()
        return rows
