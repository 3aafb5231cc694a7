"""``partitions=``, overrides of ``types="infer"``, and the warnings that suggest them."""

import gzip
import warnings
from datetime import date

import pytest

from map_reduce import Cache, Csv, JsonArray, JsonLines, Options, Parquet, reducers
from map_reduce.cli.input_flags import files_from_flags
from map_reduce.errors import (
    ConfigError,
    InputError,
    InputUnreadableError,
    MapError,
    MapReduceWarning,
)
from map_reduce.testing.input_records import read_records

FOLDERS = ("paid=true/day=2026-01-02", "paid=false/day=__HIVE_DEFAULT_PARTITION__")
TYPES = {"paid": bool, "day": date}
ROWS = [{"n": "1", "paid": False, "day": None}, {"n": "1", "paid": True, "day": date(2026, 1, 2)}]
TEXTS = {Csv: "n\n1\n", JsonLines: '{"n": "1"}\n', JsonArray: '[{"n": "1"}]'}


def told(action):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = action()
    return result, [str(one.message) for one in caught if one.category is MapReduceWarning]


def write_folders(root, kind):
    for folder in FOLDERS:
        (root / folder).mkdir(parents=True)
        if kind is Parquet:
            parquet, pyarrow = map(pytest.importorskip, ("pyarrow.parquet", "pyarrow"))
            parquet.write_table(pyarrow.table({"n": ["1"]}), root / folder / "data")
        else:
            (root / folder / "data").write_text(TEXTS[kind])
    return root if kind is Parquet else root / "**" / "data"


@pytest.mark.long
@pytest.mark.parametrize("kind", [Csv, JsonLines, JsonArray, Parquet])
def test_partition_columns_get_declared_types(read, tmp_path, kind):
    path = write_folders(tmp_path, kind)
    rows = read(kind(path, partitions=TYPES))
    assert told(rows.collect) == (ROWS, [])
    assert sorted(rows.count_by("paid").collect()) == [(False, 1), (True, 1)]
    plain, [text] = told(read(kind(path)).filter(lambda row: row.get("paid") != "").collect)
    assert f"{kind.__name__}(…, partitions={{'paid': bool, 'day': date}})" in text
    assert [row.get("paid") for row in plain] == (
        ["false", "true"] if kind is Parquet else [None] * 2
    )
    kept = read(kind(path, partitions={})).filter(lambda row: row.get("paid") != "")
    assert told(kept.collect) == (plain, [])


def day_of(row):
    return row.get("day")


@pytest.mark.long
@pytest.mark.parametrize("kind", [Csv, JsonLines, Parquet])
def test_undeclared_partition_column_warns_only_if_used(server, tmp_path, kind):
    files = kind(write_folders(tmp_path / "in", kind))
    rows = server.read(files)
    names = server.read([{"n": "1"}])
    for action in (
        rows.count,
        rows.count_by("n").collect,
        rows.filter(bool).select("n").collect,
        rows.map(lambda row: row["n"]).collect,
        names.join(rows, "n", how="semi").collect,
    ):
        assert told(action)[1] == []
    [text] = told(
        lambda: server.startup(files, lambda _, row: [(day_of(row), 1)], reducers.sum).result()
    )[1]
    assert "the column 'day' of" in text


@pytest.mark.long
@pytest.mark.parametrize("kind", [Csv, JsonLines, Parquet])
def test_using_whole_rows_warns_if_partition_columns_are_missing(server, tmp_path, kind):
    rows = server.read(kind(write_folders(tmp_path / "in", kind)))
    for action in (
        rows.collect,
        lambda: rows.take(1),
        lambda: rows.sort("n").save(tmp_path / "out.parquet"),
        rows.assign(m=lambda row: row["n"]).to_arrow,
        rows.map(dict).collect,
        server.read([{"n": "1"}]).join(rows, "n").map(lambda pair: pair[1]).collect,
    ):
        are_missing = ["missing from the rows" in text for text in told(action)[1]]
        assert are_missing == ([] if kind is Parquet else [True])


@pytest.mark.long
def test_warning_is_issued_if_partition_type_depends_on_glob_pattern(server, tmp_path):
    parquet, pyarrow = map(pytest.importorskip, ("pyarrow.parquet", "pyarrow"))
    for month in ("09", "10", "11"):
        (tmp_path / f"month={month}").mkdir()
        parquet.write_table(pyarrow.table({"n": [1]}), tmp_path / f"month={month}" / "data")

    def count(pattern, month, **how):
        rows = server.read(Parquet(tmp_path / pattern / "*", **how))
        return told(rows.filter(lambda row: row["month"] == month).count)

    found, [text] = count("*", 10)
    assert (found, "as text here, but as ints" in text) == (0, True)
    found, [text] = count("month=1?", "10")
    assert (found, "never equal '10'" in text) == (0, True)
    assert "partitions={'month': str}" in text
    assert count("month=1?", "10", partitions={"month": str}) == (1, [])
    assert count("month=1?", 10) == count("*", 10, partitions={"month": int}) == (1, [])


@pytest.mark.long
def test_no_partition_warning_if_folder_is_explicit_or_files_have_column(read, tmp_path):
    path = write_folders(tmp_path, Csv)
    assert told(read(Csv(tmp_path / FOLDERS[0] / "*")).map(day_of).collect) == ([None], [])
    for folder in FOLDERS:
        (tmp_path / folder / "data").write_text("paid,day\nx,y\n")
    assert told(read(Csv(path)).map(day_of).collect) == (["y"] * 2, [])


@pytest.mark.long
def test_equal_files_in_different_partitions_have_separate_cache_entries(read, tmp_path):
    files = Csv(write_folders(tmp_path / "in", Csv), partitions=TYPES, columns=["n", "paid"])
    options = Options(cache=Cache(version=str(tmp_path)))
    for path in ("paid=true", "paid=false"):
        one = Csv(tmp_path / "in" / path / "*" / "data", partitions={"paid": bool})
        assert read(one, options=options).map(dict).collect()[0]["paid"] == ("true" in path)
    assert read(files).collect() == ROWS


@pytest.mark.parametrize(
    ("partitions", "message"),
    [({"payd": bool}, "a folder such as payd=.*'paid'"), ({"paid": int}, "'false' for 'paid'")],
)
def test_partitions_argument_that_does_not_match_folders_raises(tmp_path, partitions, message):
    with pytest.raises(InputUnreadableError, match=message):
        list(read_records(Csv(write_folders(tmp_path, Csv), partitions=partitions)))


@pytest.mark.parametrize(
    "arguments",
    [
        {"partitions": ["year"]},
        {"partitions": {"year": "int"}},
        {"partitions": {"year": int}, "header": False},
        {"partitions": {"year": int}, "columns": ["year"]},
        {"types": {"year": "infer"}},
    ],
)
def test_invalid_csv_arguments_are_rejected(arguments):
    with pytest.raises(ConfigError):
        Csv("a.csv", **arguments)


def test_explicit_types_override_inferred_types(tmp_path):
    (path := tmp_path / "a.csv").write_text("Zip Code,n,id,ok\n10115,1,007,yes\n")
    files = Csv(path, types={"zip_code": str, "id": int, "ok": bool, "*": "infer"})
    [record] = read_records(files)
    assert record.value == {"Zip Code": "10115", "n": 1, "id": 7, "ok": True}
    flags = {"types": "infer,zip_code=str,id=int,ok=bool"}
    [same] = read_records(files_from_flags("csv", [str(path)], None, flags))
    assert same.value == record.value
    with pytest.raises(InputUnreadableError, match="no column 'town'"):
        list(read_records(Csv(path, types={"town": str, "*": "infer"})))


@pytest.mark.long
def test_error_names_cells_that_prevent_type_inference(read, tmp_path):
    columns = {
        "marker": ["1.5", "n/a"] * 30,
        "word": ["2026-01-02"] * 59 + ["soon"],
        "typo": ["1O"] + ["10"] * 59,
        "code": ["10115"] * 59 + ["01067"],
        "house": ["12", "12a", "3"] * 20,
        "name": ["Ann", "7", "Bo"] * 20,
        "empty": [""] * 60,
    }
    lines = map(",".join, [columns, *zip(*columns.values(), strict=True)])
    (path := tmp_path / "a.csv").write_text("\n".join(lines))
    named = {}
    for name, hint in {"marker": r"missing=\['n/a'\]", "word": "'soon'", "typo": "'1O'"}.items():
        with pytest.raises(InputError, match=f"'{name}' is text or .*{hint}"):
            read(Csv(path, types=named | {"*": "infer"})).collect()
        named[name] = str
    assert read(Csv(path, types="infer")).select("name").count() == 60
    types = {"word": str, "typo": str, "*": "infer"}
    rows, texts = told(read(Csv(path, types=types, missing=["n/a"])).collect)
    assert ([row["marker"] for row in rows[:2]], texts) == ([1.5, None], [])


@pytest.mark.long
def test_column_that_is_empty_in_inference_sample_needs_a_type(read, tmp_path):
    text = "id,stars,note\n" + f"{'x' * 999},,\n" * 700 + "y,5,fine\n"
    (path := tmp_path / "a.csv.gz").write_bytes(gzip.compress(text.encode()))
    rows = read(Csv(path, types="infer"))
    for pipeline in (rows, rows.aggregate(last=("stars", reducers.last))):
        with pytest.raises(InputError, match=r"types=\{'stars': int, '\*': 'infer'\}"):
            pipeline.collect()
    assert read(Csv(path, types={"stars": int, "*": "infer"})).collect()[-1]["stars"] == 5


@pytest.mark.long
def test_empty_rows_are_kept_with_a_warning_that_says_how_to_skip_them(read, tmp_path):
    (path := tmp_path / "a.csv").write_text("a,b\n1,2\n,\n,\n")
    count, [text] = told(read(Csv(path, types={"a": int})).count)
    assert (count, "line 3 of" in text, "empty_rows='skip'" in text) == (3, True, True)
    with pytest.raises(MapError, match="empty_rows='skip'"):
        read(Csv(path, types={"a": int})).filter(lambda row: row["a"] > 0).count()
    options = Options(cache=Cache(version=str(tmp_path)))
    for empty_rows, count in (("keep", 3), ("skip", 1), ("keep", 3)):
        rows = read(Csv(path, types={"a": int}, empty_rows=empty_rows), options=options)
        assert told(rows.count) == (count, [])


def test_each_action_infers_the_types_of_the_current_file(inline_server, tmp_path):
    pytest.importorskip("pyarrow")
    path = tmp_path / "table.csv"
    rows = inline_server.read(Csv(path, types="infer")).select("a")
    for cell, kind in [("123", "int64"), ("1.5", "double"), ("abc", "string")]:
        path.write_text(f"a,b\n{cell},x\n")
        assert str(rows.to_arrow().schema.field("a").type) == kind


def test_outlier_is_reported_although_the_schema_is_inferred_first(inline_server, tmp_path):
    pytest.importorskip("pyarrow")
    path = tmp_path / "table.csv"
    path.write_text("a\n" + "1\n" * 20 + "unknown\n")
    rows = inline_server.read(Csv(path, types="infer"))
    with pytest.raises(InputError, match="is text or int"):
        rows.save(tmp_path / "out.parquet")
