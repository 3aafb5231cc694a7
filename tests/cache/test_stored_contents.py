"""The digest of a job's output depends on its values, and not on how they are encoded."""

from decimal import Decimal
from pathlib import Path

import pytest

from map_reduce.client.inputs.kinds import RingInput
from map_reduce.client.inputs.stable.stored_contents import describe_stored_splits
from map_reduce.execution.shuffle.packing import PackedItems, pack_items
from map_reduce.execution.shuffle.serialization import dumps
from map_reduce.messages import PartItems


def describe(*pieces):
    split = PartItems(b"".join(map(dumps, pieces)), None, 2)
    [content] = describe_stored_splits(RingInput((split,), ()))
    return content and content.digest


@pytest.mark.parametrize("price", [12.5, Decimal("12.50")])
def test_digest_does_not_depend_on_row_representation(price):
    rows = [{"id": number, "city": "Rome", "price": price} for number in range(2)]
    copies = [row | {"city": row["city"][:2] + "me"} for row in rows]
    digest = describe(([], rows))
    assert digest is not None
    assert describe(([], PackedItems(pack_items(rows)))) == digest
    assert describe(([], rows[:1]), ([], rows[1:])) == digest
    assert describe(([], copies)) == digest


def test_digest_changes_with_any_observable_difference():
    values = [1, 1.0, True, "1", 0.0, -0.0, Decimal("1"), Decimal("1.0"), (1,), [1]]
    items = [*({"a": value} for value in values), {"a": 1, "b": 2}, {"b": 2, "a": 1}]
    pieces = [*(([], [item]) for item in items), ([1], [2]), ([2], [2]), ([], [1, 2]), ([], [2, 1])]
    assert len({*map(describe, pieces)}) == len(pieces)


def test_unsupported_objects_have_no_digest():
    assert describe(([], [Path("a")])) is None
