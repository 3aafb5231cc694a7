"""Every Arrow and pandas type is read and written exactly, or an error names the column.

Values are compared by ``repr``, so that 1, 1.0 and True differ.
"""

from __future__ import annotations

import json
import pickle
import struct
import subprocess
import sys
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from map_reduce import maps, reducers
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.inputs.items.chunking import item_chunks
from map_reduce.client.inputs.sampling.key_ranges import sample_frame_rows
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save import save
from map_reduce.errors import ConfigError, InputError, OutputError
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import Parquet
from map_reduce.readers.tables import rows as tables
from map_reduce.readers.text.lines import Undecodable
from map_reduce.writers.arrow_table import build_table
from map_reduce.writers.formats import result_encoder
from map_reduce.writers.pandas_frames import to_pandas
from map_reduce.writers.parquet import write_parquet

DAY = date(2024, 3, 9)
NOON = datetime(2024, 3, 9, 12, 30, 0, 7)
LAST = datetime(9999, 12, 31, 1, 2, 3, 4)
OSLO = NOON.replace(tzinfo=ZoneInfo("Europe/Oslo"))
FINE = pd.Timestamp("2024-03-09 12:30:00.000007001")
FINE_SPAN = pd.Timedelta(-1001, "ns")
MONTH = pd.Period("2024-03", "M")
BIG = (1 << 62) + 1
ID = UUID(int=5)
NS = pa.timestamp("ns")
BAD: Any = object()
"""A sentinel for a value that must be rejected."""


def text_of(value: Any) -> str:
    """Return a ``repr`` that ignores the time zone implementation, and treats arrays as lists."""
    if isinstance(value, list | np.ndarray):
        return f"[{', '.join(map(text_of, value))}]"
    if isinstance(value, dict):
        return repr({key: text_of(item) for key, item in value.items()})
    if isinstance(value, datetime):
        return f"{type(value).__name__} {value.isoformat()}"
    return repr(value)


def read(source: Any, *, keep_bad: bool = False) -> list[Any]:
    """Return the records that ``map`` would receive."""
    job_input: Any = describe_input(source)
    splits = (
        plan_file_splits(job_input, 2).splits
        if isinstance(source, Parquet)
        else item_chunks(job_input, 2)
    )
    batches = (batch for split in splits for batch in read_batches(split, None, keep_bad=keep_bad))
    return [value for batch in batches for value in batch.values]


def as_input(table: Any, form: str, folder: Path) -> Any:
    path = folder / "rows"
    if form == "frame":
        return table
    if form == "arrow":
        with pa.ipc.new_file(str(path), table.schema) as file:
            file.write_table(table, max_chunksize=2)
    else:
        pq.write_table(table, path, use_deprecated_int96_timestamps=form == "int96")
    return Parquet(path)


EVERY_FORM = "frame arrow parquet"
NO_PARQUET = "frame arrow"


def same(kind: Any, *values: Any, forms: str = EVERY_FORM) -> tuple[Any, list[Any], str]:
    return pa.array([*values, None], kind), [*values, None], forms


def of_pandas(values: list[Any], dtype: Any = None, forms: str = EVERY_FORM) -> Any:
    return pa.array(pd.Series([*values, None], dtype=dtype)), [*values, None], forms


ARROW_COLUMNS = [
    same(pa.null()),
    same(pa.bool_(), True, False),
    *[same(f"int{bits}", -(1 << bits - 1), (1 << bits - 1) - 1) for bits in (8, 16, 32, 64)],
    *[same(f"uint{bits}", (1 << bits) - 1) for bits in (8, 16, 32, 64)],
    *[same(kind, 0.5, -0.0, float("inf"), float("nan")) for kind in ("float32", "float64")],
    same(pa.decimal128(38, 2), Decimal("1" * 36 + ".10")),
    same(pa.decimal256(76, 2), Decimal("1" * 74 + ".10")),
    *[same(kind, "", "ü") for kind in (pa.string(), pa.large_string())],
    *[same(kind, b"\xff\0") for kind in (pa.binary(), pa.large_binary(), pa.binary(2))],
    (pa.array([b"a", b"\xff"]).view(pa.string()), ["a", BAD], EVERY_FORM),
    *[same(kind, date.min, date.max) for kind in (pa.date32(), pa.date64())],
    (
        pa.array([0, (1 << 31) - 1, -(1 << 31)], pa.date32()),
        [date(1970, 1, 1), BAD, BAD],
        EVERY_FORM,
    ),
    *[same(pa.time32(unit), time(23, 59, 59)) for unit in ("s", "ms")],
    *[same(pa.time64(unit), time.max) for unit in ("us", "ns")],
    *[same(pa.timestamp(unit), datetime(9999, 1, 1)) for unit in ("s", "ms")],
    same(pa.timestamp("us"), NOON, LAST, datetime.min, forms=f"{EVERY_FORM} int96"),
    same(NS, NOON, FINE, pd.Timestamp(-1), forms=f"{EVERY_FORM} int96"),
    same(pa.timestamp("us", "Europe/Oslo"), OSLO),
    same(pa.timestamp("ns", "Europe/Oslo"), OSLO, FINE.tz_localize("Europe/Oslo")),
    (pa.array([None, 1 << 62], pa.timestamp("us")), [None, BAD], f"{EVERY_FORM} int96"),
    *[same(pa.duration(unit), timedelta(-3, 5)) for unit in ("s", "ms", "us")],
    same(pa.duration("ns"), timedelta(1), FINE_SPAN),
    (pa.array([1, 1 << 62], pa.duration("s")), [timedelta(0, 1), BAD], EVERY_FORM),
    same(pa.month_day_nano_interval(), pa.MonthDayNano([1, 2, 3]), forms="arrow"),
    *[same(kind(NS), [NOON, None], [], [FINE]) for kind in (pa.list_, pa.large_list)],
    *[
        same(kind(NS), [NOON, FINE], forms=NO_PARQUET)
        for kind in (pa.list_view, pa.large_list_view)
    ],
    same(pa.list_(NS, 2), [NOON, FINE], forms=NO_PARQUET),
    same(pa.list_(pa.int64()), [BIG, None]),
    same(pa.list_(pa.timestamp("us")), [NOON], [LAST], forms="int96"),
    (pa.array([[None], [1 << 30]], pa.list_(pa.date32())), [[None], BAD], EVERY_FORM),
    same(pa.struct({"a": NS, "b": pa.int8()}), {"a": FINE, "b": 1}, {"a": NOON, "b": None}),
    same(pa.struct({"a": pa.timestamp("us")}), {"a": LAST}, forms="int96"),
    (pa.StructArray.from_arrays([[1], [2]], ["a", "a"]), [BAD], NO_PARQUET),
    same(pa.map_(pa.string(), pa.int64()), [("a", 1), ("a", BIG)]),
    same(pa.map_(pa.string(), NS), [("a", NOON), ("b", FINE)]),
    same(pa.map_(pa.string(), pa.timestamp("us")), [("a", NOON)], [("b", LAST)], forms="int96"),
    same(pa.dictionary(pa.int8(), pa.string()), "a", "b", "a"),
    (pa.array([FINE, NOON, None], NS).dictionary_encode(), [FINE, NOON, None], EVERY_FORM),
    (
        pa.RunEndEncodedArray.from_arrays([2, 3], pa.array([NOON, FINE], NS)),
        [NOON, NOON, FINE],
        NO_PARQUET,
    ),
    (
        pa.UnionArray.from_sparse(
            pa.array([0, 1], "int8"), [pa.array([1, 2]), pa.array([NOON] * 2, NS)]
        ),
        [1, NOON],
        NO_PARQUET,
    ),
    of_pandas([MONTH], "period[M]"),
    of_pandas([pd.Interval(0.5, 2.0, "left")]),
    of_pandas([pd.Interval(pd.Timestamp(NOON), FINE)]),
]
# Older versions of pyarrow support these types only in part, or not at all.
if hasattr(pa, "json_"):
    ARROW_COLUMNS += [
        (pa.array(np.array([1.5], "float16")), [1.5], EVERY_FORM),
        same(pa.string_view(), "", "ü"),
        same(pa.binary_view(), b"\xff"),
        of_pandas([MONTH], "category", "frame"),
        of_pandas([pd.Interval(0.5, 2.0)], "category", "frame"),  # pyarrow cannot read such files
        (pa.array([ID.bytes, None], pa.uuid()), [ID, None], EVERY_FORM),
        same(pa.json_(), '{"a": 1}'),
        (
            pa.ExtensionArray.from_storage(pa.bool8(), pa.array([0, 2], "int8")),
            [False, True],
            EVERY_FORM,
        ),
    ]


def forms_with_marks(number: int, forms: list[str]) -> list[tuple[str, Any]]:
    """Mark all forms but one as ``long``. The unmarked form rotates with the case number."""
    return [
        (form, () if form == forms[number % len(forms)] else pytest.mark.long) for form in forms
    ]


@pytest.mark.parametrize(
    ("column", "expected", "form"),
    [
        pytest.param(column, expected, form, id=f"{form} {column.type}", marks=marks)
        for number, (column, expected, forms) in enumerate(ARROW_COLUMNS)
        for form, marks in forms_with_marks(number, forms.split())
    ],
)
def test_arrow_columns_are_read_exactly(
    tmp_path: Path, column: Any, expected: list[Any], form: str
) -> None:
    source = as_input(pa.table({"x": column}), form, tmp_path)
    rows = read(source, keep_bad=True)
    assert text_of([BAD if type(row) is Undecodable else row["x"] for row in rows]) == text_of(
        expected
    )
    if bad := [at for at, value in enumerate(expected) if value is BAD]:
        place = "the data frame" if form == "frame" else tmp_path / "rows"
        with pytest.raises(InputError, match=f"row {bad[0]} of {place} .* column 'x'"):
            read(source)
    else:
        assert text_of(read(source)) == text_of(rows)


def objects(*values: Any) -> tuple[Any, list[Any]]:
    return pd.Series(values, dtype=object), [*values]


FRAME_COLUMNS = [
    (pd.Series([BIG, None], dtype="Int64"), [BIG, None]),
    (pd.Series([True, None], dtype="boolean"), [True, None]),
    (pd.Series([0.5, None], dtype="float32"), [0.5, None]),
    (pd.Series(["a", None], dtype="string"), ["a", None]),
    (pd.Series([NOON, FINE, None]), [NOON, FINE, None]),
    (pd.Series([OSLO]), [OSLO]),
    (pd.Series([FINE_SPAN, timedelta(1)]), [FINE_SPAN, timedelta(1)]),
    (pd.Series([MONTH, None]), [MONTH, None]),
    (pd.cut(pd.Series([1, 9]), [0, 2]), [pd.Interval(0, 2), None]),
    (pd.Series(["a", b"b", None], dtype="category"), ["a", b"b", None]),
    (pd.Series([[BIG]], dtype=pd.ArrowDtype(pa.list_(pa.int64()))), [[BIG]]),
    (pd.Series(["a", np.nan, pd.NA]), ["a", None, None]),
    (pd.Series([np.array([1, 2]), np.array([0.5]), np.nan]), [[1, 2], [0.5], None]),
    (pd.Series([np.int8(1), pd.Timestamp(NOON), pd.NaT], dtype=object), [1, NOON, None]),
    (pd.Series([np.array([FINE.to_datetime64()])]), [[FINE]]),
    (pd.Series([1j]), BAD),
    (pd.Series(pd.arrays.SparseArray([1])), BAD),
    objects(DAY, NOON, 5),
    objects(NOON, OSLO, FINE, LAST),
    objects("a", b"b"),
    objects("\ud83d", "a"),
    objects(1.5, True, 1 << 70),
    objects({"a": 1}, {"b": (1, 2)}, {3: {4}}),
    objects(Decimal("1.5"), Decimal("0.125"), Fraction(1, 3), ID),
    objects(time(1, tzinfo=timezone.utc)),
    (pl.Series([BIG, None]), [BIG, None]),
    (pl.Series([Decimal("0.99")]), [Decimal("0.99")]),
    (pl.Series([["a"]], dtype=pl.List(pl.Categorical)), [["a"]]),
    (pl.Series(["a"], dtype=pl.Enum(["a"])), ["a"]),
    (pl.Series([[time(1)]]), [[time(1)]]),
    (pl.Series([[FINE.value, 0]]).cast(pl.List(pl.Datetime("ns"))), [[FINE, datetime(1970, 1, 1)]]),
    (pl.Series([{"a": OSLO}]), [{"a": OSLO}]),
    (pl.Series([1 << 100], dtype=pl.Int128), BAD),
    (pl.Series([Path("a")]), BAD),
    (pa.array([pa.MonthDayNano([1, 2, 3])]), BAD),
]


@pytest.mark.parametrize(("column", "expected"), FRAME_COLUMNS, ids=range(len(FRAME_COLUMNS)))
def test_frame_columns_are_read_exactly(column: Any, expected: Any) -> None:
    make = {pd.Series: pd.DataFrame, pl.Series: pl.DataFrame}.get(type(column), pa.table)
    frame = make({"x": column})
    if expected is BAD:
        with pytest.raises(InputError, match="column 'x'"):
            read(frame)
    else:
        assert text_of([row["x"] for row in read(frame)]) == text_of(expected)


@pytest.mark.parametrize("form", ["frame", "arrow", "parquet"])
@pytest.mark.parametrize(
    ("index", "expected"),
    [
        (pd.RangeIndex(3), {}),
        (pd.RangeIndex(30, 0, -10, name="i"), {"i": [30, 20, 10]}),
        (pd.Index([1, 5, 6], name="i"), {"i": [1, 5, 6]}),
        (pd.PeriodIndex([MONTH] * 3, name="i"), {"i": [MONTH] * 3}),
        (
            pd.MultiIndex.from_product([[DAY], range(3)], names=["i", "j"]),
            {"i": [DAY] * 3, "j": [0, 1, 2]},
        ),
    ],
)
def test_pandas_index_is_read_as_columns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, index: Any, expected: Any, form: str
) -> None:
    monkeypatch.setattr(tables, "ROWS_MAX", 1)
    frame = pd.DataFrame({"x": [7, 8, 9]}, index=index)
    rows = read(frame if form == "frame" else as_input(pa.table(frame), form, tmp_path))
    assert {name: [row[name] for row in rows] for name in rows[0]} == {"x": [7, 8, 9], **expected}
    for name in rows[0] if form != "frame" else ():
        alone = read(Parquet(tmp_path / "rows", columns=[name]))
        assert alone == [{name: row[name]} for row in rows]


def test_a_range_index_of_a_larger_table_is_ignored(tmp_path: Path) -> None:
    table = pa.table(pd.DataFrame({"x": [7, 8]}, index=pd.RangeIndex(2, name="i")))
    assert read(as_input(table.slice(1), "parquet", tmp_path)) == [{"x": 8}]


def test_unreadable_metadata_of_pandas_is_ignored(tmp_path: Path) -> None:
    table = pa.table({"x": [7]}, metadata={"pandas": "{"})
    assert read(as_input(table, "parquet", tmp_path)) == [{"x": 7}]


def test_index_with_same_name_as_column_does_not_overwrite_it() -> None:
    frame = pd.DataFrame({"x": [7]})
    assert read(frame.set_index("x", drop=False)) == [{"x": 7}]
    assert read(frame.rename_axis("x")) == [{"x": 7, "index": 0}]


def test_frame_without_columns_yields_empty_rows() -> None:
    assert read(pd.DataFrame(index=range(2))) == [{}, {}]


@pytest.mark.parametrize(
    ("writer", "day", "nanoseconds", "value"),
    [
        (b"parquet-cpp", date.max, 0, datetime(9999, 12, 31)),
        (b"parquet-cpp", date(1960, 1, 2), -3600 * 10**9, datetime(1960, 1, 1, 23)),
        (b"parquet-mr ", date.max, 86_400 * 10**9 - 1, datetime.max),
        (b"parquet-mr ", date(1, 1, 1), 1000, datetime(1, 1, 1, 0, 0, 0, 1)),
    ],
)
def test_int96_timestamps_from_other_writers_are_read_exactly(
    tmp_path: Path, writer: bytes, day: date, nanoseconds: int, value: datetime
) -> None:
    path = tmp_path / "rows"
    table = pa.table({"x": pa.array([FINE, FINE, pd.Timestamp(0), FINE], NS)})
    options = {"compression": "none", "use_dictionary": False, "store_schema": False}
    pq.write_table(table, path, use_deprecated_int96_timestamps=True, **options)

    def int96(day: date, nanoseconds: int) -> bytes:
        return struct.pack("<qi", nanoseconds, day.toordinal() + 1_721_425)

    data = path.read_bytes().replace(int96(date(1970, 1, 1), 0), int96(day, nanoseconds))
    path.write_bytes(data.replace(b"parquet-cpp", writer))
    expected = [FINE, FINE, value, FINE]
    assert [row["x"] for row in read(Parquet(path))] == expected
    batches = read(Parquet(path, batches=True))
    assert [value for batch in batches for value in batch["x"].to_pylist()] == expected


def test_frame_sample_omits_bad_records() -> None:
    source: Any = describe_input(pa.table({"x": pa.array([1 << 30, None], pa.date32())}))
    [picked] = sample_frame_rows(source.records)
    assert pickle.loads(picked.data) == [(1, {"x": None}, "", 1)]
    with pytest.raises(InputError, match="row 0 of the data frame"):
        list(source.records)


IN_A_NEW_PROCESS = """
import sys
from map_reduce.client.inputs.describe import describe_input as read_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits as file_plan
from map_reduce.files import Parquet
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.inputs.batch_reader import read_batches as batches_of

class NoPandas:
    def find_spec(self, name, *rest):
        if name == "pandas":
            raise ModuleNotFoundError("No module named 'pandas'")

if sys.argv[2] == "without":
    sys.meta_path.insert(0, NoPandas())
[split] = file_plan(read_input(Parquet(sys.argv[1])), 1).splits
print([[*batch.values] for batch in batches_of(split, None, keep_bad=True)])
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("pandas", "expected"),
    [("with", "[[{'x': Period('2024-03', 'M')}]]"), ("without", "unreadable value of column 'x'")],
)
def test_reading_period_columns_requires_pandas(tmp_path: Path, pandas: str, expected: str) -> None:
    pd.DataFrame({"x": [MONTH]}).to_parquet(tmp_path / "rows")
    command = [sys.executable, "-c", IN_A_NEW_PROCESS, str(tmp_path / "rows"), pandas]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert expected in done.stdout + done.stderr


UNCHANGED: Any = object()
REPEATED_HOUR = datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Oslo"))

RESULTS = [
    *[
        ([value, None], UNCHANGED)
        for value in (True, BIG, -BIG, 0.1, "ü", b"\xff", DAY, NOON, LAST)
    ],
    *[([value, None], UNCHANGED) for value in (OSLO, REPEATED_HOUR, time.max, timedelta(-1, 1))],
    *[([value, None], UNCHANGED) for value in (FINE, FINE_SPAN, FINE.tz_localize("UTC"), ID)],
    *[([[value, None], []], UNCHANGED) for value in (BIG, OSLO, FINE, FINE_SPAN, DAY, "a", ID)],
    *[([[{"a": value}, None]], UNCHANGED) for value in (BIG, OSLO, NOON, FINE, FINE_SPAN)],
    ([NOON, FINE], [pd.Timestamp(NOON), FINE]),
    ([1, 0.5], [1.0, 0.5]),
    ([np.float32(0.5), 0.1], [0.5, 0.1]),
    ([np.int8(1), 300], [1, 300]),
    ([np.uint64(1 << 63), None], [1 << 63, None]),
    ([Decimal("1.5"), Decimal("10.25")], [Decimal("1.50"), Decimal("10.25")]),
    ([Decimal("1.5"), 2], [Decimal("1.5"), Decimal("2.0")]),
    ([[{"a": "x"}], [{"b": "y"}]], [[{"a": "x", "b": None}], [{"a": None, "b": "y"}]]),
    ([{1}, [2]], [[1], [2]]),
    ([np.array([1]), np.array([0.5])], [[1.0], [0.5]]),
    *[([value], BAD) for value in (1 << 300, Fraction(1, 3), 1j, MONTH, Decimal("NaN"))],
    ([time(1, tzinfo=timezone.utc)], BAD),
    ([np.ma.masked_array(["a", "b"], [False, True])], [["a", None]]),
    ([[{b"a": 1}]], BAD),
    ([[Decimal("0.1")], [0.5]], BAD),
    *[([Decimal("0.1"), number], BAD) for number in (1e-40, float("nan"), float("inf"))],
    *[
        ([wrap(first), wrap(second)], BAD)
        for pair in [
            *[(BIG, 0.5), (True, 2), (True, 0.5), ("a", b"b"), ("a", 1)],
            *[(DAY, NOON), (NOON, OSLO), (NOON, 5), (DAY, 5), (timedelta(1), 5), (FINE, LAST)],
            (ID, ID.bytes),
        ]
        for first, second in (pair, pair[::-1])
        for wrap in (lambda value: value, lambda value: [{"a": [value]}])
    ],
]


def written(values: list[Any], form: str, folder: Path) -> list[Any]:
    """Write the values as results in the given form, and read them back."""
    if form in ("arrow", "pandas"):
        table = build_table(range(len(values)), values)
        if form == "arrow":
            return table["value"].to_pylist()
        column = to_pandas(table)["value"]
        return [None if gap else cell for cell, gap in zip(column, column.isna(), strict=True)]
    pairs = [*enumerate(values)]
    parts = {
        "one batch": [[pairs]],
        "batches": [[[pair] for pair in pairs]],
        "tasks": [[[pair]] for pair in pairs],
    }
    save(parts[form], open_destination(folder / "out"), "parquet")
    return pq.read_table(folder / "out")["value"].to_pylist()


@pytest.mark.long
@pytest.mark.parametrize(
    ("values", "expected", "form"),
    [
        pytest.param(values, expected, form, id=f"{number}-{form}", marks=marks)
        for number, (values, expected) in enumerate(RESULTS)
        for form, marks in forms_with_marks(
            number, ["arrow", "pandas", "one batch", "batches", "tasks"]
        )
    ],
)
def test_results_are_written_exactly_or_raise_error_naming_the_column(
    tmp_path: Path, values: list[Any], expected: Any, form: str
) -> None:
    # Older versions of pyarrow have no type for UUIDs.
    if expected is BAD or ("UUID(" in repr(values) and not hasattr(pa, "uuid")):
        with pytest.raises(OutputError, match="column 'value'"):
            written(values, form, tmp_path)
        return
    expected = values if expected is UNCHANGED else expected
    found = written(values, form, tmp_path)
    if form not in ("arrow", "pandas") and {*map(type, expected)} == {Decimal}:
        assert {*map(type, found)} == {Decimal}
        found, expected = ([cell.as_integer_ratio() for cell in row] for row in (found, expected))
    # pandas uses its own classes for numbers and times.
    if form == "pandas":
        found = [cell.tolist() if hasattr(cell, "tolist") else cell for cell in found]
        zones = [[getattr(cell, "utcoffset", int)() for cell in row] for row in (found, expected)]
        assert zones[0] == zones[1]
        # An ambiguous local time never equals a time with a different tzinfo object.
        if expected[0] is REPEATED_HOUR:
            assert found[0].isoformat() == REPEATED_HOUR.isoformat()
        else:
            assert found == expected
    else:
        assert text_of(found) == text_of(expected)


@pytest.mark.parametrize("form", ["arrow", "pandas", "one batch", "batches", "tasks"])
def test_decimal_means_with_different_scales_are_written_exactly(tmp_path: Path, form: str) -> None:
    function = maps.fields("k", number="n")
    means = [
        reducers.mean("a", [function(0, {"k": "a", "n": Decimal(text)})[0][1] for text in texts])
        for texts in (["3", "3", "4"], ["0.50", "2", "1"], ["1000000"])
    ]
    assert written(means, form, tmp_path) == means


def test_small_ints_with_none_are_floats_in_pandas() -> None:
    frame = to_pandas(build_table([BIG, None], [1, None]))
    assert [*map(str, frame.dtypes)] == ["Int64", "float64"]


def test_colliding_column_names_are_renamed_or_rejected() -> None:
    table = build_table(["a"], [{"value_key": 1, "key": 2}])
    assert table.to_pylist() == [{"key": "a", "value_key": 1, "value_value_key": 2}]
    with pytest.raises(ConfigError, match="must be unique"):
        build_table(["a"], [1], ["n", "n"])


def test_type_unsupported_by_parquet_raises_error_naming_the_column(tmp_path: Path) -> None:
    table = pa.table({"value": pa.array([(1, 1, 1)], pa.month_day_nano_interval())})
    with pytest.raises(OutputError, match="column 'value'"):
        write_parquet(tmp_path / "a.parquet", lambda: [table])


@pytest.mark.parametrize(
    ("value", "as_json", "as_csv"),
    [
        (1 << 70, 1 << 70, str(1 << 70)),
        (np.uint64(BIG), BIG, str(BIG)),
        (FINE, "2024-03-09T12:30:00.000007001", "2024-03-09 12:30:00.000007001"),
        (OSLO, "2024-03-09T12:30:00.000007+01:00", "2024-03-09 12:30:00.000007+01:00"),
        (
            np.array([FINE.to_datetime64()]),
            ["2024-03-09T12:30:00.000007001"],
            '"[""2024-03-09T12:30:00.000007001""]"',
        ),
        (np.array([5], "timedelta64[ns]"), ["5 nanoseconds"], '"[""5 nanoseconds""]"'),
        (MONTH, BAD, BAD),
        ({1: "a", "2": "b"}, {"1": "a", "2": "b"}, "a,b"),
        ({1: "a", "1": "b"}, BAD, BAD),
        ({DAY: "a", str(DAY): "b"}, BAD, BAD),
    ],
)
def test_results_are_encoded_as_json_and_csv_or_raise_output_error(
    value: Any, as_json: Any, as_csv: Any
) -> None:
    for form, expected in (("jsonl", as_json), ("csv", as_csv)):
        if expected is BAD:
            with pytest.raises(OutputError, match="It is 'k': "):
                result_encoder(form)("k", value)
        elif form == "csv":
            assert result_encoder(form)("k", value) == f"k,{expected}\n"
        else:
            assert json.loads(result_encoder(form)("k", value)) == ["k", expected]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        *[(value, UNCHANGED) for value in (Decimal("0.99"), Decimal("5.00"), Fraction(7, 2), True)],
        (Decimal(BIG), BIG),
        (Decimal("Infinity"), UNCHANGED),
        (np.float32(2.5), 2.5),
        (np.float16("nan"), float("nan")),
        (np.array(2.5), 2.5),
        (np.uint64(BIG), BIG),
        (np.True_, 1),
        (str(BIG), BIG),
        (b"2.5", 2.5),
        ("-inf", float("-inf")),
        *[(value, BAD) for value in ("1e999", pd.NA, [1], DAY, 1j, np.complex64(1 + 1j))],
        *[(value, BAD) for value in (np.timedelta64(1, "ns"), np.datetime64(1, "ns"))],
    ],
)
def test_number_field_is_converted_exactly_or_rejected(value: Any, expected: Any) -> None:
    function = maps.fields("k", number="n")
    if expected is BAD:
        with pytest.raises(ValueError, match="field 'n' is not a number"):
            function(0, {"k": "a", "n": value})
    else:
        [(_, number)] = function(0, {"k": "a", "n": value})
        assert repr(number) == repr(value if expected is UNCHANGED else expected)


def test_long_decimals_are_added_exactly() -> None:
    long = Decimal("9" * 36 + ".01")
    assert reducers.sum("k", [long, 1, Decimal("0.001")]) == Decimal("1" + "0" * 36 + ".011")
    assert reducers.mean("k", [long, long]) == long
    thirds = [Decimal(2) / 3] * 2
    assert reducers.sum("k", thirds) == sum(thirds)
