"""Which changes the hash of a function's state notices."""

import collections
import functools
import itertools
import queue
import sqlite3
import sys
import threading
from types import ModuleType, SimpleNamespace

import pytest

from map_reduce.execution.diagnostics.state_hash import ITEMS_MAX, OBJECTS_MAX, hash_state
from map_reduce.pickling import PROCESS


class Client:
    pass


class SlottedClient:
    __slots__ = ("host",)


@pytest.fixture(autouse=True)
def _no_values(monkeypatch):
    monkeypatch.setattr(PROCESS, "list_values", list)


def define(source):
    """Return the function ``call`` of a new user module."""
    module = ModuleType("helpers")
    exec(source, vars(module))
    return module.call


def set_host(holder):
    holder.host = "replica"


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: {"replica": -1}, lambda state: state.update(replica=-2)),
        (lambda: ["a", "b"], list.pop),
        (lambda: [0] * (ITEMS_MAX + 2), list.pop),
        (lambda: ([{"dead": set()}],), lambda state: state[0][0]["dead"].add("a")),
        (lambda: collections.deque("ab"), collections.deque.rotate),
        (queue.Queue, lambda state: state.put("a")),
        (Client, set_host),
        (SlottedClient, set_host),
        (SimpleNamespace, set_host),
        (threading.local, set_host),
        (lambda: type("Settings", (), {}), set_host),
        (lambda: type("Settings", (), {})(), lambda state: set_host(type(state))),
        (lambda: ModuleType("settings"), set_host),
    ],
)
@pytest.mark.parametrize("holder", ["per_worker", "closure", "partial"])
def test_change_of_reachable_object_changes_hash(holder, make, change, monkeypatch):
    state = make()
    functions = {
        "per_worker": len,
        "closure": define("call = lambda state: lambda: state")(state),
        "partial": functools.partial(len, state),
    }
    monkeypatch.setattr(PROCESS, "list_values", lambda: [state] if holder == "per_worker" else [])
    before = hash_state(functions[holder])
    assert hash_state(functions[holder]) == before
    change(state)
    assert hash_state(functions[holder]) not in (before, None)


def test_global_of_decorated_function_changes_hash():
    call = define("replica = 1000\ndef call(_):\n global replica\n replica += 1\n replica += 1")
    decorated = functools.singledispatch(call)
    decorated(0)
    hashes = set()
    for _ in range(5):
        call(0)
        hashes.add(hash_state(decorated))
    assert len(hashes - {None}) == 5


def test_internals_of_driver_do_not_change_hash():
    connection = sqlite3.connect(":memory:")
    state = {"connection": connection, "lock": threading.Lock(), "module": sys}
    before = hash_state(state)
    connection.execute("select 1")
    connection.close()
    assert before is not None
    assert hash_state(state) == before


def test_long_container_and_cycle_can_be_hashed():
    state = {"table": dict.fromkeys(range(OBJECTS_MAX))}
    state["state"] = state
    assert hash_state(state) is not None


@pytest.mark.parametrize(
    "state",
    [iter("ab"), itertools.cycle("ab"), [[0] * ITEMS_MAX for _ in range(OBJECTS_MAX // ITEMS_MAX)]],
    ids=["iterator", "cycle", "large"],
)
def test_state_whose_changes_are_invisible_has_no_hash(state):
    assert hash_state({"hosts": state}) is None


def test_hash_runs_no_user_code():
    make = define(
        "def fail(*_): raise AssertionError\n"
        "names = '__len__ __iter__ __hash__ __eq__ __getattribute__ __bool__'.split()\n"
        "Meta = type('Meta', (type,), {'__hash__': fail})\n"
        "call = lambda base: Meta('Proxy', (base,), dict.fromkeys(names, fail))"
    )
    assert hash_state([make(dict)(), make(object)(), make(ModuleType)("lazy")]) is not None
