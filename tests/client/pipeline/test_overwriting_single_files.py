"""``single_file=True, mode="overwrite"`` on a file that another program wrote."""

import gc
import os
import weakref
from pathlib import Path

import pyarrow as pa
import pytest
from one_folder import module_folder, working_folder  # noqa: F401  # fixtures
from pyarrow import parquet

from map_reduce import Csv, Files, Parquet, Source, reducers
from map_reduce.errors import OutputError

OLD = "city\nRome\n"

pytestmark = pytest.mark.usefixtures("working_folder")


@pytest.fixture
def target():
    Path("data").mkdir()
    for name in "data/a.csv", "other.csv":
        Path(name).write_text(OLD)
    return Path("data/a.csv")


def overwrite(results, path):
    return results.save(path, "csv", single_file=True, mode="overwrite")


def start_job(server, data):
    return server.startup(data, lambda key, row: [(f"{key} {row}", 1)], reducers.sum)


def read_lines(path):
    return Path(path).read_text().split()


RUNS = {
    "pipeline": lambda server, path: server.read(Csv(path)),
    "paths": lambda server, path: server.read([Path(path)]).map(str),
    "pattern": lambda server, path: server.read(Csv(path.replace(".csv", ".*"))),
    "source": lambda server, path: server.read(Source([path], read_lines)),
    "second input": lambda server, path: server.read([{"city": "Oslo"}]).join(
        server.read(path), on="city", how="outer", merge=True
    ),
    "limit": lambda server, path: server.read(Csv(path)).limit(1).map(dict),
    "persist": lambda server, path: server.read(Csv(path)).persist(),
    "handle": lambda server, path: server.read(Csv(path)).start(),
    "dataset": lambda server, path: server.read(server.dataset(Csv(path))),
    "job": lambda server, path: start_job(server, [Files(path)]),
    "job after job": lambda server, path: start_job(server, start_job(server, path)),
    "tuple parts": lambda server, path: server.read(
        Source([(path, 1)], lambda part: read_lines(part[0]))
    ),
    "names": lambda server, path: server.read([path]).flat_map(read_lines),
    "job after pipeline": lambda server, path: start_job(server, server.read(Csv(path))),
    "dataset of pipeline": lambda server, path: server.read(server.dataset(server.read(Csv(path)))),
    "pipeline after job": lambda server, path: server.read(start_job(server, path)),
}


@pytest.mark.parametrize("run", RUNS)
def test_file_is_replaced_unless_it_is_an_input(server, target, run):
    with pytest.raises(OutputError, match="because it is an input of this run"):
        overwrite(RUNS[run](server, "data/a.csv"), target)
    assert target.read_text() == OLD
    target.write_text("old")
    overwrite(RUNS[run](server, "other.csv"), target)
    assert "Rome" in target.read_text()


def test_open_file_is_protected(read, target):
    with target.open() as file:
        lines = read(file).map(str.strip)
        assert lines.count() == 2
        with pytest.raises(OutputError, match="because it is an input of this run"):
            overwrite(lines, target)
    assert target.read_text() == OLD


def test_input_is_protected_after_a_change_of_the_working_folder(read, target, monkeypatch):
    path = target.resolve()
    handle = read(Csv(target)).start()
    handle.result()
    monkeypatch.chdir("data")
    with pytest.raises(OutputError, match="the working folder has changed"):
        overwrite(handle, path)
    assert path.read_text() == OLD


def test_handle_does_not_keep_the_texts_of_a_source_alive(server):
    class Texts(list):
        pass

    texts = Texts(["A sentence.", "Another one."])
    reference = weakref.ref(texts)
    handle = start_job(server, Source(texts, str.split))
    handle.result()
    del texts
    gc.collect()
    assert reference() is None


def test_file_in_an_input_folder_is_protected_before_any_call(read, calls):
    Path("table").mkdir()
    parquet.write_table(pa.table({"n": [1]}), "table/a.parquet")
    rows = read(Parquet("table")).map(calls.wrap("map"))
    with pytest.raises(OutputError, match="is an input"):
        rows.save("table/a.parquet", single_file=True, mode="overwrite")
    assert calls.count("map") == 0


@pytest.mark.posix
@pytest.mark.parametrize("link", [os.symlink, os.link])
def test_input_is_recognized_through_links(read, target, link):
    link(target, "link.csv")
    for source, destination in (target, "link.csv"), ("link.csv", target):
        with pytest.raises(OutputError, match="is an input"):
            overwrite(read(Csv(source)), destination)


@pytest.mark.posix
def test_overwrite_follows_a_symlink_and_keeps_permissions(read, target):
    target.chmod(0o600)
    os.symlink(target, "link.csv")
    overwrite(read([{"n": 1}]), "link.csv")
    assert (target.read_text(), target.stat().st_mode & 0o777) == ("n\n1\n", 0o600)
    assert Path("link.csv").is_symlink()


def test_failed_run_leaves_the_old_file(read, target):
    with pytest.raises(ZeroDivisionError):
        overwrite(read([1, 0]).map(lambda n: 1 / n), target)
    assert os.listdir("data") == ["a.csv"]
    assert target.read_text() == OLD


@pytest.mark.posix
@pytest.mark.parametrize(("make", "message"), [("mkdir", "a folder"), ("mkfifo", "not a regular")])
def test_folder_or_pipe_is_not_replaced(read, make, message):
    getattr(os, make)("out.csv")
    with pytest.raises(OutputError, match=message):
        overwrite(read([1]), "out.csv")


def test_file_is_kept_if_the_inputs_cannot_be_listed(read, target):
    handle = read(Csv("other.csv")).start()
    handle.wait()
    os.remove("other.csv")
    with pytest.raises(OutputError, match=r"cannot be listed .*other\.csv"):
        overwrite(handle, target)


@pytest.mark.workers
def test_attached_job_does_not_replace_a_foreign_file(server, target):
    job = start_job(server, target)
    with pytest.raises(OutputError, match="could be an input of the attached job"):
        overwrite(server.attach(job.id), target)
    assert target.read_text() == OLD
