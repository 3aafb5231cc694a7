"""The item digester must match ``fingerprint_items``, because its digests are cache keys."""

import dataclasses
import datetime
import decimal
import enum
import pathlib
import typing

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.fingerprints import fingerprint_items, items
from map_reduce.fingerprints.items import ItemDigester

MARKER = object()


class Colour(enum.Enum):
    RED = ("red", [1])
    BLUE = ("blue", [2])


class Settings:
    pass


@dataclasses.dataclass
class Point:
    x: object
    SHARED: typing.ClassVar = [Settings(), Colour.RED]
    AGAIN: typing.ClassVar = SHARED[0]


class Pair(typing.NamedTuple):
    left: object
    right: object


ATOMS = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary()
OBJECTS = (
    st.sampled_from([*Colour, MARKER, Point, Point.SHARED, Point.AGAIN, pathlib.Path("a"), len])
    | st.decimals(allow_nan=False)
    | st.dates()
    | st.frozensets(st.integers() | st.text(), max_size=3)
    | st.lists(st.integers(0, 9), max_size=3).map(np.array)
)


def nest(parts):
    lists = st.lists(parts, max_size=4)
    return (
        lists
        | lists.map(tuple)
        | lists.map(lambda some: some * 9)
        | st.dictionaries(st.text(max_size=2) | st.integers(0, 1) | st.booleans(), parts)
    )


PLAIN = st.recursive(ATOMS, nest, max_leaves=8)
ANY = st.recursive(
    ATOMS | OBJECTS,
    lambda parts: nest(parts) | st.builds(Point, parts) | st.builds(Pair, parts, parts),
    max_leaves=4,
)


@pytest.mark.long
@given(st.lists(PLAIN, max_size=3))
def test_digest_of_plain_items_matches_fingerprint_items(values):
    digester = ItemDigester(with_code=True)
    assert digester.digest(values) == fingerprint_items(values).digest


@pytest.mark.slow
@given(st.lists(ANY, max_size=4), st.booleans())
def test_earlier_items_do_not_affect_a_digest(values, with_code):
    digester, tokens = ItemDigester(with_code=with_code), set()
    for value in values:
        expected = fingerprint_items([value], with_code=with_code)
        tokens.update(expected.tokens)
        assert digester.digest([value]) == digester.digest([value]) == expected.digest
    assert digester.tokens == tokens


@pytest.mark.long
def test_digest_is_correct_if_item_contains_a_class_attribute():
    digester = ItemDigester(with_code=True)
    for x in [
        1,
        Point.SHARED,
        Point.AGAIN,
        Settings(),
        [Point.AGAIN],
        *Colour,
        Colour.RED.value,
    ] * 2:
        assert digester.digest([Point(x)]) == fingerprint_items([Point(x)]).digest


@pytest.mark.parametrize(
    ("values", "of_release"),
    [
        (["text"], "020294cb85478c55df29be82bae97f52"),
        ([-5, 2**70], "f590687b3038bdbca0c144a859d84d27"),
        ([{"a": 1.5, "b": None, "c": (True, b"x")}], "639e5c044b23536c03fbd94df79b7b2b"),
        ([[*range(20)]], "465ae8ae7070e917849cc0f5517b6dd8"),
        ([{"a", "b"}], "9b9e6d6af4e88cbf4f16bc11d39e2295"),
        ([decimal.Decimal("1.50")], "b4eee902e09dc1b81d22f785fd0c53ac"),
        ([datetime.date(2020, 1, 2), 7], "7397c9015b70700a755a7fffcf25afab"),
    ],
)
def test_digests_match_release_0_5_0(values, of_release):
    digester = ItemDigester(with_code=True)
    assert [digester.digest(values).hex() for _ in range(2)] == [of_release] * 2


def test_class_is_traversed_only_once(monkeypatch):
    digester = ItemDigester(with_code=True)
    first = digester.digest([Point(0)])
    monkeypatch.delattr(items, "complete_parts")
    assert len({first, *(digester.digest([Point(x)]) for x in range(5))}) == 5


@pytest.mark.long
def test_closure_digest_changes_when_captured_variable_changes():
    digester, digests = ItemDigester(with_code=True), set()

    def read():
        return number

    for number in range(3):  # noqa: B007  the closure reads it
        digests.add(digester.digest([read]))
    assert len(digests) == 3


@pytest.mark.long
def test_items_that_cannot_be_compared_never_have_equal_digests():
    digester = ItemDigester(with_code=True)
    for item in (object(), (number for number in range(3))):
        assert digester.digest([item]) != digester.digest([item])


def test_self_referential_list_digest_matches_fingerprint_items():
    circle = [1]
    circle.append(circle)
    assert ItemDigester(with_code=True).digest([circle]) == fingerprint_items([circle]).digest
