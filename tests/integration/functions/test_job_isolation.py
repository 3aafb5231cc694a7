"""A job's changes to process state do not affect concurrent or later jobs."""

from __future__ import annotations

import ast
import fcntl
import os
import subprocess
import sys
from functools import cache
from pathlib import Path

import process_changes
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from process_changes import CHANGES, NUMBERS, Config, Job

from map_reduce import ServerInterface

pytestmark = pytest.mark.long

WAIT_S = 100

IN_A_FRESH_PROCESS = """
import sys
from process_changes import Config, functions_of
from sequential import run_sequentially
Config.rate = {job.rate}
print(run_sequentially(enumerate(range({job.items})), *functions_of({job.changes}, "/dev/null")))
"""

jobs = st.builds(
    Job,
    rate=st.sampled_from(NUMBERS),
    changes=st.dictionaries(st.sampled_from([*CHANGES]), st.sampled_from(NUMBERS)),
    items=st.integers(1, 9),
)
rounds = st.lists(st.lists(jobs, min_size=1, max_size=2), min_size=2, max_size=2)
"""The jobs of a round run at the same time."""


def examples(number):
    return settings(
        max_examples=number,
        deadline=None,
        suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
    )


def expected_of(job):
    return _printed(IN_A_FRESH_PROCESS.format(job=job))


@cache
def _printed(program):
    here = Path(__file__).parent
    done = subprocess.run(
        [sys.executable, "-S", "-c", program],
        cwd=here,
        env={**os.environ, "PYTHONPATH": str(here.parents[1] / "support")},
        capture_output=True,
        timeout=WAIT_S,
    )
    assert done.returncode == 0, done.stderr.decode()
    return ast.literal_eval(done.stdout.decode())


def results_at_once(server, jobs, gate):
    """Return the results of concurrent jobs, which are blocked until all are submitted."""
    handles = []
    with gate.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        for job in jobs:
            Config.rate = job.rate
            functions = process_changes.functions_of(job.changes, str(gate))
            handles.append(server.startup(range(job.items), *functions))
    return [handle.result(WAIT_S) for handle in handles]


def check(server, rounds, gate):
    for jobs in rounds:
        assert results_at_once(server, jobs, gate) == [expected_of(job) for job in jobs]


@pytest.mark.slow
@given(rounds=rounds)
@examples(15)
def test_job_result_matches_run_in_fresh_process(server, tmp_path, rounds):
    check(server, rounds, tmp_path / "gate")


@pytest.mark.slow
@given(rounds=rounds)
@examples(4)
def test_job_result_on_ring_matches_run_in_fresh_process(local_cluster, tmp_path, rounds):
    with ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as server:
        check(server, rounds, tmp_path / "gate")


@pytest.mark.slow
@pytest.mark.parametrize("count", [30, pytest.param(100, marks=pytest.mark.slow)])
def test_small_jobs_do_not_share_worker_processes(count):
    with ServerInterface("embedded", slots=2, quiet=True) as server:
        jobs = [
            server.startup(range(200), lambda n, item: [(os.getpid(), 1)], lambda pid, ones: 1)
            for _ in range(count)
        ]
        processes = [job.result(120).keys() for job in jobs]
    assert max(map(len, processes)) <= 2
    assert len(set().union(*processes)) == sum(map(len, processes))
