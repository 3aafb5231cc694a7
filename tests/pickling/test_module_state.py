"""After random changes to random modules, ``map`` sees exactly what the script sees."""

import pickle
import random
import subprocess
import sys
import types

import pytest

from map_reduce.job import Job
from map_reduce.shipping.functions import pickle_functions

WORKER = """
import pickle, sys
from map_reduce.pickling import PROCESS

PROCESS.become_worker()
jobs = pickle.load(sys.stdin.buffer)
pickle.dump([pickle.loads(job)[0](0, 0) for job in jobs], sys.stdout.buffer)
"""

OBSERVER = '''
import collections, enum, functools, types

def describe(*roots):
    """Return a line for each object that the roots lead to. Shared objects appear once."""
    lines, seen = [], {}

    def visit(path, value):
        if type(value) in (int, float, str, bytes, bool, type(None), frozenset):
            return lines.append(f"{path} = {value!r}")
        is_immutable = isinstance(value, (tuple, staticmethod, types.MethodType, property))
        if not is_immutable and seen.setdefault(id(value), (path, value))[0] != path:
            return lines.append(f"{path} is {seen[id(value)][0]}")
        lines.append(f"{path}: {type(value).__name__}")
        for name, part in parts_of(value):
            visit(f"{path}.{name}", part)

    for number, root in enumerate(roots):
        visit(str(number), root)
    return lines

def parts_of(value):
    if isinstance(value, types.ModuleType) and not value.__name__.startswith("random_"):
        return []
    if isinstance(value, dict):
        return [*value.items(), ("factory", repr(getattr(value, "default_factory", None)))]
    if isinstance(value, (list, tuple, collections.deque, bytearray)):
        return enumerate(value)
    if isinstance(value, set):
        return enumerate(sorted(value))
    if isinstance(value, functools.partial):
        return enumerate((value.func, value.args, value.keywords))
    if isinstance(value, types.MethodType):
        return enumerate((value.__func__, value.__self__))
    if isinstance(value, staticmethod):
        return [("function", value.__func__)]
    if isinstance(value, property):
        return [("getter", value.fget)]
    if hasattr(value, "dispatch"):
        return [(kind.__name__, function) for kind, function in value.registry.items()]
    names = sorted({*getattr(value, "__dict__", ())} | {*getattr(type(value), "__slots__", ())})
    source = vars(value) if isinstance(value, type) else {}
    parts = [
        (name, source[name] if name in source else getattr(value, name, "unset"))
        for name in names
        if not name.startswith("_") or name == "__wrapped__"
    ]
    if isinstance(value, types.FunctionType):
        parts += [("line", value.__code__.co_firstlineno), ("defaults", value.__defaults__)]
        parts += [("keywords", value.__kwdefaults__)]
        parts += enumerate(cell.cell_contents for cell in value.__closure__ or ())
    elif not isinstance(value, type) and type(value).__module__.startswith("random_"):
        parts.append(("class", type(value)))
    return parts
'''

MODULE = """
import collections, dataclasses, enum, functools, types
class Plain:
    shared = []
    class Inner:
        level = 1
    def method(self, cache={}): return cache
    @staticmethod
    def static(seen=[]): return seen
    @property
    def computed(self): return 1
class Slotted:
    __slots__ = ("a", "b")
@dataclasses.dataclass
class Record:
    a: object = None
class Colour(enum.Enum):
    RED = 1
def plain(x=1, table={}, *, option=[]): return x
def registry():
    known, last = {}, None
    def put(key, value):
        nonlocal last
        known[key] = last = value
    def get(key): return known.get(key, last)
    return put, get
put, get = registry()
def set_global(name, value): globals()[name] = value
@functools.singledispatch
def show(value): return "other"
@functools.lru_cache
def cached(x, extra=[]): return x
table, items, instance, slotted = {"a": [1]}, [{}], Plain(), Slotted()
"""

VALUES = (
    *("1", "1.0", "True", "None", "'text'", "b''", "-0.0", "'long' * 2000", "object()", "{{1, 2}}"),
    *("[{0}, {1}]", "({0}, {1})", "{{'a': {0}, 2: {1}}}", "collections.deque([{0}], 3)"),
    *("collections.defaultdict(list, a={0})", "collections.OrderedDict(b={0}, a={1})"),
    *("types.SimpleNamespace(a={0})", "{m}Record({0})", "{m}Plain()", "{m}Colour.RED"),
    *("[{0}] * 150", "{{n: [n, {0}] for n in range(120)}}", "[[[[[[[[[{0}]]]]]]]]]"),
    *("functools.partial({m}Plain, {0})", "lambda x={0}: x", "{m}registry()", "bytearray(2)"),
    *("{m}Plain().method", "{m}table", "{m}items", "{m}instance", "{m}Plain.shared", "{m}get"),
)

CHANGES = (
    *("{m}.{name} = {value}", "setattr({m}, '{name}', {value})", "vars({m})['{name}'] = {value}"),
    *("{m}.set_global('{name}', {value})", "vars({m}).pop('{name}', None)"),
    *("{m}.{name} = getattr({other}, '{second}', 0)", "{m}.{name} = {other}"),
    "{m}.{name} = copy.copy(getattr({m}, 'table'))",
    *("{m}.table['{name}'] = {value}", "{m}.table = {{'new': {value}}}", "{m}.table.clear()"),
    *("{m}.items.append({value})", "{m}.items, {other}.items = {other}.items, {m}.items"),
    *("{m}.instance.{name} = {value}", "{m}.instance.a = {m}.instance", "{m}.slotted.a = {value}"),
    *("{m}.instance = {other}.Plain()", "{m}.Plain.{name} = {value}", "{m}.Colour.RED.a = {value}"),
    *("{m}.Plain.shared.append({value})", "{m}.Plain.Inner.level = {value}"),
    "if 'computed' in vars({m}.Plain): del {m}.Plain.computed",
    *("{m}.Plain.static().append({value})", "{m}.Plain().method()['{name}'] = {value}"),
    *("{m}.plain.{name} = {value}", "{m}.plain.__defaults__ = ({value}, {{}})"),
    *("{m}.plain.__kwdefaults__['option'] = {value}", "{m}.plain = {other}.plain"),
    *("{m}.put('{name}', {value})", "{m}.put, {m}.get = {other}.registry()"),
    *("{m}.show.register(int, lambda x, y={value}: y)", "{m}.cached.{name} = {value}"),
    *("{m}.cached.__wrapped__.__defaults__[0].append({value})", "mine.append({value})"),
    *("mine.append(getattr({m}, '{name}', 0))", "{m}.{name} = mine"),
    "for one in vars({m}).values():\n    if type(one) is list: one.append({value})",
)
NAMES = ("first", "second", "third", "fourth")


def random_value(chance, prefix, depth=2):
    inner = [random_value(chance, prefix, depth - 1) if depth else "0" for _ in range(2)]
    return "(" + chance.choice(VALUES).format(*inner, m=prefix) + ")"


def random_script(seed, folder):
    """Write a package and a module, and return a script that changes them."""
    chance = random.Random(seed)
    modules = [f"random_{seed}", f"random_{seed}.part", f"random_{seed}_beside"]
    (folder / modules[0]).mkdir()
    files = [f"{modules[0]}/__init__.py", f"{modules[0]}/part.py", f"{modules[2]}.py"]
    for number, file in enumerate(files):
        lines = [MODULE, *(f"{name} = {random_value(chance, '')}" for name in NAMES)]
        lines.append("{} = {}".format(*chance.sample(NAMES, 2)))
        if number:
            lines.append(f"from {modules[number - 1]} import {chance.choice((*NAMES, 'table'))}")
        (folder / file).write_text("\n".join(lines))
    lines = [f"import collections, copy, functools, types, observer, {', '.join(modules)}"]
    lines.append("mine = []")
    for _ in range(chance.randrange(1, 25)):
        module, other = chance.choices(modules, k=2)
        name, second = chance.choices(NAMES, k=2)
        value = random_value(chance, f"{other}.")
        change = chance.choice(CHANGES)
        lines.append(change.format(m=module, other=other, name=name, second=second, value=value))
    lines.append(f"def map(key, value): return observer.describe({', '.join(modules)}, mine)")
    return "\n".join(lines)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 250), marks=pytest.mark.slow)])
def test_map_sees_same_module_state_as_script(seeds, tmp_path, monkeypatch):
    (tmp_path / "observer.py").write_text(OBSERVER)
    scripts = [random_script(seed, tmp_path) for seed in seeds]
    monkeypatch.syspath_prepend(tmp_path)
    jobs, expected = [], []
    for script in scripts:
        main = types.ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", main)
        try:
            exec(script, vars(main))
            jobs.append(pickle_functions(Job(main.map, main.map)))
            expected.append(main.map(0, 0))
        finally:
            for name in [name for name in sys.modules if name.startswith(("random_", "observer"))]:
                del sys.modules[name]
    done = subprocess.run(
        [sys.executable, "-c", WORKER], input=pickle.dumps(jobs), capture_output=True, check=False
    )
    assert done.returncode == 0, done.stderr.decode()
    for script, found, wanted in zip(scripts, pickle.loads(done.stdout), expected, strict=True):
        differences = [pair for pair in zip(found, wanted, strict=False) if pair[0] != pair[1]]
        assert not differences[:1], script
        assert len(found) == len(wanted), script
