"""Steps that take and return data frames keep their rows in Arrow format where possible."""

import importlib.util
import random
from datetime import date, datetime
from decimal import Decimal

import pytest

from map_reduce import Options, Parquet, counter
from map_reduce.errors import ConfigError, MapReduceWarning

np = pytest.importorskip("numpy")
pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")
pd = pytest.importorskip("pandas")
pl = pytest.importorskip("polars")
duckdb = pytest.importorskip("duckdb")


KINDS = {"arrow": pa.Table, "pandas": pd.DataFrame, "polars": pl.DataFrame}
ROWS = [
    {
        "n": n,
        "id": None if n % 3 == 1 else 2**60 + n if n > 5 else n,
        "price": Decimal(n) / 4,
        "day": date(2026, 1, 1 + n),
        "at": datetime(2026, 1, 1, n),
        "city": None if n == 2 else "Rome",
        "tags": [n, None],
    }
    for n in range(10)
]


@pytest.fixture
def table(tmp_path):
    path = tmp_path / "rows.parquet"
    pq.write_table(pa.Table.from_pylist(ROWS), path, row_group_size=5)
    return Parquet(path)


def same(frame):
    return frame


def saved(pipeline, folder):
    pipeline.save(folder, "parquet")
    return pq.read_table(folder)


def typed(rows):
    return [[(name, type(cell), cell) for name, cell in row.items()] for row in rows]


@pytest.mark.long
@pytest.mark.parametrize("format", KINDS)
def test_frames_preserve_values_and_types(read, table, tmp_path, format):
    def check(frame):
        assert type(frame) is KINDS[format]
        assert 0 < len(frame) <= 4
        return frame

    steps = read(ROWS).concat(read(table)).map_batches(check, 4, format=format)
    assert typed(steps.collect()) == typed(ROWS * 2)
    assert typed(saved(steps, tmp_path / "out").to_pylist()) == typed(ROWS * 2)


@pytest.mark.long
def test_frame_steps_do_not_convert_rows_to_python_objects(read, tmp_path):
    """These dates are outside Python's range, so converting any row would raise an error."""
    days = pa.table({"day": pa.array(range(10**8, 10**8 + 50), pa.date32()), "n": range(50)})
    pq.write_table(days, tmp_path / "days.parquet")
    steps = (
        read(Parquet(tmp_path / "days.parquet"))
        .map_batches(same, 7, format="arrow")
        .map_batches(lambda frame: frame.filter(pl.col("n") >= 10), 20, format="polars")
        .map_batches(lambda rows: duckdb.from_arrow(rows).filter("n < 45"), format="arrow")
    )
    assert saved(steps, tmp_path / "out").equals(days[10:45])
    assert steps.to_arrow(["a", "b"]).equals(days[10:45].rename_columns(["a", "b"]))
    assert steps.count() == 35
    halves = steps.map_batches(lambda f: f.with_columns(odd=pl.col("n") % 2), format="polars")
    halves.save(tmp_path / "parts", "parquet", partition_by="odd")
    assert pq.read_table(tmp_path / "parts" / "odd=1").select(["day", "n"]).equals(days[11:45:2])
    with pytest.raises(Exception, match="Python cannot represent"):
        steps.collect()


@pytest.mark.long
def test_frames_and_rows_are_saved_in_same_partitions(read, table, tmp_path):
    def save(pipeline, name, by=("city", "day")):
        paths = pipeline.save(tmp_path / name, "parquet", partition_by=by)
        return {path.parent.relative_to(tmp_path / name) for path in paths}

    frames = read(table).map_batches(same, format="arrow")
    assert save(frames, "frames") == save(read(ROWS), "rows")
    assert read(Parquet(tmp_path / "frames")).sort("n").collect() == ROWS
    for name, reason in {"town": "no column 'town'", "tags": "type list"}.items():
        with pytest.raises(Exception, match=reason):
            save(frames, name, ["city", name])


@pytest.mark.long
def test_pandas_frames_preserve_parquet_column_types(read, tmp_path):
    frame = pd.DataFrame({"n": np.arange(3, dtype="int8")}, index=pd.Index([*"abc"], name="key"))
    frame.to_parquet(tmp_path / "in.parquet")
    steps = read(Parquet(tmp_path / "in.parquet")).map_batches(same, format="pandas")
    assert saved(steps, tmp_path / "out").schema == pa.schema({"n": "int8", "key": "string"})


def test_frame_size_is_respected_across_record_batches(read, table):
    sizes = read(Parquet(*table.paths, batches=True)).map_batches(
        lambda t: [len(t)], 3, format="arrow"
    )
    assert sum(found := sizes.collect()) == 10
    assert max(found) == 3
    pairs = read([0]).flat_map(lambda _: [1, 2, 3, 4]).flat_map(lambda n: pa.table({"n": [n, n]}))
    assert pairs.map_batches(lambda t: [len(t)], 3, format="arrow").collect() == [3, 3, 2]


@pytest.mark.long
def test_pairs_become_key_and_value_columns(read):
    assert read([("a", 1)]).map_batches(same, format="pandas").collect() == [
        {"key": "a", "value": 1}
    ]


@pytest.mark.parametrize(
    "make",
    [
        lambda: pd.DataFrame({"k": ["a", "a"], "v": [1, 2]}).groupby("k").sum(),
        lambda: pl.DataFrame({"k": ["a"], "v": [3]}),
        lambda: pa.record_batch({"k": ["a"], "v": [3]}),
        lambda: duckdb.connect().sql("select 'a' k, 3 v").to_arrow_table(),
        lambda: duckdb.sql("select 'a' k, 3 v"),
    ],
    ids=["pandas", "polars", "batch", "table", "relation"],
)
def test_flat_map_and_map_batches_can_return_frames(read, make):
    async def later(_):
        return make()

    one = read([0])
    steps = one.flat_map(lambda _: make()).concat(one.map_batches(lambda _: make()))
    assert steps.concat(one.flat_map(later)).collect() == [{"k": "a", "v": 3}] * 3


@pytest.mark.long
def test_step_can_return_series_or_arrow_reader_but_not_lazy_frame(read):
    def run(function, format):
        return read([{"k": "a", "v": 1}]).map_batches(function, format=format).collect()

    assert run(lambda frame: frame.groupby("k")["v"].sum(), "pandas") == [{"k": "a", "v": 1}]
    assert run(lambda frame: frame["v"], "pandas") == run(lambda t: t["v"], "arrow") == [1]
    assert run(lambda frame: frame[["v"]].sum(), "pandas") == [{"index": "v", "value": 1}]
    assert run(lambda rows: rows.to_reader(), "arrow") == [{"k": "a", "v": 1}]
    with pytest.raises(TypeError, match="not lazy"):
        run(lambda frame: frame.lazy(), "polars")


def test_frames_and_rows_with_different_columns_are_saved_in_one_schema(read, tmp_path):
    def make(n):
        frames = [pl.DataFrame({"a": [1], "s": ["x"]}), pd.DataFrame({"b": [2], "a": [0.5]})]
        return [*frames, [{"s": "y"}], pa.table({"a": [9]})[:0]][n]

    steps = read([0]).flat_map(lambda _: range(4)).flat_map(make)
    rows = [(1, "x", None), (0.5, None, 2), (None, "y", None)]
    expected = [dict(zip("asb", row, strict=True)) for row in rows]
    assert saved(steps, tmp_path / "out").to_pylist() == expected
    assert steps.map_batches(same, format="arrow").collect() == expected


def test_frame_that_arrow_cannot_represent_falls_back_to_python_rows(read):
    steps = read([0]).flat_map(lambda _: pd.DataFrame({"a": [1, "x"]}))
    assert (steps.collect(), steps.count()) == ([{"a": 1}, {"a": "x"}], 2)


def test_one_branch_can_use_rows_while_another_uses_frames(read, table):
    rows = read(table)
    assert rows.map_batches(same, format="arrow").concat(rows).collect() == ROWS * 2


@pytest.mark.long
def test_frames_work_with_take_and_async_calls(read, table):
    async def later(frame):
        return frame

    assert read(table).map_batches(same, 2, format="arrow").take(3) == ROWS[:3]
    assert read(table).map_batches(later, 4, format="pandas", concurrency=2).collect() == ROWS


def refuse_seven(frame):
    if 7 in frame["n"].tolist():
        raise ValueError("seven")
    return frame


def test_an_error_names_the_step(read, table):
    with pytest.raises(ValueError, match=r"step 1, map_batches\(refuse_seven\) at test_frames.py"):
        read(table).map_batches(refuse_seven, format="pandas").collect()


@pytest.mark.long
@pytest.mark.parametrize("seed", [None, 1])
def test_only_bad_row_of_frame_is_skipped(read, table, tmp_path, seed):
    rows = read(table, options=Options(on_bad_record="skip:1", seed=seed))
    with pytest.warns(MapReduceWarning):
        result = saved(rows.map_batches(refuse_seven, format="pandas"), tmp_path / "out")
    assert result.to_pylist() == ROWS[:7] + ROWS[8:]


@pytest.mark.long
def test_seed_applies_to_random_generator_in_frame_function(read, table):
    generator = random.Random()

    def draw(seed):
        rows = read(table, options=Options(seed=seed))
        return rows.map_batches(
            lambda t: [(len(t), generator.random())], 4, format="arrow"
        ).collect()

    assert (first := draw(1)) == draw(1) != draw(2)
    assert [size for size, _ in first] == [4, 4, 2]


@pytest.mark.long
@pytest.mark.parametrize("limits", [{}, {"concurrency": 2}], ids=["plain", "managed"])
def test_cache_key_includes_function_and_frame_format(read, table, tmp_path, calls, limits):
    def run(name, format, column):
        noted = calls.wrap("f", lambda f: pa.table({column: [type(f).__name__] * len(f)}))
        steps = read(table, options=Options(cache=True)).map_batches(noted, format=format, **limits)
        return saved(steps, tmp_path / name).to_pydict(), calls.count("f")

    first = run("1", "arrow", "a")
    assert first[0] == {"a": ["Table"] * 10}
    assert run("2", "arrow", "a") == first
    assert run("3", "pandas", "a")[0] == {"a": ["DataFrame"] * 10}
    assert run("4", "arrow", "b")[0] == {"b": ["Table"] * 10}


def test_count_reports_rows_not_frames(read, table):
    def count(frame):
        counter("rows").add(len(frame))
        return frame

    handle = read(table).map_batches(count, format="arrow").start(save_as="parquet")
    assert (handle.count(), handle.counters) == (10, {"rows": 10})
    handle.release()


def test_unknown_format_or_missing_library_is_rejected_immediately(read, monkeypatch):
    with pytest.raises(ConfigError, match=r"'panda'.*pandas"):
        read([]).map_batches(same, format="panda")
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name == "polars" else 1)
    with pytest.raises(ConfigError, match="pip install polars"):
        read([]).map_batches(same, format="polars")


@pytest.mark.long
def test_array_cells_of_any_shape_are_saved_as_nested_lists(read, tmp_path):
    cube = np.arange(8, dtype="float32").reshape(2, 2, 2)
    row = {"cube": cube, "turned": cube[0].T, "point": np.array(1), "inside": {"a": [cube[0]]}}
    [found] = saved(read([row]), tmp_path / "out").to_pylist()
    assert found.pop("inside") == {"a": [cube[0].tolist()]}
    assert found == {name: row[name].tolist() for name in found}
