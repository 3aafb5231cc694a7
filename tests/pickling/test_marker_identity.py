"""Which objects count as sentinels (markers), and when they keep their identity after pickling."""

import abc
import dataclasses
import pickle
import string

from map_reduce.pickling import PROCESS, dumps, markers


class Marker(abc.ABC):  # noqa: B024
    __slots__ = ("__dict__", "slot")

    def __init__(self, value=None):
        self.value = value


@dataclasses.dataclass
class Record:
    value: object


def test_markers_are_plain_instances_with_little_state():
    def derive(*bases, **methods):
        return type("Derived", bases, {"__module__": __name__, **methods})()

    limit = markers.PARTS_MAX
    immutable = [object(), Marker((0,) * limit), Record((1, ("a", None)))]
    mutable = [Marker([0] * (limit - 1)), Marker({"a": ({1}, frozenset())})]
    others = [Marker([0] * limit), Marker({1: len}), Marker({len: 1}), Record((1, [])), 1]
    others += [
        derive(list),
        derive(string.Formatter),
        derive(__del__=int),
        derive(__reduce__=int),
        abc.ABC(),
    ]
    assert [*filter(markers.is_marker, immutable + mutable + others)] == immutable + mutable
    assert [*filter(markers.has_containers, immutable + mutable + others)] == mutable


def test_marker_with_different_attributes_is_loaded_as_a_copy(sandbox):
    pairs = [(1, True), (0.0, -0.0), ([1], [1, 2]), ([1], (1,)), ({1}, {1.0}), ({1: 1}, {1: 2})]
    pairs.append(({1: 0, 2: 0}, {2: 0, 1: 0}))
    for name in ("value", "slot"):
        for old, new in pairs:
            token = markers.register(marker := Marker())
            setattr(marker, name, old)
            pickled = dumps(marker)
            assert pickle.loads(pickled) is marker
            setattr(marker, name, new)
            copy = pickle.loads(pickled)
            assert repr((getattr(copy, name), getattr(marker, name))) == repr((old, new))
            assert (markers.find(token), markers.get_token(copy)) == (marker, None)
    marker.value = len
    assert pickle.loads(dumps(marker)) is not marker


def test_worker_has_one_object_for_each_token(sandbox):
    token = markers.register(marker := Marker({8, 0}))
    pickled = dumps([object(), marker])
    sandbox.restart(is_worker=True)
    loaded = pickle.loads(pickled)
    assert loaded == pickle.loads(pickled)
    assert markers.register(loaded[1]) == markers.register(marker, token) == token
    assert markers.find(token) is loaded[1]
    PROCESS.aliases[token] = markers.register(current := Marker({0} | {8}))
    assert pickle.loads(pickled)[1] is current


def test_registrar_takes_a_limited_number_of_instances_compared_by_identity(sandbox, monkeypatch):
    monkeypatch.setattr(markers, "INSTANCES_MAX", 3)
    registrar = markers.MarkerRegistrar()
    values = [Record(1), Marker(len), Marker(), Marker(), Marker()]
    for value in values:
        registrar.register_if_marker(value)
    assert [*filter(markers.get_token, values)] == values[2:4]


def test_members_of_module_and_its_own_classes_are_registered(sandbox):
    rules = sandbox.load("rules", "class A: pass\nA.inner = A()")
    main = sandbox.run("from rules import A\nclass B: inner = A()\nouter = A(); plain = object()")
    markers.register_members(main)
    values = [main.outer, main.B.inner, rules.A.inner, main.plain, main.B]
    assert [*filter(markers.get_token, values)] == values[:2]
