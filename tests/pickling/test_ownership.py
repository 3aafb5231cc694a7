"""The user's own modules are recognised by where they were installed, not by folder names."""

import importlib.util
import itertools
import re
import sqlite3
import sys
import sysconfig
import types
from pathlib import Path

import cloudpickle
import pytest

from map_reduce import pickling
from map_reduce.pickling import ownership


@pytest.mark.parametrize(
    "module", [re, itertools, sys, pytest, cloudpickle, pickling, types, sqlite3, None, "x"]
)
def test_modules_present_on_every_node_are_not_user_modules(module):
    assert not ownership.is_user_module(module)


def test_script_modules_are_user_modules(monkeypatch):
    monkeypatch.setitem(sys.modules, "__mp_main__", sys.modules["__main__"])
    assert ownership.is_user_module(sys.modules[__name__])
    assert ownership.is_user_module(sys.modules["__main__"])
    assert ownership.is_user_module(types.ModuleType("made"))


@pytest.mark.parametrize(
    ("name", "file", "own"),
    [
        ("script", "/home/ada/script.py", True),
        ("statistics", "/home/ada/statistics.py", True),
        ("helpers", "/home/ada/app.zip/helpers.py", True),
        ("helpers", "/home/ada/site-packages/project/helpers.py", True),
        ("project.helpers", "/home/ada/site-packages/project/helpers.py", True),
        ("fast", "/home/ada/fast" + ownership.EXTENSION_SUFFIXES[0], False),
        ("re", re.__file__, False),
        ("os", "<frozen os>", False),
        ("numpy", sysconfig.get_path("purelib") + "/numpy/__init__.py", False),
        ("numpy.random", sysconfig.get_path("purelib") + "/numpy/random/__init__.py", False),
    ],
)
def test_user_module_is_recognised_by_file_path(name, file, own):
    module = types.ModuleType(name)
    module.__file__ = file
    assert ownership.is_user_module(module) is own


def install(folder: Path, name: str) -> types.ModuleType:
    """Create a package with the layout of ``pip install --target``, and return its module."""
    record = folder / f"{name}-1.0.dist-info" / "RECORD"
    record.parent.mkdir(parents=True)
    record.write_text(f"{name}/__init__.py,sha256=x,0\n{name}-1.0.dist-info/RECORD,,\n")
    file = folder / name / "__init__.py"
    file.parent.mkdir()
    file.write_text("")
    module = types.ModuleType(name)
    module.__file__ = str(file)
    return module


def test_modules_installed_by_pip_outside_project_are_not_user_modules(tmp_path, monkeypatch):
    project = tmp_path / "project"
    monkeypatch.setattr(ownership, "project_folder", lambda: f"{project}/")
    for folder in ("libraries", "site-packages"):
        assert not ownership.is_user_module(install(tmp_path / folder, "installed"))
    assert ownership.is_user_module(install(project / "vendor", "brought"))
    compiled = install(project / "compiled", "compiled")
    (project / "compiled" / "compiled" / f"fast{ownership.EXTENSION_SUFFIXES[0]}").write_text("")
    assert not ownership.is_user_module(compiled)
    beside = types.ModuleType("beside")
    beside.__file__ = str(tmp_path / "libraries" / "beside.py")
    assert ownership.is_user_module(beside)


def test_dynamically_created_modules_inherit_ownership_from_package():
    assert not ownership.is_user_module(types.ModuleType("pytest.moves"))
    made = types.ModuleType(f"{__name__}.moves")
    assert ownership.is_user_module(made)


def test_project_folder_is_cwd_when_main_module_is_a_stdlib_tool(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tool = types.ModuleType("__main__")
    tool.__spec__ = importlib.util.find_spec("unittest.__main__")
    tool.__file__ = tool.__spec__.origin
    monkeypatch.setitem(sys.modules, "__main__", tool)
    assert ownership.project_folder.__wrapped__() == f"{tmp_path}/"
