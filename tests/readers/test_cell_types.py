"""Parsing of typed CSV cells, and type inference."""

from __future__ import annotations

from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.client.inputs.stable.contents import get_format_key_fields
from map_reduce.messages.splits import ColumnType, Rows, TextFormat
from map_reduce.readers.csv.cell_types import CellReader, TypeMismatch, encode_type, infer_type
from map_reduce.util.native import compiled

WEST = timezone(-timedelta(hours=3, minutes=30))


def read(kind: str, text: str, mark: str = "") -> Any:
    [value], _ = CellReader(ColumnType("x", kind, mark), ["-999"]).read([text])
    return TypeMismatch if type(value) is TypeMismatch else value


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        ("int", " 007 ", 7),
        ("int", "3.0", 3),
        ("int", "9007199254740993.0", 9007199254740993),
        ("int", "3.5", TypeMismatch),
        ("int", "nan", TypeMismatch),
        ("int", "-999", None),
        ("int", "NULL", None),
        ("float", "3", 3.0),
        ("float", "9" * 400, TypeMismatch),
        ("Decimal", "($1,200.10)", Decimal("-1200.10")),
        ("Decimal", "0." + "1" * 40, Decimal("0." + "1" * 40)),
        ("Decimal", "1.2.3", TypeMismatch),
        ("bool", "FALSE", False),
        ("bool", "1", True),
        ("bool", "2", TypeMismatch),
        ("date", "2026/1/2", date(2026, 1, 2)),
        ("date", "2026-02-30", TypeMismatch),
        ("date", "2026-W01-1", TypeMismatch),
        ("date", "2026-01-02 03:04:05", TypeMismatch),
        ("datetime", "2026-01-02", datetime(2026, 1, 2)),
        ("datetime", "2026-01-02 03:04:05", datetime(2026, 1, 2, 3, 4, 5)),
        ("datetime", "2026-01-02T03:04:05.5Z", datetime(2026, 1, 2, 3, 4, 5, 500000, timezone.utc)),
        ("datetime", "2026-01-02 03:04-0330", datetime(2026, 1, 2, 3, 4, tzinfo=WEST)),
        ("datetime", "2026-01-02 24:00:00", TypeMismatch),
        ("str", "NA", "NA"),
        ("str", "", None),
        ("str", "-999", None),
    ],
)
def test_cell_text_converts_to_expected_value(kind: str, text: str, value: Any) -> None:
    assert repr(read(kind, text)) == repr(value)


@given(
    st.lists(st.text("0019-.,\n", max_size=4) | st.just("1" * 17), min_size=1, max_size=3),
    st.sampled_from(["", ".", ",", "either"]),
)
def test_column_conversion_matches_per_cell_conversion(texts: list[str], mark: str) -> None:
    for kind, is_inferred in [
        *((kind, False) for kind in ("int", "float", "Decimal")),
        *((kind, True) for kind in ("int", "float")),
    ]:
        reader = CellReader(ColumnType("x", kind, mark), is_inferred=is_inferred)
        assert repr(reader.read(texts)[0]) == repr([*map(reader.read_cell, texts)])


def test_converter_function_is_called_per_cell_and_can_accept_na() -> None:
    column = ColumnType("x", "function")
    values, _ = CellReader(column, function=str.split).read(["NA", "NA", ""])
    assert values == [["NA"], ["NA"], None]
    assert values[0] is not values[1]
    assert CellReader(column, function=complex).read(["NA"])[0] == [None]


@pytest.mark.parametrize(
    ("texts", "kind"),
    [
        (["1", "-20", "", "NA"], "int"),
        (["1", "2.5", "1e-05", "NaN"], "float"),
        (["true", "False"], "bool"),
        (["2026-01-02"], "date"),
        (["2026-01-02 03:04"], "datetime"),
        (["2026-01-02T03:04:05Z", "2026-01-02T03:04:05+01:00"], "datetime"),
        *(
            (texts, "str")
            for texts in (
                ["1", "007"],
                ["1", "1234567890123456"],
                ["+4930123"],
                ["12E3"],
                ["1_000"],
                ["$5"],
                ["1", "true"],
                ["yes", "no"],
                ["Nan"],
                ["", "NA"],
                ["01/02/2026"],
                ["2026-01-02", "2026-01-02 03:04"],
                ["2026-01-02 03:04Z", "2026-01-02 03:04"],
                ["2026-01-02 03:04:05.123456789"],
            )
        ),
    ],
)
def test_only_unambiguous_types_are_inferred(texts: list[str], kind: str) -> None:
    assert infer_type("x", texts, "", ()).type == kind


def test_untyped_csv_keeps_cache_key_of_earlier_releases() -> None:
    rows = ["csv", "", [], True, 0, "", "", True, [], [], False, 0, False, False, False, "", "", ""]
    encoded = msgspec.msgpack.encode(get_format_key_fields(TextFormat(rows=Rows("csv"))))
    assert encoded == msgspec.msgpack.encode(["utf-8", "strict", "", "\n", rows])


USUAL_CELLS = {
    "int": ["0", "-12", "999999999999999"],
    "float": ["3", "-0.1", "1.234", "2.50"],
    "bool": ["true", "FALSE"],
    "date": ["0001-01-01", "2024-02-29"],
    "datetime": ["2024-02-29T00:00:00", "9999-12-31 23:59:59"],
}

needs_extension = pytest.mark.skipif(compiled is None, reason="the C extension is not installed")


@needs_extension
@pytest.mark.parametrize("kind", USUAL_CELLS)
def test_common_cells_are_converted_by_c_extension(kind: str, monkeypatch: Any) -> None:
    texts = [*USUAL_CELLS[kind], "", "NA"]
    reader = CellReader(ColumnType("x", kind))
    expected = [*map(reader.read_cell, texts)]
    monkeypatch.delattr(CellReader, "read_cell")
    assert repr(reader.read(texts)) == repr((expected, False))


@needs_extension
@pytest.mark.parametrize("is_inferred", [False, True])
@pytest.mark.parametrize("kind", USUAL_CELLS)
def test_c_extension_matches_python_on_mutated_cells(kind: str, is_inferred: bool) -> None:
    texts = [
        text[:at] + character + text[at + replaced :]
        for text in USUAL_CELLS[kind]
        for at in range(len(text) + 1)
        for character in ("", *"01369-+.,: eTé\0")
        for replaced in (0, 1)
    ]
    for mark in ("", ".", ",", "either") if kind in ("int", "float") else ("",):
        column = ColumnType("x", kind, mark)
        reader = CellReader(column, is_inferred=is_inferred)
        results = {text: compiled.read_cells([text], *encode_type(column)) for text in texts}
        converted = {text: values[0] for text, values in results.items() if values}
        assert 0 < len(converted) < len(results)
        assert repr(converted) == repr({text: reader.read_cell(text) for text in converted})


@pytest.mark.parametrize("other", ["", "NA", "2026-01-01 00:00:00"])
def test_equal_timestamps_are_deduplicated_only_in_columns_with_nulls(other: str) -> None:
    """Sharing objects changes the rows' pickles, from which cache keys are computed."""
    values, _ = CellReader(ColumnType("x", "datetime")).read(["2026-01-02 03:04:05"] * 2 + [other])
    assert (values[0] is values[1]) == (values[2] is None)


@pytest.mark.parametrize("kind", ["int", "float", "Decimal", "bool", "date", "datetime"])
def test_repeated_bad_cell_is_reported_in_every_batch(kind: str) -> None:
    reader = CellReader(ColumnType("x", kind))
    for _ in range(2):
        [value], has_mismatch = reader.read(["bad"])
        assert type(value) is TypeMismatch
        assert has_mismatch
