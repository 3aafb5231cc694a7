"""The C extension converts columns to the same values as pyarrow."""

from __future__ import annotations

from datetime import date, datetime
from decimal import Decimal, localcontext

import pytest

from map_reduce.util.native import compiled

pa = pytest.importorskip("pyarrow")
pytestmark = pytest.mark.skipif(compiled is None, reason="needs the compiled module")

from map_reduce.readers.tables.plain_columns import plain_values  # noqa: E402

TEXTS = ["", "a", "é", "twelve bytes", "thirteen byte", "ü" * 40, "a\0", *map(str, range(3000))]
DECIMALS = [Decimal(number).scaleb(-2) for number in (0, -1, 2**63 - 1, -(2**63), *range(6000))]
MOMENTS = [datetime.min, datetime(1969, 12, 31, 23, 59, 59), datetime(2000, 2, 29, 1, 2, 3)]

COLUMNS = [
    *((f"int{bits}", [-(2 ** (bits - 1)), 2 ** (bits - 1) - 1]) for bits in (8, 16, 32, 64)),
    *((f"uint{bits}", [0, 2**bits - 1]) for bits in (8, 16, 32, 64)),
    *((name, [0.1, -0.0, float("nan"), float("inf")]) for name in ("float32", "float64")),
    *((name, TEXTS) for name in ("string", "large_string", "string_view") if hasattr(pa, name)),
    ("date32", [date.max, *map(date.fromordinal, range(1, date.max.toordinal(), 409))]),
    ("timestamp[s]", MOMENTS),
    ("timestamp[ms]", [*MOMENTS, datetime(1960, 1, 1, microsecond=1000)]),
    ("timestamp[us]", [*MOMENTS, datetime.max]),
    (pa.decimal128(30, 2), DECIMALS),
    (pa.decimal128(18, 10), [Decimal(0), Decimal("1e-10")]),
    (pa.decimal128(5, -2), [Decimal("12e2")]),
]


@pytest.mark.parametrize(("kind", "values"), COLUMNS, ids=[str(kind) for kind, _ in COLUMNS])
def test_converted_values_match_pyarrow(kind, values):
    kind = pa.string_view() if kind == "string_view" else kind
    whole = pa.array([*values, None, *values], kind)
    for column in (whole, whole.slice(1), whole.slice(0, 0), pa.array(values, kind)):
        with localcontext() as context:
            context.prec = 2
            got = [*plain_values(column)]
        assert repr(got) == repr(column.to_pylist())


@pytest.mark.parametrize(
    "column",
    [
        pa.array([0, 2932897], pa.date32()),
        pa.array([-(2**63)], pa.timestamp("s")),
        pa.array([Decimal(2**63)], pa.decimal128(30, 0)),
        pa.array([b"\xff"]).view(pa.string()),
        pa.array([0], pa.timestamp("s", "UTC")),
    ],
    ids=lambda column: str(column.type),
)
def test_unsupported_columns_fall_back_to_python(column):
    assert plain_values(column) is None


def test_repeated_values_share_one_object():
    for value in (date(2020, 1, 1), Decimal("1.5"), "a text"):
        first, second, *_ = plain_values(pa.array([value] * 20))
        assert first is second


def test_decimals_with_the_same_digits_keep_their_scales():
    columns = [plain_values(pa.array([Decimal(text)])) for text in ("1.5", "0.15", "15")]
    assert [str(value) for [value] in columns] == ["1.5", "0.15", "15"]
