"""Paid results are found although the work before them runs again after an upgrade.

The release's own code fills the cache. If a test here fails, an upgrade repeats paid calls.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from releases import Versions, releases_since

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

BEGINNING = """
import json, os, re, warnings
from map_reduce import Cache, Csv, Options, Parquet, ServerInterface, reducers

LOG, CACHE = os.path.abspath("calls.log"), Options(cache=True)
PAID = Options(cache=True, retry=1)
warnings.simplefilter("ignore")
server = ServerInterface("embedded", quiet=True, slots=1)

def paid(case):
    def ask(item):
        with open(LOG, "a") as log:
            print(case, file=log)
        return repr(item)
    return ask

def report(case, items):
    with open(LOG, "a+") as log:
        log.seek(0)
        print(json.dumps([case, sorted(items), len(log.readlines())]))
        log.truncate(0)

def read(case, options=CACHE):
    \"""Each case has a file of its own, so that it finds no stages of another.\"""
    with open(f"{case}.csv", "w") as file:
        file.write("id,day,text\\n" + "".join(f"{n},day {n % 9},{case}\\n" for n in range(250)))
    return server.read(Csv(f"{case}.csv"), options=options)
"""

STORED_OUTPUTS = """
days = server.read([{"day": f"day {n}", "week": n // 7} for n in range(9)])
STEPS = {
    "sort": lambda rows: rows.sort("day"),
    "reversed sort": lambda rows: rows.sort("day", reverse=True),
    "sort and select": lambda rows: rows.sort("day").select("id"),
    "sort and distinct": lambda rows: rows.sort("day").distinct("id"),
    "sort and limit": lambda rows: rows.sort("day").limit(50),
    "join": lambda rows: rows.join(days, on="day", merge=True),
    "outer join": lambda rows: rows.join(days, on="day", how="outer"),
    "group": lambda rows: rows.group_by("day").map(lambda group: group[0]),
    "aggregate": lambda rows: rows.aggregate("id", rows=reducers.count).select("id"),
    "filter": lambda rows: rows.filter(lambda row: row["id"] != "3").select("id"),
    "loop": lambda rows: rows.filter(lambda row: any(c > "1" for c in row["id"])).distinct("id"),
}
for case, steps in STEPS.items():
    report(case, steps(read(case)).persist().map(paid(case), retry=1).collect())
for case in ("sort", "sort and select", "sort and distinct"):
    handle = STEPS[case](read(case := f"job after {case}")).start()
    ask = paid(case)
    job = server.startup(handle, lambda _, row: [(ask(row), 1)], reducers.sum, options=PAID)
    report(case, job.result())
handle = read("loop after sort").sort("day").start()
report("loop after sort", [*server.map(paid("loop"), handle, options=CACHE, retry=1)])
"""

FRAMES = """
import pyarrow, pyarrow.parquet

def in_frames(rows, format="arrow"):
    return rows.map_batches(lambda frame: frame, format=format)

numbers = pyarrow.table({"id": pyarrow.array(range(9), "int32")})
pyarrow.parquet.write_table(numbers, "numbers.parquet")
with open("inferred.csv", "w") as file:
    file.write("id,price,note\\n1,2.5,\\n2,3.5,\\n")
days = server.read([{"day": f"day {n}", "week": n // 7} for n in range(9)])
for case, rows in {
    "arrow": in_frames(read("arrow")),
    "pandas": in_frames(read("pandas"), "pandas"),
    "parquet": in_frames(server.read(Parquet("numbers.parquet"), options=CACHE)),
    "inferred": in_frames(server.read(Csv("inferred.csv", types="infer"), options=CACHE)),
    "seed": in_frames(read("seed", Options(cache=True, seed=1))),
    "version": in_frames(read("version", Options(cache=Cache(version="1")))),
    "before a sort": in_frames(read("before")).sort("day"),
    "after a sort": in_frames(read("after").sort("day")),
    "before a join": in_frames(read("join")).join(days, on="day", merge=True),
}.items():
    report(case, rows.map(paid(case), retry=1).collect())
"""


@pytest.fixture
def versions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Versions:
    # The releases run without their compiled part, which changes the bytes of stored rows.
    monkeypatch.setenv("MAP_REDUCE_COMPILED", "0")
    return Versions(tmp_path)


def run(
    versions: Versions, release: str | None, script: str
) -> tuple[dict[str, list[str]], set[str]]:
    """Return the items of each case, and the cases that have made calls."""
    if release is None:
        versions.clear_outdated()
    cases = [*map(json.loads, versions.script(release, BEGINNING + script).splitlines())]
    return {case: items for case, items, _ in cases}, {case for case, _, calls in cases if calls}


@pytest.mark.slow
@pytest.mark.parametrize("release", [*releases_since("0.4.0"), None])
def test_calls_after_stored_output_are_not_repeated_after_upgrade(
    versions: Versions, release: str | None
) -> None:
    items, paid = run(versions, release, STORED_OUTPUTS)
    assert paid == set(items)
    assert run(versions, None, STORED_OUTPUTS) == (items, set())


@pytest.mark.slow
@pytest.mark.parametrize("release", releases_since("0.4.0"))
def test_calls_after_dataframe_batches_are_not_repeated_after_upgrade(
    versions: Versions, release: str
) -> None:
    pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    items, paid = run(versions, release, FRAMES)
    assert paid == set(items)
    assert run(versions, None, FRAMES) == (items, set())


ASSIGNED_MODULE = """
import string, sys
with open("settings.py", "w") as file:
    file.write(f"FACTOR = {factor}")
sys.dont_write_bytecode = True
sys.path.insert(0, os.getcwd())
import settings
string.settings = settings
report("unrelated", server.read([1], options=CACHE).map(paid("unrelated"), retry=1).collect())
if uses_module:
    scaled = server.read([1], options=CACHE).map(lambda n: n * string.settings.FACTOR, retry=1)
    report(f"times {scaled.collect()}", [])
"""


def test_module_that_is_assigned_to_an_attribute_counts_only_if_it_is_used(
    versions: Versions,
) -> None:
    def run_with(release, factor, uses_module):
        return run(versions, release, f"{factor=}\n{uses_module=}{ASSIGNED_MODULE}")

    assert run_with("0.10.0", 2, False)[1] == {"unrelated"}
    assert run_with(None, 2, True) == ({"unrelated": ["1"], "times [2]": []}, set())
    assert run_with(None, 30, True) == ({"unrelated": ["1"], "times [30]": []}, set())
