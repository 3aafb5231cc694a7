"""An ``aggregate`` after a Python step matches a plain loop, however the job is run."""

from __future__ import annotations

import math
from datetime import date

import pytest
from expected_warnings import warns_of_skipped
from releases import Versions

from map_reduce import Options, ServerInterface, reducers
from map_reduce.errors import MapError
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

ROWS = 12_000
MIDDLE = 7001

AGGREGATES = {
    "rows": reducers.count,
    "total": ("value", reducers.sum),
    "mean": ("value", reducers.mean),
    "high": ("value", reducers.max),
}


def make_rows(unusual=None):
    """Return rows with 300 keys, and apply the changes in ``unusual`` to one in the middle."""
    values = [0.1, 7, None, -2.5, 1e9, 3, 0.3]
    rows = [{"key": f"k{number % 300}", "value": values[number % 7]} for number in range(ROWS)]
    rows[MIDDLE] |= unusual or {}
    return rows


def aggregate_in_a_loop(rows):
    groups = {}
    for row in rows:
        groups.setdefault(row["key"], []).append(row["value"])
    results = []
    for key, values in groups.items():
        present = [value for value in values if value is not None]
        total = math.fsum(present)
        high = math.nan if math.isnan(total) else max(present)
        mean = total / len(present)
        results.append(
            {"key": key, "rows": len(values), "total": total, "mean": mean, "high": high}
        )
    return sorted(map(repr, results))


def aggregate(pipeline):
    return sorted(map(repr, pipeline.aggregate("key", **AGGREGATES).collect()))


@pytest.mark.parametrize(
    "unusual",
    [
        {},
        *[{"value": value} for value in (math.nan, math.inf, 2**70, True)],
        *[{"key": key, "value": 0.5} for key in (None, 2**70, date(2026, 1, 1), "x" * 999)],
    ],
    ids=lambda unusual: repr(unusual)[:40],
)
def test_unusual_row_in_the_middle_of_a_task_is_aggregated(read, unusual):
    rows = make_rows(unusual)
    assert aggregate(read(rows).map(dict)) == aggregate_in_a_loop(rows)


@pytest.mark.parametrize("error", [ValueError, StopIteration])
def test_bad_record_is_reported_or_skipped_without_losing_other_rows(read, error):
    def check(row):
        if "is_bad" in row:
            raise error("bad row")
        return row

    rows = make_rows({"is_bad": True})
    with pytest.raises(MapError, match="bad row"):
        aggregate(read(rows).map(check))
    with warns_of_skipped("1 bad record"):
        results = aggregate(read(rows, options=Options(on_bad_record="skip")).map(check))
    assert results == aggregate_in_a_loop(rows[:MIDDLE] + rows[MIDDLE + 1 :])


def test_tasks_shared_among_32_slots_aggregate_each_row_once():
    rows = make_rows({"value": 2**70})
    with ServerInterface(slots=32, quiet=True) as server:
        for options in (Options(), Options(divide_by_time=True)):
            assert aggregate(server.read(rows, options=options).map(dict)) == aggregate_in_a_loop(
                rows
            )


@pytest.mark.posix
def test_ring_merges_partial_results_with_rows():
    parts = [make_rows(), make_rows({"value": 2**70}), make_rows()[:500]]
    with ChaosCluster(2) as ring, ring.server() as server:
        first, second, third = (server.read(part).map(dict) for part in parts)
        results = aggregate(first.concat(second).concat(third))
    assert results == aggregate_in_a_loop(row for part in parts for row in part)


PROGRAM = """
import math, os, sys
from map_reduce import Files, Options, ServerInterface, reducers

LOG = os.path.abspath("calls.log")
KEYS = [1, 1.0, True, None, 0.0, -0.0, *range(2, 40)]
VALUES = [0.1, 7, None, True, -0.0, 2**63 - 1, 1e-30]

def parse(line):
    with open(LOG, "a") as log:
        log.write(".")
    number = int(line)
    # The first file has mixed types, the second is plain, and the third has two unusual values.
    if number < 1000:
        return {"key": KEYS[number % 44], "value": VALUES[number % 7]}
    value = {2500: math.nan, 2700: 2**70}.get(number, number / 4)
    return {"key": 2 + number % 38, "value": value}

paths = [f"{number}.txt" for number in range(int(sys.argv[1]))]
for number, path in enumerate(paths):
    if not os.path.exists(path):
        with open(path, "w") as file:
            print(*range(1000 * number, 1000 * number + 1000), sep="\\n", file=file)
open(LOG, "w").close()
chosen = {name: ("value", getattr(reducers, name)) for name in ("sum", "mean", "min", "count")}
with ServerInterface("embedded", quiet=True, slots=1) as server:
    options = Options(cache="cache" in sys.argv)
    rows = server.read(Files(*paths), options=options).map(parse)
    print(sorted(map(repr, rows.aggregate("key", **chosen).collect())))
print(os.path.getsize(LOG))
"""


def test_results_are_the_same_without_the_c_extension(tmp_path, monkeypatch):
    versions = Versions(tmp_path)
    expected = versions.script(None, PROGRAM, "3")
    monkeypatch.setenv("MAP_REDUCE_COMPILED", "0")
    assert versions.script(None, PROGRAM, "3") == expected


def test_cached_map_outputs_are_merged_with_new_ones(tmp_path):
    versions = Versions(tmp_path)
    expected, _ = versions.script(None, PROGRAM, "3").splitlines()
    versions.script(None, PROGRAM, "2", "cache")
    results, calls = versions.script(None, PROGRAM, "3", "cache").splitlines()
    assert (results, calls) == (expected, "1000")
