"""The functions that recreate the script's process state during unpickling."""

import abc
import codecs
import contextvars
import marshal
import os
import random
import signal
import sys
import weakref
from types import SimpleNamespace

from map_reduce.pickling import PROCESS, rebuild


class Node:
    pass


def test_context_variable_keeps_default_and_value():
    def read(**values):
        variable = rebuild.make_context_variable("name", values)
        default = contextvars.Context().run(variable.get) if "default" in values else "none"
        return default, variable.get("unset")

    run = contextvars.Context().run
    assert run(read) == ("none", "unset")
    assert run(read, value=None) == ("none", None)
    assert run(read, default=1, value=1.0) == (1, 1.0)
    assert run(read, default=None, value=None) == run(read, default=None) == (None, "unset")


def test_setter_is_called_only_with_changed_values():
    def setter(*arguments, **keywords):
        calls.append(arguments or keywords)

    calls = []
    options = {"a": 1, "b": 2}
    for present, wanted in (
        (1, 1),
        (1, 0),
        (options, options),
        (options, {"a": 1, "b": 3, "c": None}),
    ):
        assert rebuild.call_setter(setter, lambda present=present: present, wanted) is setter
    assert calls == [(0,), {"b": 3, "c": None}]


def test_registrations_extend_what_the_process_has(sandbox):
    vendor = sandbox.load("vendor", "class A: table = {1: 1, 2: 2}", installed=True)
    assert rebuild.add_entries(("vendor", "A", "table"), {2: 0, 3: 0}) is vendor.A.table
    assert vendor.A.table == {1: 1, 2: 0, 3: 0}
    sandbox.names.add("alias")
    assert rebuild.add_module_aliases({"alias": os, "vendor": os}) is sys.modules
    assert (sys.modules["alias"], sys.modules["vendor"]) == (os, vendor)
    base = rebuild.register_subclasses(abc.ABCMeta("Base", (), {}), [int, str])
    assert [issubclass(kind, base) for kind in (int, str, bytes)] == [True, True, False]


def test_codecs_and_signal_handlers_are_installed(monkeypatch):
    searches, handlers = [], {}
    with monkeypatch.context() as patch:
        patch.setattr(codecs, "register", searches.append)
        patch.setattr(codecs, "register_error", handlers.__setitem__)
        patch.setattr(signal, "signal", handlers.__setitem__)
        assert rebuild.register_codecs([min, max], {"skip": len}) is codecs.register
        assert rebuild.set_signal_handlers({1: min, 2: max}) is signal.signal
    assert (searches, handlers) == ([min, max], {"skip": len, 1: min, 2: max})


def test_class_statement_runs_once_per_identifier(sandbox):
    code = marshal.dumps(compile("class Model: size = SIZE", "job.py", "exec"))
    first, second, again = (
        rebuild.run_statement(code, "Model", token, {"SIZE": token}) for token in "aba"
    )
    assert first is again is not second
    PROCESS.aliases["old"] = "b"
    assert rebuild.find_declared_class("old", "Model") is second
    rebuild.fill_main(None, {"SIZE": "c", "NEW": "c"})
    assert (second.size, PROCESS.main.SIZE, PROCESS.main.NEW) == ("a", "a", "c")


def test_singleton_overwrites_a_global_only_in_worker(sandbox):
    main = sandbox.run("A = 1")
    assert (type(rebuild.load_singleton("A", Node)), main.A) == (Node, 1)
    assert rebuild.load_singleton("B", Node) is rebuild.load_singleton("B", Node) is main.B
    PROCESS.become_worker()
    PROCESS.main.A = 1
    assert rebuild.load_singleton("A", Node) is PROCESS.main.A


def test_new_generators_are_seeded_and_recorded(sandbox):
    seeds = [1]
    created = [
        rebuild.note_lost_seed(rebuild.make_seeded_generator(random.Random)),
        rebuild.make_seeded_generator(lambda: SimpleNamespace(manual_seed=None, seed=seeds.pop)),
        rebuild.make_numpy_generator(str, int),
    ]
    assert (PROCESS.new_generators, PROCESS.lost_seeds) == (created, created[:1])
    assert (seeds, created[2]) == ([], "0")


def test_weakly_referenced_objects_stay_alive(sandbox):
    reference = rebuild.make_weak_reference(Node())
    rebuild.fill_weak(members := weakref.WeakSet(), [Node()])
    assert (type(reference()), len(members), rebuild.make_weak_reference(None)()) == (Node, 1, None)


def test_type_parameter_is_created_once_per_identifier(sandbox):
    first, again = (rebuild.make_type_parameter("TypeVar", "T", "m", (), {}, "id") for _ in "ab")
    assert first is again


def test_closure_does_not_reuse_global_function_with_same_code(sandbox):
    make = sandbox.run("def make(n):\n global f\n def f(): return n\n return f").make
    assert [function() for function in sandbox.send([make(1), make(2)][::-1])] == [2, 1]
