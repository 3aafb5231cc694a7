"""Options of ``save``: modes, partitions, single files, and formats from file extensions."""

from __future__ import annotations

import gzip
import os
from datetime import date
from decimal import Decimal
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest

from map_reduce import Csv, JsonLines, Parquet, ServerInterface, reducers
from map_reduce.client.results.folder import FolderDestination
from map_reduce.errors import ConfigError, InputUnreadableError, OutputError

parquet = pytest.importorskip("pyarrow.parquet")


ROWS = [{"id": 1, "city": "Rome"}, {"id": 2, "city": "Oslo"}]

TEXTS = ["a/b=c %2F", "", None, "12", "007", "NULL", "..", "ü*?[\n", "a+b"]
ODD_ROWS = [
    {"id": at, "text": text, "day": date(2026, 1, 1 + at % 2), "is_odd": at % 2 == 1}
    for at, text in enumerate(TEXTS * 2)
]


def in_two_tasks(server: ServerInterface, rows: list[Any]) -> Any:
    half = len(rows) // 2
    return server.read(rows[:half]).concat(server.read(rows[half:]))


def contents(folder: Path) -> dict[str, bytes | None]:
    return {
        str(path.relative_to(folder)): path.read_bytes() if path.is_file() else None
        for path in folder.rglob("*")
    }


def by_id(rows: Any) -> list[Any]:
    return sorted(rows, key=itemgetter("id"))


@pytest.mark.long
def test_file_extension_selects_format_unless_format_is_given(server, tmp_path):
    rows = server.read(ROWS[:1])
    [path] = rows.save(tmp_path / "a.CSV.gz")
    assert gzip.decompress(path.read_bytes()) == b"id,city\n1,Rome\n"
    assert rows.start().save(tmp_path / "a.parquet")[0].name == "part-00000.parquet"
    assert rows.save(tmp_path / "b.csv", "jsonl")[0].name == "part-00000.jsonl"
    assert rows.save(tmp_path / "v1.2")[0].name == "part-00000.jsonl"


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("a", {"mode": "overwite"}, "mode must be .*, got 'overwite'"),
        ("a", {"partition_by": len}, "must be a column name"),
        ("a", {"partition_by": "_a"}, "cannot read the column '_a'"),
        ("a", {"partition_by": "a", "single_file": True}, "needs a folder"),
        ("a", {"mode": "append", "single_file": True}, "needs a folder"),
        ("a.xlsx", {"single_file": True}, "no format matches the extension"),
        ("a.csv.bz2", {}, "no format matches the extension"),
        ("a.csv.gz", {"single_file": True, "format": "csv"}, r"ends with \.csv"),
    ],
)
def test_invalid_arguments_are_rejected_without_creating_files(
    server, tmp_path, name, arguments, message
):
    with pytest.raises(ConfigError, match=message):
        server.read(ROWS).save(tmp_path / name, **arguments)
    assert not (tmp_path / name).exists()


@pytest.mark.long
def test_pipeline_can_overwrite_its_own_input_folder(server, tmp_path):
    out = tmp_path / "out"
    in_two_tasks(server, ROWS).save(out, partition_by="city")
    paths = server.read(JsonLines(out)).sort("id").save(out, "csv", mode="overwrite")
    assert paths == sorted(out.iterdir())
    paths = server.read(Csv(out)).save(out, "csv", mode="overwrite")
    assert (paths[0].name, paths) == ("part-00000.csv", sorted(out.iterdir()))
    assert [row["city"] for row in server.read(Csv(out))] == ["Rome", "Oslo"]


@pytest.mark.parametrize("name", ["notes.txt", "city=Rome/mine.csv", "part-00000-a1.parquet"])
@pytest.mark.parametrize("mode", ["overwrite", "append"])
def test_folder_with_unrelated_files_is_rejected_before_run(server, tmp_path, name, mode):
    path = tmp_path / "out" / name
    path.parent.mkdir(parents=True)
    path.touch()
    with pytest.raises(OutputError, match=f"contains {name}, which is not a numbered part"):
        server.read([0]).map(lambda n: 1 / n).save(tmp_path / "out", mode=mode)
    assert path.exists()


def test_save_does_not_delete_unfinished_file_of_another_program(server, tmp_path):
    (out := tmp_path / "out").mkdir()
    for name in ("part-00000.csv", ".notes.txt.unfinished"):
        (out / name).write_text("mine")
    with pytest.raises(OutputError, match="is not empty"):
        server.read([1]).save(out)
    assert [path.read_text() for path in out.iterdir()] == ["mine", "mine"]


@pytest.fixture(params=["attributes", "note"])
def either_mark(request, monkeypatch):
    if request.param == "note":
        monkeypatch.delattr(os, "setxattr", raising=False)


@pytest.mark.long
@pytest.mark.usefixtures("either_mark")
@pytest.mark.parametrize("name", ["city=Rome/part-00000.jsonl", "part-00000.csv"])
def test_overwrite_replaces_only_files_written_by_save(server, tmp_path, name):
    out, rows = tmp_path / "out", server.read(ROWS)
    for mode in ("error", "append", "overwrite", "overwrite"):
        paths = rows.save(out, mode=mode, partition_by="city")
    assert sorted(path for path in out.rglob("*") if path.is_file()) == sorted(paths)
    (out / name).write_text("mine")
    before = contents(out)
    with pytest.raises(OutputError, match=f"contains {name}, which was not replaced"):
        server.read([0]).map(lambda n: 1 / n).save(out, mode="overwrite")
    assert contents(out) == before


@pytest.mark.usefixtures("either_mark")
def test_save_never_rewrites_files_from_other_programs(server, tmp_path):
    (out := tmp_path / "out.parquet").mkdir()
    parquet.write_table(
        pytest.importorskip("pyarrow").table({"x": [1]}), out / "part-00000.parquet"
    )
    server.read([{"x": 2}]).save(out, mode="append")
    before = contents(out)
    for mode in ("append", "overwrite"):
        with pytest.raises(OutputError, match=r" part-00000\.parquet, which was not replaced"):
            server.read([{"x": 2.5}]).save(out, mode=mode)
    assert contents(out) == before


@pytest.mark.long
@pytest.mark.usefixtures("either_mark")
@pytest.mark.parametrize("is_killed", [False, True])
def test_an_interrupted_overwrite_keeps_the_old_files(server, tmp_path, monkeypatch, is_killed):
    out, rename = tmp_path / "out", os.replace
    in_two_tasks(server, ROWS).save(out)
    before = contents(out)

    def interrupt(path: Path, target: Path) -> None:
        if Path(target).name == "part-00003.jsonl":
            raise KeyboardInterrupt
        return rename(path, target)

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", interrupt)
        if is_killed:
            patch.setattr(FolderDestination, "_unlock", lambda place: place._manifest.close())
        with pytest.raises(KeyboardInterrupt):
            in_two_tasks(server, [3, 4]).save(out, mode="overwrite")
    if is_killed:
        with pytest.raises(InputUnreadableError, match="was killed"):
            server.read(JsonLines(out)).collect()
        with pytest.raises(OutputError, match="is not empty"):
            server.read([]).save(out)
    assert contents(out) == before
    assert server.read([5]).save(out, mode="overwrite") == [*out.iterdir()]


@pytest.mark.long
@pytest.mark.parametrize("name", ["out.csv.gz", "out.parquet"])
def test_append_reorders_matching_columns_and_rejects_different_ones(server, tmp_path, name):
    out = tmp_path / name
    for rows in ([], ROWS, [], [{"city": "Bern", "id": 3}]):
        server.read(rows).save(out, mode="append")
    before = contents(out)
    with pytest.raises(OutputError, match="only its files have 'city', and only the results have"):
        server.read([{"id": 4, "town": "Graz"}]).save(out, mode="append")
    with pytest.raises(OutputError, match=r"have partition_by=\[\], not \['id'\]"):
        server.read(ROWS).save(out, mode="append", partition_by="id")
    with pytest.raises(OutputError, match="but the format is jsonl"):
        server.read([0]).map(lambda n: 1 / n).save(out, "jsonl", mode="append")
    assert contents(out) == before
    rows = server.read(Csv(out) if "csv" in name else Parquet(out))
    assert [[*row.values()][1] for row in rows] == ["Rome", "Oslo", "Bern"]


@pytest.mark.long
def test_append_widens_the_types_of_earlier_files(server, tmp_path):
    out = tmp_path / "out.parquet"
    rows = [{"k": "1", "price": price} for price in (None, Decimal("1.5"), Decimal("100.25"), 2)]
    for row in rows:
        server.read([row]).save(out, mode="append", partition_by="k")
    with pytest.raises(OutputError, match=r"'price' has the type decimal.* but string"):
        server.read([{"k": "1", "price": "x"}]).save(out, mode="append", partition_by="k")
    assert server.read(Parquet(out)).collect() == rows
    assert parquet.read_table(out)["price"].to_pylist() == [row["price"] for row in rows]


@pytest.mark.parametrize(
    ("first", "second", "new", "reason"),
    [
        (0.1, {"x": [0.2]}, Decimal("1.5"), "'x' has the type double in its files, but decimal"),
        (1, {"x": [2], "note": ["kept"]}, 1.5, "only some of its files have the column 'note'"),
        (1, None, 1.5, "one of its files is damaged"),
    ],
)
def test_rejected_append_leaves_existing_files_unchanged(
    server, tmp_path, first, second, new, reason
):
    out = tmp_path / "out.parquet"
    server.read([{"x": first}]).save(out)
    (out / "part-00001.parquet").write_text("no Parquet")
    if second:
        parquet.write_table(
            pytest.importorskip("pyarrow").table(second), out / "part-00001.parquet"
        )
    before = {path: path.read_bytes() for path in out.iterdir()}
    with pytest.raises(OutputError, match=reason):
        server.read([{"x": new}]).save(out, mode="append")
    assert {path: path.read_bytes() for path in out.iterdir()} == before


def test_overwrite_keeps_old_files_if_syncing_new_files_fails(server, tmp_path, monkeypatch):
    def fail(path):
        raise OSError(5, "Input/output error")

    [path] = server.read(["old"]).save(tmp_path / "out.txt")
    before = path.read_bytes()
    monkeypatch.setattr("map_reduce.client.results.folder.sync_path", fail)
    with pytest.raises(OutputError, match="Input/output error"):
        server.read(["new"]).save(path.parent, mode="overwrite")
    assert [file.read_bytes() for file in path.parent.iterdir()] == [before]


@pytest.mark.long
def test_partitions_of_parquet_are_read_back(server, tmp_path):
    out = tmp_path / "out.parquet"
    in_two_tasks(server, ODD_ROWS).save(out, partition_by=["day", "text", "is_odd"])
    assert (out / "day=2026-01-01/text=007/is_odd=false/part-00000.parquet").exists()
    assert by_id(server.read(Parquet(out))) == ODD_ROWS
    as_text = [
        row | {"day": str(row["day"]), "is_odd": str(row["is_odd"]).lower()} for row in ODD_ROWS
    ]
    assert by_id(parquet.read_table(out).to_pylist()) == as_text
    with pytest.importorskip("duckdb").connect() as database:
        read = database.sql(f"select id, text, day from '{out}/**/*.parquet' order by id")
        assert read.fetchall() == [(row["id"], row["text"], row["day"]) for row in ODD_ROWS]


@pytest.mark.long
def test_partitioned_jsonl_and_csv_files_keep_partition_columns(server, tmp_path):
    rows = [{"id": row["id"], "text": row["text"]} for row in ODD_ROWS]
    in_two_tasks(server, rows).start().save(tmp_path / "a", partition_by="text")
    assert by_id(server.read(JsonLines(tmp_path / "a"))) == rows
    handle = in_two_tasks(server, [*ROWS, {"city": "Rome", "age": 5}]).start(
        save_as="csv", partition_by="city"
    )
    with pytest.raises(ConfigError, match="partition_by"):
        handle.save(tmp_path / "b", partition_by="id")
    assert {path.read_text() for path in handle.save(tmp_path / "b")} == {
        "id,city,age\n1,Rome,\n",
        "id,city,age\n2,Oslo,\n",
        "id,city,age\n,Rome,5\n",
    }


@pytest.mark.parametrize(
    ("row", "message"),
    [({"b": 1}, "no column 'a'"), ({"a": 1.5}, "of type float"), ({"a": "x" * 300}, "too long")],
)
def test_missing_or_invalid_partition_value_raises(server, tmp_path, row, message):
    with pytest.raises(OutputError, match=message):
        server.read([row]).save(tmp_path / "out", partition_by="a")


def test_single_file_has_one_header_with_all_columns(server, tmp_path):
    rows = in_two_tasks(server, [{"a\nb": 1}, {"a\nb": 2.5, "c": "x"}])
    out = tmp_path / "out"
    [path] = rows.save(out / "a.csv.gz", single_file=True)
    assert gzip.decompress(path.read_bytes()) == b'"a\nb","c"\n1,\n2.5,x\n'
    [path] = rows.save(out / "a.parquet", single_file=True)
    assert parquet.read_table(path).to_pydict() == {"a\nb": [1, 2.5], "c": [None, "x"]}


@pytest.mark.long
@pytest.mark.usefixtures("either_mark")
def test_saved_single_file_can_be_overwritten_even_if_it_is_the_input(server, tmp_path):
    path = tmp_path / "out" / "a.txt"
    for text in ("first", "second"):
        assert server.read([text]).save(path, single_file=True, mode="overwrite") == [path]
    assert {*os.listdir(path.parent)} <= {"a.txt", ".a.txt.saved"}
    with pytest.raises(OutputError, match="already exists; pass mode='overwrite'"):
        server.read(["third"]).save(path, single_file=True)
    with pytest.raises(ZeroDivisionError):
        server.read([0]).map(lambda n: 1 / n).save(path, single_file=True, mode="overwrite")
    assert path.read_text() == "second\n"
    server.read(path).map(str.upper).save(path, single_file=True, mode="overwrite")
    assert path.read_text() == "SECOND\n"


@pytest.mark.long
@pytest.mark.parametrize("save_as", ["", "csv"])
def test_job_save_supports_append_and_single_file(server, tmp_path, save_as):
    def start(reduce: Any) -> Any:
        return server.startup(
            ["a", "b"], lambda _, key: [(key, 1)], reduce, sort=True, save_as=save_as
        )

    [path] = start({"n": reducers.sum}).save(tmp_path / "a.csv", single_file=True)
    assert path.read_text() == "key,n\na,1\nb,1\n"
    for _ in range(2):
        start(reducers.sum).save(tmp_path / "b.csv", mode="append")
    assert server.read(Csv(tmp_path / "b.csv", header=False)).count() == 4


def test_a_job_without_input_saves_a_parquet_file(server, tmp_path):
    job = server.startup([], lambda _, key: [(key, 1)], reducers.sum, save_as="parquet")
    [path] = job.save(tmp_path / "out")
    assert parquet.read_table(path).num_rows == 0


def test_existing_folder_is_detected_through_path_with_missing_parent(read, tmp_path):
    read([1]).save(tmp_path / "mine")
    with pytest.raises(OutputError, match="overwrite"):
        read([2]).save(tmp_path / "new" / ".." / "mine")
