"""With a snapshot, an item's digest ignores what calls have changed, but not what was edited."""

import importlib.util
import sys

import pytest

from map_reduce.execution import inline
from map_reduce.execution.calls.item_state import ITEM_STATE
from map_reduce.fingerprints import fingerprint_items
from map_reduce.fingerprints.snapshot import SnapshotDigester, StateSnapshot

SOURCE = """
import collections, dataclasses, itertools, sqlite3, threading

@dataclasses.dataclass
class Service:
    client: object = None

class Plain:
    __slots__ = ("client",)

def make_counter():
    count = 0
    def add():
        nonlocal count
        count += 1
    return add

MODEL, client, count, memo, seen = "small", None, 0, {}, set()
table = {number: [] for number in range(20)}
tally, ids, local = collections.Counter(), itertools.count(), threading.local()
service, plain, add = Service(), Plain(), make_counter()

def connect():
    return sqlite3.connect(":memory:")

def ask(default={}):
    global client, count, created
    CHANGE
    return MODEL

@dataclasses.dataclass
class Review:
    text: object
    def label(self):
        return ask()

@dataclasses.dataclass
class Photo:
    def label(self):
        return ask()
"""

CHANGES = [
    "client = client or connect()",
    "Review.client = connect()",
    "service.client = connect()",
    "plain.client = connect()",
    "local.client = connect()",
    "ask.client = connect()",
    "created = connect(); created",
    "count += 1",
    "add()",
    "memo['a'] = 1",
    "default['a'] = 1",
    "seen.add(1)",
    "table[3].append(1)",
    "tally['a'] += 1",
    "next(ids)",
]


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Import ``SOURCE`` as a user's module in which ``ask`` makes the given change."""

    def load(change):
        path = tmp_path / "reviews.py"
        path.write_text(SOURCE.replace("CHANGE", change))
        spec = importlib.util.spec_from_file_location("reviews", path)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "reviews", module)
        spec.loader.exec_module(module)
        return module

    return load


@pytest.mark.parametrize("change", CHANGES)
def test_class_that_appears_after_a_call_has_its_original_digest(load, change):
    module, digester = load(change), SnapshotDigester(StateSnapshot())
    original = fingerprint_items([module.Photo()]).digest
    digester.digest([module.Review("a")])
    module.ask()
    assert fingerprint_items([module.Photo()]).digest != original
    assert digester.digest([module.Photo()]) == original


def test_item_that_a_global_refers_to_is_digested_with_its_current_contents(load):
    module, digester = load("memo"), SnapshotDigester(StateSnapshot())
    before = digester.digest([module.Review(module.memo)])
    module.memo["a"] = 1
    assert digester.digest([module.Review(module.memo)]) != before


def test_inline_digest_ignores_changes_of_attempts_but_follows_those_of_the_script(load):
    module = load("client = connect(); count += 1")

    def run_attempt():
        with inline.in_script("job"):
            ITEM_STATE.get().begin_attempt([])
            digest = ITEM_STATE.get().get_digester(1).digest([module.Review("a")])
            module.ask()
        return digest

    try:
        first, second = run_attempt(), run_attempt()
        module.MODEL = "large"
        third = run_attempt()
    finally:
        inline.end_job("job")
    assert first == second != third
