"""Small, realistic user projects whose jobs must match a sequential run.

Each project has a ``job.py`` that defines ``map``, ``reduce`` and ``items``, plus supporting files.
``END`` is appended to that script. It runs the job on an embedded node, on the ring given as the
first argument, and then sequentially.
"""

END = """

def _plain():
    groups = {}
    for _index, _item in enumerate(items):
        for _key, _value in map(_index, _item):
            groups.setdefault(_key, []).append(_value)
    return _in_order({_key: reduce(_key, _values) for _key, _values in groups.items()})

def _in_order(results):
    return sorted(results.items(), key=repr)

def _run(*address):
    from map_reduce import ServerInterface
    with ServerInterface(*address, quiet=True, **({} if address else {"slots": 1})) as server:
        try:
            return _in_order(server.startup(items, map, reduce).result(60))
        except Exception as error:
            return f"{type(error).__name__}: {error}"

import sys as _sys
_found = [repr(_run()), repr(_run(_sys.argv[1])), repr(_plain())]
import json as _json
_sys.__stdout__.write("\\n" + _json.dumps(_found) + "\\n")
"""

SUM = "\ndef reduce(key, values):\n    return sum(values)\n"
FIRST = "\ndef reduce(key, values):\n    return values[0]\n"
ONE = "items = [0]\n"

PROJECTS = {
    "imported at the top, in the function, and in one another": {
        "job.py": """
import shapes
from units import metre
items = [1, 2, 3]
def map(i, x):
    import lazy
    from package import part
    return [("area", shapes.area(x)), ("length", metre(x)), (lazy.name(), part.twice(x))]
"""
        + SUM,
        "shapes.py": "import units\ndef area(x):\n    return units.metre(x) ** 2\n",
        "units.py": "def metre(x):\n    import lazier\n    return x * lazier.FACTOR\n",
        "lazy.py": "import lazier\ndef name():\n    return f'lazy{lazier.FACTOR}'\n",
        "lazier.py": "FACTOR = 100\n",
        "package/__init__.py": "",
        "package/part.py": "from . import other\ndef twice(x):\n    return other.times(x, 2)\n",
        "package/other.py": "def times(x, n):\n    return x * n\n",
    },
    "models and settings of Django": {
        "job.py": """
import os
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "site_settings")
import django
django.setup()
from django.conf import settings
from django.utils.translation import gettext
from shop.models import Item
items = [Item(name="pen", price=2), Item(name="ink", price=5)]
def map(i, item):
    yield item.name, item.gross()
    yield gettext("Monday"), int(settings.USE_TZ)
    yield Item._meta.label, Item.objects.filter(price=i).query.where is not None
"""
        + SUM,
        "site_settings.py": "INSTALLED_APPS = ['django.contrib.contenttypes', 'shop']\n"
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': ':memory:'}}\n"
        "LANGUAGE_CODE = 'de'\nDEFAULT_AUTO_FIELD = 'django.db.models.AutoField'\n",
        "shop/__init__.py": "",
        "shop/models.py": """
from django.db import models
class Item(models.Model):
    name = models.CharField(max_length=9)
    price = models.IntegerField()
    def gross(self):
        return 2 * self.price
""",
    },
    "settings that a script gives to Django": {
        "job.py": """
from django.conf import settings
settings.configure(LANGUAGE_CODE="de", TEMPLATES=[
    {"BACKEND": "django.template.backends.django.DjangoTemplates"}])
import django
django.setup()
from django.template import engines
from django.utils.translation import gettext
items = [1, 2]
def map(i, x):
    yield gettext("Monday"), len(engines["django"].from_string("{{ x }}!").render({"x": x}))
"""
        + SUM,
    },
    "modules that import each other": {
        "job.py": "import a\nitems = [3]\ndef map(i, x):\n    return [(0, a.start(x))]\n" + SUM,
        "a.py": "LIMIT = 10\nimport b\ndef start(x):\n    return b.go_on(x)\n"
        "def stop(x):\n    return x * LIMIT\n",
        "b.py": "from a import LIMIT\nimport a\ndef go_on(x):\n    return a.stop(x) + LIMIT\n",
    },
    "a lock that guards a cache": {
        "job.py": """
import prices
from prices import price, lock
items = ["pear", "fig", "pear"]
prices.cache["fig"] = 1000
def map(i, name):
    with lock:
        known = name in prices.cache
    return [(name, price(name)), ("known", int(known))]
"""
        + SUM,
        "prices.py": """
import threading
lock = threading.RLock()
cache = {}
def price(name):
    with lock:
        if name not in cache:
            cache[name] = len(name)
        return cache[name]
""",
    },
    "methods of objects that modules keep to themselves": {
        "job.py": """
import random
from random import randint, random as fraction, seed
from meter import add, read
items = [1, 2]
def map(i, x):
    random.seed(x)
    drawn = randint(0, 10**9), fraction()
    seed(x)
    before = read()
    add(x)
    return [(x, (drawn, random.random(), read() - before))]
"""
        + FIRST,
        "meter.py": """
class Meter:
    def __init__(self):
        self.count = 0
    def add(self, x):
        self.count += x
_meter = Meter()
add = _meter.add
def read():
    return _meter.count
""",
    },
    "an object with a lock and what it holds": {
        "job.py": """
from store import store
store.put("rate", 5)
items = [1, 2]
def map(i, x):
    return [("sum", store.get("rate") * x)]
"""
        + SUM,
        "store.py": """
import threading
class Store:
    def __init__(self):
        self.lock = threading.Lock()
        self.held = {"rate": 1}
    def put(self, key, value):
        with self.lock:
            self.held[key] = value
    def get(self, key):
        with self.lock:
            return self.held[key]
store = Store()
""",
    },
    "singledispatch": {
        "job.py": """
import show
@show.text.register
def _(value: complex):
    return "complex"
items = [1, "a", 2.5, 3j]
def map(i, x):
    return [(show.text(x), 1)]
"""
        + SUM,
        "show.py": """
from functools import singledispatch
@singledispatch
def text(value):
    return "other"
@text.register
def _(value: int):
    return "int"
@text.register(str)
def _(value):
    return "str"
""",
    },
    "singledispatch in the script": {
        "job.py": """
from functools import singledispatch
@singledispatch
def text(value):
    return "other"
@text.register
def _(value: int):
    return "int"
@text.register(str)
def _(value):
    return "str"
items = [1, "a", 2.5]
def map(i, x):
    return [(text(x), 1)]
"""
        + SUM,
    },
    "a registry that decorators fill": {
        "job.py": """
import plugins
from registry import run, handler, HANDLERS
@handler("here")
def here(x):
    return -x
items = [("double", 4), ("half", 4), ("here", 4)]
def map(i, item):
    name, x = item
    return [(name, run(name, x)), ("all", len(HANDLERS)), (str(sorted(HANDLERS)), 0)]
"""
        + SUM,
        "registry.py": """
HANDLERS = {}
def handler(name):
    def note(function):
        if name in HANDLERS:
            raise ValueError(f"{name} is there already")
        HANDLERS[name] = function
        return function
    return note
def run(name, x):
    return HANDLERS[name](x)
""",
        "plugins/__init__.py": """
import importlib, pkgutil
for found in pkgutil.iter_modules(__path__):
    importlib.import_module(f"{__name__}.{found.name}")
""",
        "plugins/double.py": "from registry import handler\n@handler('double')\n"
        "def double(x):\n    return 2 * x\n",
        "plugins/half.py": "from registry import handler\n@handler('half')\n"
        "def half(x):\n    return x // 2\n",
    },
    "settings of the process that modules set": {
        "job.py": """
import config, decimal, csv, sys, logging
items = ["1/7"]
def deep(n):
    return n and 1 + deep(n - 1)
def map(i, text):
    one, seven = text.split("/")
    field = next(csv.reader(["x" * 200_000]))
    return [("prec", str(decimal.Decimal(one) / decimal.Decimal(seven))), ("csv", len(field[0])),
            ("deep", deep(3000)), ("digits", len(str(10 ** 5000))),
            ("log", config.log.getEffectiveLevel()), ("other", logging.getLogger("x").level)]
"""
        + FIRST,
        "config.py": """
import decimal, csv, sys, logging
decimal.getcontext().prec = 50
csv.field_size_limit(10 ** 9)
sys.setrecursionlimit(20_000)
if hasattr(sys, "set_int_max_str_digits"):
    sys.set_int_max_str_digits(0)
logging.basicConfig(level=logging.DEBUG)
log = logging.getLogger(__name__)
log.setLevel(logging.ERROR)
logging.getLogger("x").setLevel(7)
""",
    },
    "settings of the process that the script sets": {
        "job.py": """
import config, decimal, logging, socket, warnings, sys
decimal.getcontext().prec = 9
decimal.getcontext().rounding = decimal.ROUND_UP
logging.getLogger("x").setLevel(9)
class Hide(logging.Filter):
    def filter(self, record):
        record.msg = "***"
        return True
logging.getLogger("x").addFilter(Hide())
logging.getLogger("x").addHandler(logging.StreamHandler(sys.stdout))
def seen():
    record = logging.makeLogRecord({"msg": "secret"})
    logger = logging.getLogger("x")
    return logger.filter(record) and record.msg, len(logger.handlers)
warnings.simplefilter("error")
sys.argv.append("--verbose")
socket.setdefaulttimeout(50)
items = [7]
def map(i, x):
    try:
        warnings.warn("old", UserWarning)
        warned = "no error"
    except UserWarning:
        warned = "error"
    return [("prec", str(decimal.Decimal(1) / x)), ("log", logging.getLogger("x").level),
            ("warned", warned), ("argv", sys.argv[-1]), ("timeout", socket.getdefaulttimeout()),
            ("logged", seen())]
"""
        + FIRST,
        "config.py": "import decimal\ndecimal.getcontext().prec = 50\n",
    },
    "what the script has changed in its modules": {
        "job.py": """
import config
from config import Config, settings, TABLE, words
import package.part
config.RATE = 2
Config.rate = 3
Config.Inner.deep = 4
settings.rate = 5
TABLE["rate"] = 6
words.append("more")
package.part.NAME = "changed"
config.shout = lambda text: text + "!"
Config.named = lambda self: "patched"
items = [1]
def map(i, x):
    return [("module", config.rates()), ("class", Config.rate), ("inner", Config.Inner.deep),
            ("object", settings.rate), ("same", settings is config.settings), ("dict", TABLE),
            ("list", list(words)), ("part", package.part.name()), ("function", config.say("a")),
            ("method", Config().named())]
"""
        + FIRST,
        "config.py": """
RATE = 1
TABLE = {"rate": 1}
words = ["one"]
class Config:
    rate = 1
    class Inner:
        deep = 1
    def named(self):
        return "as written"
class Settings:
    def __init__(self):
        self.rate = 1
settings = Settings()
def rates():
    return RATE, Config.rate, settings.rate, TABLE["rate"], words[-1]
def shout(text):
    return text
def say(text):
    return shout(text)
""",
        "package/__init__.py": "",
        "package/part.py": "NAME = 'part'\ndef name():\n    return NAME\n",
    },
    "what one module has replaced in another": {
        "job.py": """
import config
import patches
items = [1]
def map(i, x):
    return [("function", config.rate(x)), ("method", config.Config().named()),
            ("decorated", config.double is config.twice)]
"""
        + FIRST,
        "patches.py": """
import config
def patch():
    config.rate = lambda x: 100
    config.Config.named = lambda self: "patched"
patch()
""",
        "config.py": """
from marks import noted
class Config:
    def named(self):
        return "as written"
def rate(x):
    return x
@noted
def double(x):
    return 2 * x
twice = double
""",
        "marks.py": """
def noted(function):
    def call(x):
        return function(x)
    return call
""",
    },
    "what the script has changed in installed packages": {
        "job.py": """
import calendar, codecs, csv, html.entities, json, logging, os, shutil, sqlite3, string, sys, wave
import xml.etree.ElementTree as ElementTree
from encodings.aliases import aliases
from unittest import mock
from urllib.parse import urljoin, uses_relative
import numpy, pandas, tqdm, yaml
import config
from setup import start
start()
from pandas import DataFrame
items = [1, 2]
class Place:
    def __init__(self, name):
        self.name = name
wave.WAVE_FORMAT_PCM = 77
wave.place = Place("Rome")
wave.place.name = "Paris"
json.JSONEncoder.default = lambda self, value: str(value)
DataFrame.total = lambda self: int(self.a.sum())
yaml.SafeLoader.add_constructor("!at", lambda loader, node: "at " + node.value)
@pandas.api.extensions.register_series_accessor("places")
class Places:
    def __init__(self, series):
        self.count = len(series)
pandas.options.display.precision = 3
pandas.set_option("display.max_rows", 2)
numpy.set_printoptions(formatter={"int": "<{}>".format})
pandas.options.display.float_format = "{:.1f}".format
tqdm.tqdm.pandas(disable=True)
yaml.add_representer(set, lambda dumper, value: dumper.represent_list(sorted(value)))
class Logger(logging.Logger):
    twice = 2
logging.setLoggerClass(Logger)
csv.register_dialect("pipes", delimiter="|")
ElementTree.register_namespace("", "http://a")
logging.addLevelName(25, "NOTICE")
sqlite3.register_adapter(Place, lambda place: place.name)
mock.patch("json.loads", return_value="replaced").start()
mock.patch("json.load", return_value="replaced").start()
html.entities.html5["sun;"] = "☀"
aliases["mine"] = "latin_1"
uses_relative.append("s3")
calendar.setfirstweekday(calendar.SUNDAY)
codecs.register_error("stars", lambda error: ("*", error.end))
codecs.register(lambda name: codecs.lookup("rot13") if name == "secret" else None)
shutil.register_archive_format("mine", lambda base, folder, **_: base + ".mine")
del calendar.prcal, config.OLD
for name in ("at_home", "at_work"):
    setattr(string, name, name)
vars(string)["in_vars"] = string.__dict__["in_dict"] = "set"
sys.dont_write_bytecode, sys.version_of_mine = True, "1.2"
os.startfile = lambda path: "started " + path
sys.modules["old_name"], sys.modules["colorsys"] = json, None
def map(i, x):
    import wave
    import old_name
    try:
        import colorsys
    except ImportError:
        yield "prevented", old_name.JSONEncoder
    yield "by name", (string.at_home, string.at_work, string.in_vars, string.in_dict)
    yield "process", (sys.dont_write_bytecode, sys.version_of_mine, os.startfile("a"))
    from json import load
    yield "elsewhere", wave.Error
    yield "object", wave.place.name
    yield "attributes", (wave.WAVE_FORMAT_PCM, json.dumps([1j]), DataFrame({"a": [x, 1]}).total())
    yield "yaml", (yaml.safe_load("!at Rome"), yaml.dump({2, 1}))
    yield "accessor", pandas.Series([1, x]).places.count
    yield "progress", pandas.Series([1, x]).progress_apply(lambda y: -y).sum()
    yield "shown", str(pandas.Series([1.23456] * 3)) + str(numpy.array([1]))
    yield "logger", logging.getLogger("new").twice
    yield "csv", next(csv.reader(["a|b"], "pipes"))
    yield "xml", ElementTree.tostring(ElementTree.fromstring("<a xmlns='http://a'/>"))
    yield "level", logging.getLevelName(25)
    yield "sqlite3", sqlite3.connect(":memory:").execute("select ?", [Place("Rome")]).fetchone()
    yield "mock", (json.loads("1"), load(None))
    yield "items", (html.unescape("&sun;"), urljoin("s3://a/b/", "c"))
    yield "codecs", (b"\\xe9".decode("mine"), "é".encode("ascii", "stars"),
                     codecs.encode("abc", "secret"))
    yield "functions", (calendar.firstweekday(), shutil.make_archive("a", "mine"))
    yield "deleted", (hasattr(calendar, "prcal"), hasattr(config, "OLD"))
"""
        + FIRST,
        "config.py": "OLD = 1\n",
        "setup.py": "import wave\ndef start():\n    wave.Error = 'set elsewhere'\n",
    },
    "objects of which a script has one": {
        "job.py": """
import enum, weakref, zoneinfo
from typing import Any, NamedTuple
items = [1, 2]
class Node:
    all = weakref.WeakSet()
    def __init__(self, above=None):
        self.above, self.below = above and weakref.ref(above), []
        Node.all.add(self)
        if above:
            above.below.append(self)
top = Node()
leaf = Node(top)
gone = weakref.ref(set())
names = weakref.WeakValueDictionary(leaf=leaf)
class Rule(enum.Enum):
    TWICE = enum.member(lambda x: 2 * x) if hasattr(enum, "member") else [2]
class Nothing:
    def __reduce__(self):
        return "NOTHING"
    def __repr__(self):
        return "NOTHING"
NOTHING = Nothing()
class Names(NamedTuple):
    known: Any
open_file = open(__file__)
names_of_script = Names(globals())
def map(i, x):
    yield zoneinfo.ZoneInfo("UTC"), x
    yield "weak", (leaf.above() is top, len(Node.all), gone(), [*names])
    yield Rule.TWICE, Rule.TWICE
    yield NOTHING, NOTHING is globals()["NOTHING"]
    yield "namespace", names_of_script.known["__name__"]
def reduce(key, values):
    return repr(values).partition(" at ")[0]
""",
    },
    "models and connections of SQLAlchemy in the script": {
        "job.py": """
from __future__ import annotations
import os, sys
from sqlalchemy import ForeignKey, create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship, sessionmaker
class Base(DeclarativeBase):
    pass
def loud(text):
    return text.upper()
class Author(Base):
    __tablename__ = "author"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(default=loud("unknown"))
    books: Mapped[list[Book]] = relationship(back_populates="author")
    def called(self):
        return loud(self.name), isinstance(self.books[0], Book)
class Book(Base):
    __tablename__ = "book"
    id: Mapped[int] = mapped_column(primary_key=True)
    author_id = mapped_column(ForeignKey("author.id"))
    author = relationship("Author", back_populates="books")
engine = create_engine(f"sqlite:///{os.path.abspath('books.db')}")
Session = sessionmaker(engine)
Base.metadata.create_all(engine)
with Session.begin() as session:
    session.add(Author(name="ann", books=[Book(), Book()]))
items = [1]
def map(i, number):
    with Session(expire_on_commit=False) as session:
        author = session.scalars(select(Author)).one()
        yield author.called(), len(author.books)
        yield "object", author
def reduce(key, values):
    return [type(value) in (int, Author) for value in values]
""",
    },
    "annotations that are looked up inside map": {
        "job.py": """
from __future__ import annotations
import dataclasses, typing, models
from typing import TYPE_CHECKING, NewType, Optional, TypeVar
if TYPE_CHECKING:
    from decimal import Decimal as Money
UserId = NewType("UserId", int)
T = TypeVar("T")
@dataclasses.dataclass
class Item:
    id: UserId
    tags: list[Tag]
    after: Optional[Item] = None
@dataclasses.dataclass
class Tag:
    name: str
def build(kind, raw):
    hints = typing.get_type_hints(kind)
    def one(hint, value):
        if dataclasses.is_dataclass(hint):
            return build(hint, value)
        if typing.get_origin(hint) is list:
            return [one(typing.get_args(hint)[0], each) for each in value]
        return value
    return kind(**{name: one(hints[name], value) for name, value in raw.items()})
def pay(amount: Money) -> Money:
    return amount
items = [{"id": 1, "tags": [{"name": "a"}, {"name": "b"}]}]
def map(i, raw: dict[str, T]) -> list[tuple[UserId, Item]]:
    order = build(models.Order, {"lines": [{"price": 2}], "by": 7})
    return [("item", build(Item, raw)), ("order", order), ("pay", pay(3)),
            ("hint", typing.get_type_hints(Item)["id"].__name__)]
"""
        + FIRST,
        "models.py": """
from __future__ import annotations
from dataclasses import dataclass
from typing import NewType
UserId = NewType("UserId", int)
@dataclass
class Order:
    lines: list[Line]
    by: UserId
@dataclass
class Line:
    price: int
""",
    },
    "type variables of every kind": {
        "job.py": """
import sys, typing, typed
from typing import Callable, Generic, TypeVar
if sys.version_info >= (3, 10):
    from typing import ParamSpec
P = ParamSpec("P")
T = TypeVar("T", bound=int)
def loud(function: Callable[P, T]) -> Callable[P, T]:
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        return function(*args, **kwargs)
    return call
class Box(Generic[T]):
    def __init__(self, held: T) -> None:
        self.held = held
@loud
def twice(x: T) -> T:
    return 2 * x
items = [4]
def map(i, x: T) -> list[tuple[str, T]]:
    return [("x", Box[int](twice(x)).held), ("y", typed.Pair(x, 1).sum())]
"""
        + SUM,
        "typed.py": """
from typing import Generic, ParamSpec, TypeVar
P = ParamSpec("P")
T = TypeVar("T")
class Pair(Generic[T]):
    def __init__(self, a: T, b: T) -> None:
        self.a, self.b = a, b
    def sum(self) -> T:
        return self.a + self.b
""",
    },
    "structs and decoders of msgspec": {
        "job.py": """
import enum
from typing import Annotated, Generic, Optional, TypeVar, Union
import msgspec
from shapes import Point
T = TypeVar("T")
class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"
class Animal(msgspec.Struct, tag_field="type", frozen=True, order=True):
    age: int
class Cat(Animal, tag="cat"):
    colour: Colour = Colour.RED
    lives: list[int] = msgspec.field(default_factory=list)
class Dog(Animal, tag="dog", kw_only=True):
    name: Annotated[str, msgspec.Meta(max_length=3)]
    at: Optional[Point] = None
    long_name: int = msgspec.field(default=1, name="longName")
    def bark(self):
        return self.name.upper()
class Box(msgspec.Struct, Generic[T]):
    held: T
class Total(msgspec.Struct):
    a: int
    b: int = 0
    def __post_init__(self):
        self.b += self.a
decoder = msgspec.json.Decoder(Union[Cat, Dog])
items = [
    '{"type":"cat","age":1,"colour":"blue","lives":[1]}',
    '{"type":"dog","age":2,"name":"rex","at":{"x":1,"y":2},"longName":4}',
    '{"type":"dog","age":2,"name":"rexy"}',
]
def map(i, text):
    try:
        animal = decoder.decode(text)
    except msgspec.ValidationError as error:
        return [("invalid", str(error))]
    found = [(type(animal).__name__, animal), ("total", Total(animal.age).b)]
    found.append(("text", msgspec.json.encode(animal)))
    found.append(("box", msgspec.convert({"held": animal.age}, Box[int])))
    return found + [("bark", animal.bark()) for _ in (1,) if isinstance(animal, Dog)]
"""
        + FIRST,
        "shapes.py": "import msgspec\nclass Point(msgspec.Struct):\n    x: int\n    y: int\n",
    },
    "modules of other folders, and attributes made when they are asked for": {
        "job.py": """
import os, pathlib, sys
sys.path.insert(0, str(pathlib.Path(__file__).parent / "lib"))
from deep import *
import config, deep, lazily
from space.inner import tool
config.settings["mode"] = "late"
config.LEVEL += 1
items = [1]
def map(i, x):
    from space.inner import second
    with open(os.path.join(os.path.dirname(deep.__file__), "data.txt")) as file:
        return [("config", (config.settings["mode"], config.level(), lazily.made)),
                ("values", (tool(x), second.N, helper(x))), ("data", file.read())]
"""
        + FIRST,
        "lib/deep.py": "__all__ = ['helper']\nN = 5\ndef helper(x):\n    return x + N\n",
        "lib/data.txt": "some data",
        "config.py": "settings = {'mode': 'early'}\nLEVEL = 1\ndef level():\n    return LEVEL\n",
        "lazily.py": "def __getattr__(name):\n    if name == 'made':\n        return 'lazily'\n"
        "    raise AttributeError(name)\n",
        "space/inner/__init__.py": "from .second import N\ndef tool(x):\n    return x + N\n",
        "space/inner/second.py": "N = 7\n",
    },
    "pickling, and processes, inside map": {
        "job.py": """
import multiprocessing, pickle
from dataclasses import dataclass
from shapes import Square, area
@dataclass
class Point:
    x: int
    class Inner:
        y = 1
def double(point):
    return Point(point.x * 2)
items = [Point(1), Square(3)]
def map(i, thing):
    if isinstance(thing, Point):
        with multiprocessing.get_context("fork").Pool(2) as pool:
            return [("pool", [p.x for p in pool.map(double, [thing, Point(5)])]),
                    ("same", pickle.loads(pickle.dumps(double)) is double),
                    ("inner", pickle.loads(pickle.dumps(Point.Inner)) is Point.Inner),
                    ("point", pickle.loads(pickle.dumps(thing)))]
    with multiprocessing.get_context("fork").Pool(2) as pool:
        return [("areas", pool.map(area, [thing, Square(5)])),
                ("square", pickle.loads(pickle.dumps(thing)))]
"""
        + FIRST,
        "shapes.py": """
from dataclasses import dataclass
@dataclass(frozen=True)
class Square:
    side: int
def area(square):
    return square.side ** 2
""",
    },
    "classes that only the items know": {
        "job.py": """
import pickle
from words import make
items = [make("a"), make("b")]
def map(i, word):
    return [(word, word.loud()), ("pickled", pickle.loads(pickle.dumps(word)) == word)]
"""
        + FIRST,
        "words.py": """
from dataclasses import dataclass
@dataclass(frozen=True)
class Word:
    text: str
    def loud(self):
        return self.text.upper()
make = Word
""",
    },
    "functions of every kind": {
        "job.py": """
import enum, functools, operator, dataclasses
LARGE = bytearray(3_000_000)
class Meta(type):
    def __call__(cls, *args):
        made = super().__call__(*args)
        made.by = cls.__name__
        return made
class Made(metaclass=Meta):
    pass
class Colour(enum.Enum):
    RED = 1
    def __str__(self):
        return self.name.lower()
@dataclasses.dataclass(slots=True, frozen=True)
class Slotted:
    x: int
@functools.lru_cache
def fibonacci(n):
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)
def counting():
    n = 0
    def more():
        nonlocal n
        n += 1
    def count():
        return n
    return more, count
more, count = counting()
exec("def made_by_exec(x):\\n    return x + len(LARGE)")
class Cached:
    def __init__(self, function):
        functools.update_wrapper(self, function)
        self.cache = {}
    def __call__(self, x):
        return self.cache.setdefault(x, self.__wrapped__(x))
    def __reduce__(self):
        return self.__qualname__
@Cached
def half(x):
    return x // 2 and half(x // 2) + 1
class Base:
    def hello(self):
        return "base"
class Derived(Base):
    def hello(self):
        return super().hello() + " derived"
add = functools.partial(operator.add, 5)
items = [10]
class Job:
    def __init__(self, by):
        self.by = by
    def map(self, i, x):
        more(), more()
        return [("large", len(LARGE)), ("meta", Made().by), ("enum", str(Colour.RED)),
                ("slots", Slotted(x)), ("cache", fibonacci(x)), ("closure", count()),
                ("exec", made_by_exec(x)), ("super", Derived().hello()), ("partial", add(x)),
                ("self", self.by * x), ("member", Colour.RED), ("wrapped", half(x))]
map = Job(7).map
"""
        + FIRST
        + "\nmore, count = counting()\n",
    },
    "names that only run time tells": {
        "job.py": """
import importlib
import shapes
def handle_a(x):
    return x + 1
def handle_b(x):
    return x * 2
items = [("a", 1), ("b", 5)]
def map(i, item):
    kind, x = item
    module = importlib.import_module(f"kinds.{kind}")
    return [(kind, globals()[f"handle_{kind}"](x)), (kind, module.value(x)),
            ("shapes", getattr(shapes, f"shape_{kind}")(x))]
"""
        + SUM,
        "kinds/__init__.py": "",
        "kinds/a.py": "def value(x):\n    return 100 * x\n",
        "kinds/b.py": "def value(x):\n    return 1000 * x\n",
        "shapes.py": "def shape_a(x):\n    return 1\ndef shape_b(x):\n    return 2\n",
    },
    "modules that bear names of Python's own": {
        "job.py": """
import statistics
from fractions import Fraction
items = [1, 2]
def map(i, x):
    return [("a", statistics.mean_of(x)), ("c", str(Fraction(x, 3)))]
"""
        + FIRST,
        "statistics.py": "def mean_of(x):\n    return 42 + x\n",
    },
    "modules made at run time and changed since": {
        "job.py": """
import pathlib, sys, types
import edited, uses_edited
made = types.ModuleType("made")
exec("FACTOR = 4\\ndef times(x):\\n    return FACTOR * x", made.__dict__)
sys.modules["made"] = made
file = pathlib.Path(edited.__file__)
file.write_text(file.read_text().replace("+ 1", "+ 1000"))
items = [1]
def map(i, x):
    from made import times
    return [("made", made.times(x)), ("again", times(x)), ("edited", edited.more(x)),
            ("uses", uses_edited.most(x))]
"""
        + SUM,
        "edited.py": "def more(x):\n    return x + 1\ndef unused():\n    return 5\n",
        "uses_edited.py": "from edited import more, unused\n"
        "def most(x):\n    return more(x) * unused()\n",
    },
    "lazy imports": {
        "job.py": """
lazy import colorsys, helper, not_installed, unread
lazy import xml.dom.minidom
lazy import parts.inner
lazy from fractions import Fraction
lazy from tables import RATES
helper.use()
helper.TABLE["a"] = 5
helper.heavy = [6]
items = [1]
def map(i, x):
    text = xml.dom.minidom.parseString("<a/>").firstChild.tagName
    return [("installed", (colorsys.ONE_THIRD, Fraction(x, 3), text)), ("helper", helper.use()),
            ("later", helper.later()), ("own", (RATES, unread.VALUE, parts.inner.VALUE))]
"""
        + FIRST,
        "helper.py": """
lazy import heavy, not_installed, only_later, tables
lazy from tables import TABLE, connection
def use():
    return TABLE is tables.TABLE, dict(TABLE), connection.execute("select 1").fetchall()
def later():
    return only_later.VALUE, heavy
""",
        "tables.py": "import sqlite3\nTABLE, RATES = {}, [2]\n"
        "connection = sqlite3.connect(':memory:', check_same_thread=False)\n",
        "unread.py": "VALUE = 3\n",
        "only_later.py": "VALUE = 4\n",
        "parts/__init__.py": "",
        "parts/inner.py": "VALUE = 7\n",
    },
    "files beside the modules": {
        "job.py": """
import pathlib
import stopwords
items = ["the tree"]
def map(i, text):
    beside = pathlib.Path(__file__).with_name("more.txt").read_text()
    return [(word, 1) for word in text.split() if word not in stopwords.WORDS] + [(beside, 1)]
"""
        + SUM,
        "stopwords.py": """
import os
with open(os.path.join(os.path.dirname(__file__), "stop.txt")) as file:
    WORDS = set(file.read().split())
""",
        "stop.txt": "the a an",
        "more.txt": "more",
    },
}
