"""Jobs and clusters work without the features that only Linux has, as on macOS."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has what the test hides"),
]

ELSEWHERE = Path(__file__).parents[2] / "support" / "elsewhere"

PROGRAM = """
import json, os, sys
from map_reduce import ServerInterface

def words(number, line):
    system = "linux" if hasattr(os, "memfd_create") else sys.platform
    for word in line.split():
        yield f"{word} on {system}", 1

def total(word, counts):
    return sum(counts)

with ServerInterface() as server:
    print(json.dumps(server.startup(["a b a", "c"] * 50, words, total).result(100)))
"""
ANSWER = {"a on darwin": 100, "b on darwin": 50, "c on darwin": 50}


def call(folder: Path, *arguments: str) -> str:
    path = os.pathsep.join([str(ELSEWHERE), *filter(None, sys.path)])
    done = subprocess.run(
        [sys.executable, *arguments],
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONPATH": path},
        cwd=folder,
        timeout=110,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_job_runs_embedded_and_on_cluster_without_linux_features(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    assert json.loads(call(tmp_path, "program.py")) == ANSWER

    command = ("-m", "map_reduce")
    call(tmp_path, *command, "cluster", "--nodes", "2", "--detach")
    try:
        assert json.loads(call(tmp_path, "program.py")) == ANSWER
        assert "the ring is consistent" in call(tmp_path, *command, "ring")
        assert "no problems" in call(tmp_path, *command, "doctor")
    finally:
        assert call(tmp_path, *command, "stop") == "stopped 2 nodes\n"
