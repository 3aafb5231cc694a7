"""The groups in which the ``tests`` step of .ci/run runs the test files."""

import subprocess
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.posix


def list_test_files(folders: list[str]) -> set[Path]:
    return {path for folder in folders for path in (ROOT / folder).rglob("test_*.py")}


@pytest.mark.long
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


@pytest.mark.long
@pytest.mark.parametrize("failing", ["", "tests/project", "tests"])
@pytest.mark.parametrize("side_steps_run", [False, True])
def test_each_group_runs_once_and_any_failure_fails_the_step(
    tmp_path: Path, failing: str, side_steps_run: bool
) -> None:
    runner = tmp_path / ".ci/run"
    runner.parent.mkdir()
    runner.write_text(f'#!/bin/sh\nshift\necho "$*"\n[ "$1" != "{failing}" ]\n')
    runner.chmod(0o755)
    if side_steps_run:
        (tmp_path / "side-steps-run").touch()

    def call(function: str) -> subprocess.CompletedProcess[str]:
        script = f"set -euo pipefail; ROOT=$0 WORK=$0; . .ci/test_groups.sh; {function}"
        command = ["bash", "-c", script, str(tmp_path)]
        return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)

    step = call("run_test_groups")
    assert sorted(step.stdout.splitlines()) == sorted(call("list_test_groups").stdout.splitlines())
    assert step.returncode == bool(failing)
