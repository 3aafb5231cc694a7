"""Results and the history survive a node whose clock is wrong by months."""

import os
from pathlib import Path

import pytest
from waiting import eventually

from map_reduce.errors import JobLostError
from map_reduce.testing import ChaosCluster

pytestmark = [pytest.mark.long, pytest.mark.posix]

ERROR_S = 100 * 86400

SITE_MODULE = """
import os, time

real_time = time.time
folder = os.path.dirname(__file__)
# A node keeps the error that was set when it started.
with open(os.path.join(folder, "error")) as file:
    error_s = float(file.read())
time.time = lambda: real_time() + error_s
"""


@pytest.fixture
def clock_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file with the number of seconds to add to the clock of each node that starts."""
    (tmp_path / "sitecustomize.py").write_text(SITE_MODULE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    (tmp_path / "error").write_text("0")
    return tmp_path / "error"


def finish_job(server) -> str:
    job = server.startup(["a"], lambda number, word: [(word, 1)], lambda word, ones: sum(ones))
    job.wait(60)
    return job.id


def await_records_read(cluster: ChaosCluster, job_id: str) -> None:
    """Wait until every node has read the job's record, and so has decided on its age."""

    def have_read(report) -> bool:
        return all(
            any(line.job_id == job_id and line.final_phase for line in node.watched)
            for node in report.nodes.values()
        )

    cluster.await_report(have_read, "all nodes have read the job's record", 30)


def test_results_survive_a_master_that_is_behind_and_a_restart_that_is_ahead(clock_error):
    with ChaosCluster(2, keep_data=True) as cluster:
        clock_error.write_text(str(-ERROR_S))
        wrong = cluster.add()
        cluster.await_whole()
        with cluster.server() as server:
            # A job's random id decides which node is its master.
            while cluster.master_of(job_id := finish_job(server)) is not wrong:
                server.attach(job_id).release()

        cluster.kill(*cluster.nodes)
        # The first node to start is alone, so no other clock contradicts it at first.
        clock_error.write_text(str(ERROR_S))
        cluster._start_again(cluster.nodes[0], [], keep_data=True)
        clock_error.write_text("0")
        cluster.heal()
        await_records_read(cluster, job_id)
        with cluster.server() as server:
            assert job_id in [job.id for job in server.history()]
            assert server.attach(job_id).result(60) == {"a": 1}


def test_results_expire_after_a_restart_if_all_clocks_agree(clock_error):
    with ChaosCluster(3, keep_data=True) as cluster:
        with cluster.server() as server:
            job_id = finish_job(server)
        clock_error.write_text(str(ERROR_S))
        cluster.restart_all()
        eventually(lambda: not any(node.watched for node in cluster.report().nodes.values()))
        with cluster.server() as server, pytest.raises(JobLostError):
            server.attach(job_id).result(60)
