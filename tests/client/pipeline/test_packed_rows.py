"""Simple rows are packed into bytes for a shuffle, and every item round-trips unchanged."""

import pickle
from datetime import date
from decimal import Decimal

import pytest

from map_reduce.execution.shuffle.packing import PackedItems, pack_items, unpack_items


class Name(str):
    pass


@pytest.mark.parametrize(
    ("item", "is_packed"),
    [
        ({"text": "é", "n": -(2**63), "zero": -0.0, "yes": True, "none": None, "raw": b""}, True),
        ({"day": date(2026, 1, 1), "amount": Decimal("1.50")}, True),
        (pickle.dumps(1), True),
        ({"n": 2**64}, False),
        ({"text": "\ud800"}, False),
        ({"list": [1]}, False),
        ({Name("a"): 1}, False),
        ({"a": Name("b")}, False),
        ({}, False),
        ("text", False),
    ],
    ids=ascii,
)
def test_simple_rows_are_packed_into_bytes_and_all_items_round_trip(item, is_packed):
    items = [item, {"a": 1}, item, {}]
    assert (type(pack_items([item])[0]) is bytes) == is_packed
    for some in (items[:1], items):
        packed = pack_items(some)
        for unpacked in (unpack_items(packed), pickle.loads(pickle.dumps(PackedItems(packed)))):
            assert [*map(pickle.dumps, unpacked)] == [*map(pickle.dumps, some)]


def test_long_string_shared_by_rows_is_not_duplicated():
    text = "x" * 100_000
    assert len(pickle.dumps(pack_items([{"n": n, "text": text} for n in range(100)]))) < 300_000
