"""How items are split into columns, and converted to JSON and to tables."""

import enum
import json
from collections import OrderedDict, namedtuple
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from types import MappingProxyType
from uuid import UUID

import numpy as np
import pytest

from map_reduce.errors import ConfigError, OutputError
from map_reduce.writers.formats import TASK_FORMATS, check_format, item_encoder
from map_reduce.writers.items import items_to_table
from map_reduce.writers.values import json_encoder

Point = namedtuple("Point", "x y")


@dataclass
class Order:
    id: int
    place: Point


class Colour(enum.Enum):
    RED = "red"


@pytest.mark.parametrize(
    ("items", "columns"),
    [
        ([], {}),
        ([{"b": 1}, {"a": 2, "b": 3}], {"b": [1, 3], "a": [None, 2]}),
        (
            [MappingProxyType({1: Colour.RED}), {True: "x"}],
            {"1": ["red", None], "True": [None, "x"]},
        ),
        ([Point(1, 2)], {"x": [1], "y": [2]}),
        ([Order(1, Point(2, 3))], {"id": [1], "place": [{"x": 2, "y": 3}]}),
        ([(None, {"n": 1}), ("a", {"n": 2})], {"key": [None, "a"], "n": [1, 2]}),
        ([(("a", 1), {"n": 2})], {"key_0": ["a"], "key_1": [1], "n": [2]}),
        ([(("a", 1), 2)], {"key_0": ["a"], "key_1": [1], "value": [2]}),
        ([("a", {"key": 2})], {"key": ["a"], "key_right": [2]}),
        ([("a", None), ("b", {"n": 2})], {"key": ["a", "b"], "n": [None, 2]}),
        ([("a", [1, 2])], {"key": ["a"], "value": [[1, 2]]}),
        ([(None, None)], {"key": [None], "value": [None]}),
        ([(None, {"id": 2}), ({"id": 1}, None)], {"id": [None, 1], "id_right": [2, None]}),
        (
            [({"id": 1}, {"id": 2, "id_right": 3})],
            {"id": [1], "id_right_right": [2], "id_right": [3]},
        ),
        (
            [(None, {"id": 4}), (({"id": 1}, {"id": 2}), {"id": 3})],
            {"id": [None, 1], "id_right": [None, 2], "id_right_right": [4, 3]},
        ),
        ([[1, 2], (3,)], {"column_0": [1, 3], "column_1": [2, None]}),
        ([None, "a"], {"value": [None, "a"]}),
        ([{}, None, {"a": 1}], {"a": [None, None, 1]}),
        ([{}], {"value": [None]}),
    ],
)
def test_items_are_converted_to_expected_columns(items, columns):
    assert [*items_to_table(iter(items)).to_pydict().items()] == [*columns.items()]


def test_explicit_names_replace_default_column_names():
    assert items_to_table([("a", 1)], ["word", "n"]).to_pylist() == [{"word": "a", "n": 1}]
    assert items_to_table([], ["word", "n"]).to_pydict() == {"word": [], "n": []}
    with pytest.raises(ConfigError, match=r"2 columns \(key, value\)"):
        items_to_table([("a", 1)], ["word"])


def test_errors_show_the_row():
    with pytest.raises(OutputError, match=r"column 'a' cannot hold .* It is \{'a': 'x'\}"):
        items_to_table([{"a": 1}, {"a": "x"}, {"a": 2}])
    with pytest.raises(OutputError, match="several columns would be named '1'"):
        items_to_table([{1: 1, "1": 2}])


@pytest.mark.parametrize(
    "value",
    [
        *(float("nan"), -0.0, 1e16, 5e-324, 0.1, 10**40, -(2**63) - 1, True, None),
        *("\ud83d", "\udcff", '\0\n\r"\\\u2028é😀', (1, (2,)), {3, 1, 20}, Point(1, 2)),
        *(Decimal("0.10000000000000000000001"), Decimal("NaN"), UUID(int=1), Colour.RED),
        *(date(2024, 1, 2), datetime(2024, 1, 2, tzinfo=timezone.utc), timedelta(1)),
        *({1: 2, None: 3, 1.5: 4, (1, 2): 5}, OrderedDict(b=1), Order(1, Point(2, 3))),
        *(np.float32(0.1), np.float64(0.1), np.int64(3), np.array([1.5, np.nan])),
    ],
    ids=ascii,
)
def test_jsonl_item_encoder_matches_job_json_encoder(value):
    for item in (value, {"a": [value], "b": 1}):
        line = item_encoder("jsonl")(item)
        expected = json.loads(json_encoder()(item), parse_float=Decimal)
        assert repr(json.loads(line, parse_float=Decimal)) == repr(expected)
        assert b"\n" not in line
        assert b'": ' not in line


@pytest.mark.parametrize("format", ["pickle", "parquet.gz", "csv.bz2", "xml", None])
def test_unsupported_formats_are_rejected(format):
    with pytest.raises(ConfigError):
        check_format(format, TASK_FORMATS)


def test_mixed_column_error_for_a_frame_suggests_collect():
    with pytest.raises(OutputError, match=r"pandas\.DataFrame\(pipeline\.collect\(\)\)"):
        items_to_table([{"a": 1}, {"a": "x"}])
