"""The script joins the Parquet files of shared splits into the files of undivided tasks."""

import random
from contextlib import closing
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from itertools import pairwise
from types import SimpleNamespace

import pytest

pytest.importorskip("pyarrow")

from msgspec.structs import replace
from pyarrow import parquet

from map_reduce.client.pipeline.saving import save_parts
from map_reduce.client.results.destinations import open_destination
from map_reduce.execution.outputs.file_writers import open_file_writer
from map_reduce.messages import PartSpan
from map_reduce.writers.chunking import fixed_chunks
from map_reduce.writers.columns import PIPELINE
from map_reduce.writers.formats import item_encoder

TIME = datetime(2026, 1, 1)


def in_zone(hours):
    return TIME.replace(tzinfo=timezone(timedelta(hours=hours)))


# Each column has variants. A split uses one variant, and takes its values in any order.
COLUMNS = {
    "number": [[None, 1, 0.5]],
    "list": [[None, [], [None], [1], (0.5, 2)]],
    "tuple": [[None, (1, "a"), (0.5, "b")]],
    "price": [
        [None, Decimal("0.5"), Decimal("1234.125")],
        [7, Decimal("0.5"), 0, Decimal("1e-12"), 10**12],
        [Decimal(10**15), None, Decimal("1e-20")],
    ],
    "prices": [[None, [], [Decimal("0.5")], [3], [Decimal("1234.125")]]],
    "order": [[None, {"prices": []}, {"prices": [Decimal("0.5")], "a": Decimal(1)}]],
    "time": [[None, in_zone(1), in_zone(2)], [in_zone(5.5), None, in_zone(0)]],
    "times": [[None, [], [in_zone(1)], [in_zone(3)]], [None, [], [in_zone(5.5)]]],
    "details": [
        [None, {}, {"z": 1}, {"z": 0.5, "b": "x"}, {"z": 1, "b": None, "a": [1]}],
        [None, {"m": None}, {"m": 1, "z": 1}],
        [{"z": 1}, {"c": {"y": 1}}, {"a": [1], "c": {"x": in_zone(1)}}, {"c": {"x": in_zone(2)}}],
    ],
    "events": [[None, [{}], [{"z": 1}], [{"a": "x"}, {"z": 0.5}]], [[{}], [], None]],
}


def make_split(draws, names):
    """Return rows in which each column has runs of different values."""
    rows = [{"id": number} for number in range(40)]
    for name in names:
        variant = draws.choice(COLUMNS[name])
        values = draws.sample(variant, len(variant))
        starts = [0, *sorted(draws.sample(range(1, len(rows)), len(values) - 1)), len(rows)]
        for value, (start, end) in zip(values, pairwise(starts), strict=True):
            for row in rows[start:end]:
                if value is not None or draws.random() < 0.5:
                    row[name] = value
    return rows


def write_part(draws, rows, path):
    size = draws.randint(1, len(rows))
    writer = open_file_writer("parquet", PIPELINE, path, digests=False)
    with fixed_chunks(), closing(writer):
        for start in range(0, len(rows), size):
            writer.values += map(item_encoder("parquet"), rows[start : start + size])
            writer.keys += [None] * len(writer.values)
            writer.flush()
        return replace(writer.finish(), joining="split")


def save(draws, splits, folder, *, is_divided):
    parts = []
    for number, rows in enumerate(splits):
        cuts = draws.sample(range(1, len(rows)), draws.randint(0, 4)) if is_divided else []
        for start, end in pairwise([0, *sorted(cuts), len(rows)]):
            part = write_part(draws, rows[start:end], folder.with_name("output"))
            span = PartSpan(number, start, end) if is_divided else None
            parts.append(replace(part, span=span, is_shared=bool(cuts)))
    return save_parts(parts, open_destination(folder), "parquet", SimpleNamespace(is_embedded=True))


@pytest.mark.parametrize("seed", range(60))
def test_shared_splits_give_the_files_of_undivided_tasks(seed, tmp_path):
    draws = random.Random(seed)
    names = draws.sample([*COLUMNS], 3)
    splits = [make_split(draws, names) for _ in range(draws.randint(1, 3))]
    undivided = save(draws, splits, tmp_path / "undivided", is_divided=False)
    divided = save(draws, splits, tmp_path / "divided", is_divided=True)
    for actual, expected in zip(divided, undivided, strict=True):
        assert parquet.read_schema(actual) == parquet.read_schema(expected)
        assert actual.read_bytes() == expected.read_bytes()
