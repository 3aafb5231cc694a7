""".ci/run never reports a skipped step as passed."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.posix


def judge(folder, step, output, status=0):
    log = folder / "log"
    log.write_text(output + "\n")
    script = '. scripts/lib/common.sh; . .ci/outcome.sh; judge_step "$@"'
    command = ["bash", "-c", script, "bash", step, log, str(status)]
    return subprocess.check_output(command, cwd=ROOT, text=True).strip()


@pytest.mark.parametrize(
    ("step", "output", "outcome"),
    [
        ("tests", "3 passed in 1s", "passed"),
        ("tests", "SKIPPED [1] tests/a.py:1: only Windows has this trap", "passed"),
        ("tests", "SKIPPED [11] tests/a.py:1: this clone has no commit ec5b2532", "FAILED"),
        ("tests", "SKIPPED [1] tests/a.py:1: installed without the compiled part", "FAILED"),
        ("tests", "SKIPPED [1] tests/a.py:1: could not import 'torch'", "passed"),
        ("heavy", "SKIPPED [1] tests/a.py:1: could not import 'torch'", "FAILED"),
        ("browser", "==> SKIPPED: there is no chromium", "FAILED"),
        ("python-3.15", "==> SKIPPED: there is no Python 3.15", "skipped"),
        ("check", "==> PARTLY SKIPPED: vulnerabilities in tqdm: no service knows", "partial"),
    ],
)
def test_only_listed_skips_are_accepted(tmp_path, step, output, outcome):
    assert judge(tmp_path, step, output) == outcome


def test_a_failed_command_fails_the_step(tmp_path):
    assert judge(tmp_path, "tests", "3 passed in 1s", status=1) == "FAILED"


@pytest.mark.long
def test_unlisted_skip_is_detected_with_project_pytest_settings(tmp_path):
    test = tmp_path / "test_one.py"
    test.write_text("import pytest\ndef test_a(): pytest.skip('unlisted')\ndef test_b(): pass\n")
    command = [sys.executable, "-m", "pytest", "-q", "-c", ROOT / "pyproject.toml", test]
    output = subprocess.check_output([*command, "--rootdir", tmp_path], text=True)
    assert judge(tmp_path, "tests", output) == "FAILED"
