"""Tests how ``down`` waits after stopping a node, using a ring of local processes."""

import pytest
from waiting import eventually

from map_reduce.cli.ssh_setup import membership
from map_reduce.cli.ssh_setup.hosts import SshHost
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

pytestmark = pytest.mark.long

WAIT_S = 60


@pytest.mark.slow
def test_job_continues_while_ring_shrinks_from_three_nodes_to_one(tmp_path, monkeypatch):
    def sum_when_open(key, values):
        (tmp_path / "held").touch()
        eventually((tmp_path / "open").exists)
        return sum(values)

    with ChaosCluster(3, keep_data=True, settings=SETTINGS) as ring, ring.server() as server:
        monkeypatch.setattr(membership, "_open_session", lambda deployment, hosts: ring.access())
        job = server.startup([1, 2, 3], lambda _, number: [("sum", number)], sum_when_open)
        eventually((tmp_path / "held").exists)
        *leaving, last = ring.nodes
        for node in leaving:
            ring.stop(node)
            hosts = [SshHost("host", last.address.host)] * len(ring.running)
            deployment = Deployment(port=last.address.port)
            assert not membership.await_health(
                deployment, hosts, WAIT_S, print, complete=True, accept=True
            )
            # After a takeover, the new master reports its records as unwritten until it reads them.
            short = ring.report().records.short
            assert [name for name in short if not name.endswith("/unwritten")] == []
        (tmp_path / "open").touch()
        assert job.result(timeout_s=WAIT_S) == {"sum": 6}
