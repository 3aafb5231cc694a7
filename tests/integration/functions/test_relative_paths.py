"""Functions run in the script's working directory, and a run reports if a node cannot access it."""

from __future__ import annotations

import glob
import importlib
import locale
import os
import shutil
import sqlite3
import sys
import tarfile
import tempfile
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from pathlib import Path

import pytest

from map_reduce import ServerInterface, per_worker
from map_reduce.errors import MapError, MapReduceWarning
from map_reduce.pickling import process_settings, working_folder
from map_reduce.session.local_cluster import LocalCluster
from map_reduce.shipping import bundle

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("home")


@pytest.fixture(scope="module")
def cluster(home):
    """A node that was started in ``home``, with a relative path as its data folder."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        patch.setenv("MR_DATA_FOLDER", "data")
        nodes = LocalCluster(1, slots=2)
    with nodes, ServerInterface(str(nodes.nodes[0].address), quiet=True) as server:
        yield server


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rate.txt").write_text("5")
    return tmp_path


@pytest.fixture
def unseen(monkeypatch):
    """Simulate a script on another machine, whose working directory has the same path and inode."""
    path, inode, *_ = working_folder.get_folder_stamp()
    monkeypatch.setattr(bundle, "get_folder_stamp", lambda: (path, inode, "another machine", ""))


@pytest.fixture
def settings(project, monkeypatch):
    """A user module that reads a file at import time."""
    Path("own_settings.py").write_text(
        "from pathlib import Path\n"
        "RATE = Path('rate.txt').read_text()\n"
        "Path('imports').mkdir(exist_ok=True)\n"
        "def rate(item): return RATE\n"
    )
    monkeypatch.syspath_prepend(project)
    yield importlib.import_module("own_settings")
    del sys.modules["own_settings"]


def run(server, function, item=0, **limits):
    """Return the function's result for one item, and the warnings of the run."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        [result] = server.read([item]).map(function, **limits).collect()
    return result, [str(each.message) for each in caught if each.category is MapReduceWarning]


def test_job_runs_in_scripts_working_folder_at_submission(cluster, project, home):
    def report(number, item):
        Path(f"report-{number}").write_text(Path("name").read_text())
        yield Path("name").read_text(), len(item)

    jobs = {}
    for name in ("first", "second"):
        (project / name).mkdir()
        os.chdir(project / name)
        Path("name").write_text(name)
        jobs[name] = cluster.startup(["a", "b", "c"], report, lambda key, sizes: sum(sizes))
    for name, job in jobs.items():
        assert job.result() == {name: 3}
        assert [file.read_text() for file in (project / name).glob("report-*")] == [name] * 3
    assert not [*home.glob("report-*")]


def test_workers_find_map_outputs_in_a_relative_data_folder(cluster):
    Path("lines.txt").write_text("".join(f"{number:0100}\n" for number in range(50_000)))
    job = cluster.startup("lines.txt", lambda _, line: [(line, 1)], lambda line, ones: 1)
    assert len(job.result()) == 50_000


def test_imports_setup_and_concurrent_calls_use_scripts_working_folder(cluster, settings):
    rate = per_worker(lambda: Path("rate.txt").read_text())
    os.rmdir("imports")
    assert run(cluster, lambda item: rate() + settings.rate(item), concurrency=2) == ("55", [])
    assert os.path.isdir("imports")


def test_engine_runs_functions_in_working_folder_of_script(project):
    with ThreadPoolExecutor(1) as pool, ServerInterface(pool, quiet=True) as server:
        assert run(server, lambda _: os.getcwd()) == (str(project), [])
        os.mkdir("inner")
        os.chdir("inner")
        job = server.startup([0], lambda *_: [(os.getcwd(), 1)], lambda key, values: 1)
        os.chdir(project)
        assert job.result() == {str(project / "inner"): 1}
        assert os.getcwd() == str(project)


def list_in_a_thread(_):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(os.listdir).result()


USES = {
    "write": lambda name: Path(name).write_text(""),
    "exists": os.path.exists,
    "absolute": lambda name: os.path.abspath(name),
    "makedirs": lambda name: os.makedirs(f"{name}s/inner"),
    "archive": lambda name: tarfile.open(f"{name}.tar", "w").close(),
    "database": lambda name: sqlite3.connect(f"{name}.db").close(),
    "thread": list_in_a_thread,
}


@pytest.mark.parametrize("use", USES)
def test_a_relative_path_on_another_machine_causes_one_warning(cluster, unseen, home, use):
    _, [text] = run(cluster, USES[use], "part")
    assert f"relative paths start at {home}, because" in text


def test_a_job_without_relative_paths_gets_no_warning(cluster, unseen, settings):
    def work(item):
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "a", "b").mkdir(parents=True)
            os.symlink("b", Path(folder, "a", "link"))
            shutil.copytree(Path(folder, "a"), Path(folder, "copy"), symlinks=True)
        sqlite3.connect(":memory:").close()
        # This module queries the working directory when it is imported.
        importlib.import_module("multiprocessing.process")
        os.chdir("/")
        return settings.rate(item), os.path.relpath("a/b", "a"), os.path.isdir("dev"), open

    assert run(cluster, work) == (("5", "b", True, open), [])


def test_error_on_other_machine_names_working_folder_once(cluster, unseen, home):
    with pytest.raises(MapError, match="No such file") as raised:
        run(cluster, lambda _: Path("absent.txt").read_text())
    assert str(raised.value).count(f"relative paths start at {home}, because") == 1


NEEDS = {
    "exists": lambda _: os.path.exists("rate.txt"),
    "write": lambda _: Path("./rate.txt").write_text("6"),
    "glob": lambda _: glob.glob("*.txt"),
}


@pytest.mark.parametrize("need", NEEDS)
def test_file_that_only_the_script_has_is_an_error(cluster, unseen, home, need):
    with pytest.raises(MapError, match="files there that this node does not have") as raised:
        run(cluster, NEEDS[need], default=None)
    assert str(raised.value).count(f"relative paths start at {home}, because") == 1
    assert not (home / "rate.txt").exists()


def test_function_can_read_the_nodes_own_copy_of_a_file(cluster, unseen, home):
    for folder in (Path(), home):
        (folder / "copy.txt").write_text("7")
    assert run(cluster, lambda _: Path("copy.txt").read_text())[0] == "7"


def test_jobs_run_after_scripts_working_folder_is_deleted(cluster, project):
    os.mkdir("gone")
    os.chdir("gone")
    (project / "gone").rmdir()
    assert run(cluster, lambda item: item + 1) == (1, [])
    _, [text] = run(cluster, lambda _: os.path.exists("rate.txt"))
    assert "the script's working folder was deleted" in text


LOCALE_USES = {
    "number": lambda _: locale.atof("1,5"),
    "order": lambda _: sorted("ba", key=locale.strxfrm),
    "month": lambda _: date(2026, 3, 1).strftime("%B"),
}


@pytest.fixture
def missing_locale(monkeypatch):
    capture = process_settings.capture_settings
    monkeypatch.setattr(
        process_settings,
        "capture_settings",
        lambda dumps, **options: capture(dumps, **options) | {"locale": "xx_XX"},
    )


def test_function_that_does_not_need_missing_locale_runs(cluster, missing_locale):
    result, [text] = run(cluster, lambda _: f"{date(*time.strptime('3', '%m')[:3]):%Y-%m}")
    assert result == "1900-03"
    assert "does not have the script's locale, xx_XX" in text


@pytest.mark.parametrize("use", LOCALE_USES)
def test_function_that_needs_missing_locale_fails(cluster, missing_locale, use):
    with pytest.raises(MapError, match="is used, but a node does not have the script's locale"):
        run(cluster, LOCALE_USES[use], default=None)
