"""Fingerprints and pickles from one run of a script stay valid in later runs."""

import os
import pickle
import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

SCRIPT = """
import dataclasses, enum, pickle, sys, msgspec, shapes
from map_reduce.fingerprints import fingerprint_code, fingerprint_items
from map_reduce.job import Cache, Job
from map_reduce.shipping.functions import pickle_functions
from map_reduce.shipping.items import pickle_items

RATE = ITEM_RATE = §
DELETED = object()

@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    def rate(self): return RATE, §

class Colour(enum.Enum):
    RED = 1

class Row(msgspec.Struct):
    x: int

class Missing: pass

class Item:
    def rate(self): return ITEM_RATE, §

class Node:
    def __init__(self, name): self.name, self.others = name, set()

MISSING, UNNAMED = Missing(), [object()]
NODES = {Node(name) for name in "abc"}
for each in NODES: each.others |= NODES
del each
SETS = {"a", "b", "c"}, {("a", 1), ("b", None), frozenset("xyz"), Point(1), Colour.RED}, NODES

def f(key, value):
    if value in {"p", "q", "r"}: return SETS
    own = Point(1), Colour.RED, Row(1), DELETED, MISSING, UNNAMED[0]
    return *own, shapes.Box(), shapes.NOTHING, shapes.Local()

functions = pickle_functions(Job(f, f))
code = fingerprint_code({"map": f}, Cache(version=sys.argv[1] or None))
items = fingerprint_items([Item(), DELETED, *[{"a", "b", "c"}] * 20])
run = code.digest, items.digest, code.tokens + items.tokens, functions, pickle_items([Item()])
pickle.dump(run, open("run", "wb"))
"""

SHAPES = """
import dataclasses
NOTHING = object()

@dataclasses.dataclass
class Box:
    def rate(self): return §

def make():
    @dataclasses.dataclass
    class Local:
        def rate(self): return §
    return Local
Local = make()
"""

WORKER = """
def work():
    import pickle, sys
    from map_reduce.pickling import PROCESS, dumps
    from map_reduce.pickling.aliases import adopt_tokens

    folder = sys.argv[1]  # loading the functions replaces the arguments
    PROCESS.become_worker()
    *_, tokens, functions, items = pickle.load(open("run", "rb"))
    f = pickle.loads(functions)[0]
    if not folder:
        return open("output", "wb").write(dumps((f(0, 0), pickle.loads(items)[0])))
    earlier = pickle.load(open(folder + "/run", "rb"))[2]
    adopt_tokens(earlier, tokens)
    values, item = pickle.load(open(folder + "/output", "rb"))
    assert values == f(0, 0), (values, f(0, 0))
    assert (values[0].rate(), values[-3].rate(), values[-1].rate()) == ((2, 2), 2, 2)
    again = dumps((values, item))
    assert not [name for name, token in earlier if token.encode() in again]
    assert type(pickle.loads(items)[0]) is type(item)
    assert item.rate() == (2, 2), item.rate()
work()
"""


def python(folder, seed, *arguments):
    environment = {**os.environ, "PYTHONHASHSEED": str(seed)}
    subprocess.run(
        [sys.executable, *arguments], cwd=folder, env=environment, check=True, timeout=120
    )


def submit(folder, seed, number, version=""):
    folder.mkdir()
    (folder / "job.py").write_text(SCRIPT.replace("§", str(number)))
    (folder / "shapes.py").write_text(SHAPES.replace("§", str(number)))
    python(folder, seed, "job.py", version)
    return pickle.loads((folder / "run").read_bytes())


def test_digests_are_equal_in_other_processes_and_folders(tmp_path):
    first, moved = (submit(tmp_path / str(seed), seed, 1) for seed in (1, 2))
    edited = submit(tmp_path / "edited", 1, 2)
    assert first[0] == moved[0] != edited[0]
    assert first[1] == moved[1] != edited[1]
    assert dict(first[2]).keys() == dict(moved[2]).keys()


def test_pickles_from_earlier_run_load_with_current_classes_and_sentinels(tmp_path):
    earlier, current = tmp_path / "earlier", tmp_path / "current"
    assert submit(earlier, 1, 1, "1")[0] == submit(current, 2, 2, "1")[0]
    python(earlier, 3, "-c", WORKER, "")
    python(current, 4, "-c", WORKER, str(earlier))
