"""Partition columns, overrides of ``types="infer"``, and the warnings that suggest them."""

import gzip
import shutil
import warnings
from datetime import date

import pytest

from map_reduce import Cache, Csv, JsonArray, JsonLines, Options, Parquet, reducers
from map_reduce.cli.input_flags import files_from_flags
from map_reduce.errors import (
    ConfigError,
    InputError,
    InputUnreadableError,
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
def test_partition_columns_get_their_types(read, tmp_path, kind):
    path = write_folders(tmp_path, kind)
    for partitions in (None, TYPES):
        rows = read(kind(path, partitions=partitions))
        assert told(rows.collect) == (ROWS, [])
        assert sorted(rows.count_by("paid").collect()) == [(False, 1), (True, 1)]
        assert rows.select("n", "day").to_arrow()["day"].to_pylist() == [None, date(2026, 1, 2)]
    plain = read(kind(path, partitions={})).map(lambda row: row.get("paid"))
    assert told(plain.collect) == (["false", "true"] if kind is Parquet else [None] * 2, [])


def test_folder_that_the_user_names_is_only_a_location(tmp_path):
    write_folders(tmp_path, Csv)
    [record] = read_records(Csv(tmp_path / "paid=true" / "*" / "data"))
    assert record.value == {"n": "1", "day": date(2026, 1, 2)}


@pytest.mark.parametrize(
    ("format", "kind"), [("csv", Csv), ("jsonl", JsonLines), ("parquet", Parquet)]
)
def test_saved_partitions_keep_their_values(inline_server, tmp_path, format, kind):
    rows = [{"n": "1", "code": "7", "flag": "true", "day": "2026-01-02"}]
    inline_server.read(rows).save(tmp_path / "out", format, partition_by=["code", "flag", "day"])
    saved = inline_server.read(kind(tmp_path / "out"))
    assert saved.collect() == saved.to_arrow().to_pylist() == rows
    assert saved.count_by("code").collect() == [("7", 1)]


@pytest.mark.long
def test_equal_files_in_different_partitions_have_separate_cache_entries(read, tmp_path):
    files = Csv(write_folders(tmp_path / "in", Csv), partitions=TYPES, columns=["n", "paid"])
    options = Options(cache=Cache(version=str(tmp_path)))
    for path in ("paid=true", "paid=false"):
        one = Csv(tmp_path / "in" / path / "*" / "data", partitions={"paid": bool})
        assert read(one, options=options).map(dict).collect()[0]["paid"] == ("true" in path)
    assert read(files).collect() == ROWS
    for folder, row in zip(FOLDERS, reversed(ROWS), strict=True):
        moved = (tmp_path / "in" / folder).parent.rename(tmp_path / folder.partition("/")[0])
        one = Csv(tmp_path / "paid*" / "*" / "data")
        assert read(one, options=options).map(dict).collect() == [row]
        shutil.rmtree(moved)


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
def test_empty_rows_argument_is_part_of_the_cache_key(read, tmp_path):
    (path := tmp_path / "a.csv").write_text("a,b\n,\n1,2\n,\n")
    options = Options(cache=Cache(version=str(tmp_path)))
    for empty_rows, count in (("keep", 3), ("skip", 1), (None, 2), ("keep", 3)):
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


@pytest.mark.parametrize("kind", [Csv, Parquet])
def test_typed_partition_column_that_is_compared_with_text_is_rejected(read, tmp_path, kind):
    def is_first_day(row):
        return row["day"] == "2026-01-02"

    path = write_folders(tmp_path / "in", kind)
    with pytest.raises(ConfigError, match=r"partitions=\{'day': str\}"):
        read(kind(path)).filter(is_first_day).count()
    kept = read(kind(path, partitions={"day": str})).filter(is_first_day).collect()
    assert {row["day"] for row in kept} == {"2026-01-02"}
    read(kept).save(tmp_path / "out", kind.__name__.lower(), partition_by="day")
    assert read(kind(tmp_path / "out")).filter(is_first_day).count() == len(kept)


def test_int_partition_is_accepted_beside_a_numeral_for_another_column(read, tmp_path):
    for month in (1, 2):
        (tmp_path / f"month={month}").mkdir()
        (tmp_path / f"month={month}" / "a.csv").write_text("paid\n1\n0\n")
    rows = read(Csv(tmp_path / "*" / "a.csv"))
    kept = rows.filter(lambda row: row["month"] == 2 and row["paid"] == "1")
    assert kept.collect() == [{"paid": "1", "month": 2}]
