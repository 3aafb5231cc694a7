"""A file that a paid call has only mentioned, tested or added to costs nothing, and is no error."""

import logging.handlers
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from map_reduce import Options, ServerInterface
from map_reduce.errors import ConfigError


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    (tmp_path / "project/out").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    Path("source.txt").write_text("1")
    execute("create table t(v)")

    def run(function, items, **limits):
        with ServerInterface("inline", quiet=True) as server:
            rows = server.read(items, options=Options(cache=True))
            return rows.map(function, **limits).collect()

    return run


def execute(*statements, path="app.db"):
    with closing(sqlite3.connect(path)) as database, database:
        return [database.execute(statement).fetchall() for statement in statements][-1]


def pay():
    with open("paid.log", "a") as log:
        log.write("x")


def skip_finished(name):
    return os.path.exists(f"out/{name}.txt") or pay()


def write_rotating_log(name):
    with closing(logging.handlers.RotatingFileHandler("app.txt", maxBytes=999, delay=True)) as log:
        log.shouldRollover(logging.makeLogRecord({"msg": name}))
    pay()


@pytest.mark.parametrize(
    ("function", "items"),
    [
        (lambda row: (row["text"], pay()), [{"text": n, "source": "source.txt"} for n in "ab"]),
        (lambda pair: (pair, pay()), [(n, f"out/{n}.txt") for n in "ab"]),
        (skip_finished, "ab"),
        (write_rotating_log, "ab"),
        (
            lambda pair: (execute("insert into t values (1)", path=pair[1]), pay()),
            [(n, "app.db") for n in "ab"],
        ),
    ],
)
def test_incidental_files_cause_no_call_and_no_error(run, function, items):
    first = run(function, [*items], retry=1)
    for name in ("source.txt", "out/a.txt", "app.txt"):
        Path(name).write_text("written by the script")
    assert run(function, [*items], retry=1) == first
    assert Path("paid.log").read_text() == "xx"


def test_changed_field_that_the_call_was_not_seen_to_read_needs_consent(run):
    def ask(row):
        return len(row), pay()

    run(ask, [{"file": "source.txt"}], retry=1)
    Path("source.txt").write_text("2")
    with pytest.raises(ConfigError, match=r"source\.txt"):
        run(ask, [{"file": "source.txt"}], retry=1)
    assert Path("paid.log").read_text() == "x"


def translate_with_prompt(word):
    return Path("out/prompt.txt").read_text() + word, pay()


@pytest.mark.parametrize(
    "function",
    [
        lambda word: (word.upper(), pay()),
        lambda word: (np.sqrt(len(word)), pay()),
        translate_with_prompt,
    ],
)
def test_word_that_is_the_name_of_a_changing_folder_causes_no_call_and_no_error(run, function):
    Path("out/prompt.txt").write_text("Translate ")
    first = run(function, ["in", "out"], retry=1)
    Path("out/results.txt").write_text("written by the script")
    assert run(function, ["in", "out"], retry=1) == first
    assert Path("paid.log").read_text() == "xx"


def list_in_a_process(folder):
    code = f"import os; print(os.listdir({folder!r}))"
    return subprocess.check_output([sys.executable, "-S", "-c", code])


def pass_to_an_unknown_extension(name):
    from isal import isal_zlib

    return isal_zlib.crc32(name.encode())


@pytest.mark.parametrize(
    "function",
    [lambda name: pq.ParquetDataset(name).files, list_in_a_process, pass_to_an_unknown_extension],
)
def test_changed_folder_that_compiled_code_can_have_read_needs_consent(run, function):
    pq.write_table(pa.table({"n": [1]}), "out/1.parquet")
    run(function, ["out"], retry=1)
    pq.write_table(pa.table({"n": [2]}), "out/2.parquet")
    with pytest.raises(ConfigError, match="the folder 'out' has changed"):
        run(function, ["out"], retry=1)


def test_changed_folder_that_the_call_has_listed_is_a_new_item(run):
    def count(folder):
        return len(os.listdir(folder))

    assert run(count, ["out"], retry=1) == [0]
    Path("out/a.txt").touch()
    assert run(count, ["out"], retry=1) == [1]


def test_table_that_arrow_reads_by_the_key_of_a_dict_is_not_stale(run):
    def weigh(_):
        weights = {"train": 1, "test": 10}.items()
        return sum(len(pq.read_table(f"out/{name}.parquet")) * weight for name, weight in weights)

    for rows in (1, 2):
        for name in ("train", "test"):
            pq.write_table(pa.table({"n": range(rows)}), f"out/{name}.parquet")
        assert run(weigh, [1]) == [11 * rows]


def test_optional_file_that_the_code_spells_stops_a_paid_step_once_it_appears(run):
    def ask(_):
        return os.path.exists("extra.txt")

    run(ask, [1], retry=1)
    Path("extra.txt").touch()
    with pytest.raises(ConfigError, match="has appeared"):
        run(ask, [1], retry=1)


def test_reader_that_ensures_its_table_sees_new_rows(run):
    def count(_):
        return execute("create table if not exists t(v)", "select count(*) from t")

    assert run(count, [1]) == [[(0,)]]
    execute("insert into t values (1)")
    assert run(count, [1]) == [[(1,)]]


def test_edited_helper_script_runs_again(run):
    def call_tool(_):
        return int(subprocess.check_output([sys.executable, "-S", "tool.py"]))

    for number in (1, 2):
        Path("tool.py").write_text(f"print({number})")
        assert run(call_tool, [1]) == [number]
