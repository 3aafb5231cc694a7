"""Nodes leave permanently while some of a job's records have never been written."""

import threading

import pytest
from memory_ring import MemoryRing
from simulated_ring import advance, masters_of
from waiting import eventually

from map_reduce.client.cluster.findings import diagnose_ring
from map_reduce.client.cluster.ring_report import collect_ring_report
from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import submit
from map_reduce.job import Job
from map_reduce.messages import AcceptNodes, Done
from map_reduce.scheduling.master.journal import Journal
from map_reduce.testing.virtual_cluster.plan import JobPlan
from simulation.jobs.run import CheckedRun
from simulation.jobs.work import SyntheticWork


def test_job_waiting_for_slots_still_writes_its_records():
    without_slots = JobPlan(1, True, 5, 0, 4, False, 0.0, 0.0, ())
    run = CheckedRun(without_slots, SyntheticWork())
    run.nodes[0].masters.submit(run.cluster.spec.job_id, run.specification)
    advance(run, 0.3)
    (master,) = masters_of(run)
    assert master.masters.lines()[0].unwritten_on == run.cluster.birth.members
    advance(run, 2)
    (line,) = master.masters.lines()
    assert (line.progress.phase, line.unwritten_on) == ("waiting", ())


@pytest.mark.long
def test_ring_is_incomplete_while_removed_node_has_unwritten_records(tmp_path, monkeypatch):
    def map_when_open(_, number):
        eventually((tmp_path / "open").exists)
        yield "sum", number

    def create_when_allowed(journal, *args):
        if may_create.is_set():
            yield from create_shards(journal, *args)

    def remove(node):
        ring.nodes.remove(node)
        node.close()

    def report():
        for node in ring.nodes:
            ring.access.peers.request(node.address, AcceptNodes(), Done)
        return collect_ring_report(ring.access, [node.address for node in ring.nodes])

    may_create, create_shards = threading.Event(), Journal._create_shards
    monkeypatch.setattr(Journal, "_create_shards", create_when_allowed)
    ring = MemoryRing(3, record_move_after_s=0.1)
    try:
        job = Job(map_when_open, lambda key, values: sum(values))
        submitted = submit(ring.access, job, describe_inputs([1, 2, 3]), 1)
        first, second = (node for node in ring.nodes if node.address != submitted.master.address)
        remove(first)
        eventually(lambda: report().records.short == (f"{submitted.job_id}/unwritten",))
        may_create.set()
        eventually(lambda: not diagnose_ring(report(), 2, complete=True))
        remove(second)
        (tmp_path / "open").touch()
        assert JobHandle(ring.access, submitted, "", show_progress=False).result(60) == {"sum": 6}
    finally:
        ring.close()
