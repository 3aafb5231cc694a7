"""A ring of real processes on loopback, over Pyro4."""

from __future__ import annotations

import fcntl
import gzip
import itertools
import os
import select
import signal
import threading

import psutil
import pytest
from msgspec.structs import replace
from waiting import eventually, take_time

from map_reduce.cli.status import status_text
from map_reduce.client.cluster.status import cluster_status
from map_reduce.client.server_interface import ServerInterface
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import ConfigError, MapError
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.node import Node
from map_reduce.server.tokens import credentials
from map_reduce.session.local_cluster import LocalCluster
from map_reduce.system.processes import HAS_FORK_SERVER
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

WAIT_S = 60


@pytest.fixture
def ring(local_cluster):
    """A client that connects to the three-node cluster through its second node."""
    with ServerInterface(str(local_cluster.nodes[1].address), quiet=True) as server:
        yield server


def words(number, line):
    return [(word, 1) for word in line.split()]


def total(word, counts):
    return sum(counts)


TEXT = [f"common word{number % 50} x{number}" for number in range(3000)]
COUNTS = {"common": 3000} | {f"word{n}": 60 for n in range(50)} | {f"x{n}": 1 for n in range(3000)}


@pytest.mark.slow
def test_many_splits_run_on_all_nodes(ring, local_cluster, tmp_path):
    def whereabouts(number, line):
        (tmp_path / str(os.getppid())).touch()
        if len(os.listdir(tmp_path)) < 3:
            # Slow down, so that two nodes cannot finish the job while the third is starting.
            take_time(0.03)
        return [(os.getppid(), 1)]

    places = ring.startup(TEXT, whereabouts, total).result(WAIT_S)
    parents = [psutil.Process(pid) for pid in places]
    nodes = {parent.ppid() if HAS_FORK_SERVER else parent.pid for parent in parents}
    assert nodes == {node.process.pid for node in local_cluster.nodes}
    assert sum(places.values()) == 3000


def test_items_mappings_and_files_give_same_result(ring, tmp_path):
    assert ring.startup(TEXT, words, total).result(WAIT_S) == COUNTS
    assert ring.startup(dict(enumerate(TEXT)), words, total, total).result(WAIT_S) == COUNTS
    plain, packed = tmp_path / "1.txt", tmp_path / "2.txt.gz"
    plain.write_text("\n".join(TEXT[:2000]))
    packed.write_bytes(gzip.compress("\n".join(TEXT[2000:]).encode()))
    pattern = str(tmp_path / "*.txt*")
    assert ring.startup(pattern, words, total, total).result(WAIT_S) == COUNTS


def test_results_larger_than_message_limit_are_returned(ring):
    def long(number, line):
        return [(number, line * 2000)]

    def first(key, values):
        return values[0]

    results = ring.startup(TEXT[:600], long, first).result(WAIT_S)
    assert results == {number: TEXT[number] * 2000 for number in range(600)}


def test_files_invisible_to_nodes_are_uploaded_through_ring(ring, tmp_path, monkeypatch):
    path = tmp_path / "numbers.txt"
    path.write_text("".join(f"line {number}\n" for number in range(5000)))
    # Simulate nodes that see a different file at this path.
    monkeypatch.setattr(
        "map_reduce.client.inputs.splitter.InputSplitter._query_files", lambda *_: None
    )

    def check(number, line):
        return [("right" if line == f"line {number}" else "wrong", 1)]

    assert ring.startup(path, check, total).result(WAIT_S) == {"right": 5000}


def test_functions_too_large_for_job_specification_are_shipped(ring):
    table = {number: os.urandom(16) for number in range(20_000)}

    def known(number, item):
        return [(table[item] is not None, 1)]

    assert ring.startup(list(range(1000)), known, total).result(WAIT_S) == {True: 1000}


def test_concurrent_jobs_give_correct_results(ring):
    jobs = [ring.startup(TEXT[: 100 * n], words, total, name=f"job {n}") for n in range(1, 9)]
    assert [job.result(WAIT_S)["common"] for job in jobs] == [100 * n for n in range(1, 9)]
    assert len({job.id for job in jobs}) == 8
    assert all(job.state == "done" for job in jobs)


def test_single_task_jobs_run_in_parallel(ring, tmp_path):
    """The ring has a slot for every job, so no job should queue behind another on one node."""
    begun, gate = tmp_path / "begun", tmp_path / "gate"
    os.mkfifo(begun)
    gate.touch()

    def together(number, item):
        with open(begun, "wb", buffering=0) as pipe:
            pipe.write(b".")
        with open(gate) as file:
            fcntl.flock(file, fcntl.LOCK_SH)
        return [(item, 1)]

    pipe = os.open(begun, os.O_RDWR)
    with open(gate) as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        jobs = [ring.startup([number], together, total) for number in range(3)]
        ready = [select.select([pipe], [], [], WAIT_S)[0] and os.read(pipe, 1) for _ in jobs]
    os.close(pipe)
    assert ready == [b"."] * 3
    assert [job.result(WAIT_S) for job in jobs] == [{number: 1} for number in range(3)]


def test_jobs_can_be_submitted_from_several_threads(ring):
    results = {}

    def run(number):
        results[number] = ring.startup(TEXT[:number], words, total).result(WAIT_S)["common"]

    threads = [threading.Thread(target=run, args=(n,)) for n in (10, 20, 30, 40)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert results == {n: n for n in (10, 20, 30, 40)}


def test_progress_is_monotonic(ring):
    def slow(number, item):
        take_time(0.002)
        return [(item % 5, 1)]

    job = ring.startup(list(range(400)), slow, total)
    seen = []

    def has_ended():
        seen.append(job.progress)
        return seen[-1].phase in ("done", "failed")

    eventually(has_ended)
    assert seen[-1].phase == "done"
    assert seen[-1].records == 400
    assert seen[-1].fraction == 1.0
    for before, after in itertools.pairwise(seen):
        for field in ("tasks_done", "records", "bytes_done", "fraction", "elapsed_s"):
            assert getattr(before, field) <= getattr(after, field), field
    assert job.result(WAIT_S) == dict.fromkeys(range(5), 80)


def test_full_traceback_names_failing_node(ring, local_cluster, monkeypatch):
    monkeypatch.setenv("MAP_REDUCE_TRACEBACK", "full")
    with pytest.raises(MapError) as caught:
        ring.startup(TEXT, lambda n, line: [(1 // (n - 1500), 1)], total).result(WAIT_S)
    assert "item 1500" in str(caught.value)
    assert any(str(node.address) in str(caught.value) for node in local_cluster.nodes)


def test_released_jobs_leave_no_data_on_nodes():
    """This test needs its own ring, because other tests leave jobs on the shared ring."""
    with LocalCluster(2) as cluster, ServerInterface(str(cluster.nodes[1].address)) as server:

        def nodes():
            return cluster_status(str(cluster.nodes[0].address)).nodes

        server.startup(TEXT, words, total).result(WAIT_S)
        before_repair_s = NodeConfig().repair_interval_s / 2
        eventually(lambda: not any(node.blocks or node.jobs for node in nodes()), before_repair_s)
        assert len(nodes()) == 2


def test_status_lists_nodes_and_ring_positions(local_cluster):
    status = cluster_status(str(local_cluster.nodes[2].address))
    assert {node.member.address for node in status.nodes} == {
        node.address for node in local_cluster.nodes
    }
    assert {node.pid for node in status.nodes} == {n.process.pid for n in local_cluster.nodes}
    by_place = sorted(status.nodes, key=lambda node: node.member.identifier)
    for node, successor in zip(by_place, by_place[1:] + by_place[:1], strict=True):
        assert node.successors[0] == successor.member
        assert successor.predecessor == node.member
    text = status_text(status)
    assert all(str(node.address) in text for node in local_cluster.nodes)
    assert all(0 < node.up_s < 3600 for node in status.nodes)
    old = replace(status.nodes[0], up_s=86400.0 * 9)
    assert " 9 days " in status_text(status._replace(nodes=(old,)))


def test_node_with_different_replication_setting_cannot_join(local_cluster):
    with pytest.raises(ConfigError, match="MR_DHT_REPLICATION_SIZE"):
        Node(
            PyroTransport(credentials()),
            cluster=ClusterConfig(replicas=3),
            config=NodeConfig(slots=1),
            join=[local_cluster.nodes[0].address],
        )


def test_job_survives_master_pause_and_death_of_another_node(tmp_path):
    gate = tmp_path / "gate"

    def slow(number, item):
        if not gate.exists():
            take_time(0.02)
        if number == 399:
            eventually(gate.exists)
        return [(item % 10, number)]

    with ChaosCluster(3) as cluster, cluster.server() as server:
        job = server.startup(list(range(400)), slow, lambda key, values: values)
        master = cluster.node_at(eventually(lambda: job.master))
        cluster.pause(master, for_s=1.0)
        eventually(lambda: not cluster.paused)
        eventually(lambda: job.progress.records >= 40)
        cluster.kill(next(node for node in cluster.nodes[1:] if node is not master))
        gate.touch()
        assert job.result(WAIT_S) == {n: list(range(n, 400, 10)) for n in range(10)}


def test_nodes_shut_down_cleanly_on_request(capfd):
    with LocalCluster(2) as cluster:
        nodes = cluster.nodes
    assert [node.process.returncode for node in nodes] == [0, 0]
    assert "rror" not in capfd.readouterr().err


def test_workers_exit_when_their_node_is_killed():
    with (
        LocalCluster(1, slots=2) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True) as s,
    ):
        (node,) = cluster.nodes

        def stuck(number, item):
            while True:
                pass

        s.startup(list(range(64)), stuck, total)
        process = psutil.Process(node.process.pid)
        eventually(lambda: len(process.children(recursive=True)) >= 2 + HAS_FORK_SERVER)
        workers = process.children(recursive=True)
        os.kill(node.process.pid, signal.SIGKILL)
        _, alive = psutil.wait_procs(workers, timeout=WAIT_S)
        assert not alive


def test_many_results_exceeding_one_message_are_returned(ring):
    def spread(number, item):
        return [((number, part), bytes(500)) for part in range(200)]

    results = ring.startup(list(range(100)), spread, lambda key, values: values[0]).result(WAIT_S)
    assert len(results) == 20_000
    assert set(results.values()) == {bytes(500)}


def test_nodes_ignore_library_checkout_in_working_directory(tmp_path, monkeypatch):
    (tmp_path / "map_reduce").mkdir()
    (tmp_path / "map_reduce" / "__init__.py").write_text("raise SystemExit('the source')")
    monkeypatch.chdir(tmp_path)
    with LocalCluster(1) as cluster, ServerInterface(str(cluster.nodes[0].address)) as server:
        assert server.startup(TEXT, words, total).result(WAIT_S) == COUNTS
