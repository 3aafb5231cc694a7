"""A worker outside the script's folder warns once if user code depends on a relative path."""

import contextlib
import os
import pickle
import sqlite3
import sys
import warnings

import pytest

from map_reduce.pickling import PROCESS, file_calls, relative_paths

pytestmark = pytest.mark.posix

IMPORTS = "import linecache, os, pathlib, sqlite3, vendor\n"


@pytest.fixture
def find_warned_path(sandbox, tmp_path, monkeypatch):
    """Run a statement in a worker, and return the path that causes a warning, or ""."""

    def find(statement):
        PROCESS.relative_path = ""
        with warnings.catch_warnings(record=True) as caught, contextlib.suppress(OSError):
            warnings.filterwarnings("always", "a function uses")
            sandbox.run(IMPORTS + statement)
        texts = [str(entry.message) for entry in caught if "relative" in str(entry.message)]
        path = PROCESS.relative_path
        used = "its working directory" if path == "." else repr(path)
        assert [used in text for text in texts] == [True] * bool(path)
        return path

    reading = "open('data').close()"
    sandbox.write({"rules": reading})
    sandbox.write({"addon": reading}, installed=True)
    sandbox.load("vendor", "def call(function, path): return function(path)", installed=True)
    (tmp_path / "data").touch()
    monkeypatch.chdir(tmp_path)
    PROCESS.node_folder = os.getcwd()
    PROCESS.files = {"rules": None}
    with file_calls.listening(relative_paths._check_call):
        yield find


def test_function_causes_warning_only_if_result_depends_on_folder(find_warned_path):
    expected = {
        "open(file='a')": "a",
        "os.path.exists('a'); os.path.exists('b')": "a",
        "pathlib.Path('a').exists()": "a",
        "pathlib.Path('a').read_bytes()": "a",
        "os.listdir()": ".",
        "os.path.abspath('a')": ".",
        "os.remove(b'a')": "a",
        "os.mkdir('a/b')": "a/b",
        "os.rename(__file__, 'b')": "b",
        "os.replace(src='a', dst='b')": "a",
        "os.symlink('a', 'b/c')": "b/c",
        "vendor.call(open, 'a')": "a",
        "import rules": "data",
        "sqlite3.connect('db').close()": "db",
        "sqlite3.connect(':memory:').close()": "",
        "sqlite3.connect('file:a?mode=memory', uri=True).close()": "",
        "open(__file__)": "",
        "open('<string>')": "",
        "os.stat('a', dir_fd=-1)": "",
        "os.rename('a', 'b', src_dir_fd=-1)": "b",
        "os.path.relpath('a', 'b')": "",
        "vendor.call(os.path.exists, 'a')": "",
        "linecache.getline('a', 1)": "",
        "import addon": "",
        "__name__ = 'map_reduce.execution.step_failures'; __import__(__name__); os.stat('a')": "a",
        "os.chdir(os.path.dirname(__file__)); open('a')": "",
    }
    assert {statement: find_warned_path(statement) for statement in expected} == expected


def test_import_causes_warning_only_if_it_opens_a_file(find_warned_path):
    PROCESS.is_importing = True
    statements = "open('a')", "os.stat('data')", "os.listdir()", "import addon", "import rules"
    assert [*map(find_warned_path, statements)] == ["", "", "", "", "data"]


def test_wrappers_behave_like_builtin_functions(find_warned_path):
    assert os.stat in os.supports_fd & os.supports_dir_fd & os.supports_follow_symlinks
    assert os.getcwd not in os.supports_fd
    assert sys.modules["sqlite3.dbapi2"].connect is sqlite3.connect
    for function in (open, os.stat, sqlite3.connect):
        assert pickle.loads(pickle.dumps(function)) is function
