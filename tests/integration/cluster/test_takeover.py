"""Rings of real processes on loopback whose masters, clients and nodes are killed or paused."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import psutil
import pytest
from waiting import eventually, take_time

from map_reduce import Options
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ClusterError, JobCancelledError, JobLostError
from map_reduce.messages import GetNode, NodeStatus
from map_reduce.session.local_cluster import LocalCluster

pytestmark = pytest.mark.long

WAIT_S = 60


@pytest.fixture
def cluster():
    with LocalCluster(3, slots=1) as local_cluster:
        yield local_cluster


@contextmanager
def client_of(cluster, job_id=None, but=()):
    """Yield a client of a node not in ``but``. With ``job_id``, also yield the job's handle."""
    node = next(node for node in cluster.nodes if node not in but)
    with ServerInterface(str(node.address), quiet=True, progress=False) as server:
        yield server if job_id is None else (server, server.attach(job_id))


def master_of(cluster, job):
    address = eventually(lambda: job.master)
    return next(node for node in cluster.nodes if str(node.address) == address)


def kill(node):
    os.kill(node.process.pid, signal.SIGKILL)
    node.process.wait()


def have_full_groups(cluster, server):
    """Return whether every node knows all its successors. Until then, blocks get fewer replicas."""
    peers = server._session.peers
    statuses = [peers.request(node.address, GetNode(), NodeStatus) for node in cluster.nodes]
    return all(len(status.successors) == len(cluster.nodes) - 1 for status in statuses)


ITEMS = list(range(320))
TOTALS = {key: sum(range(key, 320, 8)) for key in range(8)}
ITEM_S = 0.01


@pytest.fixture
def gate(tmp_path):
    """The path of the file that a slow job waits for before it maps its last item."""
    return tmp_path / "gate"


def work_on(item, gate):
    with open(gate.with_name(f"calls-{item}"), "a") as file:
        file.write(f"{os.getppid()}\n")
    take_time(ITEM_S)
    if item == ITEMS[-1]:
        eventually(gate.exists)


def slow_job(server, gate, records=60, options=None):
    """Start a slow job, and return it once it has mapped at least ``records`` records."""

    def slow(number, item):
        work_on(item, gate)
        return [(item % 8, item)]

    job = server.startup(ITEMS, slow, sum_of, name="slow", options=options)
    eventually(lambda: job.progress.records >= records)
    return job


@pytest.mark.real_time("a new master waits a limited time for the reports of the other nodes")
def test_job_survives_master_death_and_keeps_finished_tasks(cluster, gate):
    with client_of(cluster) as server:
        job = slow_job(server, gate, records=240, options=Options(backups=False))
        victim = master_of(cluster, job)
        process = psutil.Process(victim.process.pid)
        dead = {str(each.pid) for each in (process, *process.children(recursive=True))}
        kill(victim)
        gate.touch()
        with client_of(cluster, job.id, but=[victim]) as (_, attached):
            assert attached.name == "slow"
            assert attached.result(WAIT_S) == TOTALS
            # The ledger keeps the statistics from before and after the master's death.
            measured = attached.explain()
            assert measured.map_tasks.count >= measured.splits.count > 1
            assert measured.map_tasks.total >= len(ITEMS) * ITEM_S
            assert attached.report.masters == 2
    calls = [gate.with_name(f"calls-{item}").read_text().split() for item in ITEMS]
    survived = [parents for parents in calls if parents[0] not in dead]
    repeated = [parents for parents in survived if len(parents) > 1]
    assert len(repeated) < len(survived) / 2, "what other nodes had finished is kept"


@pytest.mark.slow
def test_new_jobs_find_the_ring_while_the_first_listed_node_is_frozen_or_dead(cluster, monkeypatch):
    addresses = ",".join(str(node.address) for node in cluster.nodes)
    monkeypatch.setenv("MAP_REDUCE_ADDRESS", addresses)
    with client_of(cluster) as server:
        eventually(lambda: have_full_groups(cluster, server))
    first = cluster.nodes[0]
    try:
        for end in (signal.SIGSTOP, signal.SIGKILL):
            first.process.send_signal(end)
            with ServerInterface(quiet=True) as server:
                job = server.startup(range(3), lambda key, item: [(item % 2, item)], collect)
                assert job.result(WAIT_S) == {0: [0, 2], 1: [1]}, end
    finally:
        first.process.kill()


@pytest.mark.slow
def test_sorted_job_stays_sorted_after_master_death(cluster, gate):
    def spread(number, item):
        work_on(item, gate)
        return [(f"{item * 7919 % 100_003:06}", item), (f"{item % 16:06}", item)]

    with client_of(cluster) as server:
        job = server.startup(ITEMS, spread, collect, name="sorted", sort=True)
        eventually(lambda: job.progress.records >= 60)
        victim = master_of(cluster, job)
        kill(victim)
        gate.touch()
        with client_of(cluster, job.id, but=[victim]) as (_, attached):
            got = attached.result(WAIT_S)
    groups = {}
    for item in ITEMS:
        for key, value in ((f"{item * 7919 % 100_003:06}", item), (f"{item % 16:06}", item)):
            groups.setdefault(key, []).append(value)
    assert list(got.items()) == sorted(groups.items())


def collect(key, values):
    return list(values)


def test_job_completes_if_client_dies_right_after_submission(local_cluster):
    script = f"""
import os
from map_reduce import ServerInterface
server = ServerInterface({str(local_cluster.nodes[0].address)!r}, quiet=True)
job = server.startup(range(100), lambda number, item: [(item % 4, 1)], lambda key, ones: sum(ones))
print(job.id, flush=True)
os._exit(1)
"""
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    with client_of(local_cluster, ran.stdout.strip()) as (server, job):
        assert job.result(WAIT_S) == dict.fromkeys(range(4), 25)
        eventually(lambda: is_unknown(server, job.id))


def is_unknown(server, job_id):
    try:
        server.attach(job_id)
    except JobLostError:
        return True
    return False


def test_results_survive_loss_of_client_and_master(cluster):
    with client_of(cluster) as server:
        job = server.startup(list(range(100)), lambda n, item: [(item % 4, item)], max_of)
        eventually(lambda: job.state == "done")
        victim = master_of(cluster, job)
    kill(victim)
    with client_of(cluster, job.id, but=[victim]) as (_, again):
        assert again.state == "done"
        assert again.result(WAIT_S) == {0: 96, 1: 97, 2: 98, 3: 99}


def max_of(key, values):
    return max(values)


@pytest.mark.slow
def test_job_completes_when_paused_master_resumes_after_takeover(cluster, gate):
    with client_of(cluster) as server:
        job = slow_job(server, gate)
        victim = master_of(cluster, job)
        victim.process.send_signal(signal.SIGSTOP)
        with client_of(cluster, job.id, but=[victim]) as (_, attached):
            try:
                eventually(lambda: attached.master not in (None, str(victim.address)))
                victim.process.send_signal(signal.SIGCONT)
                gate.touch()
                assert attached.result(WAIT_S) == TOTALS
            finally:
                victim.process.send_signal(signal.SIGCONT)


@pytest.mark.slow
def test_job_survives_simultaneous_death_of_two_of_five_nodes(gate):
    with LocalCluster(5, slots=1) as five, client_of(five) as server:
        eventually(lambda: have_full_groups(five, server))
        job = slow_job(server, gate)
        first = master_of(five, job)
        second = next(node for node in five.nodes if node is not first)
        kill(first)
        kill(second)
        gate.touch()
        with client_of(five, job.id, but=[first, second]) as (_, attached):
            assert attached.result(WAIT_S) == TOTALS


@pytest.mark.slow
def test_job_waits_for_unresponsive_replicas_and_then_resumes(gate, monkeypatch):
    """The master reports the unresponsive nodes. If the master is frozen too, another node does."""
    # With a short timeout, the remaining node would report that it is isolated instead.
    monkeypatch.setenv("MR_DEAD_AFTER", "600")
    with LocalCluster(3, slots=1) as three, client_of(three) as server:
        job = slow_job(server, gate)

        def freeze_all_but(survivor):
            victims = [node for node in three.nodes if node is not survivor]
            for node in victims:
                node.process.send_signal(signal.SIGSTOP)
            try:
                eventually(lambda: set(waiting_for(job)) == {str(v.address) for v in victims})
                assert job.state not in ("done", "failed")
            finally:
                for node in victims:
                    node.process.send_signal(signal.SIGCONT)
            eventually(lambda: job.waiting_for == ())

        freeze_all_but(master_of(three, job))
        master = master_of(three, job)
        freeze_all_but(next(node for node in three.nodes if node is not master))
        gate.touch()
        assert job.result(WAIT_S) == TOTALS
        assert job.waiting_for == ()


def waiting_for(job):
    try:
        return job.waiting_for
    except (ClusterError, JobLostError):
        return ()


@pytest.mark.slow
def test_job_can_be_cancelled_while_master_is_dead(cluster, gate):
    with client_of(cluster) as server:
        job = slow_job(server, gate)
        victim = master_of(cluster, job)
        kill(victim)
        with client_of(cluster, job.id, but=[victim]) as (_, attached):
            attached.cancel()
            with pytest.raises(JobCancelledError):
                attached.result(WAIT_S)


@pytest.mark.slow
def test_chained_jobs_survive_master_deaths_between_and_during_jobs(tmp_path):
    """Results and datasets must stay readable after the nodes that managed them have died."""
    with LocalCluster(5, slots=1) as five, client_of(five) as server:
        eventually(lambda: have_full_groups(five, server))
        dataset = server.dataset({key: key * 1000 for key in range(8)})
        first = server.startup(
            ITEMS, lambda n, item: [(item % 8, item)], lambda key, values: values
        )
        first.wait(WAIT_S)
        others = [node for node in five.nodes if node is not five.nodes[0]]
        doomed = [master_of(five, first)] if master_of(five, first) in others else others[:1]
        kill(doomed[0])
        second = server.startup([dataset, first], slowly_flat, sum_of)
        eventually(lambda: second.progress.records >= 2)
        if (victim := master_of(five, second)) in others:
            kill(victim)
        assert second.result(WAIT_S) == {key: key * 1000 + TOTALS[key] for key in range(8)}
        dataset.release()


def slowly_flat(key, value):
    take_time(0.2)
    return [(key, number) for number in (value if isinstance(value, list) else [value])]


def sum_of(key, values):
    return sum(values)
