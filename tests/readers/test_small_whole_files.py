"""Small whole files are read in batches, and only a worker opens them."""

from __future__ import annotations

import codecs
import gzip
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from map_reduce import Options, ServerInterface, WholeFiles, origin
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import FileSplitPlanner
from map_reduce.errors import InputChangedError, InputMissingError, MapError
from map_reduce.execution.batches import describe_record, record_origin
from map_reduce.execution.inputs import text_batches
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.messages import FileTexts
from map_reduce.readers import split_reader

CONTENTS = [
    b"",
    b"plain\n",
    b"windows\r\nlines\r\n",
    b"old\rmac",
    b"long " * 20,
    b"invalid \xff\n",
    b"\x89PNG\r\n",
    codecs.BOM_UTF8 + "é".encode(),
    "wide\r\n".encode("utf-16"),
    "no mark".encode("utf-16-le"),
    gzip.compress(b"compressed"),
    gzip.compress(b"truncated")[:-9],
]


def write_files(folder: Path, contents: list[bytes], *, is_old: bool = True) -> list[Path]:
    paths = [folder / f"{number:03}.txt" for number in range(len(contents))]
    for path, data in zip(paths, contents, strict=True):
        path.write_bytes(data)
        if is_old:
            os.utime(path, (0, 1e9))
    return paths


def plan_one_split(paths: list[Path], **arguments) -> FileTexts:
    files = describe_input(WholeFiles(*paths, **arguments))
    return FileTexts.of([*FileSplitPlanner(files, 1, has_local_readers=True).parts()])


def list_records(split, **arguments) -> list[tuple]:
    return [
        (value, record_origin(split, batch, at), describe_record(split, batch, at))
        for batch in read_batches(split, None, **arguments)
        for at, value in enumerate(batch.values)
    ]


@pytest.mark.parametrize("arguments", [{}, {"binary": True}, {"encoding": "cp1252"}])
def test_batches_have_the_records_of_single_files(tmp_path, monkeypatch, arguments):
    monkeypatch.setattr(text_batches, "BATCH_FILES_MAX", 3)
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 40)
    paths = write_files(tmp_path, random.Random(1).choices(CONTENTS, k=80))
    split = plan_one_split(paths, **arguments)
    singly = [record for file in split.texts() for record in list_records(file, keep_bad=True)]
    assert list_records(split, keep_bad=True) == singly
    batches = [*read_batches(split, None, keep_bad=True)]
    assert max(len(batch.values) for batch in batches) == 3
    assert [number for batch in batches for number in batch.positions] == [*range(80)]


@pytest.mark.parametrize("is_old", [True, False])
@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"TWO", InputChangedError),
        (b"t", InputChangedError),
        (None, InputMissingError),
    ],
)
def test_changed_file_fails_after_the_files_before_it(tmp_path, is_old, data, error):
    paths = write_files(tmp_path, [b"one", b"two", b"three"], is_old=is_old)
    split = plan_one_split(paths)
    if data is None:
        paths[1].unlink()
    else:
        paths[1].write_bytes(data)
        os.utime(paths[1], (0, 2e9))
    batches = read_batches(split, None)
    assert next(batches).values == ["one"]
    with pytest.raises(error, match=r"001\.txt"):
        next(batches)


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("text", ["one\nmore\n", "rewritten\n"])
def test_small_file_that_has_grown_is_read_completely(tmp_path, count, text):
    paths = write_files(tmp_path, [b"one\n"] * count)
    split = plan_one_split(paths)
    paths[-1].write_bytes(text.encode())
    assert [value for value, *_ in list_records(split)] == ["one\n"] * (count - 1) + [text]


def test_large_file_can_grow(tmp_path):
    text = "x" * split_reader.CHUNK_BYTES + "\n"
    paths = write_files(tmp_path, [b"one\n", text.encode()])
    split = plan_one_split(paths)
    with paths[1].open("ab") as log:
        log.write(b"more\n")
    assert [value for value, *_ in list_records(split)] == ["one\n", text]


COUNTING_HOOK = """
import os, sys

def record_open(event, arguments):
    if event == "open" and str(arguments[0]).endswith(".note"):
        with open(os.environ["OPENS"], "a") as log:
            print(os.getpid(), os.path.basename(arguments[0]), file=log)

sys.addaudithook(record_open)
"""

READING_SCRIPT = """
import os
from map_reduce import ServerInterface, WholeFiles

with ServerInterface("embedded", slots=2, quiet=True) as server:
    print(os.getpid(), sum(server.read(WholeFiles("*.note")).map(int).collect()))
"""


@pytest.mark.long
def test_each_file_is_opened_once_and_not_by_the_script(tmp_path):
    names = [f"{number:03}.note" for number in range(200)]
    for number, name in enumerate(names):
        (tmp_path / name).write_text(str(number))
        os.utime(tmp_path / name, (0, 1e9))
    # Python imports this module in every process, including the workers.
    (tmp_path / "sitecustomize.py").write_text(COUNTING_HOOK)
    log = tmp_path / "opens.log"
    env = {**os.environ, "PYTHONPATH": str(tmp_path), "OPENS": str(log)}
    command = [sys.executable, "-c", READING_SCRIPT]
    output = subprocess.check_output(command, cwd=tmp_path, env=env, text=True, timeout=120)
    script_pid, total = output.split()
    assert int(total) == sum(range(200))
    opens = [line.split() for line in log.read_text().splitlines()]
    assert sorted(name for _, name in opens) == names
    assert script_pid not in {pid for pid, _ in opens}


@pytest.fixture
def server():
    with ServerInterface("embedded", slots=2, quiet=True) as embedded:
        yield embedded


@pytest.mark.long
def test_each_file_of_a_batch_has_its_own_path(server, tmp_path):
    paths = write_files(tmp_path, [b"%d" % number for number in range(200)])
    expected = {path.as_posix(): number for number, path in enumerate(paths)}
    files = WholeFiles(tmp_path / "*.txt")
    numbers = server.read(files).map(int)
    assert numbers.map(lambda number: (origin().file, number)).collect() == [*expected.items()]
    stored = numbers.map(abs, concurrency=4).map(lambda number: (origin().file, number))
    assert stored.collect() == [*expected.items()]
    job = server.startup(files, lambda path, text: [(path, int(text))], lambda _, own: own[0])
    assert job.result() == expected
    with pytest.raises(MapError, match=r"107\.txt"):
        numbers.map(lambda number: 1 / (number - 107)).collect()
    skipping = server.read(files, options=Options(on_bad_record="skip:1"))
    with pytest.warns(match=r"107\.txt"):
        assert skipping.map(lambda text: 1 / (int(text) - 107)).count() == 199
