"""Lazy imports work after a script changes its working directory and ``sys.path``."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import os, sys, threading
from map_reduce import ServerInterface

def divide(number, item):
    return [(item, 1 // item)]

with ServerInterface(quiet=True, slots=1) as server:
    os.chdir("/")
    sys.path.insert(0, sys.argv[1])  # a folder with another module of that name
    assert "map_reduce.execution.failures" not in sys.modules
    lines = server.startup(sys.argv[2], lambda n, line: [(line, n)], lambda k, v: v)
    assert lines.result(60) == {"a": [0]}
    try:
        server.startup([0], divide, lambda k, v: v).result(60)
    except ZeroDivisionError:
        print("told")
"""


@pytest.mark.long
def test_lazy_import_finds_library_module_after_chdir(tmp_path: Path) -> None:
    (tmp_path / "failures.py").write_text("raise SystemExit('the wrong module')")
    (tmp_path / "text.txt").write_text("a\n")
    command = [sys.executable, "-c", SCRIPT, str(tmp_path), str(tmp_path / "text.txt")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.strip()) == (0, "told"), done.stderr
