"""After an upgrade, no wrong result of an earlier release comes from the cache."""

from __future__ import annotations

import json

import pytest
from releases import Versions

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

PROGRAMS = """
import json, operator, os, sys, warnings
from collections import Counter
from decimal import Decimal
from map_reduce import Csv, Options, Parquet, ServerInterface, maps, reducers

CACHE = Options(cache=True)
LOG = os.path.abspath("calls.log")
SHARED = Counter(a=1)

def called(item):
    with open(LOG, "a") as log:
        print("call", file=log)
    return item

def level(number):
    return "Rome", float(number if number % 2 else "nan")

def count_matches(on, how, **limits):
    side = server.read([{"id": number} for number in range(4)], options=CACHE)
    pairs = side.map(called).join(side, on=on, how=how).rebalance().map(called, **limits)
    return pairs.filter(all).count_by(len).collect()

def aggregate(rows, *names):
    chosen = {name: ("amount", getattr(reducers, name)) for name in names}
    return rows.aggregate("city", **chosen).map(called).collect()

def list_cases():
    sales = server.read(Csv("sales.csv", types={"amount": int}), options=CACHE)
    yield "mean after sum", aggregate(sales, "sum", "mean")
    yield "mean before sum", aggregate(sales, "mean", "sum")
    yield "mean after a function", aggregate(sales.map(called), "sum", "mean")

    orders = server.read(Parquet("orders"), options=CACHE)
    yield "partition count", orders.count_by("year").map(called).collect()
    yield "other count", orders.count_by("id").map(called).sort().collect()
    years = Parquet("orders", columns=["year"])
    yield "partition rows", server.read(years, options=CACHE).map(called).collect()
    job = server.startup(Parquet("orders"), maps.fields("year"), reducers.sum, options=CACHE)
    yield "partition job", [*job.result().items()]

    counts = server.read(range(4), options=CACHE).map(called).map(lambda number: SHARED)
    yield "fold in place", counts.reduce(operator.iadd, initial=Counter())
    yield "pure fold", counts.reduce(lambda first, second: first + second)

    yield "shuffled NaN", count_matches(lambda row: level(row["id"]), "outer")
    yield "broadcast NaN", count_matches(lambda row: level(row["id"]), "left")
    yield "shuffled columns", count_matches("id", "outer")
    yield "paid calls", count_matches(lambda row: (row["id"],), "outer", retry=1)

warnings.simplefilter("ignore")
with ServerInterface("embedded", quiet=True, slots=1) as server:
    if not os.path.exists("orders"):
        rows = [{"id": number, "year": 2026, "amount": Decimal("1.5")} for number in range(2)]
        server.read(rows).save("orders", "parquet", partition_by="year")
    results = {}
    open(LOG, "w").close()
    for name, result in list_cases():
        with open(LOG, "r+") as log:
            results[name] = result, len(log.readlines())
            log.truncate(0)
print(json.dumps(results))
"""

EXPECTED = {
    "mean after sum": [{"city": "Rome", "sum": 15, "mean": 7.5}],
    "mean before sum": [{"city": "Rome", "sum": 15, "mean": 7.5}],
    "mean after a function": [{"city": "Rome", "sum": 15, "mean": 7.5}],
    "partition count": [[2026, 2]],
    "other count": [[0, 1], [1, 1]],
    "partition rows": [{"year": 2026}] * 2,
    "partition job": [[2026, 2]],
    "fold in place": {"a": 4},
    "pure fold": {"a": 4},
    "shuffled NaN": [[2, 2]],
    "broadcast NaN": [[2, 2]],
    "shuffled columns": [[2, 4]],
    "paid calls": [[2, 4]],
}
"""Each program's correct result."""


def test_upgrade_corrects_cached_results_and_caches_the_new_ones(tmp_path):
    versions = Versions(tmp_path)
    (versions.home / "sales.csv").write_text("city,amount\nRome,10\nRome,5\n")
    before = json.loads(versions.script("0.10.0", PROGRAMS))
    versions.clear_outdated()
    after, again = (json.loads(versions.script(None, PROGRAMS)) for _ in range(2))
    wrong = {name for name in EXPECTED if before[name][0] != EXPECTED[name]}
    assert wrong >= {"partition rows", "fold in place", "shuffled NaN"}
    assert {name: result for name, (result, _) in after.items()} == EXPECTED
    assert again == {name: [result, 0] for name, result in EXPECTED.items()}
