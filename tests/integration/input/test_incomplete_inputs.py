"""Files that would be left out or read as the wrong kind are errors, with hints that work."""

import gzip
import json
import tarfile
import zipfile

import pytest

from map_reduce import Csv, Files, JsonArray, JsonLines, Options, Parquet
from map_reduce.errors import InputUnreadableError

SKIP = Options(on_bad_record="skip")


@pytest.mark.filterwarnings("ignore::map_reduce.errors.MapReduceWarning")
def test_tar_without_end_marker_is_read_only_on_request(inline_server, tmp_path):
    (tmp_path / "a").write_text("1")
    with tarfile.open(path := tmp_path / "a.tar", "w", format=tarfile.USTAR_FORMAT) as archive:
        archive.add(tmp_path / "a", "a")
    path.write_bytes(path.read_bytes()[:1024])
    with pytest.raises(InputUnreadableError, match=r"no end-of-archive marker.*skip"):
        inline_server.read(Files(path)).collect()
    assert inline_server.read(Files(path), options=SKIP).collect() == ["1"]


@pytest.mark.parametrize("other", ["notes.txt", "b.jsonl"])
def test_doubtful_archive_member_cannot_be_skipped(worker_server, tmp_path, other):
    with zipfile.ZipFile(path := tmp_path / "a.zip", "w") as archive:
        archive.writestr("a.csv", "a,b\n1,2\n")
        archive.writestr(other, "some\ntext\n")
    with pytest.raises(InputUnreadableError, match=f"'{other}'.*members=") as caught:
        worker_server.read(Csv(path), options=SKIP).count()
    assert "failed attempts" not in str(caught.value)
    assert worker_server.read(Csv(path, members="*.csv")).count() == 1


@pytest.mark.parametrize(("name", "pack"), [("a.json", bytes), ("a.jsonl.gz", gzip.compress)])
def test_json_array_is_not_read_as_one_line(worker_server, tmp_path, name, pack):
    rows = [{"a": 1}, {"a": 2}]
    (path := tmp_path / name).write_bytes(pack(json.dumps(rows).encode()))
    with pytest.raises(InputUnreadableError, match="one JSON array"):
        worker_server.read(JsonLines(path), options=SKIP).count()
    assert worker_server.read(JsonArray(path)).collect() == rows
    assert worker_server.read(Files(path)).map(json.loads).collect() == [rows]


def test_json_lines_that_are_arrays_are_records(inline_server, tmp_path):
    (path := tmp_path / "a.json").write_text('[{"a": 1}]\n[{"a": 2}]')
    assert inline_server.read(JsonLines(path)).collect() == [[{"a": 1}], [{"a": 2}]]


def test_saved_line_that_is_an_array_is_read_back(inline_server, tmp_path):
    items = [[{"role": "user"}, {"role": "assistant"}]]
    inline_server.read(items).save(tmp_path / "out", "jsonl")
    assert inline_server.read(JsonLines(tmp_path / "out")).collect() == items


def test_csv_file_in_a_parquet_folder_is_an_error(inline_server, tmp_path):
    inline_server.read([{"n": 1}]).save(tmp_path / "t", "parquet")
    (tmp_path / "t/more.csv").write_text("n\n2\n")
    with pytest.raises(InputUnreadableError, match=r"'more\.csv'.*t/\*\*/\*\.parquet"):
        inline_server.read(Parquet(tmp_path / "t")).count()
    assert inline_server.read(Parquet(tmp_path / "t/**/*.parquet")).count() == 1
