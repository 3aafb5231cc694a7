"""The script's definitions behave in a worker as they do in the script."""

import copyreg
import functools
import io
import itertools
import math
import pickle
import sys
import textwrap
import types

import cloudpickle
import pytest

from map_reduce import pickling
from map_reduce.pickling import (
    PROCESS,
    aliases,
    call_results,
    changes,
    cloudpickle_internals,
    markers,
    pickler,
)
from map_reduce.pickling.call_results import CallResultPickler
from map_reduce.pickling.pickler import DataPickler, Pickler, ValuePickler, dump_bytes
from map_reduce.util.job_local import SCRIPT_JOB, ScriptJob

IMPORTS = "import abc, ctypes, datetime, enum, functools, json, msgspec, random, sys, typing\n"

# A script, and the expressions that must have the same repr in a worker.
SCRIPTS = {
    "function attributes": (
        """
        class Row: pass
        class Cell: pass
        Alias = typing.List[int]
        def f(x: 'Row' = 1, *, y: typing.List['Cell'] = 2) -> 'Alias': return x, y
        f.tag = f.__doc__ = f.__name__ = f.__qualname__ = f.__module__ = 'changed'
        """,
        "f(), f.tag, f.__doc__, f.__name__, f.__qualname__, f.__module__, f.__code__.co_filename,"
        "typing.get_type_hints(f)",
    ),
    "closures": (
        """
        def make(n):
            def add():
                nonlocal n
                n = [n]
            return add, lambda: n, lambda: late
            late = 0
        add, get, unset = make(None)
        """,
        "add(), get(), 'empty' in repr(unset.__closure__)",
    ),
    "decorators": (
        """
        @functools.lru_cache(3, True)
        def cached(x, y): return x
        cached.tag = 1
        show = functools.singledispatch(lambda x: 'any')
        show.register(int, lambda x: 'int')
        class Task:
            def __init__(self, function): functools.update_wrapper(self, function)
            def __reduce__(self): return self.__name__
        @Task
        def task(): return 4
        class Lazy:
            @functools.cached_property
            def value(self): return 5
        """,
        "cached(1, 0), cached(1.0, 0), cached.cache_info(), cached.tag, show(1), show(''),"
        "task.__wrapped__(), Lazy().value",
    ),
    "methods": (
        """
        class A:
            def name(self): return 'a'
        class B(A):
            def name(self): return 'b'
        hidden = super(B, B()).name; draw = random.randint; own = random.Random(1).randint
        fast = random.random; make = dict.fromkeys; kinds = type(None), type(A.name)
        """,
        "hidden(), draw is random.randint, fast is random.random, own(0, 10**9), make('a'), kinds",
    ),
    "hooks": (
        """
        seen = []
        class Meta(type):
            def __new__(meta, name, bases, body, table):
                return super().__new__(meta, name, bases, body)
            def __init__(cls, *_, table): seen.append(table)
            def __setattr__(cls, name, value): raise AttributeError(name)
        class User(metaclass=Meta, table='users'): rate = 1
        class Plugin:
            def __init_subclass__(cls, key): seen.append(key)
        class Reader(Plugin, key='reader'): pass
        class Fast(Reader, key='fast'): pass
        """,
        "User.rate, type(User), Fast.__mro__, type('Late', (Plugin,), {}, key='late'), seen",
    ),
    "class layout": (
        """
        class Unit: pass
        class Outer:
            class Slots:
                __slots__ = ('a', '__b', '__weakref__')
                unit: 'Unit'
                def fill(self): self.a = self.__b = 1; return self.__b
        class Shape(abc.ABC):
            @abc.abstractmethod
            def area(self): pass
        Shape.register(range)
        S = Outer.Slots
        """,
        "S, S().fill(), hasattr(S(), '__dict__'), hasattr(S(), '__weakref__'),"
        "typing.get_type_hints(S), issubclass(range, Shape), Shape.__abstractmethods__,"
        "vars(S).get('__firstlineno__')",
    ),
    "instances in their class": (
        """
        class Town:
            known = {}
            prefix = 'in '
            def __new__(cls, name):
                town = cls.known[name] = super().__new__(cls)
                town.name = name; town.label = town.describe()
                return town
            def describe(self): return self.prefix + self.name
            def __reduce__(self): return Town, (self.name,)
        Town.CAPITAL = Town('Oslo')
        class Only:
            def __new__(cls): return cls.instance
        Only.instance = object.__new__(Only)
        class Missing:
            def __reduce__(self): return 'MISSING'
        MISSING = Missing(); MISSING.tag = 1
        class Pair:
            def __reduce__(self): return tuple, ([1, 2],)
            def __repr__(self): return '(1, 2)'
        pair = Pair()
        """,
        "Town.CAPITAL.label, [*Town.known], Only() is Only.instance, MISSING.tag, pair",
    ),
    "enums": (
        """
        class Planet(enum.Enum):
            MARS = RED = 6, 3
            def __init__(self, mass, radius): self.mass = mass
        class Code(bytes, enum.Enum):
            def __new__(cls, value):
                member = bytes.__new__(cls, [value]); member._value_ = value
                return member
            A = 65
        class Span(tuple, enum.Enum): DAY = 0, 24
        class Day(datetime.date, enum.Enum): FIRST = 2024, 1, 2
        class Unique: pass
        class Rule(enum.Enum): ONE = Unique()
        Rights = enum.Flag('Rights', 'READ WRITE')
        both = Rights(3); rule = Rule.ONE
        """,
        "[*Planet], Planet.RED.mass, Planet((6, 3)), Code(65)[:], Span.DAY[1], Day.FIRST.day, both,"
        "rule is Rule.ONE, '__init__' in vars(Span)",
    ),
    "typing": (
        """
        T = typing.TypeVar('T', bound=int, covariant=True)
        U = typing.TypeVar('U', int, str, contravariant=True)
        P = typing.ParamSpec('P'); Id = typing.NewType('Id', int); text = typing.AnyStr
        class Box(typing.Generic[T]): pass
        class Click(typing.TypedDict, total=False): page: str
        modern = ()
        if sys.version_info >= (3, 12):
            exec('type Tree = list[Tree]; type Twice[V] = tuple[V, V]; modern = Tree, Twice')
        """,
        "T, T.__bound__, T.__module__, U, U.__constraints__, type(P), Id, Id.__supertype__,"
        "Box[int], Click.__optional_keys__, text is typing.AnyStr,"
        "[(a, a.__value__, a.__type_params__, a.__module__) for a in modern]",
    ),
    "structs": (
        """
        T = typing.TypeVar('T')
        class Base(msgspec.Struct, typing.Generic[T], rename='upper', tag='b', tag_field='kind'):
            a: T
            b: list = msgspec.field(default_factory=lambda: [1])
            c: int = None
        class Row(Base[int], kw_only=True, order=True, omit_defaults=True, weakref=True, dict=True):
            d: int = 4
            e: int
            def __post_init__(self): self.e += 1
        class Key(msgspec.Struct, frozen=True, array_like=True, gc=False, cache_hash=True,
                  forbid_unknown_fields=True, repr_omit_defaults=True, eq=False): pass
        msgspec.json.Decoder(Row)
        def settings(config): return [getattr(config, n) for n in dir(config) if n[0] != '_']
        """,
        "Row, Row(0, e=1), msgspec.json.encode(Row(0, e=1)), Row.__match_args__, Base[str],"
        "[settings(kind.__struct_config__) for kind in (Row, Key)]",
    ),
    "codecs": (
        """
        meta = msgspec.Meta(ge=0, lt=5, multiple_of=2, title='t'), msgspec.Meta(max_length=0)
        a = msgspec.json.Decoder(int, strict=False, dec_hook=max, float_hook=min)
        b = msgspec.msgpack.Decoder(int, strict=False, dec_hook=max, ext_hook=min)
        c = msgspec.json.Encoder(enc_hook=str, order='sorted',
                                 decimal_format='number', uuid_format='hex')
        d = json.JSONDecoder(object_hook=len, parse_int=str, parse_constant=repr, strict=False,
                             object_pairs_hook=list, parse_float=len)
        """,
        "meta, [(x.type, x.strict, x.dec_hook) for x in (a, b)], a.float_hook, b.ext_hook,"
        "c.enc_hook, c.order, c.decimal_format, c.uuid_format, d.object_hook, d.strict,"
        """d.decode('{"a": [1, 2.5, NaN]}')""",
    ),
    "ctypes": (
        """
        class Head(ctypes.BigEndianStructure):
            _layout_ = 'ms'
            _pack_ = 1
            _fields_ = [('kind', ctypes.c_uint8), ('sizes', ctypes.c_uint16 * 2)]
        Pointer = ctypes.POINTER(ctypes.c_short)
        Callback = ctypes.CFUNCTYPE(ctypes.c_double, ctypes.c_int)
        """,
        "[*Head.from_buffer_copy(b'abcde').sizes], Pointer._type_, Callback._restype_,"
        "Callback._argtypes_",
    ),
}


@pytest.mark.parametrize(("script", "values"), SCRIPTS.values(), ids=list(SCRIPTS))
def test_definitions_behave_the_same_in_worker(sandbox, script, values):
    main = sandbox.run(f"{IMPORTS}{textwrap.dedent(script)}\ndef observe(): return {values}")
    pickled = dump_bytes(main.observe, Pickler)
    expected = [*map(repr, main.observe())]
    sandbox.restart(is_worker=True)
    observe = pickle.loads(pickled)
    assert [*map(repr, observe())] == expected
    assert PROCESS.main.observe is observe


RULES = """
RATE = 1
def scale(): return RATE
class Item:
    size = 1
    tags = []
    def rate(self): return RATE
    class Inner: pass
"""


def test_loading_again_keeps_changes_made_by_worker(sandbox):
    main = sandbox.run(RULES + "scale.tag = 1")
    pickled = dump_bytes((main.scale, main.Item), Pickler)
    edited = dump_bytes(sandbox.run("def scale(): return 0").scale, Pickler)
    sandbox.restart(is_worker=True)
    scale, kind = pickle.loads(pickled)
    assert PROCESS.main.Item is kind
    assert not hasattr(PROCESS.main, "Inner")
    PROCESS.main.RATE = scale.tag = kind.size = kind.tags = 2
    assert pickle.loads(pickled) == (scale, kind)
    assert (scale(), scale.tag, kind.size, kind.tags) == (2, 2, 2, 2)
    assert pickle.loads(edited)() == 0


def test_pool_worker_adds_missing_globals_to_known_function(sandbox):
    pickled = dump_bytes(sandbox.run(RULES).scale, Pickler)
    sandbox.restart(is_worker=True)
    pickle.loads(pickled)
    del PROCESS.main.RATE
    PROCESS.adds_bundles = True
    assert pickle.loads(pickled)() == 1


def test_copies_outside_worker_share_a_private_namespace(sandbox):
    main = sandbox.run(RULES)
    scale, rate = pickle.loads(pickling.dumps((main.scale, main.Item.rate)))
    assert scale.__globals__ is rate.__globals__ is not vars(PROCESS.main)
    assert scale.__globals__["__file__"] == main.__file__


@pytest.mark.parametrize(
    ("kind", "rates"), [(Pickler, [1, 1, 1]), (DataPickler, [1, 1, 2]), (ValuePickler, [2, 2, 2])]
)
def test_pickler_decides_whether_module_is_imported(sandbox, kind, rates):
    rules = sandbox.load("rules", RULES)
    rules.RATE = 2
    pickled = dump_bytes((rules.scale, rules.Item, rules), kind)
    sandbox.restart()
    scale, item, module = pickle.loads(pickled)
    assert [scale(), item().rate(), module.RATE] == rates


def test_module_registered_with_cloudpickle_is_sent_by_value(sandbox):
    vendor = sandbox.load("vendor", RULES, installed=True)
    vendor.RATE = vendor.Item.size = 2
    cloudpickle.register_pickle_by_value(vendor)
    try:
        scale, item = sandbox.send((vendor.scale, vendor.Item))
    finally:
        cloudpickle.unregister_pickle_by_value(vendor)
    assert (scale(), item.size) == (2, 2)


def test_results_of_two_workers_load_as_one_class_without_their_module(sandbox):
    results = []
    for _ in range(2):
        sandbox.restart(is_worker=True)
        results.append(pickling.dumps(sandbox.load("rules", RULES).Item()))
    sandbox.move()
    sandbox.load("rules", "class Item: pass")
    first, second = map(pickle.loads, results)
    assert type(first) is type(second)
    assert first.rate() == 1


@pytest.mark.parametrize(("is_sent", "rate"), [(True, 1), (False, 2)])
def test_item_replaces_imported_class_unless_job_has_its_module(sandbox, is_sent, rate):
    rules = sandbox.load("rules", RULES)
    rules.RATE = 2
    pickled = dump_bytes(rules.Item(), DataPickler)
    for _ in range(2):
        sandbox.restart(is_worker=True)
        PROCESS.files = {"rules": rules.__file__} if is_sent else {}
        item = pickle.loads(pickled)
        assert item.rate() == rate
        assert type(pickle.loads(pickled)) is type(item) is sys.modules["rules"].Item
        assert all(entry.imported is not entry.value for entry in PROCESS.from_items.values())
        pickled = pickling.dumps(item)


def test_missing_name_falls_back_to_definition_if_there_is_one(sandbox):
    rules = sandbox.load("rules", RULES + "class Locked: rows = (n for n in [])")
    scale, locked = (dump_bytes(value, DataPickler) for value in (rules.scale, rules.Locked))
    assert pickle.loads(locked) is rules.Locked
    del rules.scale, rules.Locked
    assert pickle.loads(scale)() == 1
    with pytest.raises(AttributeError, match="Locked"):
        pickle.loads(locked)


def test_monkeypatch_can_call_the_original(sandbox):
    vendor = sandbox.load("vendor", RULES, installed=True)
    sandbox.run("""
    import functools, vendor
    original = vendor.scale
    vendor.scale = functools.wraps(original)(lambda: original() + 10)
    class Item(vendor.Item): pass
    vendor.Item = Item
    """)
    patches = {name: dump_bytes(getattr(vendor, name), Pickler) for name in ("scale", "Item")}
    original = dump_bytes(vendor.scale.__wrapped__, Pickler)
    sandbox.restart(is_worker=True)
    vendor = __import__("vendor")
    scale, base = vendor.scale, vendor.Item
    changes.apply(vendor, patches)
    assert (vendor.scale(), vendor.Item.__base__, pickle.loads(original)) == (11, base, scale)


def test_submodules_are_imported_for_globals_and_closures(sandbox):
    sandbox.write({"shop/__init__": "", "shop/a": "N = 1", "shop/b": "N = 2"}, installed=True)
    main = sandbox.run(
        "import shop.a, shop.b\nf = lambda: shop.a.N, (lambda m: lambda: m.b.N)(shop)"
    )
    assert [function() for function in sandbox.send(main.f)] == [1, 2]


def test_objects_of_installed_module_keep_their_identity(sandbox):
    source = """
    import functools, random, sys, types
    MISSING = object(); RNG = random.Random()
    class Context: pass
    PLAIN = Context(); PLAIN.digits = 1; PLAIN.flags = FLAGS = []
    NESTED = Context(); NESTED.table = {}
    OWNER = Context(); OWNER.kind = type('Number', (), {'context': OWNER})
    class Misplaced: __module__ = 'nowhere'
    @functools.cache
    def cached(): pass
    """
    vendor = sandbox.load("vendor", source, installed=True)
    vendor.PLAIN.digits = 2
    vendor.FLAGS.append(3)
    names = ["MISSING", "RNG", "PLAIN", "OWNER", "Misplaced", "cached", "NESTED"]
    sent = sandbox.send({name: getattr(vendor, name) for name in names})
    vendor = sys.modules["vendor"]
    assert [name for name in names if sent[name] is not getattr(vendor, name)] == ["NESTED"]
    assert (vendor.PLAIN.digits, vendor.FLAGS) == (2, [3])
    result = pickling.dumps(vendor.PLAIN)
    sandbox.restart()
    assert pickle.loads(result).digits == 1
    vendor = sys.modules["vendor"]
    vendor.__class__ = type("Lazy", (types.ModuleType,), {})
    assert pickle.loads(pickling.dumps(vendor)) is vendor


def test_installed_metaclass_and_hook_run_again(sandbox):
    source = """
    seen = []
    class Meta(type):
        def __init__(cls, name, bases, body):
            seen.append(body['table'] if name == 'Strict' else name)
    class Base:
        def __init_subclass__(cls): seen.append(cls.__name__)
    """
    sandbox.write({"vendor": source}, installed=True)
    main = sandbox.run("""
    import vendor
    class Own(vendor.Meta): pass
    class A(metaclass=vendor.Meta): size = 1
    class B(vendor.Base): pass
    class C(metaclass=Own): pass
    class Strict(metaclass=vendor.Meta): table = 1
    """)
    strict = dump_bytes(main.Strict, Pickler)
    assert sandbox.send((main.A, main.B, main.C))[0].size == 1
    assert sys.modules["vendor"].seen == ["A", "B", "C"]
    with pytest.raises(TypeError, match="vendor cannot recreate the script's class Strict"):
        pickle.loads(strict)


def test_iterators_are_read_or_skipped():
    def copy(value, kind):
        return pickle.loads(dump_bytes(value, kind))

    values = [(n for n in [1]), itertools.chain([2]), {3: 4}.keys(), {3: 4}.items(), range(2)]
    assert copy(values, pickler.IteratorSkippingPickler) == [[], [], [], [], range(2)]
    assert copy(values, pickler.IteratorReadingPickler) == [[1], [2], [3], [(3, 4)], range(2)]
    assert copy(lambda: 5, pickler.IteratorReadingPickler)() == 5
    assert copy(io.BytesIO(b"a"), pickler.IteratorReadingPickler).read() == b"a"


def test_recursion_error_becomes_pickling_error():
    class Deep:
        def __reduce__(self):
            raise RecursionError

    with pytest.raises(pickle.PicklingError, match="nested too deeply"):
        dump_bytes(Deep(), Pickler)


def test_open_file_keeps_its_position(tmp_path):
    (tmp_path / "rows").write_bytes(b"one\ntwo\n")
    with open(tmp_path / "rows", encoding="utf-8") as file:
        file.readline()
        copy = pickle.loads(dump_bytes(file, Pickler))
        assert copy.read() == file.read() == "two\n"
    assert (copy.getvalue(), copy.name, copy.mode) == ("one\ntwo\n", file.name, "r")
    assert not copy.writable()
    with pytest.raises(io.UnsupportedOperation):
        copy.truncate()


def test_call_result_refers_to_class_of_script_without_defining_it(sandbox):
    kind = sandbox.run(RULES).Item
    defined = dump_bytes(kind(), CallResultPickler)
    PROCESS.script_classes = {kind}
    declared = dump_bytes(kind(), CallResultPickler)
    assert type(pickle.loads(declared)) is kind
    assert cloudpickle_internals.find_module_level_classes() == {kind, kind.Inner}
    sandbox.restart()
    with pytest.raises(LookupError, match="the class Item is defined in another script"):
        pickle.loads(declared)
    assert pickle.loads(defined).rate() == 1


def test_inline_attempt_does_not_reset_class_of_script(sandbox):
    kind = sandbox.run(RULES).Item
    pickled = dump_bytes(kind, Pickler)
    kind.size = 2
    token = SCRIPT_JOB.set(ScriptJob())
    try:
        assert pickle.loads(pickled).size == 2
    finally:
        SCRIPT_JOB.reset(token)


@pytest.mark.parametrize("order", [(0, 1, 0), (1, 0)])
def test_current_definition_wins_over_that_of_earlier_run(sandbox, order):
    pickles, tokens = [], []
    for number in "12":
        sandbox.restart()
        kind = sandbox.run(RULES.replace("1", number)).Item
        marker = object()
        pickles.append(dump_bytes((kind, marker), Pickler))
        tokens.append([("Item", pickler.get_class_token(kind)), ("M", markers.get_token(marker))])
    sandbox.restart(is_worker=True)
    aliases.adopt_tokens(*tokens)
    [(kind, _)] = {pickle.loads(pickles[run]) for run in order}
    assert (kind.size, kind().rate()) == (2, 2)
    PROCESS.main.RATE = kind.size = 3
    pickle.loads(pickles[1])
    assert (kind.size, kind().rate()) == (3, 3)


def test_aliases_skip_ambiguous_names_and_tokens_in_use():
    earlier = [("a", "a0"), ("b", "b0"), ("c", "a1"), ("gone", "g0")]
    found = aliases.find_aliases(earlier, [("a", "a1"), ("b", "b1"), ("b", "b2"), ("c", "c1")])
    assert found == {"a0": "a1"}
    assert aliases.load_with_aliases(aliases.resolve, "a0", found) == "a1"
    assert aliases.resolve("a0") == "a0"


def test_call_result_has_first_definition_of_module_class_except_in_pool(sandbox, monkeypatch):
    monkeypatch.setattr(call_results, "_module_classes", {})
    rules = sandbox.load("rules", RULES)
    pickles = []
    for rules.RATE, PROCESS.files in enumerate([{}, {"rules": None}, {"rules": None}]):
        pickles.append(dump_bytes((rules.Item, rules.scale), CallResultPickler))
    PROCESS.adds_bundles = True
    by_name = dump_bytes(rules.Item, CallResultPickler)
    assert by_name == pickle.dumps(rules.Item, pickling.PROTOCOL)
    sandbox.move()
    rates = [(kind().rate(), scale()) for kind, scale in map(pickle.loads, pickles)]
    assert rates == [(0, 0), (1, 1), (1, 2)]


def test_only_pool_worker_uses_reducer_of_metaclass(sandbox, monkeypatch):
    main = sandbox.run("class Meta(type): pass\nclass A(metaclass=Meta): pass")
    monkeypatch.setitem(copyreg.dispatch_table, main.Meta, lambda kind: (int, ()))
    assert pickle.loads(dump_bytes(main.A, CallResultPickler)) is main.A
    PROCESS.adds_bundles = True
    assert pickle.loads(dump_bytes(main.A, CallResultPickler)) == 0


def test_wrapt_function_is_rebuilt_unless_it_is_installed(sandbox):
    class FunctionWrapper:
        __module__ = "wrapt.wrappers"

        def __init__(self, wrapped):
            functools.update_wrapper(self, wrapped)
            self._self_wrapper = "wrapper"
            self._self_enabled = "enabled"

    reduce = Pickler(io.BytesIO()).reducer_override
    vendor, rules = sandbox.load("vendor", RULES, installed=True), sandbox.load("rules", RULES)
    for module in (vendor, rules):
        module.scale = FunctionWrapper(module.scale)
    assert reduce(vendor.scale) == "scale"
    assert reduce(rules.scale) == (FunctionWrapper, (rules.scale.__wrapped__, "wrapper", "enabled"))


def test_hidden_metaclass_is_found_through_one_of_its_classes(sandbox):
    source = "class Meta(type): pass\nclass A(metaclass=Meta): pass\ndel Meta"
    meta = sandbox.send(type(sandbox.load("vendor", source, installed=True).A))
    assert meta is type(sys.modules["vendor"].A)


def test_earlier_run_does_not_modify_class_of_script(sandbox):
    old = sandbox.run(RULES).Item
    pickled, token = dump_bytes(old, Pickler), pickler.get_class_token(old)
    current = sandbox.run(RULES.replace("1", "2")).Item
    found = aliases.load_with_aliases(
        pickle.loads, pickled, {token: pickler.get_class_token(current)}
    )
    assert (found, found.size) == (current, 2)


def test_provisional_global_is_replaced_only_in_main_by_current_run(sandbox):
    main, other = vars(PROCESS.main), {}
    PROCESS.loading_earlier = {int}
    for value in (1, 2):
        aliases.add_globals(main, {"A": value})
        aliases.add_globals(other, {"A": value, "B": value})
    PROCESS.loading_earlier = set()
    aliases.add_globals(other, {"A": 3})
    assert (main["A"], other["A"], PROCESS.provisional_globals) == (1, 1, {"A"})


def test_moved_module_is_found_through_alias_of_its_file(sandbox):
    old = sandbox.load("rules", RULES)
    pickled = dump_bytes(old.scale, DataPickler)
    sandbox.move()
    new = sandbox.load("rules", RULES)
    assert (
        aliases.load_with_aliases(pickle.loads, pickled, {old.__file__: new.__file__}) is new.scale
    )


def test_worker_imports_only_definitions_that_it_cannot_recreate(sandbox):
    sandbox.write({"orm": "class Base:\n def __init_subclass__(cls): pass"}, installed=True)
    source = "import orm\nclass Model(orm.Base): size = 1\nclass Locked: rows = (n for n in [1])"
    rules = sandbox.load("rules", RULES + source)
    rules.RATE = rules.Model.size = 2
    scale, model, locked = sandbox.send((rules.scale, rules.Model, rules.Locked), DataPickler)
    assert (scale(), model.size, next(locked.rows)) == (2, 1, 1)


def test_original_of_patched_builtin_function_is_picklable(sandbox, monkeypatch):
    original = PROCESS.replaced["math", "erf"] = math.erf
    monkeypatch.setattr(math, "erf", sandbox.run(RULES).scale)
    assert pickle.loads(pickling.dumps(original)) is original


def test_closed_or_write_only_file_is_rejected(tmp_path):
    with open(tmp_path / "rows", "w") as file, pytest.raises(pickle.PicklingError, match="reading"):
        dump_bytes(file, Pickler)
    with pytest.raises(pickle.PicklingError, match="closed"):
        dump_bytes(file, Pickler)


def test_main_module_is_sent_with_its_globals(sandbox):
    assert sandbox.send(sandbox.run("N = 1")).N == 1
