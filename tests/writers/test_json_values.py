"""The exact JSON and scalar forms of values."""

import enum
from collections import OrderedDict
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from math import inf, nan
from pathlib import Path
from types import MappingProxyType, SimpleNamespace
from uuid import UUID

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pydantic
import pytest

from map_reduce.writers.values import (
    UNKNOWN,
    frame_rows,
    is_number_or_vector,
    is_plain_json,
    json_encoder,
    to_scalar,
)

NOON = datetime(2020, 1, 2, 12)
Moment = enum.Enum("Moment", {"NOON": NOON})
Level = enum.IntEnum("Level", "LOW")


@dataclass
class Box:
    content: object

    def tolist(self):
        return [self.content]


class Model(pydantic.BaseModel):
    x: int = 1


class Vector(Model):
    def to_list(self):
        return [self.x]


JSON_FORMS = {
    "numbers": [
        ([nan, 0.5, True], "[null, 0.5, true]"),
        ([Decimal("1.10"), Decimal("NaN"), "a"], '[1.10, null, "a"]'),
        (Decimal("1E+49"), "1" + "0" * 49),
        ((Decimal("1E+50"), Decimal("1E-50"), Decimal("1E-7")), "[1E+50, 1E-50, 0.0000001]"),
        ({'a"': {"b": Decimal(1)}, "c": None}, r'{"a\"": {"b": 1}, "c": null}'),
    ],
    "keys": [
        ({2: 0, None: 0, True: 0, 'a"': nan}, r'{"2": 0, "null": 0, "true": 0, "a\"": null}'),
        ({NOON: 0, Decimal("1E+2"): 0}, '{"2020-01-02T12:00:00": 0, "100": 0}'),
        ({("a",): 0, 1j: 0, np.int8(3): 0}, """{"('a',)": 0, "1j": 0, "3": 0}"""),
    ],
    "containers": [
        ([{8, 1}, frozenset([8, 1]), set()], "[[1, 8], [1, 8], []]"),
        ({None, nan}, "[null, null]"),
        (MappingProxyType({"a": Box(nan)}), '{"a": {"content": null}}'),
        ([Model(), Vector()], '[{"x": 1}, [1]]'),
        (["é\ud800", "\udfff"], r'["é\ud800", "\udfff"]'),
    ],
    "arrays": [
        ([np.array([[0.1, nan]], "f4"), np.array([0.1], "f2")], "[[[0.1, null]], [0.1]]"),
        (np.array([5, "NaT"], "m8[ns]"), '["5 nanoseconds", null]'),
        (np.array([5], "M8[ns]"), '["1970-01-01T00:00:00.000000005"]'),
        (np.array([(1, 2.5)], "i4,f8")[0], '{"f0": 1, "f1": 2.5}'),
        ([pd.Series([1]), pl.Series([2]), pa.table({"a": [nan]})], '[[1], [2], [{"a": null}]]'),
    ],
}


@pytest.mark.parametrize("group", JSON_FORMS)
def test_value_has_exact_json_form(group):
    for value, text in JSON_FORMS[group]:
        assert json_encoder()(value) == text
        assert json_encoder(compact=True)(value) == text.replace(", ", ",").replace(": ", ":")


def test_keys_with_the_same_json_form_are_rejected():
    for key in (1, -12, 1.5, 1e100, 1e-10, True, False, None, Decimal(2), date(2020, 1, 2)):
        name = "null" if key is None else str(key).lower()
        with pytest.raises(ValueError, match="several keys") as caught:
            json_encoder()([{"other": 0, key: 1, name: 2}])
        assert str(caught.value).endswith(repr(name))


def test_unknown_values_need_a_fallback_at_any_depth():
    for value in (1j, b"a", SimpleNamespace(tolist=lambda: "text")):
        with pytest.raises(TypeError, match=f"type {type(value).__name__} is not JSON"):
            json_encoder()([value])
    encode = json_encoder(lambda _: "?")
    assert encode([nan, {"a": Box({1j})}, pa.table({})]) == '[null, {"a": {"content": ["?"]}}, "?"]'


def test_scalars_for_csv_and_json():
    for value, *expected in [
        (Level.LOW, 1),
        (np.int8(3), 3),
        (np.bool_(True), True),
        (np.float32(0.1), 0.1),
        (Fraction(1, 3), "1/3"),
        (UUID(int=1), str(UUID(int=1))),
        (timedelta(seconds=61), "0:01:01"),
        (time(1, 2), "01:02:00"),
        (Path("a.txt"), "a.txt"),
        (Decimal("1E+2"), "100", Decimal("1E+2")),
        (Decimal("Inf"), "Infinity", inf),
        *((one, str(NOON), NOON.isoformat()) for one in (NOON, Moment.NOON, np.array(NOON))),
        *((one, None) for one in (None, pd.NA, pd.NaT, np.datetime64("NaT", "s"))),
        *(
            (one, UNKNOWN)
            for one in ([1], np.array([1]), SimpleNamespace(item=int), np.clongdouble(1))
        ),
    ]:
        assert repr(to_scalar(value)) == repr(expected[0])
        assert repr(to_scalar(value, for_json=True)) == repr(expected[-1])


def test_plain_json_has_only_exact_types_and_string_keys():
    assert is_plain_json({"a": [1, (2.0, {"b": None}), "c", True], "d": {}})
    for value in (b"a", {1}, {1: 2}, Level.LOW, OrderedDict(), Decimal(1), {np.str_("a"): 1}):
        for nested in (value, [1, value], ([], [value]), {"a": 1, "b": value}):
            assert not is_plain_json(nested), nested


def test_only_flat_native_numeric_arrays_are_vectors():
    for code in "?bBhHiIlLqQefd":
        assert is_number_or_vector(np.zeros(2, code))
        assert is_number_or_vector(np.zeros(2, code)[0])
    others = [
        np.zeros(2, code)
        for code in ("O", "U1", "F", "D", "g", "M8[s]", np.dtype("i4").newbyteorder())
    ]
    subclass = type("Money", (np.float64,), {})
    for value in (*others, 1, np.zeros(()), np.zeros((1, 1)), np.ma.zeros(2), subclass(1)):
        assert not is_number_or_vector(value), value


def test_frames_become_rows_with_their_meaningful_index():
    columns = {"a b": [1, 2], "c": ["x", "y"]}
    rows = [{"a b": 1, "c": "x"}, {"a b": 2, "c": "y"}]
    for make in (pd.DataFrame, pl.DataFrame, pa.table, pa.record_batch):
        assert frame_rows(make(columns)) == rows
    assert frame_rows(pd.DataFrame(columns, index=[7, 3])) == rows
    assert frame_rows(pd.DataFrame(columns).set_index("a b")) == rows
    assert frame_rows(pd.DataFrame({"a": [1]}, index=["x"])) == [{"index": "x", "a": 1}]
    assert frame_rows(type("DataFrame", (), {})()) is None
    with pytest.raises(ValueError, match="several keys"):
        frame_rows(pa.table([[1], [2]], ["a", "a"]))
