"""The tasks build the columns of ``to_arrow()`` and ``to_pandas()``."""

from dataclasses import dataclass
from typing import NamedTuple
from unittest import mock

import pytest

from map_reduce.writers import items

pytestmark = pytest.mark.long

ROWS = 20_000


def as_objects(rows):
    @dataclass
    class Order:
        id: int

    class Place(NamedTuple):
        city: str

    return rows.map(lambda row: (Order(row["id"]), Place(row["city"])))


@pytest.mark.parametrize(
    "steps",
    [
        lambda rows: rows,
        as_objects,
        lambda rows: rows.sort("id", reverse=True),
        lambda rows: rows.count_by("id"),
    ],
    ids=["dicts", "objects", "sorted", "counted"],
)
def test_to_arrow_does_not_copy_rows_in_script(server, steps):
    rows = steps(server.read([ROWS]).flat_map(range).map(lambda n: {"id": n, "city": str(n % 7)}))
    with mock.patch.object(items, "_copy_row", wraps=items._copy_row) as copy_row:
        table = rows.to_arrow()
    assert copy_row.call_count < ROWS / 2
    assert table == items.items_to_table(rows.collect())
