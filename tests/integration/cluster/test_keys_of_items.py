"""A rerun hits the cache even if the items' methods modify globals in the workers."""

import pytest
from releases import Versions

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

CLASSES = """
import dataclasses, sqlite3

MODEL, client, memo = "small", None, {}

def connect():
    global client
    client = client or CLIENT

def ask(text):
    connect()
    MEMO
    with open("calls.log", "a") as log:
        print(text, file=log)
    return MODEL

@dataclasses.dataclass
class Review:
    text: str

    def label(self):
        return ask(self.text)

@dataclasses.dataclass
class Photo:
    text: str

    def label(self):
        return ask(self.text)
"""

UNPICKLABLE = CLASSES.replace("CLIENT", 'sqlite3.connect(":memory:", check_same_thread=False)')
UNPICKLABLE = UNPICKLABLE.replace("MEMO", "memo[text] = 1")
PICKLABLE = CLASSES.replace("CLIENT", '{"is_open": True}').replace("MEMO", "")

RUN = """
import contextlib, sys
from map_reduce import Options, ServerInterface
from map_reduce.session.local_cluster import LocalCluster

open("calls.log", "w").close()
with contextlib.ExitStack() as stack:
    if sys.argv[1] == "ring":
        cluster = stack.enter_context(LocalCluster(2))
        server = ServerInterface(str(cluster.nodes[0].address), quiet=True)
    elif sys.argv[1] == "inline":
        server = ServerInterface("inline", quiet=True)
    else:
        server = ServerInterface("embedded", slots=int(sys.argv[1]), quiet=True)
    stack.enter_context(server)
    reviews = [Review(str(number)) for number in range(40)]
    photos = [Photo(str(number)) for number in range(20)]
    def read(items):
        return server.read(items, options=Options(cache=True))
    label = lambda item: item.label()
    labels = (PIPELINE).collect()
print(len(open("calls.log").readlines()), *set(labels))
"""

TWO_FEEDS = "read(reviews).concat(read(photos)).map(label, retry=2)"
LATE_CLASS = "read(reviews + photos).map(label, retry=2)"
CONCURRENT = "read(reviews + photos).map(label, concurrency=4)"


def run(versions, classes, pipeline, mode="1", *, in_module=False, release=None):
    """Return the number of calls and the label that all items got."""
    if in_module:
        (versions.home / "items.py").write_text(classes)
        classes = "from items import Photo, Review\n"
    script = classes + RUN.replace("PIPELINE", pipeline)
    calls, label = versions.script(release, script, mode).split()[-2:]
    return int(calls), label


@pytest.mark.parametrize(
    ("pipeline", "mode", "in_module"),
    [
        (LATE_CLASS, "2", False),
        pytest.param(LATE_CLASS, "inline", False, marks=pytest.mark.slow),
        pytest.param(CONCURRENT, "2", False, marks=pytest.mark.slow),
        pytest.param(TWO_FEEDS, "2", True, marks=pytest.mark.slow),
        pytest.param(LATE_CLASS, "32", True, marks=pytest.mark.slow),
        pytest.param(LATE_CLASS, "ring", False, marks=pytest.mark.slow),
    ],
    ids=["late", "inline", "concurrent", "feeds", "32-slots", "ring"],
)
def test_rerun_makes_no_call_until_a_constant_is_edited(
    tmp_path, monkeypatch, pipeline, mode, in_module
):
    if mode == "ring":
        (tmp_path / "shared").mkdir(mode=0o700)
        monkeypatch.setenv("MR_SHARED_CACHE_FOLDER", str(tmp_path / "shared"))
    versions = Versions(tmp_path)
    # Inline mode pickles the script's classes with their globals, so it needs a picklable client.
    classes = PICKLABLE if mode == "inline" else UNPICKLABLE
    calls, _ = run(versions, classes, pipeline, mode, in_module=in_module)
    assert run(versions, classes, pipeline, mode, in_module=in_module) == (0, "small")
    edited = classes.replace("small", "larger")
    assert run(versions, edited, pipeline, mode, in_module=in_module) == (calls, "larger")


def test_results_cached_by_0_7_0_are_reused_even_if_calls_mutate_globals(tmp_path):
    versions = Versions(tmp_path)
    assert run(versions, PICKLABLE, LATE_CLASS, release="0.7.0") == (60, "small")
    # The new item's call opens the client, so the worker has the state that the stored keys cover.
    edited = LATE_CLASS.replace("reviews +", "[Review('new')] + reviews[1:] +")
    calls, label = run(versions, PICKLABLE, edited)
    assert label == "small"
    # Items that are looked up before that call can miss. Their number depends on timing.
    assert calls < 40


SHOP = """
import dataclasses, pathlib

RATES = {}

@dataclasses.dataclass
class Order:
    count: int

    def total(self):
        return self.count * RATES["eur"]

def parse_with_file(row):
    if not RATES:
        RATES["eur"] = int(pathlib.Path("rate").read_text())
    return Order(row["count"])

def parse_with_row(row):
    RATES["eur"] = row["rate"]
    return Order(row["count"])
"""

ORDERS = """
import pathlib, sys
from map_reduce import Options, ServerInterface

rate = int(sys.argv[1])
pathlib.Path("rate").write_text(str(rate))
rows = [{"count": count, "rate": rate} for count in range(3)]
with ServerInterface("embedded", slots=1, quiet=True) as server:
    orders = server.read(rows, options=Options(cache=True)).map(parse)
    print(orders.map(lambda order: order.total(), concurrency=1).collect())
"""


@pytest.mark.parametrize(
    "header",
    ["from shop import parse_with_file as parse", SHOP + "parse = parse_with_row"],
    ids=["file", "row"],
)
def test_result_is_not_stale_if_earlier_step_fills_a_global(tmp_path, header):
    versions = Versions(tmp_path)
    (versions.home / "shop.py").write_text(SHOP)
    assert versions.script(None, header + ORDERS, "10") == "[0, 10, 20]"
    assert versions.script(None, header + ORDERS, "20") == "[0, 20, 40]"


DESTRUCTIVE_GETSTATE = """
import sqlite3, threading
from map_reduce import Options, ServerInterface

class Lookup:
    def __init__(self):
        self.__setstate__({})

    def __getstate__(self):
        self.database = None
        self.__dict__.pop("lock", None)
        return self.__dict__

    def __setstate__(self, state):
        self.database = sqlite3.connect(":memory:", check_same_thread=False)
        self.lock = threading.Lock()

LOOKUP = Lookup()

def ask(text):
    with LOOKUP.lock:
        return LOOKUP.database.execute("select upper(?)", [text]).fetchone()[0]

with ServerInterface("embedded", slots=1, quiet=True) as server:
    print(server.read(["a", "b"], options=Options(cache=True)).map(ask, concurrency=1).collect())
"""


def test_worker_does_not_call_getstate_on_global_variables(tmp_path):
    assert Versions(tmp_path).script(None, DESTRUCTIVE_GETSTATE) == "['A', 'B']"


TWO_JOBS = """
from map_reduce import Options, ServerInterface

RATES["all"] = [0]
with ServerInterface(MODE, quiet=True) as server:
    orders = server.read([Order(1)], options=Options(cache=True))
    for rate in (10, 20):
        RATES["all"][0] = rate
        print(*orders.map(lambda order: order.total(), concurrency=1).collect())
"""


@pytest.mark.parametrize("mode", ["inline", pytest.param("embedded", marks=pytest.mark.slow)])
def test_next_job_sees_nested_change_to_global(tmp_path, mode):
    script = SHOP.replace('* RATES["eur"]', '* RATES["all"][0]') + TWO_JOBS.replace(
        "MODE", repr(mode)
    )
    assert Versions(tmp_path).script(None, script).split() == ["10", "20"]
