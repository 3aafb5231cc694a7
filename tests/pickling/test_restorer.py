"""A worker's imported modules get the state that the script's modules had."""

import hashlib
import importlib
import os
import pickle
import sys
import textwrap
import types
import typing

import pytest

from map_reduce.pickling import PROCESS, markers, state
from map_reduce.pickling.arrays import ArrayPickler
from map_reduce.pickling.pickler import DeferredCall
from map_reduce.pickling.restoring import Restorer
from map_reduce.pickling.unsent import UnsentValue, UnsentValueError
from map_reduce.shipping import module_state

IMPORTS = "import collections, enum, functools, threading, vendor\n"
VENDOR = """
REGISTRY = {}
class Client:
    def __init__(self, value=0): self.value = value
class Closing(Client):
    def __del__(self): pass
class Guarded(Client):
    def __setattr__(self, name, value): vars(self)[name] = value
class Slotted(Client):
    __slots__ = ("value",)
class Stateful(Client):
    def __getstate__(self): return vars(self)
class Broken:
    def __reduce__(self): return int, ("broken",)
DEFAULT = Client()
"""


class Collector:
    pickler = ArrayPickler

    def __init__(self):
        self.buffers = []
        self.codes = []

    def add_buffers(self, buffers):
        self.buffers += buffers
        return range(len(self.buffers) - len(buffers), len(self.buffers))

    def add_source(self, name):
        return name == "rules"

    def add_code(self, code, namespace):
        self.codes.append(code)

    def global_value(self, value):
        return value


def run_in(module, text):
    exec(compile(textwrap.dedent(text), module.__file__, "exec"), vars(module))


def start_worker(sandbox, source, change, *, is_used=True, shared=()):
    """Run ``change`` in the script's module, and import the module in a new worker."""
    sandbox.write({"vendor": VENDOR}, installed=True)
    module = sandbox.load("rules", IMPORTS + textwrap.dedent(source))
    run_in(module, change)
    collector = Collector()
    snapshot = module_state.Snapshot(collector, 1 << 24, set())
    snapshot.add([module])
    references = [snapshot.reference_to(eval(path, vars(module))) for path in shared]
    _, reached = snapshot.find_reachable({*vars(module)} if is_used else set())
    snapshot.add_tables(reached)
    graph = snapshot.finish(reached, 0)
    sandbox.restart(is_worker=True)
    PROCESS.buffers = collector.buffers
    return Restorer(graph), importlib.import_module("rules"), references


# Each case has the source of a module, code with which the script modifies it, and assertions to
# run in the worker. In the assertions, `old` has the values as they were after the import.
CASES = {
    "atoms": (
        "a = 1; b = 0.0; c = 'x'; gone = 1; none = None",
        "a = True; b = -0.0; c = 'y'; new = None; del gone, none",
        """
        assert repr((a, b, c, new)) == "(True, -0.0, 'y', None)"
        assert not {'gone', 'none'} & globals().keys()
        """,
    ),
    "containers": (
        """
        a = [1, 2]; b = {'x': 1, 'y': [], 'z': 3}; c = {1}; inner = vendor.held = b['y']
        d = collections.defaultdict(list); e = collections.deque([1], 2); f = e.copy()
        g = []
        """,
        """
        a.pop(0); b['x'] = b.pop('x'); del b['z'], inner; b['y'].append(1); c ^= {1, 2}
        d.default_factory = int; e += [2, 3]; f = collections.deque([5], 3); g = {1}
        h = collections.Counter('aa'); h['self'] = h
        """,
        """
        assert (a, [*b.items()], c, d[0], [*e]) == ([2], [('y', [1]), ('x', 1)], {2}, 0, [2, 3])
        assert all(globals()[name] is old[name] for name in 'abcde') and b['y'] is vendor.held
        assert (f.maxlen, [*f], g, h['a']) == (3, [5], {1}, 2) and h['self'] is h
        """,
    ),
    "aliases": (
        "a = b = []; c = []; d = []; e = vendor.REGISTRY; f = g = vendor.Client()",
        "b = [1]; d = c; c.append(2); e = {'own': 1}; f.value = 1; g = vendor.Client(2)",
        """
        assert (a, b, c, e, vendor.REGISTRY) == ([], [1], [2], {'own': 1}, {}) and c is d
        assert (f.value, g.value) == (1, 2) and c is old['c']
        """,
    ),
    "installed globals": (
        "a = vendor.REGISTRY; b = vendor.DEFAULT",
        "a['x'] = 1; b = vendor.Client(5)",
        "assert (vendor.REGISTRY, b.value, vendor.DEFAULT.value) == ({'x': 1}, 5, 0)",
    ),
    "instances": (
        """
        class Box:
            __slots__ = ('x', 'y', '__dict__')
            def __new__(cls, x): return object.__new__(cls)
            def __init__(self, x): self.x = self.y = self.z = x
            def __hash__(self): return len(self.x)
        a = Box([]); table = {(1, 2): [1], (3, 4): [2]}; vendor.held = [*table.values()]
        """,
        "a.x = 1; a.w = 2; del a.y, a.z; b = Box([1, 2]); keys = {Box([3]): 4}; table[3, 4] += [5]",
        """
        assert (a.x, hasattr(a, 'y'), vars(a), b.x) == (1, False, {'w': 2}, [1, 2])
        assert a is old['a'] and b.x is b.z and keys[next(iter(keys))] == 4
        assert vendor.held == [[1], [2, 5]]
        """,
    ),
    "classes": (
        """
        class A:
            rate = gone = 1
            def __len__(self): return 1
            kept = staticmethod(len)
        class B: pass
        class Color(enum.Enum):
            RED = 1
            BLUE = 2
        chosen = A; color = Color.RED; vendor.held = vars(A)['kept']
        def make():
            class Local: rate = 7
            return Local
        """,
        """
        A.rate = 2; del A.gone, A.__len__; chosen = B; color = Color.BLUE; color.note = 1
        A.static = staticmethod(lambda: 3); A.bound = classmethod(lambda cls: cls.rate)
        A.size = property(len, max, min); method = A.bound; Made = make()
        """,
        """
        assert A is old['A'] and chosen is B and not {'gone', '__len__'} & vars(A).keys()
        assert (A().static(), A.bound(), method(), Made.rate) == (3, 2, 2, 7)
        assert (A.size.fget, A.size.fset, A.size.fdel) == (len, max, min)
        assert color is Color.BLUE and color.note == 1 and vars(A)['kept'] is vendor.held
        """,
    ),
    "functions": (
        """
        def f(x=1, *, y=2): return x, y
        def g(): return 1
        """,
        """
        f.__defaults__ = (3,); f.__kwdefaults__ = {'y': 4}; f.tag = 5; f.__doc__ = 'doc'
        f.__name__ = 'name'; f.__qualname__ = 'qualified'; join = vendor.Client.__init__
        def g(): return f()
        """,
        """
        assert (g(), f.tag, f.__doc__, f.__name__) == ((3, 4), 5, 'doc', 'name')
        assert f is old['f'] and f.__qualname__ == 'qualified' and join is vendor.Client.__init__
        """,
    ),
    "closures": (
        """
        def make(n):
            def put(value):
                nonlocal n
                n = value
            return lambda: n, put
        get, put = make(0); a, b = make(0); empty, _ = make(0); c, _ = make([]); vendor.held = c()
        d, _ = make(0); _, e = make(0)
        """,
        """
        put(1); _, b = make(5); d, e = make(2); c().append(1)
        del empty.__closure__[0].cell_contents
        """,
        """
        b(9); e(3)
        assert (get(), a(), d(), vendor.held) == (1, 0, 3, [1]) and get is old['get']
        assert 'empty' in repr(empty.__closure__[0])
        """,
    ),
    "dispatchers": (
        "f = functools.singledispatch(lambda x: 'any'); g = lambda x: 0",
        """
        f.register(int, lambda x: 'int'); f.tag = 1
        g = functools.singledispatch(lambda x: 'other'); g.register(str, lambda x: 'str')
        """,
        """
        assert (f(1), f(''), f.tag, g(1), g('')) == ('int', 'any', 1, 'other', 'str')
        assert f is old['f']
        """,
    ),
    "immutable containers": (
        "a = ([], 1); b = (1, 2); c = (1, 3); f = functools.lru_cache(lambda: 1)",
        """
        a[0].append(1); b = (1, 2, 3); c = (1, 4)
        g = functools.lru_cache(7, True)(lambda: 2); g.tag = 1
        """,
        """
        assert (a, b, c) == (([1], 1), (1, 2, 3), (1, 4)) and a is old['a'] and f is old['f']
        assert (g(), g.cache_info().maxsize, g.tag) == (2, 7, 1)
        """,
    ),
    "sentinels": (
        "a = b = object(); c = []",
        "b = object(); c = object(); both = [a, b]",
        "assert a is old['a'] is not b and both == [a, b] and type(c) is object",
    ),
    "large containers": (
        """
        a = [[n] for n in range(101)]; vendor.held = a[5]
        b = dict.fromkeys(range(1, 103)); c = []
        """,
        "b[7] = c; del b[1]; c += range(101); user = vendor.Client(a[5])",
        """
        assert [*b] == [*range(2, 103)] and b[7] is c and b is old['b'] and c == [*range(101)]
        assert a[5] is vendor.held is user.value
        """,
    ),
    "installed objects": (
        """
        same = vendor.Closing(); a = vendor.Client(); b = vendor.Closing(); c = vendor.Guarded()
        d = vendor.Slotted(); e = vendor.Stateful(); f = vendor.Client()
        """,
        """
        a.value = b.value = c.value = d.value = e.value = [1]; f = vendor.Closing(a.value)
        user = vendor.Client(a)
        """,
        """
        assert [name for name in 'abcdef' if globals()[name] is old[name]] == ['a']
        assert a.value == [1] and all(x.value is a.value for x in (b, c, d, e, f))
        assert same is old['same'] and user.value is a
        """,
    ),
    "arrays": (
        "import numpy; a = numpy.zeros(9000); b = numpy.zeros(9000)",
        "b[-1] = 1",
        "assert a is old['a'] and b.sum() == 1",
    ),
    "values that a worker creates itself": (
        """
        lock = threading.Lock(); client = None
        def connect():
            global client
            if client is None:
                client = (n for n in [1])
        """,
        "connect()",
        "assert lock is old['lock'] and client is None",
    ),
}


@pytest.mark.parametrize(("source", "change", "check"), CASES.values(), ids=list(CASES))
def test_worker_sees_changes_of_script(sandbox, source, change, check):
    restorer, module, _ = start_worker(sandbox, source, change)
    imported = vars(module).copy()
    restorer.restore()
    module.old = imported
    run_in(module, check)


def test_values_that_cannot_be_restored_raise_on_use(sandbox):
    source = "rows = (n for n in [1, 2]); table = []"
    change = "next(rows); bad = vendor.Broken(); table += [0] * 101; table += [vendor.Broken()]"
    restorer, module, _ = start_worker(sandbox, source, change + "; ok = 1; new = [*table]")
    restorer.restore()
    assert module.ok == 1
    for name in ("rows", "bad", "table", "new"):
        with pytest.raises(UnsentValueError, match="could not be sent"):
            len(getattr(module, name))
    with pytest.raises(UnsentValueError, match=r"rules\.bad .* ValueError: .*broken"):
        module.bad()


def test_unrestorable_list_in_a_tuple_raises_instead_of_being_empty(sandbox):
    change = "table = [0] * 101 + [vendor.Broken()]; pair = (table, 2)"
    restorer, module, _ = start_worker(sandbox, "", change)
    restorer.restore()
    assert module.pair[1] == 2
    with pytest.raises(UnsentValueError, match="could not be sent"):
        len(module.pair[0])


def test_unused_table_is_available_only_if_import_reproduces_it(sandbox, monkeypatch):
    monkeypatch.setattr(module_state, "TABLE_ENTRIES", 100)
    source = "same = [[n] for n in range(200)]; changed = [0] * 200"
    restorer, module, _ = start_worker(sandbox, source, "changed[0] = 1", is_used=False)
    restorer.restore()
    assert module.same[-1] == [199]
    with pytest.raises(UnsentValueError, match="gives a different value"):
        len(module.changed)


def test_large_array_replaces_equal_imported_array(sandbox, monkeypatch):
    monkeypatch.setattr(module_state, "REPLACED_BYTES_MIN", 1)
    restorer, module, _ = start_worker(sandbox, "import numpy; a = numpy.ones(9000)", "")
    imported = module.a
    restorer.restore()
    assert module.a is not imported
    assert module.a.sum() == 9000


def test_restoring_registers_sentinels_and_keeps_implicit_attributes(sandbox):
    restorer, module, _ = start_worker(sandbox, "MISSING = object()\nclass A: pass", "")
    sandbox.names.add("rules.inner")
    inner = module.inner = sys.modules["rules.inner"] = types.ModuleType("rules.inner")
    module.A.__implicit__ = 1
    restorer.restore()
    assert (module.inner, module.A.__implicit__) == (inner, 1)
    assert markers.get_token(module.MISSING)


@pytest.mark.parametrize("is_worker", [True, False])
def test_shared_objects_are_copies_outside_worker(sandbox, is_worker):
    source = "a = []; b = vendor.Client([])\nclass A: rate = 1"
    change = "a += [A(), lambda n=4: n]; b.value.append(2); A.rate = 3"
    restorer, module, references = start_worker(sandbox, source, change, shared=["a", "b.value"])
    PROCESS.is_worker = is_worker
    if is_worker:
        restorer.restore()
    first, second = map(restorer.shared, references)
    assert (first[1](), second) == (4, [2])
    assert [first is module.a, second is module.b.value, module.A.rate == 3] == [is_worker] * 3


def test_kept_module_receives_only_values_that_were_missing(sandbox):
    restorer, module, _ = start_worker(sandbox, "a = []; b = 0", "a.append(1); b = 1; c = [a, 2]")
    module.c = UnsentValue("c", "unused")
    restorer.restore({"rules"})
    assert (module.a, module.b, module.c) == ([], 0, [[], 2])
    assert module.c[0] is module.a


def test_repeated_import_has_no_effect_on_kept_modules(sandbox):
    restorer, module, _ = start_worker(sandbox, "a = [1]; b = 1; c = vendor.REGISTRY", "")
    module.connection = UnsentValue("connection", "open")
    os.environ["PLUGIN_MODE"] = "script"
    plugin = """
    import os, rules
    rules.a.append(2); rules.b = rules.connection = rules.c['x'] = 2
    os.environ['PLUGIN_MODE'] = 'import'
    """
    sandbox.write({"plugin": plugin})
    restorer.import_again(["plugin"], {"rules"})
    assert (module.a, module.b, module.connection, module.c) == ([1], 1, 2, {"x": 2})
    assert os.environ["PLUGIN_MODE"] == "script"


def test_digest_file_keeps_data_up_to_its_limits():
    file = state.ChunkDigestFile(4, 5)
    file.write(b"ab")
    file.write(pickle.PickleBuffer(b"cd"))
    assert file.chunks == [b"ab", b"cd"]
    file.write(b"e")
    file.add_buffers([memoryview(b"fg").cast("H")])
    assert (file.chunks, file.size) == (None, 7)
    assert file.hash.digest() == hashlib.sha256(b"abcdefg").digest()
    with pytest.raises(state.PickleTooLargeError):
        state.ChunkDigestFile(4, 5).write(b"abcdef")
    with pytest.raises(pickle.PicklingError):
        state.TreePickler(state.ChunkDigestFile(99)).dump([range(1)])


def test_tracker_records_only_objects_whose_identity_matters():
    class Hashable:
        def __hash__(self):
            return 0

    node, nested = [], []
    tracker = state.ReferenceTracker({id(node): 0, id(nested): (2, 3)})
    mutable = [[], {}, Hashable(), iter([]), lambda: 0]
    others = [1, (1,), frozenset(), object(), int, os, len, run_in, typing.TypeVar("T")]
    others.append(DeferredCall(int, ()))
    assert {*map(tracker.persistent_id, others + mutable)} == {None}
    assert [*tracker.contained.values()] == mutable
    assert [*map(tracker.persistent_id, (node, nested))] == [0, "2.3"]
    assert tracker.used == {0, (2, 3)}
    assert [*map(state.is_flat, [([1], [""]), ([()], [1]), ([1], [[]])])] == [True, False, False]


def test_installed_globals_have_name_from_earliest_module(sandbox):
    vendor = sandbox.load("vendor", VENDOR, installed=True)
    sandbox.load("addon", "from vendor import REGISTRY as ALIAS", installed=True)
    rules = sandbox.load("rules", "OWN = []")
    found = state.InstalledGlobals(sys.modules)
    assert found.find(vendor.REGISTRY) == ("vendor", "REGISTRY")
    assert found.find(rules.OWN) is found.find(vendor.Client) is None
    assert dict(state.get_entries(state.MODULE, rules)).keys() == {"__doc__", "OWN"}
