"""Joins and aggregations of random tables with missing values match DuckDB."""

import random
from collections import Counter
from datetime import date
from decimal import Decimal

import pytest
from random_cells import DRAWS

from map_reduce import Csv, Parquet, reducers
from map_reduce.client.pipeline.planning import pruning
from map_reduce.scheduling.jobs import stages

duckdb = pytest.importorskip("duckdb")

SQL_TYPES = {
    int: "BIGINT",
    str: "VARCHAR",
    Decimal: "DECIMAL(12, 2)",
    date: "DATE",
    float: "DOUBLE",
}
COLUMNS = {
    "sales": {"id": int, "tag": str, "amount": Decimal, "day": date},
    "shops": {"id": int, "tag": str, "weight": float, "size": int},
}
JOINS = {"inner": "", "left": "LEFT", "right": "RIGHT", "outer": "FULL"}
FIGURES = {
    "count(*)": reducers.count,
    "count(day)": ("day", reducers.count),
    "count(DISTINCT size)": ("size", reducers.count_distinct),
    "sum(amount)": ("amount", reducers.sum),
    "sum(size)": ("size", reducers.sum),
    "sum(size * 2)": (lambda row: row["size"] and row["size"] * 2, reducers.sum),
    "avg(amount)": ("amount", reducers.mean),
    "median(weight)": ("weight", reducers.median),
    "stddev_samp(weight)": ("weight", reducers.stdev),
    "min(day)": ("day", reducers.min),
    "max(tag)": ("tag", reducers.max),
}


def draw_table(chance, database, name, folder, format):
    """Make a table in the database, and return it as an input of one or two files."""
    types, missing = COLUMNS[name], chance.choice([0, 0.2, 0.2, 0.9])
    rows = [
        [None if chance.random() < missing else DRAWS[kind](chance) for kind in types.values()]
        for _ in range(chance.choice([0, 1, 5, 30, 30, 60]))
    ]
    columns = ", ".join(f"{column} {SQL_TYPES[kind]}" for column, kind in types.items())
    database.execute(f"CREATE TABLE {name} ({columns})")
    if rows:
        database.executemany(f"INSERT INTO {name} VALUES (?, ?, ?, ?)", rows)
    files = chance.randint(1, 2)
    for number in range(files):
        part = f"FROM {name} WHERE rowid % {files} = {number}"
        database.execute(f"COPY ({part}) TO '{folder}/{name}-{number}.{format}'")
    pattern = f"{folder}/{name}-*.{format}"
    return Csv(pattern, types=types, empty_rows="keep") if format == "csv" else Parquet(pattern)


def fetch(database, query):
    result = database.execute(query)
    names = [column[0] for column in result.description]
    return [dict(zip(names, row, strict=True)) for row in result.fetchall()]


def counted(rows):
    return Counter(tuple(row.items()) for row in rows)


def with_floats(row):
    return {name: float(v) if isinstance(v, Decimal) else v for name, v in row.items()}


def check_tables(server, seed, folder, format):
    chance, database = random.Random(seed), duckdb.connect()
    sales, shops = (
        server.read(draw_table(chance, database, name, folder, format)) for name in COLUMNS
    )

    how, on = chance.choice([*JOINS]), chance.choice([["id"], ["id", "tag"]])
    joined = sales.join(shops, on=on, how=how, merge=True)
    tags = "tag" if "tag" in on else "sales.tag"
    right_tags = "" if "tag" in on else "shops.tag AS tag_right,"
    database.execute(
        f"CREATE TABLE joined AS SELECT id, {tags}, amount, day, {right_tags} weight, size "
        f"FROM sales {JOINS[how]} JOIN shops USING ({', '.join(on)})"
    )
    assert counted(joined.collect()) == counted(fetch(database, "FROM joined")), f"seed {seed}"

    by = chance.sample(["id", "tag", "day"], chance.randint(0, 2))
    chosen = {f"figure_{n}": sql for n, sql in enumerate(chance.sample([*FIGURES], 4))}
    totals = joined.aggregate(by or None, **{name: FIGURES[sql] for name, sql in chosen.items()})
    selected = [*by, *(f"{sql} AS {name}" for name, sql in chosen.items())]
    query = f"SELECT {', '.join(selected)} FROM joined GROUP BY ALL"
    if by:
        reverse, count = [chance.random() < 0.5 for _ in by], chance.choice([3, 100])
        totals = totals.sort(by, reverse=reverse).limit(count)
        directions = ("DESC NULLS LAST" if one else "NULLS FIRST" for one in reverse)
        order = ", ".join(map(" ".join, zip(by, directions, strict=True)))
        query += f" ORDER BY {order} LIMIT {count}"
    expected = [pytest.approx(with_floats(row), abs=1e-9) for row in fetch(database, query)]
    assert [*map(with_floats, totals.collect())] == expected, f"seed {seed}: {query}"


@pytest.mark.long
@pytest.mark.parametrize("format", ["csv", "parquet"])
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(8), id="few"),
        pytest.param(range(8, 24), marks=pytest.mark.slow, id="many"),
    ],
)
def test_joins_and_aggregates_match_sql_results(server, tmp_path, monkeypatch, format, seeds):
    choices = [pruning.prune_columns, lambda last, *_, **__: last]
    for seed in seeds:
        monkeypatch.setattr(pruning, "prune_columns", choices[seed // 2 % 2])
        monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1 if seed % 2 else 1 << 20)
        (folder := tmp_path / str(seed)).mkdir()
        check_tables(server, 2 * seed + (format == "csv"), folder, format)
