"""Conversion of CSV cells and partition folders to typed values."""

import json
from datetime import date, datetime, timezone
from decimal import Decimal
from itertools import product
from unittest.mock import Mock

import pyarrow as pa
import pytest
from direct_reading import NO_WARNINGS, format_of, parse, parse_values, raises

from map_reduce.errors import FunctionError
from map_reduce.messages.splits import CellRules, ColumnType, Rows
from map_reduce.readers.csv import cell_types
from map_reduce.readers.csv.cell_types import CellReader, TypeMismatch, infer_type
from map_reduce.readers.csv.typed_rows import CONVERTERS
from map_reduce.readers.named_partitions import read_partition_scalars, read_partitions
from map_reduce.readers.tables import partition_columns as partitions
from map_reduce.util.native import compiled

pytestmark = NO_WARNINGS

NUMBERS = [
    "1",
    "-0",
    "007",
    "-01",
    "1.5",
    "1,5",
    "1,",
    "1,234",
    "1.234",
    "",
    "NA",
    " 2",
    "1_0",
    "1\n",
    "1\n2",
    "-",
    "9" * 16,
    "9" * 400,
    "1e3",
    "+1",
    "١",
]
TIMES = [
    "2026-01-02 03:04:05",
    "2026-01-02",
    "2026-02-30",
    "2026-01-02T03:04:05.123456",
    "2026-01-02 24:00:00",
    "2026-01-02 03:04:05Z",
    "",
    "x",
]
INT_A = ColumnType("a", "int")


def typed(*types, unread=(), **rules):
    return format_of("csv", cells=CellRules(types, **rules), unread=unread)


@pytest.mark.parametrize("extension", [compiled, None], ids=["default", "python"])
@pytest.mark.parametrize("mode", ["specified", "inferred", "missing"])
def test_column_conversion_equals_cell_conversion(monkeypatch, extension, mode):
    monkeypatch.setattr(cell_types, "compiled", extension)
    monkeypatch.setattr(cell_types, "CACHED_CELLS_MAX", 3)
    columns = [
        *product(["int", "float", "Decimal"], ["", ".", ",", "either"], [NUMBERS]),
        ("date", "", TIMES),
        ("datetime", "", TIMES),
        ("datetime", "zoned", TIMES),
        ("bool", "", ["true", "FALSE", "1", "x", ""]),
    ]
    for kind, form, cells in columns:
        inferred = mode == "inferred" and kind != "Decimal"
        missing = cells[:1] if mode == "missing" else ()
        reader = CellReader(ColumnType("a", kind, form), missing, is_inferred=inferred)
        for cell in cells:
            for texts in ([cell], [cells[0], cell]):
                expected = [*map(reader.read_cell, texts)]
                assert repr(reader.read(texts)) == repr(
                    (expected, TypeMismatch in map(type, expected))
                ), (kind, form, texts)


def test_cells_have_exact_values():
    for kind, text, value in [
        ("int", " 2.0 ", 2),
        ("int", "9" * 30, 10**30 - 1),
        ("int", "NULL", None),
        ("float", "-0", -0.0),
        ("float", "2", 2.0),
        ("Decimal", "1,234.50", Decimal("1234.50")),
        ("date", "2026/1/2", date(2026, 1, 2)),
        ("datetime", "2026-01-02", datetime(2026, 1, 2)),
        (
            "datetime",
            "2026-01-02t3:04:05,12 UTC",
            datetime(2026, 1, 2, 3, 4, 5, 120000, timezone.utc),
        ),
        ("datetime", "2026-01-02 03:04:05.1234567", datetime(2026, 1, 2, 3, 4, 5, 123456)),
        ("datetime", "2026-01-02 03:04-0330", datetime.fromisoformat("2026-01-02 03:04-03:30")),
        ("datetime", "2026-01-02 03:04+02", datetime.fromisoformat("2026-01-02 03:04+02:00")),
        *product(["bool"], ["True", "t", "YES", "y", "1"], [True]),
        *product(["bool"], ["False", "f", "NO", "n", "0"], [False]),
    ]:
        assert repr(CellReader(ColumnType("a", kind, ".")).read_cell(text)) == repr(value)
    for kind, text in [
        ("int", "1.5"),
        ("int", "inf"),
        ("Decimal", "sNaN"),
        ("bool", "2"),
        ("date", "2026-01/02"),
        ("date", "2026-01-02x"),
        ("datetime", "2026-01-02x"),
    ]:
        assert (
            CellReader(ColumnType("a", kind, ".")).read_cell(text).reason.startswith("which is not")
        )
    assert CellReader(ColumnType("a", "str"), ["?"]).read([" ? ", "NA", " "]) == (
        [None, "NA", " "],
        False,
    )


def test_inference_chooses_narrowest_lossless_type():
    for expected, samples in {
        ("int", "."): ["1| NA|?|-2", "1,234", "9" * 15, "0"],
        ("float", "."): ["1|.5", "1|NaN", "1e+3", "1.5e3"],
        ("bool", ""): ["true|FALSE"],
        ("date", ""): ["2026-1-2"],
        ("datetime", ""): ["2026-01-02 03:04", "2026-01-02 03:04:05.123456000"],
        ("datetime", "zoned"): ["2026-01-02 03:04Z|2026-01-02 03:04+01"],
        ("str", ""): [
            "",
            "1|007",
            "+1",
            "9" * 16,
            "1e3",
            "nan",
            "yes",
            "2026-01-02 03:04|2026-01-02",
            "2026-01-02 03:04Z|2026-01-02 03:04",
            "2026-01-02 03:04:05.1234567",
        ],
    }.items():
        for sample in samples:
            assert infer_type("a", sample.split("|"), ".", ["?"]) == ColumnType("a", *expected), (
                sample
            )
    assert infer_type("a", ["1.234,5"], ",", ()).type == "float"


def test_converter_gets_each_present_cell():
    format = typed(ColumnType("a", "function", function=2), missing=("?",))
    text = "a,b\n[],1\n[],1\n,1\n?,1\n NA,1\nx,1\n"
    with CONVERTERS.bind({1: str, 2: json.loads}):
        *rows, bad = parse_values(text, format, keep_bad=True)
    assert [row["a"] for row in rows] == [[], [], None, None, None]
    assert rows[0]["a"] is not rows[1]["a"]
    assert "raises JSONDecodeError" in bad.reason
    with CONVERTERS.bind({2: Mock(side_effect=MemoryError)}), pytest.raises(MemoryError):
        parse(text, format)
    with raises("column 'a'", kind=FunctionError):
        parse(text, format)


def test_rows_have_selected_columns_in_requested_order():
    for format, expected in [
        (typed(INT_A), {"A": 1, "b": "x", "c": ""}),
        (typed(INT_A, ColumnType("b", "int"), columns=("C", "a")), {"C": "", "a": 1}),
        (typed(INT_A, columns=("b", "a"), unread=("b",)), {"a": 1}),
        (typed(INT_A, columns=("a",), unread=("a",)), {"a": 1}),
        (typed(INT_A, ColumnType("c", "str"), unread=("A", "b", "z")), {"c": None}),
        (typed(INT_A, ColumnType("c", "str"), unread=("c",)), {"A": 1, "b": "x"}),
        (typed(INT_A, is_inferred=True, columns=("a", "c")), {"a": 1, "c": None}),
    ]:
        assert repr(parse_values("A,b,c\n1,x,\n", format)) == repr([expected])
    assert parse_values("A\n007\n", typed(INT_A, is_inferred=True, named=("a",))) == [{"A": 7}]
    assert parse_values("a,b\n,\n\n", typed(INT_A, empty_rows="keep")) == [{"a": None, "b": ""}]
    for format in (typed(INT_A, empty_rows="skip"), typed(columns=("a",))):
        assert parse("a,b\n,\n", format) == []


def test_mismatch_names_first_bad_cell_even_in_unread_column():
    format = typed(INT_A, ColumnType("b", "int"), unread=("a", "c"))
    _, good, bad = parse_values('a;b;c\n1;2;3;4\n1;2;3\n"x;1";"y""";3\n', format, keep_bad=True)
    assert good == {"b": 2}
    assert bad == ('"x;1";"y""";…', "has 'x;1' in column 'a', which is not a whole number")
    with raises("line 3", "column 'b'", "missing=['?']"):
        parse("a,b,c\n1,2,3\n1, ?,3\nx,2,3\n", format)


def test_mismatch_of_inferred_type_suggests_wider_type():
    for kind, form, cell, wider in [
        ("int", ".", "1.5", "float"),
        ("int", ",", "1.234,5", "float"),
        ("int", ".", "007", "str"),
        ("date", "", "2026-01-02 03:04", "datetime"),
        ("date", "", "1", "str"),
    ]:
        with raises(f"inferred type {kind}", f"types={{'a': int, 'b': {wider}}}"):
            parse(f"a;b\n1;{cell}\n", typed(INT_A, ColumnType("b", kind, form), is_inferred=True))


def test_named_columns_must_exist_once():
    with raises("no column 'a'", "types=", "'b', 'c'"):
        parse("b,c\n", typed(INT_A))
    with raises("partitions=", "columns="):
        parse("b,c\n", typed(columns=("a",)), path="/a=1/f")
    with raises("'a' and 'A'"):
        parse("a,c\n", typed(INT_A, ColumnType("A", "int")))


def test_column_without_sampled_values_needs_a_type_unless_it_is_text():
    with raises("column 'b'", "no value in the sample"):
        parse_values("b\n1\n", typed(INT_A, is_inferred=True))
    assert parse_values("b\nx\n", typed(INT_A, is_inferred=True)) == [{"b": "x"}]
    format = typed(INT_A, ColumnType("b", "str"), is_inferred=True, unseen=("b",), missing=("?",))
    with raises("has '1,5'", "'B': float"):
        parse("a;B\n1;?\n1;NA\n1;1,5\n1;2\n", format, 1)
    assert parse_values("a;b\n1;x\n", format) == [{"a": 1, "b": "x"}]


def test_named_partitions_are_added_to_dict_records():
    path = "/n=1.5/s=NA/z=__HIVE_DEFAULT_PARTITION__/f"
    wanted = (("n", "float"), ("s", "str"), ("z", "date"))
    row = {"a": "1", "n": 1.5, "s": "NA", "z": None}
    for kind, text, expected in [
        ("csv", "a,n\n1,2\n", [row]),
        ("json", '{"a":"1"}\n2', [row, 2]),
        ("array", '[2,{"a":"1"}]', [2, row]),
    ]:
        assert parse_values(text, format_of(kind, partitions=wanted), path=path) == expected
    assert read_partition_scalars(path, Rows(partitions=wanted)) == {
        "n": 1.5,
        "s": "NA",
        "z": pa.scalar(None, pa.date32()),
    }
    for name, message in [("n", "'1.5' for 'n'"), ("q", "not in a folder such as q=")]:
        with raises(message):
            read_partitions(path, Rows(partitions=((name, "int"),)))


def test_partition_values_survive_folder_names():
    for value, text in [
        (1, "1"),
        (True, "true"),
        (False, "false"),
        (0, "0"),
        ("1", "1"),
        ("a/b=", "a%2Fb%3D"),
        ("Null", "%4Eull"),
        ("", ""),
        (None, "__HIVE_DEFAULT_PARTITION__"),
        (date(2026, 1, 2), "2026-01-02"),
        ("x" * 253, "x" * 253),
    ]:
        path = partitions.name_partition_folder("k", value)
        assert path == f"k={text}/"
        metadata = {
            partitions.TYPES_KEY: json.dumps(
                [["k", "str" if value is None else type(value).__name__], ["absent", "int"]]
            )
        }
        parsed = partitions.parse_partition_columns(path, None, ())
        assert repr(partitions.restore_types(parsed, path, metadata)) == repr({"k": value})
    for value in ("x" * 253, "__HIVE_DEFAULT_PARTITION__"):
        with raises("folder name", kind=ValueError):
            partitions.name_partition_folder("é", value)
    assert partitions.restore_types(
        {"k": "x"}, "k=x/", {partitions.TYPES_KEY: b'[["k","int"]]'}
    ) == {"k": "x"}


def test_partition_folders_are_filtered_and_typed():
    path = "a=9/a=-1/b=01/c%20=x%20/d=0/e=1"
    assert partitions.parse_partition_columns(path, None, (), [("a", "int"), ("d", "int")]) == {
        "a": -1,
        "b": "01",
        "c ": "x ",
        "d": 0,
    }
    assert partitions.parse_partition_columns(path, ["a", "b"], ["b"]) == {"a": -1}
    assert partitions.parse_partition_columns(path, (), ()) == {}
    assert partitions.find_raw_partition_values(path)["c "] == "x "


@pytest.mark.parametrize(
    ("texts", "kind"),
    [
        ("1 -20", "int"),
        ("1 2.5 3.0", "float"),
        ("true False", "bool"),
        ("2026-01-02", "date"),
        ("2026-01-02T03:04:05", "datetime"),
        *((texts, "str") for texts in ("09 10", "1.10 1.1", "y n", "NA 1", "2026-02-30", "")),
    ],
)
def test_partition_type_is_inferred_only_if_no_value_changes(texts, kind):
    assert partitions.infer_partition_type(texts.split()) == kind


def test_declared_missing_values_apply_to_every_type():
    for kind in ("int", "float", "Decimal", "bool", "date", "datetime", "str"):
        assert (
            parse_values("a,b\n0,x\n ? ,x\n", typed(ColumnType("a", kind), missing=("0", "?")))
            == [{"a": None, "b": "x"}] * 2
        )


def test_bad_row_is_shown_as_valid_csv():
    assert parse_values('a\n"x\ny"\n', typed(INT_A), keep_bad=True)[0].data == '"x\ny"'


def test_partition_type_without_parser_or_arrow_type_is_tolerated():
    metadata = {partitions.TYPES_KEY: b'[["k","future"]]'}
    assert partitions.restore_types({"k": 1}, "k=1/", metadata) == {"k": 1}
    rows = Rows(partitions=(("k", "Decimal"),))
    assert read_partition_scalars("k=__HIVE_DEFAULT_PARTITION__/f", rows) == {"k": None}


@pytest.mark.parametrize(("folder", "value"), [("k=True/", True), ("k=False/", False)])
def test_partitions_of_numpy_booleans_keep_their_value(folder, value):
    metadata = {partitions.TYPES_KEY: json.dumps([["k", "bool"]])}
    parsed = partitions.parse_partition_columns(folder, None, ())
    assert partitions.restore_types(parsed, folder, metadata)["k"] is value
