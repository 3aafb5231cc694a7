"""Checks the ideal times of the ``cluster/balance`` benchmark, and runs it with short sleeps."""

import subprocess
import sys
from pathlib import Path

import pytest

from cluster.balance import ideal_time_s
from cluster.balance_situations import SITUATIONS
from cluster.balance_work import Call

RUN = Path(__file__).parents[2] / "benchmarks/run.py"

pytestmark = [pytest.mark.long, pytest.mark.linux]


@pytest.mark.parametrize(
    ("durations_s", "depends_on_node", "expected_s"),
    [([1] * 80, False, 2), ([1, 1, 5], False, 5), ([1] * 328, True, 10)],
)
def test_ideal_time_depends_on_capacity_and_longest_call(durations_s, depends_on_node, expected_s):
    calls = [Call(0, 0, seconds, depends_on_node) for seconds in durations_s]
    assert ideal_time_s(calls, nodes=5, slots=8) == pytest.approx(expected_s)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_all_situations_match_results_of_loop():
    pytest.importorskip("distributed")
    pytest.importorskip("sqlalchemy")
    flags = ["--nodes", "2", "--slots", "2", "--scale", "0.01"]
    done = subprocess.run(
        [sys.executable, RUN, "cluster/balance", *flags], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    table = [line.strip("| ").split(" | ") for line in done.stdout.splitlines() if "|" in line]
    assert table[0][2:] == ["map-reduce", "Dask"]
    assert [cells[0] for cells in table[2:]] == [*SITUATIONS, "**geometric mean**", "maximum"]
    ratios = [float(cell) for cells in table[2:-2] for cell in cells[2:]]
    assert min(ratios) >= 1, "no schedule is faster than the ideal"
