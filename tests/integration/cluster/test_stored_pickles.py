"""Pickles, histories and data folders that earlier versions have written with their own code."""

from __future__ import annotations

import gzip
import os
import shutil
from pathlib import Path

import openpyxl
import pytest
from releases import Versions

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

HELPER = """
class Price:
    def __init__(self, cents):
        self.cents = cents

RATES = {"tax": 1}

def taxed(cents):
    return cents + RATES["tax"]
"""

WRITE_PICKLES = """
import enum, pickle, sys
import helper
from map_reduce import Job, counter, reducers
from map_reduce.client.shipping import pickle_functions, pickle_items

class Colour(enum.Enum):
    RED = 1

class Tagged(str):
    def __new__(cls, text, tag=None):
        return super().__new__(cls, text)

helper.RATES["tax"] = 2
seen = counter("seen")

def map(key, value):
    seen.add()
    yield Colour.RED.name + Tagged("!"), helper.taxed(value)

functions = [pickle_functions(Job(map, reduce)) for reduce in (reducers.sum, reducers.top(1))]
items = pickle_items([helper.Price(5), Colour.RED])
sys.stdout.write(pickle.dumps((functions, items)).hex())
"""

READ_PICKLES = """
import pickle, sys
from map_reduce.pickling import PROCESS

PROCESS.is_worker = True
functions, items = pickle.loads(bytes.fromhex(sys.argv[1]))
price, colour = pickle.loads(items)
print(price.cents, colour.name)
for data in functions:
    map, reduce, *_ = pickle.loads(data)
    print(list(map(0, 1)), reduce("key", [1, 2]))
"""

RUN_JOBS = """
import os, sys, time
from map_reduce import reducers
from map_reduce.client.server_interface import ServerInterface

class Refusal(Exception):
    pass

class Word(str):
    pass

def refuse(number, line):
    try:
        return [(line, int(line))]
    except ValueError as error:
        raise Refusal(f"no number: {line}") from error

def words(number, line):
    return [(word, Word(word)) for word in line.split()]

with ServerInterface(*sys.argv[1:], quiet=True) as server:
    failed = server.startup(["1", "two"], refuse, reducers.sum)
    print(failed.id)
    if sys.argv[1] == "embedded":
        try:
            failed.result()
        except Refusal:
            pass
    else:  # asking for the result would release the job
        while not any(job.id == failed.id and job.phase == "failed" for job in server.jobs()):
            time.sleep(0.05)
    finished = server.startup(["b a", "b"], words, reducers.top(1))
    finished.wait()
    print(finished.id)
    if sys.argv[1] != "embedded":
        sys.stdout.flush()
        os._exit(0)  # without releasing the jobs
"""

READ_JOBS = """
import sys
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import MapError

server = ServerInterface(sys.argv[1], quiet=True)
try:
    server.attach(sys.argv[2]).result()
except MapError as error:
    print(type(error.__cause__).__name__, error.__cause__)
results = server.attach(sys.argv[3]).result()
print(sorted((key, type(top[0]).__name__) for key, top in results.items()))
"""

MRJOB_PROGRAM = """
from map_reduce.mrjob import MRJob

class Program(MRJob):
    FILES = ["helper.py"]

    def mapper(self, _, line):
        yield line, 1

    def reducer(self, line, ones):
        yield line, sum(ones)

if __name__ == "__main__":
    from map_reduce.client import submission

    def print_pickle(job, pickle_functions=submission.pickle_functions, **_):
        print(pickle_functions(job).hex())
        raise SystemExit

    submission.pickle_functions = print_pickle
    Program(["--no-conf", "-q", "-r", "inline", "--setup", "true", "helper.py"]).execute()
"""

READ_MRJOB = """
import pathlib, pickle, sys
from map_reduce.pickling import PROCESS

PROCESS.is_worker = True
map, reduce, *_ = pickle.loads(bytes.fromhex(sys.argv[1]))
reduce.prepare(pathlib.Path.cwd())
print(reduce.begin()[0](b'"a"', [b"1", b"2"]), pathlib.Path("helper.py").exists())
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


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0"])
def test_old_pickled_functions_and_items_still_work(versions: Versions, release: str) -> None:
    (versions.home / "helper.py").write_text(HELPER)
    pickles = versions.script(release, WRITE_PICKLES)
    (versions.home / "helper.py").unlink()
    assert versions.script(None, READ_PICKLES, pickles).splitlines() == [
        "5 RED",
        "[('RED!', 3)] 3",
        "[('RED!', 3)] [2]",
    ]


def test_old_pickled_mrjob_functions_still_work(versions: Versions) -> None:
    (versions.home / "helper.py").write_text(HELPER)
    functions = versions.script("0.2.0", MRJOB_PROGRAM)
    assert versions.script(None, READ_MRJOB, functions) == r"""[b'"a"\t3'] True"""


def test_failed_job_in_old_history_is_shown_and_replayed(versions: Versions) -> None:
    failed, _ = versions.script("0.2.0", RUN_JOBS, "embedded").split()
    assert "no number: two" in versions.run(None, "-m", "map_reduce", "show", failed)
    replayed = versions.run(None, "-m", "map_reduce", "replay", failed, status=1)
    assert "in refuse" in replayed
    assert "Refusal: no number: two" in replayed


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0"])
def test_exception_and_results_load_from_old_data_folder(versions: Versions, release: str) -> None:
    with versions.node(release) as address:
        jobs = versions.script(release, RUN_JOBS, address).split()
    with versions.node(None) as address:
        assert versions.script(None, READ_JOBS, address, *jobs).splitlines() == [
            "Refusal no number: two",
            "[('a', 'Word'), ('b', 'Word')]",
        ]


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
