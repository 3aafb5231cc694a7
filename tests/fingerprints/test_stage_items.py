"""Item digests ignore state changes made by the stage's own calls, but detect other changes."""

import datetime
import importlib.util
import sys

import pytest

from map_reduce.fingerprints import fingerprint_items, items
from map_reduce.fingerprints.stage_items import StageDigester

SOURCE = """
import collections, dataclasses, sqlite3, threading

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
tally, ids, local = collections.Counter(), iter(range(9)), threading.local()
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

VARIABLE_CHANGES = [
    "client = client or connect()",
    "Review.client = connect()",
    "count += 1",
    "memo['a'] = 1",
    "seen.add(1)",
    "tally['a'] += 1",
]

DEEP_CHANGES = [
    "service.client = connect()",
    "plain.client = connect()",
    "local.client = connect()",
    "ask.client = connect()",
    "created = connect(); created",
    "add()",
    "default['a'] = 1",
    "table[3].append(1)",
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


def run_attempt(digester, module, item):
    """Digest an item, make a call, and return the digest."""
    with digester.attempt():
        digest = digester.digest([item])
        module.ask()
    return digest


@pytest.mark.long
@pytest.mark.parametrize("change", VARIABLE_CHANGES + DEEP_CHANGES)
def test_earlier_attempt_does_not_change_item_digest(load, change):
    module, digester = load(change), StageDigester()
    item = module.Review("b")
    original = fingerprint_items([item]).digest
    run_attempt(digester, module, module.Review("a"))
    assert fingerprint_items([item]).digest != original
    assert run_attempt(digester, module, item) == original


@pytest.mark.long
@pytest.mark.parametrize("change", VARIABLE_CHANGES)
def test_earlier_call_does_not_change_digest_of_new_item_types(load, change):
    module, digester = load(change), StageDigester()
    late = [module.Photo(), module.Review(datetime.date(2020, 1, 2)), [module.Review({1})]]
    originals = [fingerprint_items([item]).digest for item in late]
    run_attempt(digester, module, module.Review("a"))
    assert [run_attempt(digester, module, item) for item in late] == originals


@pytest.mark.long
def test_digest_is_stable_after_memoization_limit_is_reached(load, monkeypatch):
    monkeypatch.setattr(items, "MEMOIZED_OBJECTS_MAX", 1)
    module, digester = load("service.client = connect()"), StageDigester()
    first = run_attempt(digester, module, module.Review("a"))
    for other in (module.Plain(), datetime.date(2020, 1, 2), datetime.time(3)):
        run_attempt(digester, module, other)
    assert run_attempt(digester, module, module.Review("a")) == first


def test_digest_changes_when_global_inside_item_is_mutated(load):
    module, digester = load("memo['a'] = 1"), StageDigester()
    item = module.Review(module.memo)
    assert run_attempt(digester, module, item) != run_attempt(digester, module, item)


@pytest.mark.long
@pytest.mark.parametrize(
    "change", ["MODEL = 'large'", "memo['a'] = 1", "table[3] = [1]", "Review.rate = 2"]
)
def test_digest_reflects_globals_modified_between_attempts(load, change):
    module, digester = load("memo, table"), StageDigester()
    item = module.Review("a")
    first = run_attempt(digester, module, item)
    exec(change, vars(module))
    assert first != run_attempt(digester, module, item) == fingerprint_items([item]).digest
