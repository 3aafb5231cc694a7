"""Objects that belong to one process: connections, manager proxies and compiled functions."""

import ctypes
import hashlib
import multiprocessing
import multiprocessing.connection
import multiprocessing.managers
import operator
import os
import pickle
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from map_reduce.errors import MapReduceWarning
from map_reduce.fingerprints.values import ValueDigester
from map_reduce.pickling import PROCESS, dumps, managers, numba_functions, shared_objects
from map_reduce.pickling.unsent import UnsentValue, UnsentValueError, fingerprint


def test_every_use_of_an_unsent_value_raises():
    value = UnsentValue("db", "it is open", "Close it")
    symbols = "+ - * @ / // % ** & | == != < <= > >= in"
    uses = [f"{a} {symbol} {b}" for symbol in symbols.split() for a, b in (("v", "()"), ("1", "v"))]
    uses.remove("v in ()")
    uses += [
        f"{name}(v)" for name in ("bool", "len", "iter", "next", "repr", "hash", "hex", "path")
    ]
    uses += [
        "v.message",
        "v.a = 1",
        "del v.a",
        "v(a=1)",
        "v[0]",
        "v[0] = 1",
        "del v[0]",
        "-v",
        "with v: 0",
        "f'{v:5}'",
    ]
    for use in uses:
        with pytest.raises(UnsentValueError, match=r"^db could not .*: it is open\. Close it$"):
            exec(use, {"v": value, "path": os.fspath})


def test_unsent_values_are_identified_by_their_state(tmp_path):
    def count(step, ignored):
        yield step

    numbers = count(2, [])
    assert fingerprint(numbers) == ("generator", count.__qualname__, "GEN_CREATED", [("step", 2)])
    assert fingerprint(hashlib.sha256(b"a")) != fingerprint(hashlib.sha256(b"b"))
    client = SimpleNamespace(dsn=[1], host="h", port=1, database="d", password="p")
    assert fingerprint(client) == ("types.SimpleNamespace", "h", 1, "d")
    path = str(tmp_path / "file")
    for mode, position in (("wb", 0), ("rb", 3)):
        with open(path, mode) as file, open(file.fileno(), mode, closefd=False) as unnamed:
            assert fingerprint(unnamed)[1] == ""
            file.seek(3)
            assert fingerprint(file)[1:] == (path, mode, position)
        assert fingerprint(file)[1:] == (path, mode, 0)
    for name, details in ((path, ([path], 0)), (":memory:", ([""], 1))):
        with closing(sqlite3.connect(name)) as connection:
            connection.executescript("create temp table t(n); insert into t values (1)")
            connection.row_factory = operator.is_
            assert fingerprint(connection)[1:] == details
        assert fingerprint(connection) == ("sqlite3.Connection",)


@pytest.mark.parametrize("name", ["SemLock", "BufferWrapper"])
def test_shared_object_is_found_except_in_globals_and_classes(sandbox, name):
    lock = type(name, (), {})()
    holders = [SimpleNamespace(a=[lock]), lambda: lock, lambda a=lock: a, lambda *, a=lock: a]
    assert all(map(shared_objects.holds_shared_object, holders))
    main = sandbox.run("def f(): return lock\nclass A: pass")
    main.lock = main.A.lock = lock
    others = [main, main.f, main.A()]
    others.append(others)
    assert not shared_objects.holds_shared_object(others)


@pytest.mark.posix
def test_connection_fails_only_when_it_is_used():
    reader, writer = multiprocessing.connection.Pipe(duplex=False)
    with reader, writer, pytest.raises(UnsentValueError, match="a multiprocessing connection"):
        pickle.loads(dumps(reader)).recv()


def test_error_is_attributed_to_manager_by_its_traceback():
    for module, expected in (("multiprocessing.managers", True), ("other", False)):
        with pytest.raises(ZeroDivisionError) as raised:
            exec("fail()", {"__name__": module, "fail": lambda: 1 / 0})
        assert shared_objects.is_from_manager(raised.value) == expected
    assert not shared_objects.is_from_manager(None)


KEPT = []


def RebuildProxy(name, options):
    return SimpleNamespace(**options, _close=SimpleNamespace(cancel=lambda: KEPT.append(name)))


class Proxy(multiprocessing.managers.BaseProxy):
    _token = SimpleNamespace(address="manager")

    def __init__(self, name, key):
        self._id = name
        self._authkey = key

    def __reduce__(self):
        return RebuildProxy, (self._id, {"authkey": self._authkey, "exposed": 1})


def test_key_of_manager_is_passed_in_a_file(sandbox, tmp_path, monkeypatch):
    process = SimpleNamespace(authkey=b"default key")
    monkeypatch.setattr(
        managers, "multiprocessing", SimpleNamespace(current_process=lambda: process)
    )
    monkeypatch.setattr(managers.util, "get_temp_dir", lambda: tmp_path)
    monkeypatch.setattr(managers, "_key_files", {})
    monkeypatch.setattr(managers, "_kept_objects", set())
    KEPT.clear()
    stale = dumps(Proxy("a", b"default key"))
    next(tmp_path.glob("key-*")).unlink()
    default, own = dumps(Proxy("a", b"default key")), dumps(Proxy("b", b"own key"))
    assert b"default key" not in default
    process.authkey = b"node"
    assert (pickle.loads(default).exposed, process.authkey) == (1, b"node")
    managers._key_files.clear()
    PROCESS.become_worker()
    assert not hasattr(pickle.loads(stale), "authkey")
    assert (pickle.loads(own).authkey, process.authkey) == (b"own key", b"node")
    assert pickle.loads(default).authkey == process.authkey == b"default key"
    load, arguments = managers.reduce_proxy(Proxy("c", b"own key"))
    assert (load(*arguments).authkey, KEPT) == (b"own key", ["a", "b"])
    with pytest.warns(MapReduceWarning, match="write nothing to it"):
        ValueDigester().digest(Proxy("a", b""))


@pytest.mark.posix
@pytest.mark.parametrize("use_errno", [False, True])
def test_shared_library_keeps_signatures_and_flags(use_errno):
    library = ctypes.CDLL(None, use_errno=use_errno)
    for function in (library.atof, library["atof"]):
        function.argtypes = [ctypes.c_char_p]
        function.restype = ctypes.c_double
        function.errcheck = lambda result, *_: -result
    copy = pickle.loads(dumps(library))
    assert (copy.atof(b"1.5"), [*copy.atof.argtypes]) == (-1.5, [ctypes.c_char_p])
    assert copy.atof._flags_ == function._flags_
    del library.atof
    assert pickle.loads(dumps(function))(b"2.5") == -2.5


class Dispatcher:
    """The part of a numba function that the library uses."""

    def __init__(self, py_func, sigs=(), can_compile=True):
        self.py_func = py_func
        self.sigs = sigs
        self.can_compile = can_compile
        self.stats = SimpleNamespace(cache_path="")
        self._cache = SimpleNamespace(_index_key=lambda *parts: parts)
        self.overloads = {tuple(signature.args): "" for signature in sigs}

    @classmethod
    def _rebuild(cls, **state):
        return cls(**state)

    def _reduce_states(self):
        return {"py_func": self.py_func, "sigs": self.sigs, "can_compile": self.can_compile}

    def enable_caching(self):
        self.stats.cache_path = "cache"

    def compile(self, signature):
        assert self.can_compile
        self.overloads[tuple(signature.args)] = self.stats.cache_path

    def disable_compile(self):
        self.can_compile = False


def test_numba_cache_key_covers_globals_and_other_files(sandbox):
    def get_key():
        make, arguments = numba_functions.reduce_dispatcher(dispatcher)
        return make(*arguments)._cache._index_key("signature")

    rules = sandbox.load("rules", "A = B = 1\ndef g(): return B")
    kernels = sandbox.load(
        "kernels", "import math, rules\nC = 1\ndef f(): f, math.pi, rules.A, rules.g, lambda: C"
    )
    rules.g = Dispatcher(rules.g)
    dispatcher = Dispatcher(kernels.f)
    dispatcher.enable_caching()
    keys = [get_key(), get_key()]
    for module, name in ((rules, "A"), (rules, "B"), (kernels, "C")):
        setattr(module, name, 2)
        keys.append(get_key())
    os.utime(rules.__file__, (1, 1))
    assert (len({*keys, get_key()}), keys[0][0]) == (5, "signature")
    kernels.C = (n for n in [])
    assert numba_functions.reduce_dispatcher(dispatcher) is NotImplemented


def test_numba_cache_is_enabled_before_compiling_unless_source_differs(sandbox):
    kernels = sandbox.load("kernels", "def f(): pass")
    os.utime(kernels.__file__, (1, 1))
    dispatcher = Dispatcher(kernels.f, [SimpleNamespace(args=[int])], can_compile=False)
    assert numba_functions.reduce_dispatcher(dispatcher) is NotImplemented
    dispatcher.enable_caching()
    make, arguments = numba_functions.reduce_dispatcher(dispatcher)
    copy = make(*arguments)
    assert (copy.overloads, copy.can_compile, copy._cache._index_key()) == (
        {(int,): "cache"},
        False,
        (),
    )
    sandbox.write({"kernels": ""})
    os.utime(kernels.__file__, (1, 1))
    assert make(*arguments).overloads == {(int,): ""}
    os.remove(kernels.__file__)
    assert make(*numba_functions.reduce_dispatcher(dispatcher)[1]).overloads == {(int,): ""}
