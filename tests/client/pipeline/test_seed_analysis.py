"""A seed adds overhead only if it can affect the result, and seeded results match 0.4.0."""

import random
from decimal import Decimal
from operator import itemgetter

import pytest

from map_reduce import Options, Parquet, reducers

pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")

SEED = Options(seed=7)


@pytest.fixture(scope="module")
def table(tmp_path_factory):
    numbers = range(60)
    columns = {
        "k": [n % 7 for n in numbers],
        "x": [n / 7 for n in numbers],
        "price": pa.array([Decimal(n) / 4 for n in numbers], pa.decimal128(15, 2)),
        "long": pa.array([Decimal(n) / 7 for n in numbers], pa.decimal128(38, 28)),
    }
    path = tmp_path_factory.mktemp("seed") / "rows.parquet"
    pq.write_table(pa.table(columns), path, row_group_size=25)
    return Parquet(path)


class Noisy:
    def __init__(self, row):
        self.k = row["k"]

    @property
    def x(self):
        return random.random()

    def __mul__(self, factor):
        return factor * random.random()


def divides(row):
    row["price"] /= 7
    return True


def joined(rows):
    names = rows.select("k", name=lambda row: f"n{row['k'] % 2}").limit(7)
    return rows.filter(lambda row: row["x"] > 1).join(names, on="k", merge=True)


def changes_key(row):
    row["k"] = row["k"] if row["x"] > 4 else float(row["k"])
    return True


def total(rows, source, reducer=reducers.sum, by="k"):
    matched = rows.filter(lambda row: abs(row["x"] - 1) > 0.5).join(rows, on="x", merge=True)
    return matched.aggregate(by, total=(source, reducer))


def sorts_by_places(pipeline):
    """Return the number of sorts that the seed adds to the plan."""
    return pipeline.explain().count("order the items") // 2


SUMS = {
    "floats": (False, lambda rows: total(rows, lambda row: row["x"] * 1.1)),
    "cells": (False, lambda rows: total(rows, "price", reducers.mean)),
    "picked cells": (False, lambda rows: total(rows, lambda row: row["price"])),
    "long cells": (True, lambda rows: total(rows, "long")),
    "quotients": (True, lambda rows: total(rows, lambda row: row["price"] / 7)),
    "new Decimals": (True, lambda rows: total(rows, lambda row: Decimal(row["x"]))),
    "changed rows": (True, lambda rows: total(rows.filter(divides), "price")),
    "floats as keys": (True, lambda rows: total(rows, "k", by="x")),
    "computed keys": (True, lambda rows: total(rows, "k", by=lambda row: row["k"] or 0.0)),
    "changed keys": (True, lambda rows: total(rows.filter(changes_key), "x", reducers.count)),
    "first": (True, lambda rows: total(rows, "x", reducers.first)),
    "own reducer": (True, lambda rows: total(rows, "x", lambda key, values: sum(values))),
}


@pytest.mark.parametrize("name", SUMS)
def test_seed_adds_sort_only_for_order_sensitive_sums(read, table, name):
    is_sorted, build = SUMS[name]
    assert sorts_by_places(build(read(table, options=SEED))) == 1 + is_sorted


@pytest.mark.parametrize(("key", "sorts"), [(1, 1), (1.0, 2)])
def test_seed_analysis_considers_key_types_of_all_files(read, tmp_path, key, sorts):
    for name, own in {"a": 1, "b": key}.items():
        pq.write_table(pa.table({"k": [own], "x": [2.0]}), tmp_path / f"{name}.parquet")
    assert sorts_by_places(total(read(Parquet(tmp_path), options=SEED), "x")) == sorts


def test_seed_does_not_change_plan_of_steps_that_cannot_use_randomness(read, table):
    def explain(options):
        rows = read(table, options=options).filter(lambda row: row["k"] > 1)
        return rows.assign(y=lambda row: round(row["x"])).select("y").explain()

    assert explain(SEED) == explain(Options())


def draw(row):
    return row["x"] + random.random()


RELEASED = {
    "after a filter": lambda rows: rows.filter(lambda row: row["k"] == 3).map(draw),
    "after a join": lambda rows: joined(rows).map(draw),
    "after a semi join": lambda rows: rows.join(joined(rows), on="x", how="semi").map(draw),
    "order": lambda rows: joined(rows).map(lambda row: row["x"]),
    "sum": lambda rows: joined(rows).aggregate("name", t=("x", reducers.sum)).map(itemgetter("t")),
    "property": lambda rows: rows.map(Noisy).select("x").map(lambda row: row["x"]),
    "operator": lambda rows: rows.map(Noisy).rebalance().map(lambda item: item * 2),
}

FIRST_ITEMS = {
    "after a filter": [0.578534427093067, 1.7735550016561987],
    "after a join": [6.495036451942774, 2.4829406799881673],
    "after a semi join": [2.052959499336292, 2.346336355634667],
    "order": [5.857142857142857, 1.7142857142857142],
    "sum": [109.57142857142857, 139.28571428571428],
    "property": [0.4452528201071414, 0.6215739474765046],
    "operator": [1.6255743851405682, 1.7721255869758326],
}
"""The expected results, recorded with release 0.4.0."""


@pytest.mark.long
@pytest.mark.parametrize("name", RELEASED)
def test_seeded_results_match_earlier_release(read, table, name):
    assert RELEASED[name](read(table, options=SEED)).collect()[:2] == FIRST_ITEMS[name]
