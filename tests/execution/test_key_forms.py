"""Equal keys go to the same partition, even if different processes hash them."""

from __future__ import annotations

import enum
import pickle
import random
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from execution_runs import attempt_in_child, in_child, items_split, reduce_work, results_of

from map_reduce.errors import BadKeyError
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.keys import PRIMES, assign_partitions, canonical_form, hash_keys
from map_reduce.messages import Failed, MapOutput, MapWork
from map_reduce.pickling import dumps

# This many partitions make accidental collisions unlikely.
PARTITIONS = 1 << 20

_PARTITIONS_OF = f"""
import os
junk = [object() for _ in range(os.getpid() % 1000 * 10)]  # no address as in another process
from map_reduce.execution.shuffle.keys import hash_keys as hashes_of
from map_reduce.execution.shuffle.keys import assign_partitions as partitions_of
import enum, dataclasses, datetime, decimal, math, types, typing
class Colour(enum.Enum):
    RED = None
    BLUE = (None, 1)
class Pair(typing.NamedTuple):
    a: object
    b: object
@dataclasses.dataclass(frozen=True)
class Point:
    x: object
    y: object = None
@dataclasses.dataclass(frozen=True)
class Labelled(Point):
    label: str = dataclasses.field(default="", compare=False)
nan = float("nan")
keys = [
    None, (None,), ("a", (None, 1)), frozenset({{None, "a"}}), Point(1), Point(None, (None,)),
    Labelled(None, 2, "x"), Pair(None, 1), Colour.RED, Colour.BLUE, (Colour.RED, None),
    nan, (nan,), ("a", (nan, None)), Point(nan), decimal.Decimal("nan"), complex(nan, 1),
    ..., NotImplemented, (..., 1), range(0), range(1), range(2, 9, 3), (range(0), None),
    int, Point, (Point, None), "word", b"bytes", 1, 1 << 70, -1, 0.5, 1.5, True, "", (), ("a", 1),
    frozenset(), datetime.date(2020, 1, 2), datetime.datetime(2020, 1, 2, 3), math.inf,
    decimal.Decimal("1.1"), frozenset({{frozenset({{None}}), 1}}), ((((None,),),),),
    Point(Point(None)),
]
print(partitions_of(hashes_of(keys, False), {PARTITIONS}))
"""


@pytest.mark.long
def test_partitions_are_the_same_in_every_process() -> None:
    seen = {in_child(_PARTITIONS_OF) for _ in range(3)}
    assert len(seen) == 1
    # String hashes depend on PYTHONHASHSEED.
    assert in_child(_PARTITIONS_OF, hash_seed=1) not in seen


class Level(enum.IntEnum):
    ONE = 1


class Word(str):
    pass


@dataclass(frozen=True)
class Point:
    x: Any
    y: Any = None


@dataclass(frozen=True)
class Noted:
    x: Any
    note: list[int] = field(default_factory=list, compare=False)


class Plain:
    pass


class ByName:
    def __init__(self, name: str) -> None:
        self.name = name

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ByName) and self.name == other.name

    def __hash__(self) -> int:
        return hash((ByName, self.name))


@dataclass(frozen=True)
class Caseless:
    """A key with custom, case-insensitive ``__eq__`` and ``__hash__`` methods."""

    name: str
    tag: Any = None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Caseless) and self.name.lower() == other.name.lower()

    def __hash__(self) -> int:
        return hash(self.name.lower())


NAN = float("nan")


@pytest.mark.parametrize(
    "spellings",
    [
        [1, 1.0, True, Decimal(1), Fraction(1), 1 + 0j, Level.ONE],
        ["a", Word("a")],
        [0.5, Decimal("0.5"), Fraction(1, 2)],
        [(1, None), (1.0, None), (Level.ONE, None)],
        [NAN, -NAN, Decimal("nan"), float("nan")],
        [(NAN, 1), (float("nan"), True)],
        [Point(NAN), Point(float("nan"))],
        [Point(1), Point(True)],
        [Noted(1, [1]), Noted(1.0, [2])],
        [Caseless("A"), Caseless("a")],
        [frozenset({NAN, 1}), frozenset({float("nan"), 1.0})],
        [range(0), range(5, 5), range(9, 9, 2)],
        [range(3, 4), range(3, 9, 7)],
    ],
)
def test_equal_keys_have_equal_canonical_forms_and_partitions(spellings: list[Any]) -> None:
    forms = [canonical_form(key) for key in spellings]
    assert all(form == forms[0] for form in forms)
    assert len(set(forms)) == 1
    assert len(set(assign_partitions(hash_keys(spellings, False), PARTITIONS))) == 1


@pytest.mark.parametrize(
    "different",
    [
        [None, "None", (None,), NAN, ..., 0],
        [int, "int", Point, Plain],
        [(NAN, 1), (NAN, 2), (1, NAN), NAN],
        [Point(None), Point(NAN), Point(0), (None, None), (Point, (None, None))],
        [complex(NAN, 0), NAN],
        [range(0), range(1), range(2), ()],
    ],
    ids=str,
)
def test_different_keys_have_different_canonical_forms(different: list[Any]) -> None:
    assert len({canonical_form(key) for key in different}) == len(different)


def test_ordinary_key_is_its_own_canonical_form() -> None:
    for key in ["a", 1, 0.5, ("a", 1), Point(1, 2), (), frozenset({1}), Level.ONE, Caseless("A")]:
        assert canonical_form(key) is key
    assert hash(canonical_form((None, 1))) == hash((canonical_form(None), 1))


def test_per_process_singletons_like_zoneinfo_are_valid_keys() -> None:
    rome, oslo = ZoneInfo("Europe/Rome"), ZoneInfo("Europe/Oslo")
    assert canonical_form(rome) == canonical_form(ZoneInfo("Europe/Rome")) != canonical_form(oslo)
    assert hash(canonical_form(rome)) == hash(pickle.dumps(rome))


@pytest.mark.parametrize(
    "key",
    [Plain(), (1, Plain()), frozenset({Plain()}), Point((Plain(),)), lambda: 0, object()],
    ids=["object", "in tuple", "in frozenset", "in dataclass", "function", "bare object"],
)
def test_keys_with_identity_hash_are_rejected(key: Any) -> None:
    with pytest.raises(BadKeyError, match="default hash"):
        canonical_form(key)


@pytest.mark.long
def test_keys_are_distributed_evenly_over_partitions() -> None:
    choices = random.Random(1)
    families = {
        "multiples": [64 * n for n in range(64_000)],
        "high bits": [n << 40 for n in range(64_000)],
        "binary fractions": [n / 65536 for n in range(64_000)],
        "decimals": [n / 10 for n in range(64_000)],
        "words": [f"word{n}" for n in range(64_000)],
        "pairs": [(n % 100, n // 100) for n in range(64_000)],
        "random": [choices.getrandbits(64) for _ in range(64_000)],
    }
    for partitions in (64, 60, 7):
        for name, keys in families.items():
            counts = [0] * partitions
            for partition in assign_partitions(hash_keys(keys, False), partitions):
                counts[partition] += 1
            mean = len(keys) / partitions
            assert max(counts) < mean + 6 * mean**0.5, (name, partitions)
            assert min(counts) > mean - 6 * mean**0.5, (name, partitions)


def test_partitioning_uses_largest_prime_below_2_to_the_30() -> None:
    def is_prime(n: int) -> bool:
        return all(n % d for d in range(2, int(n**0.5) + 1))

    assert all(map(is_prime, PRIMES))
    assert list(PRIMES) == sorted(set(PRIMES), reverse=True)
    assert not any(is_prime(n) for n in range(PRIMES[0] + 1, 1 << 30))


def _through_processes(
    map: Any, items: list[Any], tmp_path: Path, hash_seeds: tuple[int, ...] = (0, 0, 0)
) -> list[Any]:
    """Run two map tasks and two reduce tasks, each in a separate process."""
    pickled = dumps((map, lambda key, values: values, None))
    mapped = []
    half = len(items) // 2
    for number, part in enumerate((items[:half], items[half:])):
        work = MapWork(items_split(part, number * half), 2)
        outcome, path = attempt_in_child(
            pickled, work, tmp_path / f"m{number}", hash_seed=hash_seeds[number]
        )
        assert isinstance(outcome, MapOutput), outcome
        assert path is not None
        mapped.append((path, outcome.sizes))
    ended = []
    for partition in range(2):
        work, local = reduce_work(mapped, partition, partition + 1)  # type: ignore[assignment]
        ended.append(
            attempt_in_child(
                pickled, work, tmp_path / f"r{partition}", local, hash_seed=hash_seeds[2]
            )
        )
    return ended


@pytest.mark.long
def test_equal_keys_of_user_classes_are_grouped_across_processes(tmp_path: Path) -> None:
    # Local classes are pickled by value, like the classes of a user's script.
    class Kind(enum.Enum):
        A = None
        B = 2

    @dataclass(frozen=True)
    class Key:
        kind: Any
        name: Any

    def map(index: int, item: int) -> list[tuple[Any, Any]]:
        spelt = float(item % 2) if item > 7 else item % 2
        nan = float("nan")
        return [
            (Key(Kind.A, None), item),
            (Key(Kind.B, spelt), item),
            (Kind.B, item),
            (None, item),
            (nan, item),
            ((None, nan), item),
            (spelt, item),
        ]

    results = [
        pair
        for outcome, path in _through_processes(map, list(range(16)), tmp_path)
        for pair in results_of(outcome, path)
    ]
    evens, odds, all_of_them = list(range(0, 16, 2)), list(range(1, 16, 2)), list(range(16))
    assert len(results) == 9
    expected = [all_of_them] * 5 + [evens, odds] * 2
    assert sorted(values for _, values in results) == sorted(expected)


@pytest.mark.long
def test_process_dependent_key_hash_is_detected(tmp_path: Path) -> None:
    class Shifty:
        def __init__(self, name: str) -> None:
            self.name = name

        def __eq__(self, other: object) -> bool:
            return isinstance(other, Shifty) and self.name == other.name

        def __hash__(self) -> int:
            import os

            return hash((os.getpid(), self.name))

    failures = [
        outcome
        for outcome, _ in _through_processes(
            lambda index, item: [(Shifty(item), 1), ("a", 1)], list("abcdefgh"), tmp_path
        )
        if isinstance(outcome, Failed)
    ]
    assert failures
    for failed in failures:
        assert failed.failure.kind == "BadKeyError"
        assert "Shifty" in failed.failure.message
        assert "differs between processes" in failed.failure.message
        assert "on node n:1, reduce task 3, attempt 1" in failed.failure.message
        assert not failed.retry


@pytest.mark.long
def test_workers_with_different_hash_seeds_are_detected(tmp_path: Path) -> None:
    ended = _through_processes(
        lambda index, item: [(item, 1)], list("abcdefgh"), tmp_path, hash_seeds=(1, 1, 2)
    )
    assert {outcome.failure.kind for outcome, _ in ended} == {"ConfigError"}
    assert "PYTHONHASHSEED" in ended[0][0].failure.message


@pytest.mark.parametrize("leaf", ["x", None, float("nan")], ids=["text", "none", "nan"])
def test_deeply_nested_keys_have_equal_canonical_forms(leaf: Any) -> None:
    def nested() -> Any:
        key = leaf
        # Stay just below the recursion limit for comparing tuples.
        for _ in range(900):
            key = (key, 1)
        return key

    one, other = canonical_form(nested()), canonical_form(nested())
    assert one == other
    assert hash(one) == hash(other)


def test_pandas_style_na_value_is_a_valid_key() -> None:
    class Missing:
        """Mimics ``pandas.NA``."""

        def __eq__(self, other: object) -> Any:
            return self

        def __bool__(self) -> bool:
            raise TypeError("ambiguous")

        def __hash__(self) -> int:
            return 3

    na = Missing()
    groups = Groups()
    for key in (na, 1, na, ("a", na), ("a", na)):
        groups[key].append("x")
    assert [*map(len, groups.values())] == [2, 1, 2]


@pytest.mark.parametrize("wrap", [lambda key: key, lambda key: ("a", key)], ids=["bare", "tuple"])
def test_numpy_true_is_the_same_key_as_true(wrap):
    numpy = pytest.importorskip("numpy")
    assert canonical_form(wrap(numpy.True_)) == wrap(True)
    assert len({*hash_keys([wrap(numpy.True_), wrap(True), wrap(1)], plain=False)}) == 1
