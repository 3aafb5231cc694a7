"""With the settings of ``scripts/coverage``, lines that run only in workers are counted."""

import os
import subprocess
import sys
from pathlib import Path

import coverage
import pytest

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = """\
from map_reduce import ServerInterface
def in_loop(number):
    return number + 1
def in_pipeline(number):
    return number + 2
def unused(number):
    return number + 3
with ServerInterface("embedded") as server:
    server.read([1]).map(in_pipeline).collect()
    list(server.map(in_loop, [1]))
"""


@pytest.mark.long
@pytest.mark.linux
def test_coverage_includes_workers(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    settings = tmp_path / "coverage.ini"
    settings.write_text(f"[run]\nparallel = true\ninclude = {program}\n")
    data_file = str(tmp_path / ".coverage")
    env = {
        **os.environ,
        "COVERAGE_FILE": data_file,
        "COVERAGE_PROCESS_START": str(settings),
        "PYTHONPATH": str(ROOT / "scripts/lib/worker_coverage"),
    }
    subprocess.run([sys.executable, program], env=env, check=True, timeout=100)
    measured = coverage.Coverage(data_file, config_file=False)
    measured.combine()
    _, _, missing_lines, _ = measured.analysis(str(program))
    assert missing_lines == [7]
