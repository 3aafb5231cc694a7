"""Checks the ``speed/cores`` benchmark's model, and runs its programs on tiny inputs."""

import subprocess
import sys
from pathlib import Path

import pytest

from lib import best_time

RUN = Path(__file__).parents[2] / "benchmarks/run.py"
pytestmark = pytest.mark.linux


def test_interval_duration_is_determined_by_busiest_process(tmp_path, monkeypatch):
    processor_s = {1: 0.5, 2: 0.0, 3: 0.0}
    monkeypatch.setattr(best_time, "read_processor_s", processor_s.get)
    seen = best_time.Observation()
    assert seen.add_interval([1, 2, 3], tmp_path) == 0.5
    processor_s.update({1: 1.5, 2: 0.25, 3: 0.01})
    (tmp_path / "2").write_bytes(b"." * 100)  # This represents one second of sleep.
    assert seen.add_interval([1, 2, 3], tmp_path) == 1.25
    assert seen.count_workers() == 1


@pytest.mark.slow
def test_benchmark_programs_match_results_of_pool():
    shapes = "gzip row_group row_frames after_sort after_aggregate to_pandas iterations calls"
    shapes += " tpch_1 tpch_3 tpch_4 tpch_6"
    flags = f"--slots 3 --scale 0.05 --programs {shapes}".split()
    output = subprocess.check_output([sys.executable, RUN, "speed/cores", *flags], text=True)
    assert set(shapes.split()) <= set(output.split())
