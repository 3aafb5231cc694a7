"""The tests of one file run in one process, so the fixtures of a module are made once."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

TESTS = """
import pytest

@pytest.fixture(scope="module")
def shared():
    with open("made.log", "a") as log:
        print(__name__, file=log)

@pytest.mark.parametrize("number", range(20))
def test_it(shared, number): pass
"""


def test_module_fixture_is_created_once_under_xdist(tmp_path):
    names = ["test_a", "test_b", "test_c"]
    for name in names:
        (tmp_path / f"{name}.py").write_text(TESTS)
    environment = os.environ | {
        "PYTHONPATH": str(Path(__file__).parents[1] / "support"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-p", "by_file", "-n", "2"]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    assert sorted((tmp_path / "made.log").read_text().split()) == names
