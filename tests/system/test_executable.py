"""Tests the choice of the workers' interpreter when ``sys.executable`` is not Python."""

import sys
from multiprocessing import spawn

import pytest

from map_reduce import ServerInterface
from map_reduce.errors import ConfigError
from map_reduce.system import find_python, reject_frozen_program


@pytest.mark.parametrize(
    ("program", "expected"),
    [("uwsgi", "chosen"), ("", "chosen"), ("python3.13t", "python3.13t"), ("Pythonw.exe",) * 2],
)
def test_set_executable_applies_only_if_sys_executable_is_not_python(
    program, expected, monkeypatch
):
    monkeypatch.setattr(sys, "executable", program)
    monkeypatch.setattr(spawn, "_python_exe", b"chosen")
    assert find_python() == expected


def test_frozen_program_cannot_start_embedded_node(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python-tool"))
    with pytest.raises(ConfigError, match="python-tool is a frozen program"):
        ServerInterface("embedded")


def test_frozen_program_with_bundled_interpreter_is_accepted(monkeypatch):
    monkeypatch.setattr(sys, "frozen", "macosx_app", raising=False)  # py2app sets this value.
    monkeypatch.setattr(sys, "executable", "App.app/Contents/MacOS/python")
    reject_frozen_program()
