"""The plain loops that check the library treat missing values as DuckDB does."""

import random
from collections import Counter
from datetime import date
from decimal import Decimal
from operator import itemgetter

import plain_steps
import pytest
from plain_reducers import REDUCERS
from random_cells import DRAWS

duckdb = pytest.importorskip("duckdb")

pytestmark = pytest.mark.long

SQL_TYPES = {int: "BIGINT", str: "TEXT", Decimal: "DECIMAL(12, 2)", date: "DATE", float: "DOUBLE"}
SALES = {"id": int, "tag": str, "amount": Decimal, "day": date}
SHOPS = {"id": int, "tag": str, "weight": float, "size": int}
JOINS = {"inner": "", "left": "LEFT", "right": "RIGHT", "outer": "FULL"}
AGGREGATES = {
    "count(day)": ("day", "reducers.count"),
    "count(DISTINCT size)": ("size", "reducers.count_distinct"),
    "sum(amount)": ("amount", "reducers.sum"),
    "avg(amount)": ("amount", "reducers.mean"),
    "median(weight)": ("weight", "reducers.median"),
    "quantile_cont(weight, 0.75)": ("weight", "reducers.quantile(0.75)"),
    "stddev_samp(weight)": ("weight", "reducers.stdev"),
    "min(day)": ("day", "reducers.min"),
    "max(tag)": ("tag", "reducers.max"),
}


def create_table(chance, database, name, types):
    rows = [
        {at: None if chance.random() < 0.3 else DRAWS[kind](chance) for at, kind in types.items()}
        for _ in range(40)
    ]
    columns = ", ".join(f"{column} {SQL_TYPES[kind]}" for column, kind in types.items())
    database.execute(f"CREATE TABLE {name} ({columns})")
    database.executemany(f"INSERT INTO {name} VALUES (?, ?, ?, ?)", [[*r.values()] for r in rows])
    return rows


def with_floats(row):
    return [float(cell) if isinstance(cell, Decimal) else cell for cell in row]


@pytest.mark.parametrize("how", JOINS)
@pytest.mark.parametrize("on", [["id"], ["id", "tag"]])
def test_plain_join_aggregate_and_sort_match_sql(how, on):
    chance = random.Random(how)
    database = duckdb.connect()
    sales = create_table(chance, database, "sales", SALES)
    shops = create_table(chance, database, "shops", SHOPS)

    pairs = plain_steps.join(sales, shops, (itemgetter(*on),) * 2, how, len(on) > 1)
    right_names = plain_steps.name_right_columns([*SALES], [*SHOPS], on)
    rows = [plain_steps.merge(pair, [*SALES], right_names, on) for pair in pairs]
    join = f"FROM sales {JOINS[how]} JOIN shops USING ({', '.join(on)})"
    database.execute(f"CREATE TABLE joined AS {join}")
    joined = database.execute("FROM joined").fetchall()
    assert Counter(tuple(row.values()) for row in rows) == Counter(joined)

    reducers = {reducer.code: reducer for reducer in REDUCERS}
    groups = plain_steps.group(rows, itemgetter("tag", "day"))
    totals = [
        [
            *key,
            *(
                reducers[code].aggregate([row[at] for row in members])
                for at, code in AGGREGATES.values()
            ),
        ]
        for key, members in plain_steps.sort(groups, itemgetter(0), [True, False])
    ]
    query = f"SELECT tag, day, {', '.join(AGGREGATES)} FROM joined GROUP BY ALL"
    expected = database.execute(f"{query} ORDER BY tag DESC NULLS LAST, day NULLS FIRST").fetchall()
    assert [*map(with_floats, totals)] == [pytest.approx(with_floats(row)) for row in expected]
