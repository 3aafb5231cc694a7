"""Saving results: the file formats, and the files that remain after a failed save."""

from __future__ import annotations

import csv
import gzip
import json
import pickle
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from map_reduce.cli import output
from map_reduce.cli.output import select_largest
from map_reduce.client.results import folder
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save import file_name, save
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.errors import ConfigError, OutputError
from map_reduce.system.files import lock_file
from map_reduce.writers.compressors import import_zstd
from map_reduce.writers.formats import FORMATS, check_format

PARTS = [[[("a", 1), ("b", [2.5, None])], [("ü", True)]], [], [[("c d", "x y")]]]
FLAT = [[("a", 1), ("b", [2.5, None]), ("ü", True)], [], [("c d", "x y")]]


def saved(tmp_path: Path, format: str, parts: Any = PARTS, **how: Any) -> list[Path]:
    return save(parts, open_destination(tmp_path / "out"), format, **how)


def test_each_part_is_saved_as_one_file_in_key_order(tmp_path):
    paths = saved(tmp_path, "jsonl")
    assert [path.name for path in paths] == [f"part-0000{n}.jsonl" for n in range(3)]
    assert sorted((tmp_path / "out").iterdir()) == paths
    read = [[tuple(json.loads(line)) for line in path.open(encoding="utf-8")] for path in paths]
    assert read == FLAT


def test_text_format_writes_tab_separated_keys_and_values(tmp_path):
    first, _, last = saved(tmp_path, "text")
    assert first.read_text("utf-8") == "a\t1\nb\t[2.5, None]\nü\tTrue\n"
    assert last.read_text("utf-8") == "c d\tx y\n"


def test_lines_format_writes_only_values(tmp_path):
    first, second = saved(tmp_path, "lines", [[[("a", "x y"), ("b", ["1", "2"])]], [[("c", [])]]])
    assert first.read_text("utf-8") == "x y\n1\n2\n"
    assert second.read_text("utf-8") == ""


def test_csv_has_a_column_for_each_element(tmp_path):
    paths = saved(tmp_path, "csv", [[[(("a", 1), 'say "x"\n'), ("b", [2, None])]]])
    with open(paths[0], newline="", encoding="utf-8") as file:
        assert list(csv.reader(file)) == [["a", "1", 'say "x"\n'], ["b", "2", ""]]


def test_parquet_has_the_same_columns_in_all_files(tmp_path):
    parts = [[[(("a", 1), 1), (("b", 2), None)], [(("c", 3), 2.5)]], [], [[(("d", 4), {"x": "y"})]]]
    paths = saved(tmp_path, "parquet", parts)
    assert [path.name for path in paths] == [f"part-0000{n}.parquet" for n in range(3)]
    assert pq.read_table(tmp_path / "out").to_pylist() == [
        {"key_0": "a", "key_1": 1, "value": 1.0, "x": None},
        {"key_0": "b", "key_1": 2, "value": None, "x": None},
        {"key_0": "c", "key_1": 3, "value": 2.5, "x": None},
        {"key_0": "d", "key_1": 4, "value": None, "x": "y"},
    ]


def test_parquet_with_by_writes_one_file_per_key(tmp_path):
    [a, b] = saved(tmp_path, "parquet", [[[("a", 1)], [("b", 2)]], [[("a", 3)]]], by=str)
    assert pq.read_table(a).to_pydict() == {"key": ["a", "a"], "value": [1, 3]}
    assert b.name == "b.parquet"


def test_parquet_accepts_empty_results_and_rejects_incompatible_types(tmp_path):
    assert pq.read_table(saved(tmp_path, "parquet", [[]])[0]).num_rows == 0
    with pytest.raises(OutputError, match="do not fit in common columns"):
        save([[[("a", 1)]], [[("b", "x")]]], open_destination(tmp_path / "other"), "parquet")
    assert not [*(tmp_path / "other").iterdir()]


def test_pickle_format_writes_consecutive_pickled_lists(tmp_path):
    paths = saved(tmp_path, "pickle")
    with open(paths[0], "rb") as file:
        assert [pickle.load(file), pickle.load(file)] == PARTS[0]
        assert file.read() == b""


VALUES = st.one_of(st.integers(0, 5), st.floats(), st.none())


@given(values=st.one_of(st.lists(st.integers(0, 5)), st.lists(VALUES)), many=st.integers(1, 6))
def test_largest_returns_top_results_in_sorted_order(values, many):
    results = [(str(number % 7), value) for number, value in enumerate(values)]

    def order(pair):
        key, value = pair
        return (value is None, value != value, 0 if value != value else -(value or 0), key)

    expected = sorted(results, key=order)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(output, "RESULTS_PER_BATCH", 3)
        assert repr(select_largest(results, many)) == repr(expected[:many])


def test_largest_raises_for_incomparable_values():
    assert select_largest([("a", [1]), (2, [3])], 1) == [(2, [3])]
    with pytest.raises(OutputError, match=r"1 and 'x' cannot be compared.*remove --top"):
        select_largest([("a", 1), ("b", "x")], 1)


PAIRS = st.lists(st.tuples(st.text(), st.none() | st.integers() | st.text() | st.lists(st.text())))


@pytest.mark.long
@settings(max_examples=50, deadline=None)
@given(st.lists(st.lists(PAIRS, max_size=3), max_size=3))
def test_json_lines_round_trip(tmp_path_factory, parts):
    paths = save(parts, open_destination(tmp_path_factory.mktemp("saved") / "out"), "jsonl")
    for path, part in zip(paths, parts, strict=True):
        with open(path, encoding="utf-8", errors="surrogateescape", newline="\n") as file:
            assert [tuple(json.loads(line)) for line in file] == [
                p for batch in part for p in batch
            ]


@pytest.mark.parametrize(
    ("format", "pair", "why"),
    [
        ("jsonl", ("key", b"x"), "bytes is not JSON serializable.*'key': b'x'"),
        ("text", ("key", "two\nlines"), "line break"),
        ("text", ("a\tkey", 1), "tab"),
        ("csv", ("key", {1: 1, "1": 2}), "several columns would be named '1'"),
        ("csv", ("key", [b"1", 2]), "bytes"),
        ("lines", ("key", {"a": 1}), "neither a str nor a list of them: it is of type dict"),
        ("lines", ("key", ["a", 5]), "list of them: .* int found"),
        ("lines", ("key", "two\nlines"), "line break"),
        ("lines", ("key", ["a", "b\r"]), "line break"),
        ("pickle", ("key", threading.Lock()), "lock.*'key'"),
    ],
)
def test_unsupported_pair_raises_and_leaves_no_files(tmp_path, format, pair, why):
    parts = [[[("good", "1")]], [[("good", "2"), pair]], [[("good", "3")]]]
    with pytest.raises(OutputError, match=why):
        saved(tmp_path, format, parts)
    assert not [*(tmp_path / "out").iterdir()]
    assert len(saved(tmp_path, format, parts[:1])) == 1


def test_interrupted_save_leaves_no_files(tmp_path):
    def parts():
        yield [[("a", 1)]]
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        saved(tmp_path, "text", parts())
    assert not [*(tmp_path / "out").iterdir()]


KILLED = """
import sys
from map_reduce.client.results.destinations import open_destination as place_of
from map_reduce.client.results.save import save

def parts():
    yield [[("a", 1)]]
    print("begun", flush=True)
    sys.stdin.readline()

save(parts(), place_of(sys.argv[1]), "text")
"""


@pytest.mark.long
def test_killed_save_does_not_block_next_save(tmp_path):
    out = tmp_path / "out"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", KILLED, out], **pipes) as process:
        assert process.stdout.readline().strip() == b"begun"
        with pytest.raises(OutputError, match=r"results are already being saved in"):
            open_destination(out).check()
        process.kill()
    assert [*out.iterdir()]
    assert saved(tmp_path, "text") == sorted(out.iterdir())


def test_simultaneous_appends_keep_all_rows(tmp_path):
    together = threading.Barrier(3, timeout=60)

    def append(row):
        together.wait()
        destination = open_destination(tmp_path, None, SaveOptions("append"), "lines")
        return save([[[(0, row)]]], destination, "lines")[0]

    with ThreadPoolExecutor(3) as threads:
        paths = [*threads.map(append, "abc")]
    assert [path.read_text() for path in paths] == ["a\n", "b\n", "c\n"]
    assert sorted(tmp_path.iterdir()) == sorted(paths)


@pytest.mark.posix
def test_append_sees_files_saved_while_waiting_for_lock(tmp_path, monkeypatch):
    def lock_later(descriptor):
        monkeypatch.setattr(folder, "lock_file", lock_file)
        saved(tmp_path, "text")
        lock_file(descriptor)

    monkeypatch.setattr(folder, "lock_file", lock_later)
    with open_destination(tmp_path / "out", None, SaveOptions("append"), "text") as destination:
        assert (tmp_path / "out" / ".saving").exists()
        destination.new("a").write_text("row\n")
        assert [path.name for path in destination.publish()] == ["part-00003.txt"]


def test_files_published_by_killed_save_do_not_block_next_save(tmp_path):
    paths = saved(tmp_path, "text", by=str)
    (tmp_path / "out" / ".saving").write_text(json.dumps([*(path.name for path in paths), "no"]))
    assert [path.name for path in saved(tmp_path, "text")] == [
        f"part-0000{n}.txt" for n in range(3)
    ]
    assert len([*(tmp_path / "out").iterdir()]) == 3
    (tmp_path / "out" / ".saving").write_text(json.dumps(["part-00000.txt"]))
    (tmp_path / "out" / "mine").touch()
    with pytest.raises(OutputError, match="it contains mine"):
        saved(tmp_path, "text")


def test_by_function_groups_keys_into_files(tmp_path):
    parts = [[[("a/1", 1), ("b", 2)], [("a/2", 3)]], [[("b", 4), ("", 5)]]]
    paths = saved(tmp_path, "jsonl", parts, by=str)
    read = {path.name: [json.loads(line)[1] for line in path.open()] for path in paths}
    assert read == {"a%2F1.jsonl": [1], "b.jsonl": [2, 4], "a%2F2.jsonl": [3], "%.jsonl": [5]}
    for path in paths:
        path.unlink()
    paths = saved(tmp_path, "csv.gz", parts, by=lambda key: key[:1])
    assert [path.name for path in paths] == ["a.csv.gz", "b.csv.gz", "%.csv.gz"]
    assert gzip.decompress(paths[0].read_bytes()) == b"a/1,1\na/2,3\n"
    assert sorted((tmp_path / "out").iterdir()) == sorted(paths)


def test_exception_in_by_function_leaves_no_files(tmp_path):
    with pytest.raises(ZeroDivisionError):
        saved(tmp_path, "text", by=lambda key: 1 / (key != "c d"))
    assert not [*(tmp_path / "out").iterdir()]


@given(st.lists(st.text(), unique=True))
def test_different_keys_have_different_files(texts):
    names = [file_name(text) for text in texts]
    assert len(set(names)) == len(texts)
    for name in names:
        assert 0 < len(name.encode()) < 200
        assert not set(name) & set('/\\\0\n:*?"<>|')
        assert name[0] not in ".-~"


def test_long_file_names_are_truncated_and_stay_unique():
    names = {file_name("é" * 1000 + end) for end in "ab"}
    assert len(names) == 2
    assert max(len(name.encode()) for name in names) < 200


@pytest.mark.parametrize(
    ("packing", "unpacked"),
    [("gz", gzip.decompress), ("zst", lambda data: import_zstd().decompress(data))],
)
def test_compressed_formats_write_compressed_files(tmp_path, packing, unpacked):
    first, second, _ = saved(tmp_path, f"text.{packing}")
    assert first.name == f"part-00000.txt.{packing}"
    assert unpacked(first.read_bytes()).decode() == "a\t1\nb\t[2.5, None]\nü\tTrue\n"
    assert unpacked(second.read_bytes()) == b""


def test_unknown_or_unavailable_compression_is_rejected(monkeypatch):
    for wrong in ("csv.", "csv.zip", "gz", "avro.gz"):
        with pytest.raises(ConfigError, match=r"or compressed, as jsonl.gz or jsonl.zst, not as"):
            check_format(wrong)
    for module in ("compression", "compression.zstd", "backports", "backports.zstd"):
        monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(ConfigError, match=r"pip install backports.zstd; gz needs"):
        check_format("csv.zst")


def test_unfinished_files_of_an_earlier_release_do_not_block_a_save(tmp_path):
    out = tmp_path / "out"
    out.mkdir()
    (out / ".part-00000.txt.unfinished").touch()
    assert saved(tmp_path, "text") == sorted(out.iterdir())
    with pytest.raises(OutputError, match="not empty"):
        open_destination(out).check()


def test_a_folder_with_files_is_not_written_to(tmp_path):
    (tmp_path / "mine").write_text("x")
    with pytest.raises(OutputError, match=r"not empty \(it contains mine\)"):
        open_destination(tmp_path).check()
    with pytest.raises(OutputError, match="is a file, but results are saved in a folder"):
        open_destination(tmp_path / "mine").check()


def test_check_format_accepts_only_supported_formats():
    for format in FORMATS:
        check_format(format)
    with pytest.raises(ConfigError, match="not as 'avro'"):
        check_format("avro")
    with pytest.raises(ConfigError, match="already compressed"):
        check_format("parquet.gz")
