"""The columnar and row-based implementations of ``aggregate`` return the same results."""

from __future__ import annotations

import pytest
from assembled import assemble
from execution_runs import attempt, folder, patch_everywhere, results_of
from hypothesis import given
from hypothesis import strategies as st
from test_columns import ARROW_COLUMNS, mostly, split_of

from map_reduce import maps, reducers
from map_reduce.execution.map import column_groups
from map_reduce.execution.pipeline.program import _find_builtin_map
from map_reduce.execution.pipeline.rows import KeyAndValues
from map_reduce.messages import Failed, Skipping, WholeWork
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import CellRules, ColumnType, Rows
from map_reduce.plan import plan
from map_reduce.readers.columns.cells import AggregateFields
from map_reduce.reducers.figures import Figure, FiguresReducer
from map_reduce.util import native

pytestmark = pytest.mark.skipif(native.compiled is None, reason="there is no compiled part")

REDUCERS = [
    *(reducers.count, reducers.sum, reducers.mean, reducers.min, reducers.max, reducers.top(2)),
    *(reducers.first, reducers.last, reducers.distinct, reducers.count_distinct, reducers.stdev),
    reducers.collect,
]
KEYS = st.sampled_from(["k", "k", (), ("k", "o")])
FIGURES = st.lists(st.tuples(st.sampled_from("vvwk"), st.sampled_from(REDUCERS)), max_size=3)

ODD = ["", "", "NA", "x", " 1", "007", "-0", "+1", "1.", ".5", "1e3", "-", "9" * 16, "1,5", "1.500"]
TEXTS = {
    "": ["a", "", "NA"],
    "str": ["a", "NA", " ", 'é""'],
    "int": ["0", "-3", "12", "9" * 15],
    "float": ["1", "0.1", "-2.50", "-0.0", "0.12345678901234567890123"],
    "Decimal": ["1", "1.0", "-2.50", "0.00", "-0.0", "1.234567890123456789"],
    "bool": ["true", "False", "TRUE", "1"],
    "date": ["2024-02-29", "0001-01-01", "2000-03-01", "9999-12-31", "1900-02-29", "0000-01-01"],
    "datetime": ["2024-02-29 23:59:59", "1969-12-31T00:00:01", "2026-01-01 24:00:00"],
}


def run(key, figures, split, mapped):
    """Return the results as reprs, so that types are compared, and the bad records and keys."""
    sources = tuple(dict.fromkeys(column for column, _ in figures))
    reducer = FiguresReducer(
        (
            Figure("rows", reducers.count, None, False, ""),
            *(
                Figure(f"f{at}", reduce, sources.index(column), True, "")
                for at, (column, reduce) in enumerate(figures)
            ),
        )
    )
    pair = KeyAndValues(key, sources)
    fields = AggregateFields(tuple(key), isinstance(key, str), sources)
    functions = assemble(lambda _, row: mapped.append(row) or [pair(row)], reducer, None)
    return run_functions(functions._replace(ready_made=fields if fields.all else None), split)


def run_functions(functions, split):
    with folder() as here:
        outcome, path = attempt(
            WholeWork(split), functions, here / "out", LocalInput(), skipping=Skipping()
        )
        assert not isinstance(outcome, Failed), outcome
        skipped = [(bad.where, bad.error) for bad in outcome.tally.skipped]
        return [*map(repr, results_of(outcome, path))], outcome.counts.records_in, skipped


def compare(run_once, rows_per_key):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(column_groups, "ROWS_PER_KEY_MIN", rows_per_key)
        on_columns = run_once()
        patch_everywhere(patch, FIELDS_MAX=0)
        assert on_columns == run_once()


@pytest.mark.long
@given(st.data(), KEYS, FIGURES, st.sampled_from([1, 1, 99]))
def test_columnar_and_row_aggregates_agree_on_parquet(data, key, figures, rows_per_key):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    count, columns = data.draw(st.integers(1, 25)), {}
    for name in "kovw":
        (kind, *arguments), values = data.draw(st.sampled_from(ARROW_COLUMNS))
        cells = st.lists(st.sampled_from([*values, None]), min_size=count, max_size=count)
        columns[name] = pa.array(data.draw(cells), getattr(pa, kind)(*arguments))
    with folder() as here:
        parquet.write_table(pa.table(columns), here / "table", row_group_size=10)
        split = split_of(here / "table", Rows("table"))
        compare(lambda: run(key, figures, split, []), rows_per_key)


@pytest.mark.long
@given(st.data(), KEYS, FIGURES, st.sampled_from(["", ".", ",", "either"]), st.booleans())
def test_columnar_and_row_aggregates_agree_on_typed_csv(data, key, figures, mark, is_inferred):
    choices = [kind for kind in TEXTS if not is_inferred or kind not in ("", "Decimal")]
    kinds = {name: data.draw(st.sampled_from(choices)) for name in "kovw"}
    cells = st.tuples(*(mostly(TEXTS[kind] * 4, ODD) for kind in kinds.values()))
    text = "".join(
        ";".join(f'"{cell}"' for cell in row) + "\n"
        for row in data.draw(st.lists(cells, min_size=1, max_size=20))
    )
    types = tuple(
        ColumnType(name, kind, mark if kind in ("int", "float", "Decimal") else "")
        for name, kind in kinds.items()
        if kind
    )
    rules = CellRules(types, is_inferred=is_inferred, is_settled=True)
    with folder() as here:
        (here / "csv").write_bytes((text.replace(".", ",") if mark == "," else text).encode())
        split = split_of(here / "csv", Rows("csv", ";", tuple(kinds), cells=rules))
        compare(lambda: run(key, figures, split, []), 1)
        summing = assemble(maps.fields("k", number="v"), reducers.sum, None)
        compare(lambda: run_functions(summing, split), 1)


@pytest.mark.parametrize("layout", ["string_view", "dictionary"])
def test_string_view_and_dictionary_columns_stay_on_columnar_path(
    requires_c_extension, tmp_path, layout
):
    pa = pytest.importorskip("pyarrow", minversion="18")
    kind = pa.string_view() if layout == "string_view" else pa.dictionary(pa.int8(), pa.string())
    table = pa.table({"k": pa.array(["a text of many bytes", None] * 9, kind), "v": [2, None] * 9})
    with pa.ipc.new_file(tmp_path / "table", table.schema) as file:
        file.write_table(table)
    mapped = []
    found = run("k", [("v", reducers.sum)], split_of(tmp_path / "table", Rows("table")), mapped)
    expected = [("a text of many bytes", {"rows": 9, "f0": 18}), (None, {"rows": 9, "f0": None})]
    assert (found[0], mapped) == ([*map(repr, expected)], [])


@pytest.mark.parametrize("key", ["k", ("k", "w")])
@pytest.mark.parametrize("last", [b"z", b"\xff"])
@pytest.mark.parametrize("codes", ["", "int8", "uint32"])
@pytest.mark.sampled
def test_dictionary_encoded_strings_aggregate_like_plain_strings(
    requires_c_extension, tmp_path, key, last, codes
):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    texts = pa.array([b"", b"a text of many bytes", None, "é".encode()] * 300 + [last])
    texts = texts.view(pa.string())
    table = pa.table({"k": texts, "w": pa.array(["x", "y", "y"] * 400 + ["x"]), "v": range(1201)})
    figures = [("v", reducers.sum), ("w", reducers.max), ("k", reducers.count_distinct)]
    parquet.write_table(table, tmp_path / "table", use_dictionary=False)
    expected, mapped = run(key, figures, split_of(tmp_path / "table", Rows("table")), []), []
    if codes:
        coded = texts.dictionary_encode()
        coded = pa.DictionaryArray.from_arrays(coded.indices.cast(codes), coded.dictionary)
        table = table.set_column(0, "k", coded)
        with pa.ipc.new_file(tmp_path / "table", table.schema) as file:
            file.write_table(table)
    else:
        parquet.write_table(table, tmp_path / "table")
    assert run(key, figures, split_of(tmp_path / "table", Rows("table")), mapped) == expected
    assert (len(expected[2]), len(mapped)) == ((0, 0) if last == b"z" else (1, 1200))


@pytest.mark.parametrize("last_day", [0, 3_000_000])
def test_unreadable_value_in_unused_column_makes_row_bad(requires_c_extension, tmp_path, last_day):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    days = pa.array([0] * 9 + [last_day], pa.int32()).view(pa.date32())
    parquet.write_table(pa.table({"k": ["a"] * 10, "day": days}), tmp_path / "table")
    mapped = []
    results, _, skipped = run("k", [], split_of(tmp_path / "table", Rows("table")), mapped)
    bad = int(last_day > 0)
    assert (results, len(skipped)) == ([repr(("a", {"rows": 10 - bad}))], bad)
    assert bad or not mapped


def test_common_cells_of_each_type_stay_on_columnar_path(requires_c_extension, tmp_path):
    kinds = [kind for kind in TEXTS if kind]
    rules = CellRules(tuple(ColumnType(kind, kind) for kind in kinds), is_settled=True)
    (tmp_path / "csv").write_text((",".join(TEXTS[kind][1] for kind in kinds) + "\n") * 9)
    split, mapped = split_of(tmp_path / "csv", Rows("csv", ",", tuple(kinds), cells=rules)), []
    figures = [(kind, reducers.max) for kind in kinds]
    run((), figures, split, mapped)
    assert not mapped
    compare(lambda: run((), figures, split, []), 1)


def test_only_aggregates_by_column_name_use_columnar_path():
    def find(key, *sources):
        pairing = plan.MapItems(KeyAndValues(key, sources))
        return _find_builtin_map((pairing,), plan.ReduceGroups(reducers.sum, None))

    assert find("k", "v", "w") == AggregateFields(("k",), True, ("v", "w"))
    assert find((), "v") == AggregateFields((), False, ("v",))
    assert find("k", len) is find("k", None) is find(0, "v") is find(()) is None


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("kind", [int, float])
def test_sum_and_mean_of_one_column_survive_a_mix_of_scanned_and_parsed_rows(
    requires_c_extension, tmp_path, kind, order
):
    values = [kind(number % 7) for number in range(2000)]
    # The scanner leaves a row with a multi-line cell to Python, after it has flushed its groups.
    notes = ['"two\nlines"' if number % 100 == 99 else "none" for number in range(len(values))]
    lines = (f"a,{note},{value}\n" for note, value in zip(notes, values, strict=True))
    (tmp_path / "csv").write_text("".join(lines))
    rules = CellRules((ColumnType("v", kind.__name__),), is_settled=True)
    split = split_of(tmp_path / "csv", Rows("csv", ",", ("k", "note", "v"), cells=rules))
    figures = [("v", reducers.sum), ("v", reducers.mean)][::order]
    first, second = [sum(values), sum(values) / len(values)][::order]
    mapped = []
    results, _, _ = run("k", figures, split, mapped)
    assert results == [repr(("a", {"rows": 2000, "f0": first, "f1": second}))]
    assert 0 < len(mapped) < len(values)


def test_aggregate_without_aggregates_gives_the_distinct_keys_of_scanned_rows(tmp_path):
    (tmp_path / "csv").write_text("a,1\nb,2\n" * 500)
    split = split_of(tmp_path / "csv", Rows("csv", ",", ("k", "v")))
    functions = assemble(lambda _, row: [(row["k"], ())], FiguresReducer(()), None)
    scanning = functions._replace(ready_made=AggregateFields(("k",), True, ()))
    assert run_functions(scanning, split)[0] == [repr(("a", {})), repr(("b", {}))]
