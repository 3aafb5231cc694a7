"""The script's changes to installed modules are encoded, applied and compared."""

import argparse
import collections
import datetime
import enum
import pathlib
import re
import threading
import types

import pytest
from fake_processes import Unloadable

from map_reduce.errors import FunctionError, MapReduceWarning
from map_reduce.pickling import PROCESS, changes, dumps
from map_reduce.pickling.comparison import ENTRIES_MAX, digest_variable
from map_reduce.pickling.option_values import decode_options, encode_options


class Box:
    def __init__(self, **values):
        vars(self).update(values)

    def __repr__(self):
        return repr(vars(self))


class Slotted(Box):
    __slots__ = ("slot",)


class Stateful(Box):
    def __getstate__(self):
        return vars(self)


class Table(dict):
    pass


def test_values_are_updated_in_place_if_possible(sandbox):
    kinds = list, bytearray, set, collections.deque, collections.Counter, dict.fromkeys
    kept = [(kind([1]), kind([2])) for kind in kinds]
    kept += [(Box(a=1), Box(b=2)), (Stateful(a=1), Stateful(a=1)), (float("1.5"), 1.5)]
    replaced = [(kind(a=1), kind(a=2)) for kind in (Slotted, Stateful, Table)]
    replaced += [(1, True), ([1], (1,)), (b"a", b""), (1, None)]
    for pairs in (kept, replaced):
        for old, new in pairs:
            owner = Box(value=old)
            changes.apply(owner, {"value": changes.encode_change(new, dumps)})
            assert (repr(owner.value), owner.value is old) == (repr(new), pairs is kept)


def test_first_original_is_remembered_and_deleted_names_are_removed(sandbox):
    module = types.ModuleType("vendor")
    module.a = module.gone = None
    for number in (1, 2):
        changes.apply(module, {"a": number, "gone": changes.DELETED})
    assert (module.a, hasattr(module, "gone"), PROCESS.replaced) == (
        2,
        False,
        {("vendor", "a"): None},
    )


def test_unpicklable_object_is_sent_by_attribute_up_to_a_depth(sandbox):
    value = lock = threading.Lock()
    for depth in (5, 4, 3, 2, 1):
        value = Box(n=depth, inner=value)
    value.inner.parent = value
    change = changes.encode_change(value, dumps)
    assert change == {"n": 1, "inner": {"n": 2, "inner": {"n": 3, "inner": {"n": 4}}}}
    for inner in (Box(), Box(inner=None)):
        target = Box(lock=lock, inner=inner)
        with pytest.warns(MapReduceWarning, match=r"Box\.inner does not have"):
            changes.apply(target, change)
        assert (target.n, target.lock, inner.n) == (1, lock, 2)
    assert changes.encode_change(Stateful(lock=lock), dumps) is NotImplemented
    others = Stateful(), Table(), Box, dumps, enum.Enum, FunctionError("a"), object()
    assert not any(map(changes.has_plain_state, others))


@pytest.mark.parametrize("error", [FunctionError, MemoryError])
def test_value_that_is_too_large_is_not_silently_omitted(error):
    def reject(value):
        raise error("too large")

    with pytest.raises(error):
        changes.encode_change([], reject)


def test_bad_option_does_not_affect_the_others():
    good = {"a": b"", "b": None, "c": 1}
    encoded = encode_options({"lock": threading.Lock(), "bad": Unloadable(), **good}, dumps)
    with pytest.warns(MapReduceWarning, match="^bad does not have"):
        assert decode_options(encoded) == good


def test_different_variables_have_different_digests():
    long = ENTRIES_MAX
    makers = [int, float, bool, complex, str, bytes, datetime.timedelta]
    makers += [
        lambda n: [[[[[n]]]]],
        lambda n: (n,),
        lambda n: {n: 2},
        lambda n: {2: n},
        lambda n: {n},
        lambda n: frozenset([n]),
        lambda n: Box(a=n),
        lambda n: argparse.Namespace(a=n),
        lambda n: pathlib.PurePath(str(n)),
        lambda n: re.compile(str(n)),
        lambda n: re.compile("a", n * re.I),
        lambda n: "\udcff" * (long + n),
        lambda n: [0] * (long + n),
        lambda n: {*range(long + 1 + n)},
        lambda n: enum.Enum("Mode", "A B")(n + 1),
    ]
    values = [make(n) for make in makers for n in (0, 1)]
    values += [Box, Table, dumps, digest_variable, "a|b", "b|a", "(?:ab)", "(?:ba)"]
    assert len({digest_variable(value, __name__) for value in values}) == len(values)


def test_variable_digest_ignores_what_differs_between_processes():
    cycle = []
    cycle.append(cycle)
    for first, second in [
        (set(range(0, 16, 8)), set(range(8, -8, -8))),
        (re.compile("a|b"), re.compile("b|a")),
        ("(?:a|b)", "(?:b|a)"),
        (Box(a=1), Box(a=2)),
        (datetime.tzinfo(), datetime.tzinfo()),
        (cycle, [[[[[[0]]]]]]),
    ]:
        assert digest_variable(first, "tool") == digest_variable(second, "tool")
