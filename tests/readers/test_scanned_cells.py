"""Scanners return the same cells, record numbers and errors as the regular readers."""

import random
from datetime import date
from decimal import Decimal
from functools import partial

import pyarrow as pa
from direct_reading import NO_WARNINGS, chunked, format_of, numbered, raises

from map_reduce import maps
from map_reduce.errors import InputEncodingError
from map_reduce.messages.splits import CellRules, ColumnType, TextFormat
from map_reduce.readers.columns import read_columns
from map_reduce.readers.columns.cells import (
    AggregateFields,
    CellSelection,
    ScannedRows,
    decode_cell,
)
from map_reduce.readers.kinds import detect_format, get_record_kind
from map_reduce.readers.tables.rows import _encode_frame
from map_reduce.readers.text.lines import Lines, Undecodable
from map_reduce.util.native import compiled

pytestmark = NO_WARNINGS

CAN_SCAN = compiled is not None


def pick(function, batches):
    """Return each record's number and mapped pair, and whether any record was scanned."""
    pairs = []
    was_scanned = False
    for numbers, records, _ in batches:
        if isinstance(records, ScannedRows):
            was_scanned = True
            groups = compiled.ColumnGroups(bytes(16), 0, False, decode_cell)
            groups.add(records.cells, records.start, records.end)
            values = zip(*groups.rows(groups.keys(), 0, len(records)), strict=True)
        else:
            values = [
                row if type(row) is Undecodable else next(iter(function(0, row))) for row in records
            ]
        pairs += zip(numbers, values, strict=True)
    return pairs, was_scanned


def scan(data, format, function, size=9999, scans=CAN_SCAN, keep_bad=True):
    format, start, line = detect_format(data, format, "f")
    arguments = Lines("k=1/f", format, start, keep_bad=keep_bad), chunked(data[start:], size), line
    return [
        *(
            read_columns(*arguments, CellSelection(function, scans))
            or get_record_kind(format).read(*arguments)
        )
    ]


def assert_same(data, format, function, is_scanned=True):
    expected, was_scanned = pick(function, scan(data, format, function, scans=False))
    assert expected
    assert not was_scanned
    for size in (9999,) if format.rows.kind == "table" else (11, 40):
        assert repr(pick(function, scan(data, format, function, size))) == repr(
            (expected, is_scanned and CAN_SCAN)
        ), data


def typed(kind, form="", **rules):
    return format_of("csv", cells=CellRules((ColumnType("v", kind, form),), **rules))


def test_text_scanners_resume_after_irregular_rows():
    rng = random.Random(0)
    irregular = [b"", b'"a\nb\n\nc";2;3', b"K;v;v", b"1;2;3;4", b"a;2", b'"a""";2;3', b";;"]
    for format, function, header, plain, others in [
        (
            format_of("csv", separator=";"),
            maps.fields("k", value="v"),
            b"K;v;v\n",
            b"a;1;2",
            irregular,
        ),
        (
            typed("int", empty_rows="skip"),
            maps.fields("k", value="v"),
            b"K;v;v\n",
            b"a;1;2",
            [b"a;x;2", b"a;;2", b"a;2.0;2"],
        ),
        (format_of("csv", named=False), maps.fields(2, value=-1), b"", b"a,1,2", [b"", b"a,b"]),
        (
            format_of("csv", quoted=False),
            maps.fields("k", value="v"),
            b"k, v\n",
            b'"a", "1"',
            [b'"a, 2', b""],
        ),
        (
            format_of("json"),
            maps.fields("k", number="v"),
            b"",
            b'{"v":1,"k":"a"}',
            [b"", b"x", b'{"k":"\\n","v":1.5}'],
        ),
        (
            TextFormat(),
            maps.fields(1, ";", number=-1, decimal=","),
            b"",
            b"a b;x;1,5",
            [b"c;1.234"],
        ),
        (TextFormat(), maps.fields(2, value=1), b"", b" a  b", [b"c\td"]),
    ]:
        lines = (
            [plain] * 12
            + rng.choices([plain] * 3 + others, k=40)
            + [plain.replace(b"a", b"\xff"), plain]
        )
        assert_same(header + b"\n".join(lines), format, function)


def test_unsupported_csv_options_use_regular_reader():
    function = maps.fields("k", value="v")
    for format in (
        typed("int", missing=("2",)),
        typed("str", unseen=("k",)),
        format_of("csv", "cp1252"),
        format_of("csv", partitions=(("k", "int"),)),
    ):
        assert_same(b"k,v\na,2\n", format, function, False)
    assert_same("k§v\na§2\n".encode(), format_of("csv", separator="§"), function, False)
    for format, wanted, cell in [
        (typed("int", columns=("v",)), function, b"2"),
        (typed("datetime", "zoned"), function, b"2026-01-02 03:04:05"),
        (typed("date"), maps.fields("k", number="v"), b"2026-01-02"),
        (format_of("csv"), maps.fields(["k", "z"]), b"2"),
        (TextFormat(), function, b"2"),
    ]:
        assert {type(rows) for _, rows, _ in scan(b"k,v\na," + cell, format, wanted)} == {list}


def test_scanned_rows_count_for_progress_and_messages():
    read = partial(scan, format=format_of("csv"), function=maps.fields("k"), size=8, keep_bad=False)
    data = b"k,v\n" + b"1,2\n" * 6
    assert [progress for *_, progress in read(data)] == [8, 16, 24]
    with raises("offset 29", kind=InputEncodingError):
        read(data + b"1\xff,2\n")
    with raises("line 8", "needs quotes"):
        read(data + b"1,2,3\n")
    with raises("could be data"):
        read(b"k,v\nk,a\nb,c\nb,c\nk,v\n")


def frame(**columns):
    batch = pa.record_batch(columns)
    return _encode_frame([batch, batch.slice(1), batch])


def test_arrow_scanner_agrees_with_row_conversion():
    texts = ["a", None, "é", "b"]
    supported = [
        pa.array([1, None, -2, 9], kind)
        for kind in (
            pa.int8(),
            pa.int64(),
            pa.float32(),
            pa.float64(),
            pa.decimal128(9, 2),
            pa.decimal128(9, 0),
        )
    ]
    supported += [
        pa.array([1, 2**62, -2, -(2**62)], pa.timestamp(unit)) for unit in ("s", "ms", "us")
    ]
    supported += [
        pa.array(texts, kind)
        for kind in (pa.string(), pa.large_string(), pa.dictionary(pa.int8(), pa.string()))
    ]
    supported += [
        pa.array([2_932_896, 2_932_897, -719_162, -719_163], pa.date32()),
        pa.array([True, None, False, True]),
        pa.array([1, 255, 0, 2], pa.uint8()),
        pa.DictionaryArray.from_arrays([0, 1, 2, 0], texts),
    ]
    others = [
        pa.array([1, None, 2, 9], kind)
        for kind in (
            pa.timestamp("s", "+02:00"),
            pa.timestamp("ns"),
            pa.decimal256(40, 1),
            pa.date64(),
        )
    ]
    others += [
        pa.array([b"a", b"b", b"\xff", b"c"]).view(pa.string()),
        pa.array([5, 6, 5, 7]).dictionary_encode(),
    ]
    for columns in (supported, others):
        for column in columns:
            data = frame(v=[1, 2, 3, 4], k=column)
            assert_same(
                data, format_of("table"), maps.fields("k", number="v"), columns is supported
            )
    assert_same(
        frame(k=[1, 2], v=[Decimal(1), Decimal(2)]),
        format_of("table"),
        maps.fields("k", number="v"),
    )


def test_other_columns_are_validated_only_for_aggregates():
    read = partial(
        scan,
        frame(k=[1, 2], d=pa.array([0, 3_000_000], pa.date32())),
        format_of("table"),
        keep_bad=False,
    )
    assert [number for numbers, *_ in read(maps.fields(["k", "k"])) for number in numbers] == [
        0,
        1,
        2,
        3,
        4,
    ]
    for function in (
        AggregateFields((), False, ("k",)),
        maps.fields("d"),
        maps.fields(["k", "absent"]),
    ):
        with raises("row 1 of"):
            read(function)


def test_scanned_rows_are_sliced_relative_to_their_start():
    rows = ScannedRows(range(10))[2:9][1:4]
    assert (rows.start, rows.end, len(rows), [*rows], rows[2]) == (3, 6, 3, [], "…")
    assert len(ScannedRows(range(10))[:0]) == 0


def test_scanner_does_not_split_records_that_are_not_lines():
    for kind in ("json", "grouped", "whole"):
        assert {
            type(rows) for _, rows, _ in scan(b"[1, 2]\n", format_of(kind), maps.fields(1))
        } == {list}


def test_scanner_rejects_naive_time_in_zoned_column():
    format = typed("datetime", "zoned", is_inferred=True)
    with raises("inferred type"):
        scan(b"v\n2026-01-02 03:04:05\n", format, maps.fields("v"), keep_bad=False)


def test_dates_are_not_scanned_as_numbers():
    batches = scan(frame(k=[1], v=[date.min]), format_of("table"), maps.fields("k", number="v"))
    assert {type(rows) for _, rows, _ in batches} == {list}


def test_rare_irregular_rows_do_not_disable_scanning():
    values = ([0] * 300 + [3_000_000]) * 2 + [0] * 9
    text = "".join("x\n" if value else '{"k":0}\n' for value in values)
    table = _encode_frame([pa.record_batch({"k": pa.array(values, pa.date32())})])
    for data, kind in [(text.encode(), "json"), (table, "table")]:
        batches = scan(data, format_of(kind), maps.fields("k"))
        assert [len(rows) for _, rows, _ in batches] == ([300, 1, 300, 1, 9] if CAN_SCAN else [611])


def test_scanners_keep_spaces_and_types_of_values():
    function = maps.fields("k", value="v")
    assert_same(b"k,v,w\n a,1,2\n", typed("int", columns=("v", "k")), function)
    assert_same(frame(k=[1, 2], v=[Decimal(1), Decimal(2)]), format_of("table"), function)
    assert numbered(scan(b'{"k":1,"v":2}\n', TextFormat(), function)) == [(0, '{"k":1,"v":2}')]


def test_extension_type_is_not_scanned_as_its_storage():
    metadata = {"ARROW:extension:name": "arrow.bool8"}
    batch = pa.record_batch([[1]], pa.schema([pa.field("k", pa.int8(), metadata=metadata)]))
    assert_same(_encode_frame([batch]), format_of("table"), maps.fields("k"), False)
    batch = pa.record_batch(
        [[1]], pa.schema([pa.field("k", pa.int8(), metadata={"ARROW:extension:name": "other"})])
    )
    assert_same(_encode_frame([batch]), format_of("table"), maps.fields("k"), False)
