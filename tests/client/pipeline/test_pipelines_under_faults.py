"""Pipelines on rings of real processes, whose masters, workers and clients are killed."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
from contextlib import suppress

import pytest
from waiting import eventually

from map_reduce import counter, reducers
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.errors import JobCancelledError, JobLostError
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

pytestmark = pytest.mark.long

WAIT_S = 60

NUMBERS = range(400)
NAMES = [(key, f"name {key}") for key in range(10)]
EXPECTED = [(name, sum(range(key, 400, 10))) for key, name in reversed(NAMES)]
CALLS = {"read": 400, "joined": 400, "summed": 10, "sorted": 10}


@pytest.fixture(scope="module")
def ring():
    with ChaosCluster(3, keep_data=True, settings=SETTINGS) as made:
        yield made


@pytest.fixture
def cluster(ring):
    """The shared ring, restored to three running nodes.

    Tests that count blocks or jobs must precede tests that kill nodes, because a restarted node
    briefly holds stale data.
    """
    while len(ring.running) < 3:
        ring.restart(ring.down[-1])
    ring.await_whole()
    ring.await_copies()
    return ring


@pytest.fixture
def empty(server):
    for job in server.jobs():
        # The job might already be in the process of being released.
        with suppress(JobLostError):
            server.attach(job.id).release()
    eventually(lambda: not server.jobs())


@pytest.fixture
def server(cluster):
    with cluster.server() as client:
        yield client


class Gate:
    """Blocks a step's tasks until the test opens the gate."""

    def __init__(self, folder, name="gate"):
        self.folder = folder / name
        self.folder.mkdir()

    def hold(self):
        if not (self.folder / "open").exists():
            (self.folder / f"held-{os.getpid()}").touch()
            eventually((self.folder / "open").exists)

    def await_workers(self, count=1):
        eventually(lambda: len([*self.folder.glob("held-*")]) >= count)

    def open(self):
        (self.folder / "open").touch()


def totals(server, gate, held_step, is_held=lambda item: True):
    """Build a pipeline with a broadcast join, a sum and a sort. ``gate`` blocks ``held_step``."""

    def step(name, function=lambda item: item):
        def call(item):
            counter(name).add()
            if name == held_step and is_held(item):
                gate.hold()
            return function(item)

        return call

    return (
        server.read(NUMBERS)
        .map(step("read", lambda number: (number % 10, number)))
        .join(server.read(NAMES), on=0)
        .map(step("joined", lambda pair: (pair[1][1], pair[0][1])))
        .reduce_by_key(reducers.sum)
        .map(step("summed"))
        .sort(reverse=True)
        .map(step("sorted"))
    )


def stages_of(handle):
    return handle._monitor.status().progress.stages


def stored(cluster, field):
    return sum(getattr(node, field) for node in cluster.report().nodes.values())


def check_outcome(cluster, job_id):
    with cluster.server() as server:
        handle = server.attach(job_id)
        assert isinstance(handle, PipelineHandle)
        assert handle.result(WAIT_S) == EXPECTED
        assert handle.counters == CALLS
        maps = [step for step in handle.explain().steps if step.name.startswith("map(")]
        assert sorted(step.items_in for step in maps) == sorted(CALLS.values())
        return handle.report


@pytest.mark.slow
@pytest.mark.usefixtures("empty")
def test_cancel_in_later_stage_frees_slots_and_data(cluster, server, tmp_path):
    gate = Gate(tmp_path)
    handle = totals(server, gate, "summed").start()
    gate.await_workers()
    handle.cancel()
    with pytest.raises(JobCancelledError):
        handle.result(WAIT_S)
    phases = [stage.phase for stage in stages_of(handle)]
    assert (phases[0], phases.count("cancelled"), phases[-1]) == ("done", 1, "waiting")
    eventually(lambda: stored(cluster, "slots_busy") == 0)
    handle.release()
    eventually(lambda: stored(cluster, "blocks") == 0)


@pytest.mark.slow
@pytest.mark.usefixtures("empty")
def test_data_between_stages_is_deleted_while_later_stages_run(cluster, server, tmp_path):
    needed, obsolete = Gate(tmp_path, "needed"), Gate(tmp_path, "obsolete")
    handle = (
        server.read(NUMBERS)
        .map(lambda number: random.Random(number).randbytes(5000))
        .sort()
        .map(lambda data: needed.hold() or len(data))
        .count_by()
        .map(lambda pair: obsolete.hold() or pair)
        .start()
    )
    copies_bytes = 2 * len(NUMBERS) * 5000
    needed.await_workers()
    eventually(lambda: copies_bytes <= stored(cluster, "block_bytes") < 1.2 * copies_bytes)
    needed.open()
    obsolete.await_workers()
    eventually(lambda: stored(cluster, "block_bytes") < 0.1 * copies_bytes)
    obsolete.open()
    assert handle.result(WAIT_S) == [(5000, 400)]
    eventually(lambda: stored(cluster, "blocks") == 0)


@pytest.mark.usefixtures("empty")
def test_uploaded_iterator_is_deleted_when_server_closes(cluster, server):
    with cluster.server() as other:
        squares = other.read(number * number for number in range(100))
        assert squares.count() == squares.count() == 100
        eventually(lambda: [job.name for job in server.jobs()] == ["input of a pipeline"])
    eventually(lambda: server.jobs() == [])


def test_another_process_can_fetch_results_after_script_is_killed(cluster, tmp_path):
    script = f"""
import os, pathlib, time
from map_reduce import ServerInterface

def after_the_death(number):
    while not pathlib.Path({str(tmp_path / "dead")!r}).exists():
        time.sleep(0.01)
    return number % 7

server = ServerInterface({str(cluster.running[0].address)!r}, quiet=True)
handle = server.read(range(700)).map(after_the_death).count_by().sort().start()
print(handle.id, flush=True)
os.kill(os.getpid(), 9)
"""
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert ran.returncode == -signal.SIGKILL, ran.stderr
    (tmp_path / "dead").touch()
    with cluster.server() as server:
        assert server.attach(ran.stdout.strip()).result(WAIT_S) == [(n, 100) for n in range(7)]


@pytest.mark.slow
def test_a_cancellation_is_not_lost_between_short_stages(server, tmp_path):
    gate = Gate(tmp_path)
    pipeline = server.read(range(3))
    for _ in range(30):
        pipeline = pipeline.map(abs).rebalance()
    for stage in range(10):
        handle = pipeline.map(lambda item: gate.hold()).start()
        eventually(lambda handle=handle, stage=stage: stages_of(handle)[stage].phase == "done")
        handle.cancel()
        with pytest.raises(JobCancelledError):
            handle.result(WAIT_S)


def test_progress_never_decreases_across_stages(server):
    handle = totals(server, None, "").sort().distinct().start()
    seen = [handle.progress]
    while seen[-1].phase != "done":
        assert handle.is_running
        seen.append(handle.progress)
    for field in ("fraction", "tasks_done", "records", "bytes_done", "elapsed_s"):
        values = [getattr(progress, field) for progress in seen]
        assert values == sorted(values), field
    assert (seen[-1].fraction, seen[-1].records) == (1, len(NUMBERS) + len(NAMES))


def test_pipeline_survives_master_death_within_stage(cluster, server, tmp_path):
    gate = Gate(tmp_path)
    handle = totals(server, gate, "read", lambda number: number == 399).start()
    gate.await_workers()
    eventually(lambda: handle.counters.get("joined", 0) >= 100)
    cluster.kill(cluster.node_at(handle.master))
    gate.open()
    assert check_outcome(cluster, handle.id).masters > 1


@pytest.mark.parametrize("step", ["summed", "sorted"])
def test_pipeline_survives_master_death_at_start_of_later_stage(cluster, server, tmp_path, step):
    gate = Gate(tmp_path)
    handle = totals(server, gate, step).start()
    gate.await_workers()
    master, before = handle.master, stages_of(handle)
    cluster.kill(cluster.node_at(master))
    eventually(lambda: handle.master not in (master, None) and handle.state != "waiting")
    ended = [stage for stage in before if stage.fraction == 1]
    assert len(ended) > 1
    assert list(stages_of(handle)[: len(ended)]) == ended
    gate.open()
    assert check_outcome(cluster, handle.id).masters > 1


@pytest.mark.slow
def test_attach_returns_pipeline_handle_even_without_master(cluster, server, tmp_path):
    gate = Gate(tmp_path)
    handle = totals(server, gate, "summed").start()
    gate.await_workers()
    master = cluster.node_at(handle.master)
    other = next(node for node in cluster.running if node is not master)
    # Kill a majority, so that no node can take over as master.
    cluster.kill(master, other)
    with cluster.server() as second:
        assert isinstance(second.attach(handle.id), PipelineHandle)
    cluster.heal()
    gate.open()
    check_outcome(cluster, handle.id)


def test_broadcast_join_survives_worker_node_death(cluster, server, tmp_path):
    gate = Gate(tmp_path)
    handle = totals(server, gate, "joined", lambda pair: pair[0][1] >= 100).start()
    gate.await_workers(3)
    assert stages_of(handle)[0].is_broadcast
    cluster.kill(next(node for node in cluster.running if str(node.address) != handle.master))
    gate.open()
    check_outcome(cluster, handle.id)


@pytest.mark.slow
def test_pipeline_resumes_at_later_stage_after_ring_restart(cluster, server, tmp_path):
    gate = Gate(tmp_path)
    first_stage_again = tmp_path / "restarted"

    def pad(number):
        assert not first_stage_again.exists()
        return number, random.Random(number).randbytes(500)

    def unpad(pair):
        gate.hold()
        return pair[0]

    handle = server.read(NUMBERS).map(pad).sort(0, reverse=True).map(unpad).start()
    gate.await_workers()
    first_stage_again.touch()
    cluster.restart_all()
    gate.open()
    with cluster.server() as second:
        assert second.attach(handle.id).result(WAIT_S) == [*reversed(NUMBERS)]


@pytest.mark.slow
def test_pipeline_finishes_after_all_original_nodes_are_replaced(cluster, server, tmp_path):
    gate = Gate(tmp_path)
    handle = totals(server, gate, "read").start()
    gate.await_workers()
    first_nodes = cluster.running
    cluster.add_all(3)
    for node in first_nodes:
        cluster.await_copies()
        cluster.stop(node)
    cluster.await_copies()
    gate.open()
    check_outcome(cluster, handle.id)
