"""The questions in SQL, with DuckDB."""

from __future__ import annotations

from pathlib import Path

import duckdb

from table_jobs.questions import COLUMNS, FILES, GROUPINGS, JOINS, list_tables

AGGREGATES = {
    **{f"sum_{column}": f"sum({column})::BIGINT" for column in ("v1", "v2")},
    **{f"mean_{column}": f"avg({column})" for column in ("v1", "v2", "v3")},
    "sum_v3": "sum(v3)",
    "median_v3": "median(v3)",
    "stdev_v3": "stddev(v3)",
    "range_v1_v2": "max(v1) - min(v2)",
    "largest_v3": "unnest(max(v3, 2))",
    "r2": "nullif(pow(corr(v1, v2), 2), 'NaN')",
    "size": "count(*)",
    "lowest": "min(temperature)",
    "mean": "avg(temperature)",
    "highest": "max(temperature)",
}


def write_query(name: str) -> str:
    if name in JOINS:
        join = JOINS[name]
        right = ", ".join(f"b.{old} AS {new}" for old, new in join.right_columns.items())
        return (
            f'SELECT a.*, {right} FROM "left" a {join.how} JOIN {join.table} b USING ({join.key})'
        )
    grouping = GROUPINGS[name]
    keys = ", ".join(grouping.keys)
    results = ", ".join(f"{AGGREGATES[result]} AS {result}" for result in grouping.results)
    return f"SELECT {keys}, {results} FROM {grouping.table} GROUP BY {keys}"


def run(name: str, data: Path, output: Path) -> None:
    output.mkdir()
    with duckdb.connect() as database:
        for table in list_tables(name):
            has_header = table != "measurements"
            path = str(data / FILES[table])
            database.read_csv(path, header=has_header, names=[*COLUMNS[table]]).create_view(table)
        database.sql(write_query(name)).write_parquet(str(output / "answer.parquet"))
