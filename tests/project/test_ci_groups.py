"""The groups in which the ``tests`` step of .ci/run runs the test files."""

import subprocess
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.posix


def list_test_files(folders: list[str]) -> set[Path]:
    return {path for folder in folders for path in (ROOT / folder).rglob("test_*.py")}


def test_every_test_file_is_in_exactly_one_group() -> None:
    command = ["bash", "-c", ". .ci/test_groups.sh; list_test_groups"]
    runs: Counter[Path] = Counter()
    for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines():
        folders, *ignored = line.split(" --ignore=")
        for folder in folders.split():
            files = list_test_files([folder]) - list_test_files(ignored)
            assert files, f"{folder} is missing, or belongs to an earlier group"
            runs.update(files)
    assert runs == Counter(list_test_files(["tests"]))
