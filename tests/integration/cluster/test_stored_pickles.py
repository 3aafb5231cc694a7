"""Pickles in data folders, histories and caches that each release has written with its own code."""

from __future__ import annotations

import gzip
import os
import shutil
from pathlib import Path

import openpyxl
import pytest
from releases import Versions, releases_since

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

HELPER = """
class Price:
    def __init__(self, cents):
        self.cents = cents

RATES = {"tax": 1}

def taxed(cents):
    return cents + RATES["tax"]
"""

VALUES = """
import collections, dataclasses, enum, functools, os, sys, time, typing
import helper
from map_reduce import Files, JobHandle, Options, Skip, counter, reducers
from map_reduce.client.server_interface import ServerInterface

LOG = os.path.abspath("calls.log")

class Refusal(Exception):
    code = 7

class Colour(enum.Enum):
    RED = 1

class Word(str):
    pass

Point = collections.namedtuple("Point", "x y")
Unit = typing.TypeVar("Unit")

@dataclasses.dataclass
class Order(typing.Generic[Unit]):
    count: int

    def get_library_objects(self):
        return JobHandle, Files, reducers.sum

def make_values(item):
    with open(LOG, "a") as log:
        print(item, file=log)
    return {
        "classes": [Colour.RED, Word("a"), Point(1, 2), Order(3), helper.Price(5)],
        "functions": [lambda number: number + item, helper.taxed, functools.partial(max, 4)],
        "error": KeyError("tax"),
        "library": [Options(on_bad_record=Skip(1)), reducers.top(1), counter("seen")],
    }
"""

DESCRIBE = """
def describe(values):
    colour, word, point, order, price = values["classes"]
    print(colour.name, type(word).__name__, point, order, price.cents)
    handle, files, total = order.get_library_objects()
    print(handle.__name__, files.__name__, total("key", [1, 2]))
    print([function(2) for function in values["functions"]], repr(values["error"]))
    options, top, seen = values["library"]
    print(options.on_bad_record.up_to, top("key", [1, 2]), seen.name)
"""

DESCRIPTION = [
    "RED Word Point(x=1, y=2) Order(count=3) 5",
    "JobHandle Files 3",
    "[3, 3, 4] KeyError('tax')",
    "1 [2] seen",
]

RUN_JOBS = f"""{VALUES}
def refuse(number, line):
    raise Refusal(f"no number: {{line}}")

def wait_for(job, phase):  # asking for the result would release the job
    while not any(other.id == job.id and other.phase == phase for other in server.jobs()):
        time.sleep(0.05)
    print(job.id, flush=True)

server = ServerInterface(sys.argv[1], quiet=True)
wait_for(failed := server.startup(["two"], refuse, reducers.sum), "failed")
finished = server.startup([1], lambda _, item: [(0, make_values(item))], reducers.top(1))
wait_for(finished, "done")
os._exit(0)  # without releasing the jobs
"""

READ_JOBS = f"""{DESCRIBE}
import sys
from map_reduce import ServerInterface
from map_reduce.errors import MapError

server = ServerInterface(sys.argv[1], quiet=True)
try:
    server.attach(sys.argv[2]).result()
except MapError as error:
    print(type(error.__cause__).__name__, error.__cause__, error.__cause__.code)
describe(server.attach(sys.argv[3]).result()[0][0])
"""

PAID_CALLS = f"""{VALUES}{DESCRIBE}
from map_reduce import Cache

with ServerInterface("embedded", quiet=True, slots=1) as server:
    items = server.read([1], options=Options(cache=Cache(version="1")))
    describe(*items.map(make_values, retry=1).collect())
"""

CACHED_RUNS = """
import os, warnings
from map_reduce import Cache, Csv, Excel, Options, ServerInterface, reducers

LOG = os.path.abspath("log")

def logged(what, row):
    with open(LOG, "a") as log:
        print(what, ascii([*row.values()][0]), file=log)
    return [*row.values()][0], 1

options = Options(cache=Cache(version="1"))
with ServerInterface("embedded", quiet=True) as server:
    for data in Csv("plain.csv", "packed.gz"), Csv("sales.zip"), Csv("backup"), Excel("a.xlsx"):
        with warnings.catch_warnings(record=True) as seen:
            warnings.simplefilter("always")
            job = server.startup(
                data, lambda _, row: [logged("map", row)], reducers.sum, options=options
            )
            cities = sorted(job.result())
        calls = server.read(data, options=options).map(lambda row: logged("call", row), retry=2)
        assert sorted(dict(calls.reduce_by_key(reducers.sum).collect())) == cities
        print(cities, any("README" in str(each.message) for each in seen))
"""


@pytest.fixture
def versions(tmp_path: Path) -> Versions:
    return Versions(tmp_path)


@pytest.mark.parametrize("release", releases_since("0.1.0"))
def test_exception_and_results_load_from_old_data_folder(versions: Versions, release: str) -> None:
    (versions.home / "helper.py").write_text(HELPER)
    with versions.node(release, "--slots", "1") as address:
        jobs = versions.script(release, RUN_JOBS, address).split()
    with versions.node(None, "--slots", "1") as address:
        lines = versions.script(None, READ_JOBS, address, *jobs).splitlines()
    assert lines == ["Refusal no number: two 7", *DESCRIPTION]


@pytest.mark.parametrize("release", releases_since("0.3.0"))
def test_paid_results_load_from_old_cache(versions: Versions, release: str) -> None:
    (versions.home / "helper.py").write_text(HELPER)
    for version in release, None:
        assert versions.script(version, PAID_CALLS).splitlines() == DESCRIPTION
        assert (versions.home / "calls.log").read_text() == "1\n"


def test_upgrade_repeats_paid_calls_only_for_rows_that_are_now_read_differently(
    versions: Versions,
) -> None:
    home, log = versions.home, versions.home / "log"
    (home / "plain.csv").write_text("city\nBern\n")
    (home / "packed.gz").write_bytes(gzip.compress(b"city\nGraz\n"))
    (home / "sales").mkdir()
    (home / "sales/README").write_text("Sales\nFree\n")
    (home / "sales/a.csv").write_text("city\nRome\n")
    shutil.make_archive(str(home / "sales"), "zip", home / "sales")
    os.rename(shutil.make_archive(str(home / "backup"), "gztar", home / "sales"), home / "backup")
    book = openpyxl.Workbook()
    for cell in ("city", "Oslo", "A_x000D_B"):
        book.active.append([cell])
    book.save(home / "a.xlsx")
    assert "['Free', 'Rome'] False" in versions.script("0.3.0", CACHED_RUNS)

    versions.clear_outdated()
    cities = "A\rB", "Bern", "Graz", "Oslo", "Rome", "Rome"
    first = ["call 'A\\rB'", *(f"map {city!r}" for city in cities)]
    for work in (first, []):
        log.write_text("")
        assert versions.script(None, CACHED_RUNS).splitlines() == [
            "['Bern', 'Graz'] False",
            "['Rome'] True",
            "['Rome'] True",
            "['A\\rB', 'Oslo'] False",
        ]
        assert sorted(log.read_text().splitlines()) == work
