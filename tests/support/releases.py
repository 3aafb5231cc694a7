"""Runs programs with the real code of earlier releases, and with this code."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

FIRST, SECOND, THIRD, FOURTH, FIFTH = "0e30224", "c681d26c", "f7770f3d", "de3f29e1", "48b7ed9f"
"""The commits of 0.1.0, 0.2.0, 0.3.0, 0.4.0 and 0.5.0."""


def check_out(commit: str, folder: Path) -> Path:
    """Return a folder inside ``folder`` that has the package of a commit."""
    code = folder / commit
    if not code.exists():
        command = ["git", "archive", commit, "map_reduce"]
        archive = subprocess.run(command, cwd=ROOT, capture_output=True)
        if archive.returncode:
            pytest.skip(f"this clone has no commit {commit}")
        code.mkdir()
        subprocess.run(["tar", "-x", "-C", code], input=archive.stdout, check=True)
        # An editable installation would lend it today's compiled part, which does not fit.
        (code / "map_reduce/_kernel.py").write_text("raise ImportError")
    return code


class Versions:
    """Runs Python in one folder of a user, with the code of a commit, or for None with this code.

    Args:
        folder: a temporary folder of pytest. The code of commits is kept beside it, so that it is
            compiled once for all tests.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.home = folder / "home"
        self.home.mkdir()

    def start(self, commit: str | None, *arguments: str, errors: int) -> subprocess.Popen[str]:
        environment = os.environ | {
            "PYTHONPATH": str(ROOT if commit is None else check_out(commit, self.folder.parent)),
            "XDG_STATE_HOME": str(self.folder / "state"),
            "XDG_CACHE_HOME": str(self.folder / "cache"),
        }
        if commit is not None:  # or each of its processes would compile it again
            environment.pop("PYTHONDONTWRITEBYTECODE", None)
        return subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.home,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
        )

    def run(self, commit: str | None, *arguments: str, status: int = 0) -> str:
        """Return what a program prints: its standard error too if it is expected to fail."""
        with self.start(commit, *arguments, errors=subprocess.PIPE) as process:
            try:
                output, errors = process.communicate(timeout=100)
            finally:
                process.kill()
        assert process.returncode == status, output + errors
        return output + errors if status else output

    def script(self, commit: str | None, text: str, *arguments: str) -> str:
        (self.home / "script.py").write_text(text)
        return self.run(commit, "script.py", *arguments).strip()

    @contextmanager
    def node(self, commit: str | None, *options: str, port: str = "0") -> Iterator[str]:
        """Run a node on the one data folder, and yield its address."""
        options += "--port", port, "--data-folder", str(self.folder / "data")
        errors = sys.__stderr__.fileno()  # pytest shows its log if the test fails
        process = self.start(commit, "-m", "map_reduce", "node", *options, errors=errors)
        assert process.stdout is not None
        try:
            yield process.stdout.readline().split()[1]
        finally:
            process.send_signal(signal.SIGTERM)
            process.communicate(timeout=60)
