"""The fast conversions of JSON Lines and Arrow columns match the standard conversions."""

from __future__ import annotations

import json
import random
from decimal import Decimal

import pytest

from map_reduce.errors import InputEncodingError
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.text.lines import Lines, Undecodable

JSON_LINES = [b'{"a": [1, 2.5, null]}', '"é😀"'.encode(), b" 1 ", b"-0.0", b"9" * 30, b"{}\r"]
UNUSUAL_LINES = [b"", b" ", b"NaN", b"1e999", b'"\\ud800"', b"1 2", b"[1,", b"2]", b"1\r2", b"{}{}"]
UNDECODABLE_LINES = [b'"\xff"', b'{"\xc3": 1}', b'"\xed\xa0\x80"', b'{"a": "\xff", "a": 1}']


def json_records(pieces, *, keep_bad):
    format = TextFormat(rows=Rows("json"))
    lines = Lines("a", format, keep_bad=keep_bad)
    return [
        (number, Undecodable if type(value) is Undecodable else value)
        for numbers, values, _ in get_record_kind(format).read(lines, pieces, 0)
        for number, value in zip(numbers, values, strict=True)
    ]


def loaded(line):
    try:
        return json.loads(line.decode())
    except ValueError:
        return Undecodable


def test_json_line_values_match_json_module():
    draw = random.Random(0)
    for _ in range(500):
        lines = draw.choices(JSON_LINES * 8 + UNUSUAL_LINES + UNDECODABLE_LINES, k=12)
        data = draw.choice([b"\n", b"\r\n"]).join(lines)
        pieces = [(data[at : at + 50], at) for at in range(0, len(data), 50)]
        expected = [(number, loaded(line)) for number, line in enumerate(lines) if line.strip()]
        assert repr(json_records(pieces, keep_bad=True)) == repr(expected), data


def test_encoding_error_offset_accounts_for_earlier_chunks():
    with pytest.raises(InputEncodingError, match="at offset 5:"):
        json_records([(b"1\n2\n", 4), (b'"\xff"\n', 8)], keep_bad=False)


def arrow_columns(pa, draw):
    """Generate columns with values within, at and beyond the limits of Python's types."""

    def numbers(low, high):
        edges = [low, high, 0, -1, 1000, *[None] * draw.randint(0, 1)]
        return edges + [draw.randint(low, high) for _ in range(100)]

    first_day, last_day = -719162, 2932896
    for days in ((first_day, last_day), (first_day - 1, last_day + 1), (-(2**31), 2**31 - 1)):
        yield pa.array(numbers(*days), pa.date32())
    for unit, per_second in (("s", 1), ("ms", 10**3), ("us", 10**6)):
        day = 86400 * per_second
        low, high = first_day * day, (last_day + 1) * day - 1
        repeated_hour = 1729990800 * per_second - day // 48, 1729990800 * per_second + day // 48
        for limits in (repeated_hour, (low, high), (low - 1, high + 1), (-(2**63), 2**63 - 1)):
            for zone in (None, "UTC", "-03:30", "Europe/Berlin"):
                yield pa.array(numbers(*limits), pa.timestamp(unit, zone))
    yield pa.nulls(100, pa.timestamp("us", "UTC"))
    for kind in (pa.decimal128(5, 2), pa.decimal128(38, 30), pa.decimal256(76, 0)):
        unscaled = numbers(1 - 10**kind.precision, 10**kind.precision - 1)
        yield pa.array([n if n is None else Decimal(f"{n}e-{kind.scale}") for n in unscaled], kind)


@pytest.mark.long
def test_columns_converted_via_strings_match_pyarrow(monkeypatch):
    pa = pytest.importorskip("pyarrow")
    from map_reduce.readers.tables import arrow_values

    def outcome_of(column, parsed_values_min):
        monkeypatch.setattr(arrow_values, "PARSED_VALUES_MIN", parsed_values_min)
        problems: dict[int, str] = {}
        values = arrow_values.column_values("a", pa.field("a", column.type), column, problems)
        return [*map(repr, values)], problems

    for whole in arrow_columns(pa, random.Random(0)):
        parts = whole[:1], whole[1:2], whole[2:], pa.chunked_array([whole[9:], whole[2:9]])
        for column in (whole, *parts, *(whole[at : at + 1] for at in range(6, 10))):
            assert outcome_of(column, 0) == outcome_of(column, 1000), column.type
