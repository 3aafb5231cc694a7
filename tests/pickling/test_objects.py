"""Pickling of objects that the standard pickle module cannot reconstruct."""

import ctypes
import dataclasses
import datetime
import functools
import io
import json
import pickle
import sqlite3
import struct
import sys
import sysconfig
import types
import weakref
from email import policy

import cloudpickle
import numpy
import pytest

from map_reduce.pickling import objects, process_state
from map_reduce.pickling.pickler import DataPickler, Pickler, ValuePickler, dump_bytes
from map_reduce.pickling.special_types import CLOUDPICKLE_TYPE_MODULES


class Proxy:
    def __init__(self, wrapped):
        self.wrapped = wrapped

    def __getattr__(self, name):
        return getattr(self.wrapped, name)


class Settings:
    __slots__ = ("held", "unset")

    def __init__(self):
        self.held = {"rate": 5}

    def __getattr__(self, name):
        return self.held[name]


class Tagged(str):
    def __new__(cls, text, tag):
        made = super().__new__(cls, text)
        made.tag = tag
        return made


class Amount(float):
    def __new__(cls, value, unit):
        made = super().__new__(cls, value)
        made.unit = unit
        return made


class Pair(tuple):
    def __new__(cls, left, right):
        return super().__new__(cls, (left, right))


class Data(bytes):
    def __new__(cls, data, kind):
        return super().__new__(cls, data)


class Named:
    def __new__(cls, name):
        return super().__new__(cls)

    def __init__(self, name):
        self.name = name


class Attributes(dict):
    __getattr__ = dict.__getitem__


class Items(list):
    def __getattr__(self, name):
        return self[int(name[1:])]


class Alone:
    """A class that supplies its own ``__new__`` arguments for unpickling."""

    def __new__(cls, name):
        return super().__new__(cls)

    def __getnewargs__(self):
        return ("again",)


class Money:
    __slots__ = ("amount",)

    def __init__(self, amount):
        object.__setattr__(self, "amount", amount)

    def __setattr__(self, name, value):
        raise AttributeError("it never changes")


class Day(datetime.date):
    pass


class Lengths(numpy.ndarray):
    def __array_finalize__(self, whole):
        self.unit = getattr(whole, "unit", None)


class NotPaid(OSError):
    def __init__(self, order, *, due):
        super().__init__(5, f"order {order}")
        self.due = due


class Call(tuple):
    def __getattr__(self, name):
        return self[0], name


def with_attributes(value, **attributes):
    vars(value).update(attributes)
    return value


def row():
    database = sqlite3.connect(":memory:")
    database.row_factory = sqlite3.Row
    return database.execute("select 1 as city, x'00' as [a \"b], null").fetchone()


SEEN = {
    "row": (row(), lambda value: (value["CITY"], value['a "b'], tuple(value), value.keys())),
    "proxy": (Proxy("ab"), lambda value: value.upper()),
    "slots": (Settings(), lambda value: value.rate),
    "text": (Tagged("a", 7), lambda value: (value, value.tag)),
    "number": (Amount(2.5, "m"), lambda value: (value, value.unit)),
    "tuple": (Pair(1, 2), tuple),
    "bytes": (Data(b"ab", 1), bytes),
    "object": (Named("n"), lambda value: value.name),
    "dict": (Attributes(a=1), lambda value: (value.a, dict(value))),
    "list": (Items("xyz"), lambda value: (value._1, list(value))),
    "tuple with a dict": (Call((1, {"a": 2})), lambda value: (value.anything, tuple(value))),
    "immutable": (Money(7), lambda value: value.amount),
    "date": (with_attributes(Day(2024, 2, 3), name="a"), lambda value: (value.day, value.name)),
    "array": (
        with_attributes(numpy.arange(3).view(Lengths), unit="km"),
        lambda value: (value[1:].unit, int(value.sum())),
    ),
    "exception": (NotPaid(3, due=[1]), lambda value: (str(value), value.errno, value.due)),
    "its own way": (Alone("first"), lambda value: type(value).__name__),
}


KEPT = Named("kept")
LIBRARY = ctypes.CDLL(None)
LIBRARY.atof.restype, LIBRARY.atof.argtypes = ctypes.c_double, [ctypes.c_char_p]
Callback = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int)
TOOLS = {
    "library": (LIBRARY, lambda tool: (tool.atof(b"2.5"), tool.abs(-3))),
    "function of a library": (LIBRARY.atof, lambda tool: tool(b"2.5")),
    "type of callbacks": (Callback, lambda tool: tool(lambda x: 2 * x)(4)),
    "struct": (struct.Struct("<BI"), lambda tool: tool.unpack(b"\1\2\0\0\0")),
    "JSON": (json.JSONDecoder(parse_float=str), lambda tool: tool.decode("[1, 2.50]")),
    "weak values": (weakref.WeakValueDictionary(a=KEPT), lambda tool: tool["a"].name),
    "weak keys": (weakref.WeakKeyDictionary({KEPT: 1}), lambda tool: [*tool.values()]),
}


@pytest.mark.parametrize("case", TOOLS)
def test_common_helper_objects_work_after_unpickling(case):
    tool, use = TOOLS[case]
    arrived, _ = pickle.loads(dump_bytes([tool, KEPT], Pickler))
    assert use(arrived) == use(tool)


@pytest.mark.parametrize("case", SEEN)
@pytest.mark.parametrize("pickler", [Pickler, DataPickler, ValuePickler])
@pytest.mark.sampled
def test_objects_keep_their_state_type_and_sharing_after_unpickling(case, pickler):
    value, seen = SEEN[case]
    arrived = pickle.loads(dump_bytes([value, value], pickler))
    assert seen(arrived[0]) == seen(value)
    assert arrived[0] is arrived[1]
    assert type(arrived[0]).__name__ == type(value).__name__


def test_a_proxy_that_refers_to_itself_is_restored():
    proxy = Proxy([])
    proxy.wrapped.append(proxy)
    arrived = pickle.loads(dump_bytes(proxy, Pickler))
    assert arrived.wrapped[0] is arrived


def test_class_whose_metaclass_defines_getattr_is_picklable():
    class Any(type):
        def __getattr__(cls, name):
            return name

    class Names(metaclass=Any):
        pass

    assert pickle.loads(dump_bytes(Names, Pickler)).colour == "colour"


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated at once")
def test_class_can_have_unresolvable_annotations():
    made = {"__name__": __name__}
    source = """class Word(str):
        def __new__(cls, text: str) -> OnlyForTypeCheckers:
            return super().__new__(cls, text)
    """
    exec(source, made)
    assert not objects._new_needs_arguments(made["Word"], str)


@pytest.mark.parametrize("kind", [Pickler, DataPickler, ValuePickler])
def test_constants_of_installed_modules_keep_their_identity(kind):
    constants = [policy.SMTP, dataclasses.MISSING, functools._initial_missing]
    others = [policy.SMTP.clone(linesep="other"), object()]
    *arrived, other, plain = pickle.loads(dump_bytes(constants + others, kind))
    assert all(one is constant for one, constant in zip(arrived, constants, strict=True))
    assert (other.linesep, type(plain)) == ("other", object)


INSTALLED = """
import sys, types
class Module(types.ModuleType):
    pass
sys.modules["precise"].__class__ = Module
class Constant:
    def __new__(cls, digits): return object.__new__(cls)
    def __getstate__(self): return None, {}
    def __setstate__(self, state): raise TypeError("it is a constant")
class Context:
    def __init__(self): self.pi, self.digits, self.shared = Constant(9), 15, [15]
context = Context()
"""


@pytest.mark.parametrize("part", ["Constant(9)", "type('Number', (), {'context': self})"])
def test_library_object_keeps_identity_even_if_attributes_cannot_be_unpickled(monkeypatch, part):
    installed = types.ModuleType("precise")
    installed.__file__ = sysconfig.get_path("purelib") + "/precise.py"
    monkeypatch.setitem(sys.modules, "precise", installed)
    exec(INSTALLED.replace("Constant(9)", part), vars(installed))
    context, pi, shared = installed.context, installed.context.pi, installed.context.shared
    context.digits, shared[0] = 40, 40
    pickled = dump_bytes(context, Pickler)
    context.digits, shared[0] = 15, 15
    assert pickle.loads(pickled) is context
    # Unpickling in the script must not overwrite the object's state.
    assert (context.digits, shared) == (15, [15])
    monkeypatch.setattr(process_state.PROCESS, "is_worker", True)
    assert pickle.loads(pickled) is context
    assert (context.digits, context.shared, context.pi) == (40, [40], pi)
    assert context.shared is shared


@pytest.mark.parametrize("mode", ["r", "r+", "a+"])
def test_unpickled_open_file_is_read_only(tmp_path, mode):
    path = tmp_path / "notes.txt"
    path.write_text("one\ntwo\n")
    with open(path, mode) as file:
        file.seek(0)
        file.readline()
        copy = pickle.loads(dump_bytes(file, Pickler))
        assert (copy.name, copy.mode, copy.readlines()) == (str(path), mode, ["two\n"])
        assert file.readlines() == ["two\n"]
        for change in (lambda: print("three", file=copy), copy.truncate):
            with pytest.raises(io.UnsupportedOperation, match="open it inside the function"):
                change()


def test_cloudpickle_dispatch_table_covers_only_expected_modules():
    kinds = [kind for kind in cloudpickle.Pickler._dispatch_table if isinstance(kind, type)]
    assert {kind.__module__ for kind in kinds} <= CLOUDPICKLE_TYPE_MODULES
