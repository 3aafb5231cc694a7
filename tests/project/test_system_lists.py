"""The macOS and Windows workflow runs the same tests as the suites that emulate those systems."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]

each_system = pytest.mark.parametrize("system", ["macos", "windows"])


def read(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


@each_system
def test_workflow_and_suite_run_exactly_the_listed_tests(system: str) -> None:
    job = yaml.safe_load(read(".github/workflows/systems.yml"))["jobs"]["tests"]
    rows = [row for row in job["strategy"]["matrix"]["include"] if row["system"].startswith(system)]
    listed = f"@tests/support/{system}.txt"
    assert {row["tests"] for row in rows} == {listed}
    assert [step["run"] for step in job["steps"] if "pytest" in step.get("run", "")] == [
        "python -m pytest -q -rfE -n logical --disable-warnings ${{ matrix.tests }}"
    ]
    assert re.findall(r"set -- (.*)", read(f"scripts/suites/{system}")) == [listed]


@each_system
def test_list_contains_only_existing_tests(system: str) -> None:
    """The lists are used rarely, so a test that was renamed would be noticed late."""
    named = re.findall(r"(tests/[\w/.]+)(?:::(\w+))?", read(f"tests/support/{system}.txt"))
    assert named
    for path, test in named:
        assert (ROOT / path).exists(), path
        assert not test or f"def {test}(" in read(path), f"{path}::{test}"
