"""A log records the files that a call reads or names, but not its logs and scratch files."""

import asyncio
import functools
import glob
import os
import shutil
import sqlite3
import subprocess
import tempfile
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from map_reduce import per_worker
from map_reduce.execution.files import observer
from map_reduce.execution.files.earlier_reads import EarlierReads
from map_reduce.execution.files.file_log import FileLog
from map_reduce.execution.files.named_paths import list_paths
from map_reduce.fingerprints import file_states
from map_reduce.fingerprints.file_states import find_changed
from map_reduce.messages.call_cache import FileRole
from map_reduce.pickling import file_calls


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    (tmp_path / "project/in").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    Path("in/a.txt").write_text("1")


def record(function, item=None, earlier=None):
    log = FileLog()
    with file_calls.listening(observer._record_call), log.recording():
        log.add_item([item])
        log.add_result(function(item))
    return log.finish(earlier)


def edit(_=None):
    Path("in/a.txt").write_text("2")


def execute(statement):
    with closing(sqlite3.connect("db")) as database, database:
        database.execute("create table if not exists t(v)" if statement is None else statement)


@pytest.mark.parametrize(
    ("function", "item", "change"),
    [
        (lambda _: Path("in/a.txt").read_text(), None, edit),
        (lambda _: np.loadtxt("in/a.txt"), None, edit),
        (lambda _: len(glob.glob("in/*")), None, lambda: Path("in/b").touch()),
        (lambda _: os.path.exists("late"), None, lambda: Path("late").touch()),
        (bool, "in/a.txt", edit),
        (bool, "in", edit),
        (bool, {"file": "in/late.txt"}, lambda: Path("in/late.txt").touch()),
        (lambda _: shutil.copy("in/a.txt", "out.txt"), None, lambda: os.remove("out.txt")),
        (lambda _: execute("select * from t"), None, lambda: execute("insert into t values (1)")),
    ],
)
def test_change_is_noticed_but_a_fresh_checkout_is_not(function, item, change):
    execute(None)
    states = record(function, item)
    os.chdir(shutil.copytree(".", "../copy", copy_function=shutil.copy))
    assert find_changed(states) is None
    change()
    assert find_changed(states)


def use_temporary_folder(_):
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run("echo 1 > scratch", shell=True, cwd=folder, check=True)
        Path(folder, "scratch").read_text()


def append_to_log(_):
    if not os.path.exists("log") or os.path.getsize("log") < 100:
        with open("log", "a") as log:
            log.write("a line")


@pytest.mark.parametrize(
    "function",
    [
        use_temporary_folder,
        append_to_log,
        lambda _: (Path("s").write_text("1"), os.replace("s", "t"), int(Path("t").read_text())),
        lambda _: os.makedirs("out/deep", exist_ok=True),
        lambda _: execute("insert into t values (1)"),
        lambda _: Path(pytest.__file__).read_bytes(),
    ],
)
def test_logs_scratch_files_and_packages_do_not_count(function):
    execute(None)
    assert record(function) == ()


def test_file_that_changes_during_its_call_is_never_current():
    [state] = record(lambda _: subprocess.call("echo 2 > in/a.txt", shell=True), "in/a.txt")
    assert (state.role, find_changed([state])) == (FileRole.OTHER, state)


def test_calls_can_share_an_output_folder():
    os.mkdir("out")
    first = record(lambda folder: (folder / "1").write_text("1"), Path("out"))
    record(lambda folder: (folder / "2").write_text("2"), Path("out"))
    assert find_changed(first) is None
    os.remove("out/1")
    assert find_changed(first)


def test_file_of_a_memo_counts_for_later_calls_but_the_files_of_other_items_do_not():
    def read(name):
        return int(Path(f"in/{name}.txt").read_text())

    load = functools.cache(read)
    earlier = EarlierReads()
    for name in "bcd":
        Path(f"in/{name}.txt").write_text("1")
        states = record(lambda name: load("a") + read(name), name, earlier)
        assert {state.path for state in states} == {b"in/a.txt", f"in/{name}.txt".encode()}


def test_optional_file_counts_only_for_its_own_item():
    def read(name):
        return (path := Path(f"in/{name}.txt")).exists() and path.read_text()

    earlier = EarlierReads(read)
    for name in "abc":
        assert [state.path for state in record(read, name, earlier)] == [f"in/{name}.txt".encode()]


def test_file_that_a_call_without_its_own_log_has_loaded_counts_for_later_calls():
    loaded = []

    def read(name):
        if not loaded:
            loaded.append(Path(f"in/{name}.txt").read_text())

    earlier = EarlierReads(read)
    record(read, "a")
    assert [state.path for state in record(read, "b", earlier)] == [b"in/a.txt"]


def test_value_from_before_the_run_is_outdated_if_its_file_is_newer():
    model = per_worker(lambda: Path("in/a.txt").read_text())
    model()
    assert find_changed(record(lambda _: model())) is None
    outdated = per_worker(lambda: Path("in/a.txt").read_text())
    outdated()
    loaded_ns = time.time_ns()
    while os.stat("in/a.txt").st_ctime_ns < loaded_ns:
        edit()
    assert find_changed(record(lambda _: outdated()))


def test_file_of_an_async_set_up_counts_for_each_use():
    @per_worker
    async def model(name="a"):
        return Path(f"in/{name}.txt").read_text()

    async def use():
        log = FileLog()
        with log.recording():
            await model()
        return [state.path for state in log.finish()]

    async def use_twice():
        return [await use(), await use()]

    with file_calls.listening(observer._record_call):
        assert asyncio.run(use_twice()) == [[b"in/a.txt"]] * 2


def test_replacement_with_the_same_size_and_time_is_noticed(monkeypatch):
    monkeypatch.setattr(file_states, "TICK_NS", 0)
    before = os.stat("in/a.txt")
    states = record(bool, "in/a.txt")
    while os.stat("in/a.txt").st_ctime_ns == before.st_ctime_ns:
        edit()
        os.utime("in/a.txt", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert find_changed(states)


def test_paths_are_found_in_any_container():
    path = "in/a.txt"
    rows = [{"n": 1.5}] * 20_000
    for item in (
        np.str_(path),
        np.array([path]),
        pd.Series([path]),
        pd.DataFrame({"n": [1], "file": [path]}),
        pa.table({"file": [path]}),
        SimpleNamespace(files={path}),
        [*rows, {"file": Path(path)}, *rows],
    ):
        assert list_paths([item]) == [path]
    assert list_paths(["/home", "/tmp/"]) == []
    assert list_paths([["in", "/tmp", "/", "..", "a@b.org", "https://b.org/a", "a\0.b"]]) == []
