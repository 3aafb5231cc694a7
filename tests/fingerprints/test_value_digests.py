"""Digests of data are stable across releases, and differ if the data differs."""

import collections
import datetime
import decimal
import enum
import functools
import os
import pickle
import random
import re
import sys
import threading
import types
import typing
import weakref

import numpy
import pytest

from map_reduce.errors import MapReduceWarning
from map_reduce.fingerprints import fingerprint_items, plain
from map_reduce.fingerprints.values import ValueDigester, digest_builtin
from map_reduce.job import Cache, Options
from map_reduce.pickling.broadcast import Broadcast
from map_reduce.plan.labels import StepLabel


def digest(value, **options):
    return ValueDigester(**options).digest(value)


def make_cycle(target):
    levels = [[], [], []]
    for outer, inner in zip(levels, [*levels[1:], levels[target]], strict=True):
        outer.append(inner)
    return levels[0]


STORED = {
    "atoms": ["é\udcff", b"a", -255, 0.1, True, False, None, ..., NotImplemented],
    "containers": [(1,), {"b": 1, "a": 2}, {8, 0, -1}, frozenset("abc"), {b"a", b"b", b"c"}],
    "mixed sets": {1, "a", None, (2, 3), *(frozenset([frozenset([n, "a"]), 0]) for n in range(5))},
    "batches": [[*range(count)] for count in (15, 16, 1000, 1001)],
    "batches of sets": [[{1, 2}] * 16, [frozenset([1, 2])] * 16],
    "batches of values": [
        datetime.datetime(2024, 1, 2, tzinfo=datetime.timezone.utc),
        datetime.date.min,
        datetime.time(),
        decimal.Decimal(1),
        1j,
        bytearray(1),
    ]
    * 3,
    "buffers": [bytearray(b"ab"), memoryview(b"abcd")[::2], memoryview(b"abcd").cast("b", (2, 2))],
    "cycles": [make_cycle(0), make_cycle(2)],
    "objects": [range(3), collections.deque([1], 2), collections.defaultdict(int, a=1), os, len],
}


def test_digests_are_those_in_existing_cache_keys():
    assert {name: digest(value).hex()[:12] for name, value in STORED.items()} == {
        "atoms": "3787e19abece",
        "containers": "6ffdbca8e305",
        "mixed sets": "03f3a71780ca",
        "batches": "88099799ad8b",
        "batches of sets": "ead353c81859",
        "batches of values": "9fe7111a386c",
        "buffers": "854432313c59",
        "cycles": "6ff11544de3e",
        "objects": "ef16aff11b7a",
    }


def make_data(rng, levels):
    if not levels or rng.random() < 0.3:
        return rng.choice([0, 1, 1.0, True, None, "", "a", b"a", 143])
    size = rng.choice([0, 1, 2, 3, 15, 16])
    values = [make_data(rng, levels - 1 if size < 4 else 0) for _ in range(size)]
    key = rng.choice([str, int, float])
    return rng.choice([values, tuple(values), {key(-n): value for n, value in enumerate(values)}])


def test_fast_path_equals_general_digest():
    rng = random.Random(0)
    for value in [*([make_data(rng, 4)] for _ in range(100)), *STORED["batches"], [[[[[]]]]]]:
        assert digest_builtin(value) == digest(value)
    for value in (1, [{1}], {len: 1}, {1: len}, [0] * 1000 + [len], make_cycle(0)):
        assert digest_builtin(value) is None


def test_plain_digest_rejects_cycles_and_large_data(monkeypatch):
    assert plain.digest_plain(make_cycle(0)) is None
    monkeypatch.setattr(plain, "PICKLE_BYTES_MAX", 200_000)
    assert plain.digest_plain([bytes(70_000)] * 2)
    assert plain.digest_plain([bytes(70_000)] * 3) is None


class Slotted:
    __slots__ = ("__dict__", "a", "b")

    def first(self):
        return self.a

    def second(self):
        return self.b


class Tags(set):
    pass


class Named:
    def __reduce__(self):
        Named.instance = self
        return "Named.instance"


class Local(threading.local):
    pass


def assign(value, **attributes):
    for name, attribute in attributes.items():
        setattr(value, name, attribute)
    return value


MAKERS = {
    "slot": lambda n: assign(Slotted(), a=n),
    "attribute": lambda n: assign(Slotted(), c=n),
    "descriptor": lambda n: [Slotted.a, Slotted.b][n],
    "method": lambda n: [Slotted().first, Slotted().second][n],
    "installed method": lambda n: random.Random(n).randint,
    "hidden method": lambda n: types.MethodType([Slotted.first, Slotted.second][n], range(1)),
    "code": lambda n: eval(f"lambda: {n}.5"),
    "instruction": lambda n: [lambda a: -a, lambda a: ~a][n],
    "member name": lambda n: enum.Enum("Mode", {f"A{n}": 1}, module="enum")(1),
    "member value": lambda n: enum.Enum("Mode", {"A": n}, module="enum").A,
    "member attribute": lambda n: assign(enum.Enum("Mode", "A").A, rate=n),
    "cache option": lambda n: assign(functools.lru_cache(n)(len), __doc__=str(os.urandom(4))),
    "cached function": lambda n: functools.cache([Slotted.first, Slotted.second][n]),
    "field": lambda n: collections.namedtuple("Row", ["a b", "b a"][n]).a,
    "bound": lambda n: typing.TypeVar("T", bound=[int, str][n]),
    "constraint": lambda n: typing.TypeVar("T", bytes, [int, str][n]),
    "variance": lambda n: typing.TypeVar("T", covariant=bool(n)),
    "array": lambda n: numpy.array([0, 5, n])[::2],
    "dtype": lambda n: numpy.zeros(2, "if"[n] + "8"),
    "shape": lambda n: numpy.zeros((0, n)),
    "order": lambda n: numpy.arange(4).reshape((2, 2), order="CF"[n]),
    "object array": lambda n: numpy.array([{"a": n}]),
    "set subclass": lambda n: Tags([n]),
    "set attribute": lambda n: assign(Tags(), a=n),
    "weak set": lambda n: weakref.WeakSet([[Tags, Named][n]]),
    "global": lambda n: assign(Named(), a=n),
    "stream": lambda n: [sys.stdout, sys.stderr][n],
    "thread-local": lambda n: assign(Local(), a=n),
    "lock": lambda n: [threading.Lock, threading.RLock][n](),
    "pattern": lambda n: re.compile(str(n)),
    "state": lambda n: functools.partial(max, n),
    "step": lambda n: StepLabel(n, ""),
    "batch step": lambda n: StepLabel(2, "", bool(n)),
    "options": lambda n: Options(seed=n),
    "cache": lambda n: Cache(values=n),
}


def test_each_part_of_an_object_changes_its_digest():
    for name, make in MAKERS.items():
        first, same, other = map(digest, [make(0), make(0), make(1)])
        assert first == same != other, name


def test_details_that_cannot_affect_results_are_ignored(monkeypatch):
    for first, second in [
        (StepLabel(1, "job.py:1"), StepLabel(1, "job.py:2")),
        (Cache(version="1"), Cache(version="1", take_over="0123abcd")),
        (Options(), Options(divide_by_time=True, separate_items=True)),
        (Options(cache=Cache()), Options(cache=Cache(per_item=True, take_over="ab"))),
        (Tags([0, 8]), Tags([8, 0])),
    ]:
        assert digest(first) == digest(second)
    flag = enum.Flag("Rights", "READ WRITE").READ
    state = random.getstate()
    before = digest([flag, os.environ, random.randint])
    assert ~flag
    monkeypatch.setenv("SHOP_MODE", str(random.random()))
    after = digest([flag, os.environ, random.randint])
    random.setstate(state)
    assert before == after


def test_broadcast_is_digested_by_results_and_not_by_job():
    def digest_results(value, job):
        return fingerprint_items([Broadcast([(pickle.dumps(([0], [value])), 1)], job)]).digest

    assert digest_results(0, "a") == digest_results(0, "b") != digest_results(1, "b")


def test_failure_does_not_make_an_object_look_like_a_cycle():
    digester = ValueDigester()
    rows = [(n for n in [])]
    for _ in range(2):
        with pytest.raises(TypeError):
            digester.digest(rows)


def test_writable_memmap_causes_a_warning_and_an_empty_one_has_no_digest(tmp_path):
    with pytest.raises(ValueError, match=r"empty numpy\.memmap"):
        digest(numpy.memmap(tmp_path / "array", mode="w+", shape=1))
    with pytest.warns(MapReduceWarning, match="writable numpy.memmap"):
        digest(numpy.memmap(tmp_path / "array"))


def test_secret_is_replaced_but_its_context_still_matters():
    def digest_with(name, secret, text="key {}"):
        text = text.format(secret)
        return digest([text, text.encode(), [text] * 16], secrets=((name, secret.encode()),))

    uses = [
        ("A_KEY", "token-§"),
        ("B_KEY", "token-§"),
        ("B_KEY", "token-§", "other {}"),
        ("DB", "pg://me:§@localhost/a"),
        ("DB", "pg://you:§@localhost/a"),
        ("DB", "pg://me:§@localhost/b"),
        ("DB", "https://localhost/b?schema=c&password=§"),
        ("DB", "https://localhost/b?schema=d&password=§"),
        ("DB", "https://§@localhost/b"),
        ("database_url", "PWD=§;db=a"),
        ("database_url", "PWD=§;db=b"),
        ("DATABASE_URL", "password=§ db=b"),
    ]
    old, new = (
        [digest_with(*(part.replace("§", secret) for part in use)) for use in uses]
        for secret in ("first-1234", "second-5678")
    )
    assert old == new
    assert len({*old}) == len(uses)
    assert digest("plain", secrets=(("A_KEY", b"first-1234"),)) == digest("plain")
