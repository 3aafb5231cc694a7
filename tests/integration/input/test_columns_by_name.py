"""If a job selects columns by name, the input format is detected from the file."""

import gzip
import json
import os
import threading

import pytest
from input_samples import table, workbook

from map_reduce import Options, ServerInterface, maps, reducers
from map_reduce.testing import sequential

NAMES = ["ann", "bob", "ann"]
COUNTS = {"ann": 2, "bob": 1}
ROWS = [{"name": name} for name in NAMES]
CSV = b"name,x\nann,1\nbob,1\nann,1\n"
JSON_LINES = "\n".join(map(json.dumps, ROWS)).encode()

FILES = {
    "a.CSV": lambda: CSV,
    "a.tsv.gz": lambda: gzip.compress(CSV.replace(b",", b"\t")),
    "lines.json": lambda: JSON_LINES,
    "array.json": lambda: json.dumps(ROWS).encode("utf-16"),
    "wrapped.json": lambda: json.dumps({"name": "export", "rows": ROWS}).encode(),
    "a.xlsx": lambda: workbook(NAMES),
    "a.parquet": lambda: table(NAMES),
}


@pytest.mark.parametrize("name", FILES)
def test_format_is_detected_from_file_name_or_content(server, tmp_path, name):
    for path in (tmp_path / name, tmp_path / "data"):
        path.write_bytes(FILES[name]())
        assert server.startup(path, maps.fields("name"), reducers.sum).result() == COUNTS
    assert sequential(path, maps.fields("name"), reducers.sum) == COUNTS


@pytest.mark.parametrize("content", [CSV, JSON_LINES])
def test_format_is_detected_from_pipe(server, tmp_path, content):
    os.mkfifo(path := tmp_path / "pipe")
    threading.Thread(target=path.write_bytes, args=(content,), daemon=True).start()
    assert server.startup(path, maps.fields("name"), reducers.sum).result() == COUNTS


@pytest.mark.long
def test_only_steps_using_column_names_get_parsed_rows(server, tmp_path):
    (path := tmp_path / "a.csv").write_bytes(CSV)
    data = server.read(path)
    assert dict(data.count_by("name").collect()) == COUNTS
    assert dict(data.concat(data).count_by("name").collect()) == {"ann": 4, "bob": 2}
    assert data.map(maps.fields("name")).collect() == [(name, 1) for name in NAMES]
    assert data.top(1, "name") == [{"name": "bob", "x": "1"}]
    assert data.join(data, on="name").count() == 5
    assert data.map(str.upper).take(1) == ["NAME,X"]
    assert server.startup(path, maps.fields(1, ","), reducers.sum).result() == {**COUNTS, "name": 1}


@pytest.mark.long
def test_dotted_names_select_nested_columns(server, tmp_path):
    import pyarrow.parquet

    rows = [{"user": {"id": 1}}, {"user": {"id": 1}}, {"user": None}]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet")
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    for path in (tmp_path / "a.parquet", tmp_path / "a.jsonl"):
        assert dict(server.read(path).count_by("user.id").collect()) == {1: 2, None: 1}
        assert server.startup(path, maps.fields("user.id"), reducers.sum).result()[1] == 2
    assert maps.fields("user.id")(0, {"user": {"id": 1}, "user.id": 2}) == [(2, 1)]


@pytest.mark.long
def test_detected_json_array_is_reported_once(tmp_path, capfd):
    (path := tmp_path / "a.json").write_bytes(FILES["wrapped.json"]())
    with ServerInterface() as server:
        for options in (Options(), Options(cache=True)):
            job = server.startup(path, maps.fields("name"), reducers.sum, options=options)
            assert job.result() == COUNTS
    assert capfd.readouterr().err.count("the array 'rows' (array=)") == 1
