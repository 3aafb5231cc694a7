"""Checks the results and table of the ``speed/corpus`` benchmark on tiny inputs."""

import subprocess
import sys
from pathlib import Path

import pytest

RUN = Path(__file__).parents[2] / "benchmarks/run.py"


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.parametrize(
    ("job", "package"), [("deduplicate", "numpy"), ("score", "numpy"), ("embed", "PIL")]
)
def test_pipeline_and_handwritten_programs_give_same_result(job, package):
    pytest.importorskip(package)
    flags = f"--scale 0.025 --rounds 1 --jobs {job}".split()
    done = subprocess.run(
        [sys.executable, RUN, "speed/corpus", *flags], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert {job, "by hand", "pipeline"} <= {line.split("  ")[0] for line in done.stdout.split("\n")}
