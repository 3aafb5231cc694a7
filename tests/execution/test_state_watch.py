"""A worker notices the state of a pipeline's steps, however they change it."""

import functools
import heapq
import itertools
import logging
import re
import sys
import types
import weakref
from collections import Counter, OrderedDict, UserDict, defaultdict, deque

import numpy as np
import pytest
from planning import ACTION, read

from map_reduce.client.pipeline.planning.planner import plan_pipeline
from map_reduce.execution.pipeline.pipeline_program import PipelineProgram
from map_reduce.execution.tracking import state_watch
from map_reduce.execution.tracking.state_watch import StateWatch
from map_reduce.plan import plan

SEEN = {"old"}


def remember(key, seen):
    seen.add(key)


def increment(table, key):
    table[key] += 1


def increment_last(table, item):
    table[len(table) - 1] += 1


def append_to_local(excluded, item):
    kept = []
    kept.append(item not in excluded)


def closure(data, change):
    return lambda item: change(data, item)


def with_default(seen):
    return lambda item, seen=seen: remember(item, seen)


def with_keyword_default(seen):
    return lambda item, *, seen=seen: remember(item, seen)


def with_function_attribute():
    def step(item):
        remember(item, step.seen)

    step.seen = {"old"}
    return step


def with_class_attribute():
    class Registry:
        seen = {"old"}  # noqa: RUF012

        @classmethod
        def register(cls, item):
            remember(item, cls.seen)

    return lambda item: Registry.register(item)


def with_module_attribute():
    module = types.ModuleType("unloaded_helpers")
    module.seen = {"old"}
    return lambda item: remember(item, module.seen)


def rotate(table, item):
    table[item] = None
    table.popitem(last=False)


class Filter:
    def __init__(self, seen):
        self.seen = seen
        self.unused = []

    def __call__(self, item):
        remember(item, self.seen)


class Slotted:
    __slots__ = ("last", "total")

    def __init__(self):
        self.total = 1000.5


class Table:
    def __init__(self):
        self.rows = {number: {"tags": []} for number in range(5000)}
        self.errors = []
        self.log = logging.getLogger("table")

    @functools.cached_property
    def keys(self):
        return sorted(self.rows)

    def __call__(self, item):
        self.log.debug("looking up %s", item)
        found = []
        found.append(self.rows[self.keys[item]]["tags"])
        return found


def watch(function):
    pipeline = read([1]).filter(function)
    return PipelineProgram(
        plan_pipeline(pipeline._step, ACTION, plan.StoreItems()).plan
    ).state_watch


STATEFUL = {
    "global": lambda: lambda item: remember(item + len(SEEN), SEEN),
    "closure": lambda: closure({"old"}, set.add),
    "default": lambda: with_default({"old"}),
    "keyword default": lambda: with_keyword_default({"old"}),
    "partial": lambda: functools.partial(remember, seen={"old"}),
    "bound method": lambda: {"old"}.add,
    "defaultdict": lambda: closure(defaultdict(int, old=1), lambda ids, item: ids[item]),
    "callable object": lambda: Filter({"old"}),
    "dispatch table": lambda: closure({1: Filter({"old"})}, lambda table, item: table[1](item)),
    "cached function": lambda: functools.cache(with_default({"old"})),
    "function attribute": with_function_attribute,
    "class attribute": with_class_attribute,
    "module attribute": with_module_attribute,
    "nested": lambda: closure({1: [set()]}, lambda data, item: remember(item, data[1][0])),
    "count": lambda: closure(Counter({1: 1000}), increment),
    "slot": lambda: closure(Slotted(), lambda data, item: setattr(data, "last", item)),
    "namespace": lambda: closure(types.SimpleNamespace(), lambda data, n: setattr(data, "n", n)),
    "UserDict": lambda: closure(UserDict({1: 0}), increment),
    "heap": lambda: closure([0], heapq.heapreplace),
    "window": lambda: closure(deque([0], maxlen=1), deque.append),
    "eviction": lambda: closure(OrderedDict(old=None), rotate),
    "bytearray": lambda: closure(bytearray(8), increment),
    "array": lambda: closure(np.zeros(8), increment),
    "large set": lambda: closure({*range(2, 20_000)}, set.add),
    "large list": lambda: closure([0] * 20_000, increment_last),
    "large dict": lambda: closure(dict.fromkeys(range(20_000), 0), increment_last),
    "large bytearray": lambda: closure(bytearray(200_000), increment_last),
    "large array": lambda: closure(np.zeros(200_000), increment_last),
    "strided array": lambda: closure(np.zeros((100_000, 3))[:, 1:], increment_last),
}


@pytest.mark.parametrize("name", STATEFUL)
def test_changed_data_counts_as_state(name, monkeypatch):
    monkeypatch.setattr(state_watch, "PAUSE_FACTOR", 0)
    function = STATEFUL[name]()
    steps = watch(function)
    assert not steps.has_state()
    function(1)
    assert steps.has_state()


@pytest.mark.parametrize(
    "function",
    [
        itertools.count().__next__,
        defaultdict(itertools.count(1).__next__, old=0).__getitem__,
    ],
)
def test_iterator_counts_as_state_because_it_cannot_be_compared(function):
    assert watch(function).has_state()


@pytest.mark.parametrize(
    "make_function",
    [
        Table,
        lambda: lambda item: remember(item in SEEN, set()),
        lambda: closure({}, dict.get),
        lambda: closure([], append_to_local),
        lambda: closure([*map(float, range(20_000))], list.__getitem__),
        lambda: closure(np.zeros(200_000, "datetime64[s]"), lambda data, item: data[item]),
        lambda: functools.lru_cache(lambda item: re.compile(f"a{item}")),
        lambda: closure(set(), lambda excluded, item: item in excluded),
        lambda: closure([float("nan"), np.ones(3)], lambda data, item: data[item]),
        lambda: closure(defaultdict(int, {1: 2}), lambda weights, item: weights[item]),
    ],
)
def test_reading_and_memoizing_are_not_state(make_function):
    function = make_function()
    steps = watch(function)
    function(1)
    assert not steps.has_state()


@pytest.mark.parametrize(
    ("source", "expected"),
    [("LIMITS = 1, 2\ndef run(): return LIMITS", False), ("A = [0]\ndef run(): A.pop()", True)],
)
def test_module_that_a_step_imports_is_observed(source, expected, tmp_path, monkeypatch):
    def step(item):
        from late_helpers import run

        run()

    (tmp_path / "late_helpers.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    steps = watch(step)
    step(1)
    has_state = steps.has_state()
    del sys.modules["late_helpers"]
    assert has_state is expected


def test_snapshot_runs_no_user_code():
    calls = []

    def record(*arguments):
        calls.append(arguments[1:])
        raise AssertionError

    names = ("len", "iter", "eq", "hash", "bool", "getattribute", "getitem")
    hooks = {f"__{name}__": record for name in names}
    meta = type("Meta", (type,), hooks)
    members = {**hooks, "values": record, "__class__": property(record)}
    kinds = [meta("Own", (base,), members) for base in (dict, list, set, OrderedDict, object)]
    data = [*kinds, *(kind() for kind in kinds)]
    StateWatch((closure(data, None),)).has_state()
    assert not calls


def test_snapshot_keeps_no_object_alive():
    data = [Filter({1})]
    reference = weakref.ref(data[0])
    steps = watch(closure(data, None))
    data.clear()
    assert reference() is None
    assert steps.has_state()


def test_snapshot_of_large_table_inspects_few_objects():
    snapshot = state_watch.Snapshot((Table(),))
    assert len(snapshot._data) < state_watch.COST_MAX / state_watch.OBJECT_COST
