"""Tests the public testing kit: its reference implementation, failure reports and examples."""

from __future__ import annotations

import os
import random
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st
from waiting import eventually

from map_reduce.testing import ChaosCluster, run_under_chaos, sequential

pytestmark = pytest.mark.long

PAGE = (Path(__file__).parents[2] / "docs/guides/test-your-program.md").read_text(encoding="utf-8")
EXAMPLES = re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


def words(number, line):
    return [(word, 1) for word in line.split()]


def total(word, counts):
    return sum(counts)


@given(st.lists(st.text("ab ", max_size=8), max_size=20))
def test_sequential_reference_matches_plain_counting(lines):
    every = [word for line in lines for word in line.split()]
    expected = {word: every.count(word) for word in every}
    assert sequential(lines, words, total) == expected
    assert sequential(lines, words, total, total) == expected
    assert sequential(dict(enumerate(lines)), words, total) == expected
    assert [*sequential(lines, words, total)] == [*dict.fromkeys(every)]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_documented_example_tests_pass(tmp_path):
    (tmp_path / "test_revenue.py").write_text("\n".join(EXAMPLES))
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", tmp_path],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    assert f"{PAGE.count('def test_')} passed" in done.stdout


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_wrong_result_is_reported_with_seed_and_differences():
    def unsteady(number, item):
        return [(item, random.SystemRandom().random()), ("steady", 1)]

    def first(key, values):
        return values[0]

    with pytest.raises(AssertionError, match=r"2 keys wrong: 'a', 'b'\n.*seed=3, nodes=3"):
        run_under_chaos(["a", "b"], unsteady, first, seed=3, nodes=3, last_s=0.1)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_failed_job_is_reported_with_the_seed():
    here = os.getpid()

    def broken(number, item):
        if os.getpid() != here:
            raise ValueError("not today")
        return [(item, 1)]

    with pytest.raises(AssertionError, match=r"(?s)MapError.*not today.*seed=3, nodes=1"):
        run_under_chaos(["a"], broken, total, seed=3, nodes=1)


PAUSING = """
from threading import Event
from map_reduce.testing import ChaosCluster

cluster = ChaosCluster(1)
cluster.pause(cluster.nodes[0])
print(cluster.nodes[0].pid, flush=True)
Event().wait()
"""


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="only Linux wakes them")
def test_paused_nodes_exit_when_test_program_is_killed(tmp_path):
    program = subprocess.Popen(
        [sys.executable, "-c", PAUSING],
        stdout=subprocess.PIPE,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    assert program.stdout is not None
    node = psutil.Process(int(program.stdout.readline()))
    # Stopping is asynchronous, because every thread has to be signalled.
    eventually(lambda: node.status() == psutil.STATUS_STOPPED)
    program.kill()
    program.communicate()
    node.wait(60)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_nodes_log_stack_dumps_and_scheduling_decisions():
    with ChaosCluster(2, settings={"MR_LOG_LEVEL": "DEBUG"}) as cluster:
        with cluster.server() as server:
            server.startup(["secret word"] * 40, words, total).result(60)
        for _ in range(15):  # Repeat, so that some dumps happen while the nodes exchange messages.
            cluster.dump_stacks()
        assert cluster.running == cluster.nodes
        log = cluster.log_path.read_text()
        for node in cluster.nodes:
            _, reported, stacks = log.partition(f"stacks of node {node.number} ({node.address}):")
            assert reported
            assert "most recent call first" in stacks.partition("stacks of node")[0]
            assert "in serve" in stacks.partition("stacks of node")[0]
        assert re.search(r"AttemptEnded map task 0.*ReduceOutput, so: ", log)
        assert "secret" not in log
