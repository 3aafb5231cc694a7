"""Runs programs with the actual code of earlier releases, or with the current code."""

from __future__ import annotations

import os
import runpy
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

COMMITS = {
    "0.1.0": "0e30224",
    "0.2.0": "c681d26c",
    "0.3.0": "f7770f3d",
    "0.4.0": "de3f29e1",
    "0.5.0": "48b7ed9f",
    "0.6.0": "ec5b2532",
    "0.7.0": "efea5b5c",
    "0.8.0": "98134951",
    "0.9.0": "c667cf35",
    "0.10.0": "e717ea23",
    "0.11.0": "26dcfdd8d",
}
"""The commit of each release, from the oldest to the newest."""

LAST_RELEASE = list(COMMITS)[-1]

SHARED_FOLDER_VARIABLE = "MAP_REDUCE_TEST_RELEASES"
"""Environment variable that names one folder for the checkouts of several test processes.

.ci/run sets it, so that each release is extracted and byte-compiled once for all steps.
"""


def releases_since(first: str) -> list[str]:
    releases = list(COMMITS)
    return releases[releases.index(first) :]


def for_releases_since(first: str) -> pytest.MarkDecorator:
    """Parametrize a test by ``release``. Older releases are marked slow, to bound CI time."""
    older = [pytest.param(one, marks=pytest.mark.slow) for one in releases_since(first)[:-1]]
    return pytest.mark.parametrize("release", [*older, LAST_RELEASE])


def check_out(version: str, folder: Path) -> Path:
    """Extract the package at a release or commit, and return its folder. Do not modify it.

    The checkout is inside ``folder``, unless the environment specifies a shared folder. A
    ``version`` that is an absolute path names a folder that already contains the package.
    """
    commit = COMMITS.get(version, version)
    code = Path(os.environ.get(SHARED_FOLDER_VARIABLE, folder), commit)
    if not code.exists():
        command = ["git", "archive", commit, "map_reduce"]
        archive = subprocess.run(command, cwd=ROOT, capture_output=True)
        if archive.returncode:
            pytest.skip(
                f"this clone lacks the code of {version}: git cannot read the commit {commit}. "
                "If the clone is shallow, run `git fetch --unshallow`."
            )
        _extract(archive.stdout, code)
    return code


def read_version(commit: str | None, folder: Path) -> tuple[int, ...]:
    code = ROOT if commit is None else check_out(commit, folder)
    return parse_version(runpy.run_path(str(code / "map_reduce/_version.py"))["VERSION"])


def parse_version(text: str) -> tuple[int, ...]:
    return tuple(map(int, text.split(".")))


def _extract(archive: bytes, code: Path) -> None:
    """Create ``code`` atomically, because another process can check out the same commit."""
    with tempfile.TemporaryDirectory(dir=code.parent) as temporary:
        staged = Path(temporary, "code")
        staged.mkdir()
        subprocess.run(["tar", "-x", "-C", staged], input=archive, check=True)
        # Otherwise, an editable installation would supply the current C extension, which is
        # incompatible with the old release.
        (staged / "map_reduce/_kernel.py").write_text("raise ImportError")
        try:
            staged.rename(code)
        except OSError:
            if not code.exists():
                raise


class Versions:
    """Runs different releases in one simulated user's home. Version None is the current code.

    Args:
        folder: a pytest temporary folder. Releases are checked out next to it, so that they are
            byte-compiled once for all tests.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.home = folder / "home"
        self.home.mkdir()
        self.extra_paths: list[Path] = []

    def start(self, version: str | None, *arguments: str, errors: int) -> subprocess.Popen[str]:
        code = ROOT if version is None else check_out(version, self.folder.parent)
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(map(str, [code, *self.extra_paths])),
            "XDG_STATE_HOME": str(self.folder / "state"),
            "XDG_CACHE_HOME": str(self.folder / "cache"),
        }
        # Allow bytecode caching, so that not every process has to compile the release again.
        if version is not None:
            environment.pop("PYTHONDONTWRITEBYTECODE", None)
        return subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.home,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
        )

    def run(self, version: str | None, *arguments: str, status: int = 0) -> str:
        """Run a program and return its stdout, plus its stderr if it is expected to fail."""
        with self.start(version, *arguments, errors=subprocess.PIPE) as process:
            try:
                output, errors = process.communicate(timeout=100)
            finally:
                process.kill()
        assert process.returncode == status, output + errors
        return output + errors if status else output

    def script(self, version: str | None, text: str, *arguments: str) -> str:
        (self.home / "script.py").write_text(text)
        return self.run(version, "script.py", *arguments).strip()

    def clear_outdated(self, *flags: str) -> str:
        """Agree to repeat the work that a release has cached, as a user does after an upgrade."""
        return self.run(None, "-m", "map_reduce", "cache", "clear", "--outdated", *flags)

    @contextmanager
    def node(self, version: str | None, *options: str, port: str = "0") -> Iterator[str]:
        """Run a node, and yield its address. All versions use the same data folder."""
        options += "--port", port, "--data-folder", str(self.folder / "data")
        # Send the node's log to stderr, which pytest shows if the test fails.
        errors = sys.__stderr__.fileno()
        process = self.start(version, "-m", "map_reduce", "node", *options, errors=errors)
        assert process.stdout is not None
        try:
            yield process.stdout.readline().split()[1]
        finally:
            process.send_signal(signal.SIGTERM)
            process.communicate(timeout=60)
