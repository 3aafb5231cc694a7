"""All tests in a file run in one process, so module-scoped fixtures are created once."""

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


def run_in_two_processes(folder):
    environment = os.environ | {
        "PYTHONPATH": str(Path(__file__).parents[1] / "support"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-p", "by_file", "-n", "2"]
    return subprocess.run(
        command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, timeout=60
    )


def test_module_fixture_is_created_once_under_xdist(tmp_path):
    names = ["test_a", "test_b", "test_c"]
    for name in names:
        (tmp_path / f"{name}.py").write_text(TESTS)
    run_in_two_processes(tmp_path).check_returncode()
    assert sorted((tmp_path / "made.log").read_text().split()) == names


def test_crashed_process_fails_the_run_instead_of_hanging(tmp_path):
    for name in "abcdef":
        (tmp_path / f"test_{name}.py").write_text(TESTS)
    (tmp_path / "test_z.py").write_text("import os\ndef test_crash(): os._exit(1)")
    run = run_in_two_processes(tmp_path)
    assert run.returncode == 1
    assert "crashed while running 'test_z.py::test_crash'" in run.stdout
