"""Jobs see the state of the script's modules, or fail with an error that names a value."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

BEGINNING = """
from map_reduce import Options, ServerInterface
from map_reduce.errors import UserCodeError

server = ServerInterface(quiet=True, slots=2)

def run(items, map, reduce=lambda key, values: values, **options):
    return server.startup(items, map, reduce, **options).result(60)

def in_worker(function):
    return run([0], lambda key, value: [(0, function())])[0][0]

def error_of(function, **options):
    try:
        found = run([0], lambda key, value: [(0, function())], **options)
    except UserCodeError as error:
        return str(error)
    raise AssertionError(f"no error, but {found}")
"""

PROGRAMS = {
    "a module that is assigned to an attribute of another module": {
        "helper.py": "",
        "job.py": """
import csv, helper, pickle, string
helper.codec = pickle
string.codec = csv
assert in_worker(lambda: (helper.codec.__name__, string.codec.__name__)) == ("pickle", "csv")
""",
    },
    "classes that only the results of an earlier job know": {
        "orders.py": """
SCALE = 1
class Order:
    tax = 1
    def total(self): return self.tax * SCALE
""",
        "job.py": """
import orders
class Refund:
    tax = 1
    def total(self): return -self.tax
make = lambda key, value: [(key, orders.Order() if key else Refund())]
first = server.startup(range(30_000), make, lambda key, values: values[0])
first.wait()
orders.Order.tax, orders.SCALE, Refund.tax = 2, 10, 7
totals = run(first, lambda key, one: [(one.total(), 1)], lambda key, ones: sum(ones))
assert totals == {20: 29_999, -7: 1}, totals
""",
    },
    "a mock, and the value of a member": {
        "shop.py": "import enum\nclass Kind(enum.Enum):\n    FOOD = [1]\ndef price(): return 1\n",
        "job.py": """
from unittest import mock
import shop
shop.Kind.FOOD.value.append(2)
with mock.patch("shop.price", return_value=8):
    assert in_worker(lambda: (shop.price(), shop.Kind.FOOD.value)) == (8, [1, 2])
""",
    },
    "markers with lists in them": {
        "marks.py": "class Mark:\n    def __init__(self): self.notes = []\nGONE = Mark()\n",
        "job.py": """
import marks
NEW = marks.Mark()
NEW.notes.append({"tags": {"a", "b"}})
both = lambda key, values: (values[0] is marks.GONE, values[1] is NEW, values[1])
assert run([NEW], lambda key, item: [(0, marks.GONE), (0, item)], both) == {0: (True, True, NEW)}
assert in_worker(lambda: marks.GONE.notes.append(1) or marks.GONE).notes == [1]
assert marks.GONE.notes == []
""",
    },
    "an installed package under other names": {
        "job.py": """
import html, mimetypes, reprlib
known = mimetypes.types_map
known[".abcd"] = "text/abcd"
short = reprlib.aRepr
short.maxlist = 1
def set_up():
    entities = html.entities.html5
    entities["ring;"] = "O"
set_up()
assert in_worker(lambda: mimetypes.guess_type("a.abcd")[0]) == "text/abcd"
assert in_worker(lambda: html.unescape("&ring;")) == "O"
assert in_worker(lambda: reprlib.repr([1, 2])) == "[1, ...]"
""",
    },
    "cached results from before a change": {
        "rates.py": "import functools\nRATE = 1\n@functools.cache\ndef rate(): return RATE\n",
        "job.py": """
import warnings
import rates
rates.rate()
rates.RATE = 5
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always", UserWarning)
    in_worker(lambda: rates.rate())
    assert "rates.rate.cache_clear()" in str(caught[0].message)
    caught.clear()
    rates.rate.cache_clear()
    assert in_worker(lambda: rates.rate()) == 5
    assert not caught
""",
    },
    "ways to get to a module": {
        "config.py": "RATE = 0\n",
        "tools/__init__.py": "",
        "tools/scale.py": "FACTOR = 0\n",
        "edited.py": "RATE = 0\ndef rate(): return 1\n",
        "job.py": """
import importlib, pathlib, sys
import config, edited, tools.scale
config.RATE = tools.scale.FACTOR = edited.RATE = 5
pathlib.Path(edited.__file__).write_text("RATE = 1\\ndef rate(): return 100\\n")
def read(module, name="ETAR"[::-1]):
    return getattr(module, name, None)
def imports():
    import config as inner
    return vars(inner)["RATE"]
name, part = "config", "scale"
assert in_worker(lambda: read(config)) == 5
assert in_worker(lambda: read(edited)) == 5
assert in_worker(lambda: "{0.RATE}".format(config)) == "5"
assert in_worker(lambda: sys.modules[name].RATE) == 5
assert in_worker(lambda: importlib.import_module(name).RATE) == 5
assert in_worker(lambda: getattr(tools, part).FACTOR) == 5
assert in_worker(imports) == 5
""",
    },
    "a function of the script in a registry": {
        "rules.py": "ALL, LIMITS = [], None\ndef apply(): return [rule() for rule in ALL]\n",
        "job.py": """
import rules
limits = rules.LIMITS = {"most": 3}
rules.ALL.append(lambda: (limits, limits is rules.LIMITS))
assert in_worker(rules.apply) == [({"most": 3}, True)]
""",
    },
    "a class that only the items know": {
        "prices.py": """
TAX = 0
class Price:
    discount = 0
    def gross(self):
        return 100 + TAX - self.discount
""",
        "job.py": """
import prices
prices.TAX, prices.Price.discount = 20, 3
found = run((prices.Price() for _ in range(40)), lambda i, price: [(price.gross(), price)],
            lambda key, values: (values[0], {price.gross() for price in values}))
assert [*found] == [117] and found[117][1] == {117}, found
assert type(found[117][0]) is prices.Price
""",
    },
    "values that cannot be sent": {
        "store.py": """
import sqlite3, threading
lock, log = threading.Lock(), open("log.txt", "a")
fixed, moved, filled = (sqlite3.connect(":memory:") for _ in range(3))
later, sinks, numbers, RATE = None, {}, (n for n in range(9)), 0
_cached, _by_name = None, {}
def cached():
    global _cached
    if _cached is None:
        _cached = sqlite3.connect(":memory:")
    return _cached
def by_name(name):
    if name not in _by_name:
        _by_name[name] = sqlite3.connect(":memory:")
    return _by_name[name]
class Client:
    def __init__(self):
        self.connection, self.retries = sqlite3.connect(":memory:"), 1
client = Client()
""",
        "job.py": """
import sqlite3, store
store.RATE = store.client.retries = 5
store.later, store.moved = sqlite3.connect(":memory:"), sqlite3.connect("other.db")
store.filled.executescript("create table t(x); insert into t values (1)")
store.sinks["out"] = open("out.txt", "w")
next(store.numbers), store.cached(), store.by_name("a")
def works():
    with store.lock:
        store.log.write("line")
    connections = store.fixed, store.cached(), store.by_name("a"), store.client.connection
    return [one.execute("select 1").fetchone()[0] for one in connections], store.client.retries
assert in_worker(works) == ([1, 1, 1, 1], 5)
assert "store.later could not be sent" in error_of(lambda: 1 if store.later else 2)
skipping = Options(on_bad_record="skip:5")
assert "store.moved could" in error_of(lambda: store.moved.cursor(), options=skipping)
assert "store.filled could" in error_of(lambda: store.filled.cursor())
assert "store.numbers could" in error_of(lambda: next(store.numbers))
assert "store.sinks['out'] could" in error_of(lambda: [f.write("") for f in store.sinks.values()])
""",
    },
    "large values": {
        "tables.py": "SAME = [f'aa{n}' for n in range(20_000)]\n"
        "CHANGED = ['a' * 9] * 20_000\nUSED = []\n"
        "def used(): return len(USED)\n",
        "job.py": """
import tables
from map_reduce import Job
from map_reduce.shipping import functions as shipping, module_state
module_state.LARGE_BYTES = 5000
tables.CHANGED.append("b" * 1_000_000)
tables.USED += range(50_000)
assert len(shipping.pickle_functions(Job(lambda i, x: tables.used(), max))) < 500_000
assert in_worker(lambda: tables.used()) == 50_000
assert in_worker(lambda: "{0.SAME[0]:.2}".format(tables)) == "aa"
assert "tables.CHANGED could not" in error_of(lambda: "{0.CHANGED[0]}".format(tables))
assert in_worker(lambda: len(getattr(tables, "changed".upper()))) == 20_001
""",
    },
    "markers": {
        "marks.py": """
GONE = object()
class Unset:
    __slots__ = ()
class Kinds:
    EMPTY = Unset()
def is_default(value=GONE):
    return value is GONE
""",
        "late.py": "ONLY_THERE = object()\n",
        "job.py": """
import dataclasses, marks
class Sentinel:
    def __init__(self, name):
        self.name = name
@dataclasses.dataclass(frozen=True)
class Nothing:
    pass
DELETED, NOTHING, total = object(), Nothing(), Sentinel("total")
ALL = [DELETED, NOTHING, Sentinel("a"), Sentinel("a"), marks.GONE, marks.Kinds.EMPTY]
def place(value):
    return [one is value for one in ALL].index(True)
def pairs(i, marker):
    assert marks.is_default(marker) == (place(marker) == 4) and marks.is_default()
    yield (marker, "key"), {"nested": [marker]}
def last(key, values):
    assert {place(value["nested"][0]) for value in values} == {place(key[0])}
    return values[-1]
found = run(ALL * 200, pairs, last, combine=last)
assert sorted((place(k), place(v["nested"][0])) for (k, _), v in found.items()) == [
    (n, n) for n in range(6)]
def gives_late(i, x):
    import late
    yield 0, late.ONLY_THERE
def knows_late(key, values):
    import late
    return all(value is late.ONLY_THERE for value in values)
assert run(range(500), gives_late, knows_late) == {0: True}
def changes():
    total.name = "changed"
    return total
assert (in_worker(changes).name, total.name) == ("changed", "total")
""",
    },
    "installed packages that functions import": {
        "job.py": """
import sys, warnings
def look():
    import html.entities, json, mimetypes, string, wave
    return (mimetypes.guess_type("a.mine")[0], string.digits, html.entities.html5["sun;"],
            json.JSONEncoder.item_separator, wave.WAVE_FORMAT_PCM)
def main():
    import html.entities as entities, string as texts, wave
    from json import JSONEncoder
    from mimetypes import add_type
    add_type("text/mine", ".mine")
    texts.digits, JSONEncoder.item_separator = "01", ";"
    entities.html5["sun;"] = "*"
    def inner():
        wave.WAVE_FORMAT_PCM = 9
    inner()
    wave.frame = sys._getframe()
    with warnings.catch_warnings(record=True) as warned:
        assert in_worker(look) == ("text/mine", "01", "*", ";", 9)
    assert not warned
    assert "wave.frame" in error_of(lambda: wave.frame.f_lineno)
main()
""",
    },
    "models of SQLAlchemy in a module": {
        "models.py": """
from sqlalchemy import Column, ForeignKey, Integer, Table, create_engine, select
from sqlalchemy.orm import DeclarativeBase, mapped_column, relationship, sessionmaker
class Base(DeclarativeBase):
    pass
metadata, registry = Base.metadata, Base.registry
links = Table("links", metadata, Column("a", ForeignKey("author.id")),
              Column("b", ForeignKey("book.id")))
class Author(Base):
    __tablename__ = "author"
    id = mapped_column(Integer, primary_key=True)
    books = relationship("Book", secondary=links)
    BONUS = 0
class Book(Base):
    __tablename__ = "book"
    id = mapped_column(Integer, primary_key=True)
engine = create_engine("sqlite:///books.db")
Session = sessionmaker(engine)
def count():
    with Session() as session:
        return len(session.scalars(select(Author)).one().books) + Author.BONUS
""",
        "job.py": """
import models
models.metadata.create_all(models.engine)
with models.Session.begin() as session:
    session.add(models.Author(books=[models.Book(), models.Book()]))
models.Author.BONUS = 10
assert in_worker(models.count) == 12
""",
    },
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_job_sees_scripts_module_state_or_fails_with_clear_error(name, tmp_path):
    if "SQLAlchemy" in name:
        pytest.importorskip("sqlalchemy")
    for file, text in PROGRAMS[name].items():
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).write_text(BEGINNING + text if file == "job.py" else text)
    command = [sys.executable, "job.py"]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
