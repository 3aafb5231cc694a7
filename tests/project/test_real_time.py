"""Only tests marked ``real_time`` are retried, and the summary lists them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

SUPPORT = Path(__file__).parents[1] / "support"
TESTS = """
import pathlib, pytest

def fail_once(name):
    tried = pathlib.Path(name)
    was_tried = tried.exists()
    tried.touch()
    assert was_tried

@pytest.fixture
def leaves_something():
    yield
    fail_once("teardown")

@pytest.mark.real_time("a lease runs out")
@pytest.mark.parametrize("host", ["me@here"])
def test_marked(host): fail_once("marked")

def test_plain(): fail_once("plain")

@pytest.mark.real_time("a lease runs out")
def test_broken(): assert False

@pytest.mark.real_time("a lease runs out")
def test_untidy(leaves_something): pass
"""


def run(folder, *arguments, tests=TESTS):
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = real_time\n")
    (folder / "test_it.py").write_text(tests)
    env = {
        **os.environ,
        "PYTHONPATH": str(SUPPORT),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_ADDOPTS": "-p xdist.plugin",
    }
    command = [sys.executable, "-m", "pytest", "-p", "real_time", *arguments]
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=100)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("processes", ["0", "1"])
def test_marked_test_is_rerun_and_listed_in_summary(tmp_path, processes):
    status, output = run(tmp_path, "-k", "marked", "-n", processes)
    assert status == 0, output
    *_, named, counts = output.splitlines()
    assert named == "REPEATED test_it.py::test_marked[me@here] - a lease runs out"
    assert "1 repeated" in counts


@pytest.mark.parametrize(
    "arguments", [["-k", "marked or plain"], ["-k", "untidy"], ["-k", "marked or broken", "-x"]]
)
def test_other_failures_are_not_rerun(tmp_path, arguments):
    status, output = run(tmp_path, *arguments)
    assert status == 1
    assert "second try" not in output


def test_a_test_that_fails_twice_fails_the_run(tmp_path):
    status, output = run(tmp_path, "-k", "broken")
    assert status == 1
    assert "REPEATED test_it.py::test_broken" in output


def test_marker_requires_reason(tmp_path):
    status, output = run(tmp_path, tests=TESTS.replace('("a lease runs out")', ""))
    assert status == pytest.ExitCode.USAGE_ERROR
    assert "give the reason" in output
