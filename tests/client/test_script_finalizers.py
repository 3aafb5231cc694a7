"""Python finalizes a script's objects at its exit as it does without this library."""

import gzip
import subprocess
import sys

import pytest
from waiting import WAIT_S

from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

pytestmark = pytest.mark.long

SCRIPT = """
import contextlib, dataclasses, enum, gzip, json, sys, typing
from map_reduce import Options, ServerInterface, per_worker

class Journal:
    def __init__(self, name):
        self.file = open(name, "w")
    def __del__(self):
        self.file.write(json.dumps(ENTRIES))
        self.file.close()

ENTRIES = ["saved"]
journal = Journal("journal.json")
archive = gzip.open("archive.gz", "wb")
archive.write(b"saved")

@dataclasses.dataclass(frozen=True, order=True)
class Point:
    x: int
    def moved(self):
        return Point(self.x + 1)

class Size(enum.Enum):
    SMALL = 1
    def describe(self):
        return self.name

class Pair(typing.NamedTuple):
    left: int
    def swap(self):
        return self

class Rejected(Exception):
    def __str__(self):
        return "rejected"

@per_worker
def offset():
    yield Point(1)

def move(point):
    return Point(point.moved().x + offset().x)

def describe(point):
    return {"x": point.x, "size": Size.SMALL, "pair": Pair(1)}

def reject(point):
    raise Rejected

def emit(key, point):
    yield point, 1

def add(point, ones):
    return sum(ones)

MISSING = object()
POINTS = [Point(x) for x in range(5)]
server = ServerInterface(sys.argv[1], quiet=True)
"""

USES = {
    "pipeline": """
points = server.read(POINTS).map(move)
points.distinct().sort().map(describe).collect()
points.map(dataclasses.asdict).save("points.csv")
points.write(len, commit=sum)
next(iter(points))
""",
    "startup": "server.await_results(server.startup(POINTS, emit, add))",
    "map": "list(server.map(describe, server.map(move, POINTS)))",
    "call limits": """
list(server.map(move, POINTS, concurrency=2))
server.read(POINTS).map(move, concurrency=2).collect()
""",
    "cache": """
options = Options(cache=True)
list(server.map(move, POINTS, options=options))
list(server.map(move, POINTS, concurrency=2, options=options))
server.read(POINTS, options=options).map(describe).collect()
""",
    "pool": """
pool = server.pool(1, move, (Point(1),))
pool.map(describe, POINTS)
list(pool.imap(move, POINTS))
""",
    "executor": """
executor = server.executor()
executor.submit(move, Point(1)).result()
executor.submit(reject, Point(1)).exception()
""",
    "joblib": """
import joblib
with joblib.parallel_config(backend=server.joblib_backend()):
    joblib.Parallel()(joblib.delayed(move)(point) for point in POINTS)
""",
    "mrjob": """
from map_reduce.mrjob import MRJob

class Lengths(MRJob):
    def mapper(self, _, line):
        yield len(line), 1
    def reducer(self, length, ones):
        yield length, sum(ones)

with Lengths([__file__]).make_runner() as runner:
    runner.run()
    list(runner.cat_output())
""",
    "failure": """
with contextlib.suppress(Exception):
    server.read(POINTS).map(reject).collect()
with contextlib.suppress(Exception):
    list(server.map(reject, POINTS))
""",
    "set-up in the script": """
seen = per_worker(list)
seen().append(offset())
list(server.map(lambda point: MISSING, POINTS))
""",
    "kept error": """
try:
    list(server.map(reject, POINTS, options=Options(on_bad_record="skip")))
    server.read(POINTS).map(reject).collect()
except Exception as error:
    kept = error
""",
    "unfinished loop": "results = server.map(move, POINTS * 1000)\nnext(results)",
}


@pytest.fixture(scope="module")
def ring():
    with ChaosCluster(1, settings=SETTINGS) as cluster:
        yield cluster


def check_finalizers(folder, address, code):
    (folder / "script.py").write_text(SCRIPT + code)
    command = [sys.executable, "script.py", address]
    ended = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert ended.returncode == 0, ended.stderr
    assert "Exception ignored" not in ended.stderr
    assert (folder / "journal.json").read_text() == '["saved"]'
    assert gzip.decompress((folder / "archive.gz").read_bytes()) == b"saved"


@pytest.mark.parametrize("address", ["embedded", "inline"])
@pytest.mark.parametrize("use", USES)
def test_globals_are_finalized_after_each_entry_point(tmp_path, address, use):
    if use == "joblib":
        pytest.importorskip("joblib")
    check_finalizers(tmp_path, address, USES[use])


def test_globals_are_finalized_after_close(tmp_path):
    check_finalizers(tmp_path, "embedded", USES["pipeline"] + USES["pool"] + "server.close()")


@pytest.mark.posix
@pytest.mark.parametrize("use", ["pipeline", "call limits", "pool", "failure", "unfinished loop"])
def test_globals_of_a_cluster_client_are_finalized(tmp_path, ring, use):
    check_finalizers(tmp_path, str(ring.running[0].address), USES[use])
