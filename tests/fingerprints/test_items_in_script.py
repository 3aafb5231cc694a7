"""Loops and pipelines share cached call results, even for instances of the script's classes."""

import json
import os
import subprocess
import sys

import pytest
from releases import Versions

pytestmark = pytest.mark.long

SHAPES = """
import dataclasses, enum, os
NOTHING = object()

class Base:
    def area(self): return §

@dataclasses.dataclass(frozen=True)
class Box:
    side: int
    def unit(self): return os.environ.get("SHAPE_UNIT"), NOTHING, §

class Side(enum.Enum):
    LEFT = 1

class Broken(Exception): pass

UNIT = Box(1)
def double(x): return 2 * x
"""

RECORDS = """
import dataclasses

@dataclasses.dataclass
class Imported:
    number: int
"""

DEFINITIONS = """
import collections, dataclasses, datetime, decimal, enum, functools, os, pathlib, pickle, sys
import typing, uuid, msgspec, shapes
from map_reduce import Cache, Options, ServerInterface

RATE, DELETED = §, object()

class Colour(enum.Enum):
    RED = 1
    BLUE = 2

@dataclasses.dataclass
class Point:
    x: int
    colour: "Colour" = Colour.RED
    tags: list = dataclasses.field(default_factory=list)
    def rate(self): return RATE, os.environ.get("SHAPE_UNIT"), §

class Pair(typing.NamedTuple):
    left: int
    right: Point

class Row(msgspec.Struct):
    x: int

class Missing: pass
class Refused(Exception): pass
class Text(str): pass
class Square(shapes.Base): pass
MISSING = Missing()
"""

KINDS = """
import importlib.util, itertools, json, numpy, pandas, unused
from records import Imported

if importlib.util.find_spec("pydantic"):
    from pydantic import BaseModel
else:
    BaseModel = msgspec.Struct

class Model(BaseModel):
    x: int
    colour: Colour = Colour.RED

class Counted:
    made = 0
    def __init__(self): Counted.made += 1
    @functools.cached_property
    def size(self): return 1

class Forgetful:
    def __init__(self): self.kept, self.scratch = 1, os.getpid()
    def __getstate__(self): return {"kept": self.kept}
    def __setstate__(self, state): vars(self).update(state, scratch=None)

@dataclasses.dataclass(slots=True, frozen=True)
class Slim:
    x: int

def helper(x): return x * RATE

NAMED, used = Point(7), Counted()
used.size
grid = numpy.arange(12.0).reshape(3, 4)
numpy.save("grid.npy", grid)
frame = pandas.DataFrame({"a": [1, 2, 3], "b": [*"xyz"], "c": [0.5, 1.5, 2.5]})
ITEMS = [
    "text", {"a": [1, None]}, (1, Point(1)), Point(1), Point(2, Colour.BLUE), NAMED, Colour.RED,
    Pair(1, Point(3)), Row(1), Model(x=1), Model(x=2), Counted(), Forgetful(), Slim(1),
    Text("a"), Square(), Refused("no"), DELETED, Missing(), Point, helper,
    functools.partial(helper, 1), unused.Imported(2),
    {"a", "b", 3}, {Slim(1), Slim(2)}, collections.defaultdict(lambda: RATE, a=1),
    collections.Counter("aab"), decimal.Decimal("1.50"), datetime.date(2020, 1, 2),
    [pathlib.Path("a")], uuid.UUID(int=5), range(3), bytearray(b"a"), [*map(Point, range(20))],
    grid, grid.T, grid[:, ::2], grid.T[::2], grid[0, 0], numpy.load("grid.npy", mmap_mode="r"),
    frame, frame[::2], frame.iloc[1], frame["a"], next(frame.itertuples()),
]

ITEMS += [Imported(1), Imported(2), {"price": decimal.Decimal("2.5")}, {"a": 1}.keys()]
ITEMS += [{"a": [1]}.items(), iter([1, 2]), (1, map(abs, [3])), zip("ab", "cd")]

if sys.argv[3] == "markers":  # the digests of these depend on which names a worker has
    ITEMS += [shapes.Box(2), shapes.UNIT, shapes.NOTHING, shapes.Side.LEFT, MISSING, used]
FIRST_ONLY = [used] if sys.argv[3] == "instance" else []  # no function has been sent yet

def ask(item):
    assert item is not [DELETED, MISSING, Imported]  # workers get these with the function
    return uuid.uuid4().hex

def count_letters(group):
    return uuid.uuid4().hex, len([*group[1]])

def groups():
    return itertools.groupby("aabccc")

way, limits = sys.argv[1], {"concurrency": 2, "calls_max": int(sys.argv[2])}
sent, answers, options = [], [], Options(cache=True)
if way == "watched loop":
    from map_reduce.client.loops.run import LoopRun
    add_calls = LoopRun.add_calls
    def note_and_add(run, calls, *arguments):
        sent.extend(repr(call.item) for call in calls)
        return add_calls(run, calls, *arguments)
    LoopRun.add_calls = note_and_add
with ServerInterface("embedded") as server:
    for function, items, version in (
        (ask, FIRST_ONLY + ITEMS, None), (ask, ITEMS, "1"), (count_letters, groups(), None)
    ):
        if way == "pipeline":
            step = server.read(items, options=options).map(function, version=version, **limits)
            answers += step.collect()
        else:
            answers += server.map(function, items, options=options, version=version, **limits)
assert [size for _, size in answers[-3:]] == [2, 1, 3]
print(json.dumps({"answers": answers, "sent": sent}))
"""

ANSWERS = """
from map_reduce.execution.calls.cached_results import CallResultLookup, CacheQuery
from map_reduce.fingerprints import fingerprint_code
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.call_cache import CallResultKey, CachedCallResult
from map_reduce.pickling import PROCESS, dumps
from map_reduce.shipping.items import unpickle

class OnlyInItems:
    def rate(self): return §

def ask(item):
    own = Point(1), Colour.BLUE, Row(1), DELETED, MISSING, Refused("no"), Square()
    theirs = shapes.Box(2), shapes.Side.LEFT, shapes.NOTHING, shapes.Broken(), shapes.double
    return dumps((item, *own, *theirs))

tokens = fingerprint_code({"map": ask}, Cache(version="1")).tokens
digester = ItemDigester(with_code=False, with_all_tokens=True)
digest = digester.digest([OnlyInItems()])
if sys.argv[1] == "store":
    with ServerInterface("embedded") as server:
        [answer] = server.map(ask, [OnlyInItems()], retry=1)
    pathlib.Path("../answer").write_bytes(pickle.dumps((answer, (*tokens, *digester.tokens))))
    sys.exit()

answer, earlier = pickle.loads(pathlib.Path("../answer").read_bytes())
stored = CachedCallResult(1, answer, {}, False, earlier)
kinds = Point, Colour, Row, Missing, Refused, Square, OnlyInItems, shapes.Box, shapes.Base
before = [dict(vars(kind)) for kind in kinds]
lookup = CallResultLookup(lambda keys: [stored], digester, tokens, unpickle)
[found] = lookup.look_up([CacheQuery(CallResultKey(digest, b""), [])])
item, point, colour, row, deleted, missing, refused, square, *theirs = found.result
box, side, nothing, broken, double = theirs
assert [*map(type, (item, point, row, refused, square, box, broken))] == [
    OnlyInItems, Point, Row, Refused, Square, shapes.Box, shapes.Broken
]
assert colour is Colour.BLUE and deleted is DELETED and missing is MISSING
assert side is shapes.Side.LEFT and nothing is shapes.NOTHING and double is shapes.double
assert (item.rate(), point.rate()[::2], square.area(), RATE) == (2, (2, 2), 2, 2)
assert before == [dict(vars(kind)) for kind in kinds]
assert shapes.Base.__subclasses__() == [Square] and not PROCESS.aliases
"""


def run(folder, program, number, *arguments):
    folder.mkdir()
    (folder / "job.py").write_text((DEFINITIONS + program).replace("§", str(number)))
    (folder / "shapes.py").write_text(SHAPES.replace("§", str(number)))
    environment = {**os.environ, "SHAPE_UNIT": "cm"}
    command = [sys.executable, "job.py", *arguments]
    subprocess.run(command, cwd=folder, env=environment, check=True, timeout=120)


@pytest.fixture
def run_kinds(tmp_path):
    """A function that maps all kinds of items in a script, returning results and items sent."""
    versions = Versions(tmp_path)
    (versions.home / "shapes.py").write_text(SHAPES.replace("§", "1"))
    # The mapped function uses only records.py.
    for name in ("records.py", "unused.py"):
        (versions.home / name).write_text(RECORDS)

    def run_script(way, calls_max, release=None, extra=""):
        program = (DEFINITIONS + KINDS).replace("§", "1")
        output = json.loads(versions.script(release, program, way, str(calls_max), extra))
        return output["answers"], output["sent"]

    return run_script


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "release", "extra"), [("pipeline", None, ""), ("loop", "0.5.0", "instance")]
)
def test_loop_reuses_call_results_cached_by_workers(run_kinds, way, release, extra):
    stored, _ = run_kinds(way, 1000, release, extra)
    answers, sent = run_kinds("watched loop", 0, extra=extra)
    assert answers == stored
    assert sent
    assert run_kinds("watched loop", 0, extra=extra) == (stored, [])


@pytest.mark.slow
def test_the_second_run_of_a_loop_needs_no_worker(run_kinds):
    stored, _ = run_kinds("loop", 1000, extra="markers")
    assert run_kinds("watched loop", 0, extra="markers") == (stored, [])


@pytest.mark.slow
def test_pipeline_reuses_call_results_cached_by_loop(run_kinds):
    stored, _ = run_kinds("loop", 1000)
    assert run_kinds("pipeline", 0) == (stored, [])


def test_cached_results_load_with_current_classes_after_move_and_edit(tmp_path):
    run(tmp_path / "earlier", ANSWERS, 1, "store")
    run(tmp_path / "moved", ANSWERS, 2, "load")


ROWS = """
import sys, uuid, pandas
from map_reduce import Options, ServerInterface

def ask(item):
    return uuid.uuid4().hex

frame = pandas.DataFrame({"a": [1, 2]})
items = [frame] * int(sys.argv[1]) + [*frame.itertuples()]  # a frame imports pandas in the worker
with ServerInterface("embedded", slots=1) as server:
    if sys.argv[2] == "loop":
        print([*server.map(ask, items, retry=1, options=Options(cache=True))][-2:])
    else:
        print(server.read(items, options=Options(cache=True)).map(ask, retry=1).collect()[-2:])
"""


@pytest.mark.parametrize(("frames", "way"), [("01", "pipeline"), ("10", "loop")])
def test_pandas_rows_hit_cache_regardless_of_what_workers_imported(tmp_path, frames, way):
    versions = Versions(tmp_path)
    first = versions.script(None, ROWS, frames[0], "pipeline")
    assert versions.script(None, ROWS, frames[1], way) == first
