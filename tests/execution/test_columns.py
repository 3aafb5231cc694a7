"""The columnar and row-based implementations of ``maps.fields`` return the same results."""

from __future__ import annotations

import datetime
import decimal
import gzip
import json
from decimal import Decimal

import pytest
from assembled import assemble
from execution_runs import attempt, folder, patch_everywhere, results_of
from hypothesis import given
from hypothesis import strategies as st

from map_reduce import maps, reducers
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.map import column_groups
from map_reduce.execution.shuffle.memory import MemoryGauge
from map_reduce.messages import (
    BlockRef,
    BlockText,
    Failed,
    FileText,
    FileTexts,
    MapWork,
    Skipping,
    TextFormat,
    WholeWork,
)
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import Rows
from map_reduce.readers import split_reader
from map_reduce.readers.text.lines import Undecodable
from map_reduce.util import native

pytestmark = pytest.mark.skipif(native.compiled is None, reason="there is no compiled part")


def add(key, values):
    return sum(values)


SUMMARY = reducers.as_reducer(
    {
        "rows": reducers.count,
        "sum": reducers.sum,
        "mean": reducers.mean,
        "range": {"low": reducers.min, "high": reducers.top(2)},
        "different": reducers.distinct,
        "stdev": reducers.stdev,
    }
)
REDUCERS = st.sampled_from(
    [
        *(reducers.count, reducers.sum, reducers.mean, reducers.min, reducers.max, reducers.stdev),
        *(reducers.top(2), reducers.bottom(3), reducers.top(1 << 70), reducers.top(2, key=repr)),
        *(reducers.first, reducers.last, reducers.distinct, reducers.count_distinct),
        *(reducers.collect, reducers.median, SUMMARY, SUMMARY, add),
    ]
)


def mostly(usual, unusual):
    return st.sampled_from([*usual] * (1 + 6 * len(unusual) // len(usual)) + [*unusual])


def fields_of(key, other, value, separators=(None,)):
    return st.builds(
        lambda keys, separator, role: maps.fields(keys, separator, **role),
        st.sampled_from([key, key, [key], [other, key], value]),
        st.sampled_from(separators),
        st.sampled_from([{}, {"value": value}, {"value": other}, *[{"number": value}] * 4]),
    )


NUMBERS = mostly(
    ["1", "1.0", "-3", "0.1", "0", "-0.0", "1e16", "2.5E-3", "9007199254740993", str(2**63 - 1)],
    ["+7", "007", "-0", ".5", "5.", "1e308", "1e999", "nan", "-inf", "1_0", "٣", "", "x", "9" * 25],
)
WORDS = mostly(
    ["a", "b", "é", "a longer key"], ["", "漢😀", "k", "a\0", "a\xa0b", "\ufeffa", "a\rb"]
)
ENDS = st.sampled_from(["\n", "\r\n"])


def text_of(lines, head=""):
    def join(lines, end, last, damage):
        data = (head + end.join(lines) + end * last).encode()
        return data.replace("漢".encode(), damage, 1)

    damage = mostly(["漢".encode()], [b"\xff"])
    return st.builds(join, st.lists(lines, min_size=1, max_size=25), ENDS, st.booleans(), damage)


LOG_LINES = st.builds(
    lambda form, *cells: form.format(*cells),
    mostly(["{} ;{} ;{}"], ["", " ", "{}", "\t{}\x1c{};{} ", "{}→{}→{}"]),
    *(WORDS, WORDS, NUMBERS),
)
CSV_LINES = st.builds(
    lambda form, *cells: form.format(*cells),
    mostly(
        ["{},{},{}", '"{}","{}","{}"', '"{}""",",{}",{}'],
        ["", ",,", "k,o,v", "{},{}", "{},{},{},", "{},{},{},x", '"{}\n""",{},{}', '{}",{},{}'],
    ),
    *(WORDS, WORDS, NUMBERS),
)
JSON_KEYS = st.builds(json.dumps, WORDS, ensure_ascii=st.booleans()) | mostly(
    ["1", "1.0", "true", "null", "0", "-0.0", '"\\u0061"', '"\\/\\n"'],
    ['"\\ud83d"', '"\\x"', "[1]", "{}", "NaN", "tru", '"\t"', "01"],
)
JSON_LINES = st.builds(
    lambda form, *cells: form % cells,
    mostly(
        [
            '{"k":%s,"o":%s,"v":%s}',
            ' { "k" : %s, "x": [{"k": 1}, [], {}, "]"], "o": %s , "v": %s } ',
            '{"k":"z","v":[],"\\u006b":%s,"o":%s,"v":%s}',
            '{"k":%s,"o":%s,"v":"%s"}',
        ],
        ['{"k":%s,"o":%s,"v":%s,}', '{"k":%s,"o":%s,"w":%s}', "[%s,%s,%s]", "%.0s%.0s%.0s"],
    ),
    *(JSON_KEYS, JSON_KEYS, NUMBERS | st.sampled_from(["1", "2.5", "true", "null"])),
)
TEXT_JOBS = st.one_of(
    st.tuples(
        st.just(Rows()),
        text_of(LOG_LINES),
        fields_of(1, 2, 3, [None, ";", " ;", "→"]) | fields_of(-3, 1, -1, [None, ";"]),
    ),
    st.tuples(
        st.sampled_from([Rows("csv", ","), Rows("csv", ", "), Rows("csv", ",", quoted=False)]),
        text_of(CSV_LINES, "k,o,v\n"),
        fields_of("k", "o", "v"),
    ),
    st.tuples(st.just(Rows("csv", ",", named=False)), text_of(CSV_LINES), fields_of(1, -2, 3)),
    st.tuples(st.just(Rows("json")), text_of(JSON_LINES), fields_of("k", "o", "v")),
)
SETTINGS = st.fixed_dictionaries(
    {
        "skips": st.sampled_from([True, True, False]),
        "spills": st.sampled_from([False, False, True]),
        "sorts": st.sampled_from([False, False, False, True]),
    }
)


def split_of(path, rows):
    size, changed = path.stat().st_size, path.stat().st_mtime_ns
    return FileText(str(path), 0, size, 0, size, changed, TextFormat(rows=rows))


def run(function, reduce, split, skips=False, spills=False, sorts=False, block=None):
    """Run the job, and return either its failure, or the reprs of its results and its counts."""
    with folder() as here:
        outcome, path = attempt(
            WholeWork(split),
            assemble(function, reduce, None, sorts),
            here / "out",
            LocalInput(split=block),
            skipping=Skipping() if skips else None,
            gauge=MemoryGauge(1, iter(range(1 << 30)).__next__) if spills else None,
        )
        if isinstance(outcome, Failed):
            return outcome
        results = list(map(repr, results_of(outcome, path)))
        skipped = [(bad.where, bad.record, bad.error) for bad in outcome.tally.skipped]
        counts = outcome.tally.records_skipped, outcome.tally.keys_skipped, outcome.tally.counters
        return sorted(results) if spills else results, outcome.counts.records_in, (counts, skipped)


def run_sequentially(function, reduce, split):
    groups = {}
    for batch in read_batches(split, None):
        for record in batch.values:
            for key, value in function._pick_checked(None, record):
                groups.setdefault(key, []).append(value)
    return sorted(repr((key, reduce(key, values))) for key, values in groups.items())


def compare(function, reduce, split, settings):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(column_groups, "ROWS_PER_KEY_MIN", 1)
        patch.setattr(column_groups, "FIRST_FLUSH_ROWS", 2)
        on_columns = run(function, reduce, split, **settings)
        patch_everywhere(patch, FIELDS_MAX=0)
        on_rows = run(function, reduce, split, **settings)
    # If the input has several errors, the two paths can report different ones first.
    if isinstance(on_rows, Failed):
        assert isinstance(on_columns, Failed)
        return
    assert on_columns == on_rows
    if not settings["skips"] and "nan" not in str(on_rows):
        assert sorted(on_columns[0]) == run_sequentially(function, reduce, split)


@pytest.mark.long
@given(TEXT_JOBS, REDUCERS, SETTINGS, st.sampled_from([16, 1 << 17]))
def test_columnar_and_row_paths_agree_on_text_input(job, reduce, settings, piece_bytes):
    rows, text, function = job
    with folder() as here, pytest.MonkeyPatch.context() as patch:
        patch.setattr(split_reader, "CHUNK_BYTES", piece_bytes)
        (here / "text").write_bytes(text)
        compare(function, reduce, split_of(here / "text", rows), settings)


ARROW_COLUMNS = [
    (("string",), ["a", "", "漢", "a longer text"]),
    (("large_string",), ["1", "2.5", "1.0", "x"]),
    (("int8",), [-128, 1, 127]),
    (("uint32",), [0, 2**32 - 1]),
    (("int64",), [-(2**63), 1, 2**63 - 1]),
    (("uint64",), [1, 2, 2**64 - 1]),
    (("float64",), [0.1, -0.0, 0.0, 1e308, 1e16, 1.0, float("inf"), float("nan")]),
    (("float32",), [0.1, 2.5]),
    (("bool_",), [True, False]),
    (("decimal128", 18, 2), [Decimal("1.50"), Decimal("-1.50"), Decimal("9" * 16)]),
    (("decimal128", 9, 0), [Decimal(3), Decimal(-4)]),
    (("decimal128", 38, 3), [Decimal("0.001"), Decimal("9" * 25), Decimal(7)]),
    (("date32",), [-719162, 0, 19000, 2932896, 2932897]),
    (("timestamp", "ms"), [-1, 5, 1 << 60]),
    (("timestamp", "ns"), [-1000, 5000]),
    (("timestamp", "us", "UTC"), [1, 2]),
    (("binary",), [b"a", b"\xff"]),
]


@pytest.mark.long
@given(st.data(), fields_of("k", "o", "v"), REDUCERS, SETTINGS, st.booleans())
def test_columnar_and_row_paths_agree_on_table_input(data, function, reduce, settings, is_parquet):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    count, columns = data.draw(st.integers(1, 25)), {}
    for name in "kov":
        (kind, *arguments), values = data.draw(st.sampled_from(ARROW_COLUMNS))
        cells = data.draw(st.lists(mostly(values, [None]), min_size=count, max_size=count))
        columns[name] = pa.array(cells, getattr(pa, kind)(*arguments))
    table, used = pa.table(columns), tuple(dict.fromkeys(function.all))
    with folder() as here:
        if is_parquet:
            parquet.write_table(table, here / "table", row_group_size=10)
        else:
            with pa.ipc.new_file(here / "table", table.schema) as file:
                file.write_table(table)
        compare(function, reduce, split_of(here / "table", Rows("table", columns=used)), settings)


@pytest.mark.parametrize(
    "reduce", [reducers.sum, reducers.mean, SUMMARY], ids=["sum", "mean", "all"]
)
@pytest.mark.parametrize(
    ("context", "files"),
    [
        ({}, [["1.004"] * 40, ["9" * 25 + ".999"], ["1.004"] * 40]),
        ({}, [["1.004"] * 40, ["7"] * 9, ["-0.5"] * 9, ["9" * 35 + ".1"]]),
        ({}, [["1.004"] * 40, ["7"] * 9, ["-0.5"] * 9]),
        ({"prec": 4}, [["1.004"] * 40]),
        ({"prec": 4}, [["9.999"] * 20 + ["-9.999"] * 20]),
        ({"prec": 4}, [["1.004"] * 9, ["1000"] * 9]),
        ({"prec": 2}, [["1.004"] * 40]),
        ({"rounding": decimal.ROUND_FLOOR}, [["1.5", "-1.5"] * 9]),
    ],
)
@pytest.mark.sampled
def test_decimals_are_rounded_as_in_a_sequential_run(tmp_path, reduce, context, files):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    paths = [tmp_path / str(number) for number in range(len(files))]
    for path, texts in zip(paths, files, strict=True):
        parquet.write_table(pa.table({"k": ["a"] * len(texts), "v": [*map(Decimal, texts)]}), path)
    split = FileTexts.of([split_of(path, Rows("table")) for path in paths])
    function = maps.fields("k", number="v")
    with decimal.localcontext(decimal.Context(**context)):
        expected = run_sequentially(function, reduce, split)
        for spills in (False, True):
            assert run(function, reduce, split, spills=spills)[0] == expected


@pytest.fixture
def mapped(monkeypatch, requires_c_extension):
    """Collect the records that ``maps.fields`` processes row by row."""
    records = []

    def make_picker(fields):
        return lambda key, record: records.append(record) or fields._pick_checked(key, record)

    monkeypatch.setattr(maps.Fields, "_make_picker", make_picker)
    return records


@pytest.mark.parametrize(
    ("rows", "line", "key", "value"),
    [
        (Rows(), "é {}", 1, 2),
        (Rows("csv", ",", ("k", "v")), '"é",{}', "k", "v"),
        (Rows("json"), '{{"k": "\\u00e9", "v": {}}}', "k", "v"),
    ],
)
def test_columnar_path_calls_map_only_for_unusual_rows(mapped, tmp_path, rows, line, key, value):
    numbers = ["0.1"] * 300 + [str(10**20), str(-(10**20))] + ["0.1"] * 700
    text = "\n".join(map(line.format, numbers)).encode()
    (tmp_path / "a").write_bytes(text)
    (tmp_path / "b").write_bytes(gzip.compress(text))
    one = split_of(tmp_path / "a", rows)
    both = FileTexts.of([one, split_of(tmp_path / "b", rows)])
    stored = BlockText(BlockRef("b", 0, b""), "a", 0, 0, one.format)
    for split, block, files in ((one, None, 1), (both, None, 2), (stored, tmp_path / "a", 1)):
        mapped.clear()
        found = run(maps.fields(key, number=value), reducers.sum, split, block=block)
        assert found[:2] == ([repr(("é", 100.0 * files))], 1002 * files)
        assert 2 * files <= len(mapped) <= 20 * files


def test_bad_row_among_valid_rows_is_reported_or_skipped(mapped, tmp_path):
    (tmp_path / "a").write_text("city,price\n" + "Oslo,1\n" * 500 + "Rome,free\n" + "Oslo,1\n" * 9)
    split, function = split_of(tmp_path / "a", Rows("csv")), maps.fields("city", number="price")
    assert "line 502 of" in str(run(function, reducers.sum, split))
    results, records, tally = run(function, reducers.sum, split, skips=True)
    assert (results, records) == (["('Oslo', 509)"], 510)
    assert "line 502 of" in str(tally)
    assert {row["city"] for row in mapped} == {"Rome"}


def test_task_for_part_of_split_reads_only_its_row_range(mapped, tmp_path):
    (tmp_path / "a").write_text("".join(f"k {number}\n" for number in range(1000)))
    functions = assemble(maps.fields(1, number=2), reducers.sum, None)
    work = MapWork(split_of(tmp_path / "a", Rows()), 1, first=100, last=300)
    outcome, path = attempt(work, functions, tmp_path / "out")
    assert (outcome.counts.records_in, mapped) == (200, [])
    assert sum(range(100, 300)).to_bytes(2, "little") in path.read_bytes()


def test_unused_table_columns_are_not_read(mapped, tmp_path):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    day = datetime.date(2024, 2, 29)
    columns = {"day": [day] * 20, "price": [Decimal("0.10")] * 20}
    table = pa.table({**columns, "far": pa.array([1 << 30] * 20, pa.date32())})
    (tmp_path / "shop=7").mkdir()
    parquet.write_table(table, tmp_path / "shop=7" / "a")
    split = split_of(tmp_path / "shop=7" / "a", Rows("table"))
    assert type(next(read_batches(split, None, keep_bad=True)).values[0]) is Undecodable
    found = run(maps.fields(["shop", "day"], number="price"), reducers.sum, split)
    assert (found[0], mapped) == ([repr(((7, day), Decimal("2.00")))], [])
    assert run(maps.fields("shop"), reducers.count, split)[0] == ["(7, 20)"]
    parquet.write_table(pa.table(columns), tmp_path / "a")
    split = split_of(tmp_path / "a", Rows("table"))
    assert "mean 'price'" in run(maps.fields("prise"), reducers.count, split).failure.message
