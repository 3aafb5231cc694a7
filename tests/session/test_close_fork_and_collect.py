"""Edge cases in closing, forking, connecting and garbage-collecting sessions."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading

import psutil
import pytest
from memory_ring import MemoryRing
from transport_in_memory import EMBEDDED, MemoryNetwork, MemoryTransport
from waiting import hang

from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import submit
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ClusterError, JobLostError, JobTimeoutError, Unreachable
from map_reduce.job import Job
from map_reduce.scheduling.master.master import JobMaster
from map_reduce.scheduling.master.registry import MasterRegistry
from map_reduce.server.configs import NodeConfig
from map_reduce.server.node import Node

pytestmark = pytest.mark.long

WAIT_S = 60


def words(number, line):
    return [(word, 1) for word in line.split()]


def total(word, counts):
    return sum(counts)


def stuck(number, item):
    hang()


def test_job_is_lost_when_embedded_node_closes():
    with ServerInterface(slots=1, quiet=True) as server:
        job = server.startup(["a"], stuck, total)
    with pytest.raises(JobLostError, match="closed"):
        job.result(WAIT_S)
    with pytest.raises(ClusterError, match="closed"):
        server.startup(["a"], words, total)
    server.close()


def test_workers_exit_while_large_results_are_still_being_fetched(monkeypatch):
    # Disable the periodic cleanup by the master and the watcher, which would also stop the workers.
    has_told, tell = threading.Event(), JobMaster.announce_end
    monkeypatch.setattr(MasterRegistry, "announce_ends", lambda masters: None)
    monkeypatch.setattr(JobMaster, "announce_end", lambda master: (tell(master), has_told.set()))
    with ServerInterface(slots=1, quiet=True) as server:
        job = server.startup([0], lambda *_: [(os.getpid(), 0)], lambda *_: "x" * 100_000)
        worker, _ = next(job.stream(WAIT_S))
        assert has_told.wait(WAIT_S)
        with contextlib.suppress(psutil.NoSuchProcess):
            psutil.Process(worker).wait(WAIT_S)
        assert not psutil.pid_exists(worker)


def test_close_wakes_thread_waiting_for_result():
    server = ServerInterface(slots=1, quiet=True)
    job = server.startup(["a"], stuck, total)
    heard = []

    def wait():
        try:
            job.result(WAIT_S)
        except JobLostError as error:
            heard.append(error)

    thread = threading.Thread(target=wait)
    thread.start()
    server.close()
    thread.join(WAIT_S)
    assert len(heard) == 1


def test_a_handle_keeps_its_node_alive():
    job = ServerInterface(slots=1, quiet=True).startup(["a b a"], words, total)
    assert job.result(WAIT_S) == {"a": 2, "b": 1}
    job._keeper.close()


def test_second_waiter_has_its_own_timeout():
    with ServerInterface(slots=1, quiet=True) as server:
        job = server.startup(["a"], stuck, total)
        entered = threading.Event()

        def wait():
            entered.set()
            with pytest.raises(JobLostError):
                job.result(WAIT_S)

        thread = threading.Thread(target=wait)
        thread.start()
        entered.wait(WAIT_S)
        with pytest.raises(JobTimeoutError):
            job.result(0.05)
        server.close()
        thread.join(WAIT_S)


def test_jobs_stay_with_their_master_when_a_node_joins():
    ring = MemoryRing(1)
    try:
        jobs = []
        for number in range(6):
            job = Job(words, total)
            submitted = submit(ring.access, job, describe_inputs([f"text {number}"] * 50), 2)
            jobs.append(JobHandle(ring.access, submitted, "job", show_progress=False))
        ring.add()
        for number, job in enumerate(jobs):
            assert job.result(WAIT_S)[str(number)] == 50
    finally:
        ring.close()


FORKING = """
import os, sys
from map_reduce import ServerInterface
from map_reduce.errors import ClusterError

def words(number, line):
    return [(word, 1) for word in line.split()]

def count(word, ones):
    return len(ones)

server = ServerInterface(slots=1, quiet=True)
if os.fork() == 0:
    try:
        server.startup(["a"], words, count)
    except ClusterError as error:
        assert "fork" in str(error)
        sys.exit(7)
    sys.exit(0)
assert os.waitstatus_to_exitcode(os.wait()[1]) == 7
print(sorted(server.startup(["a b a"] * 100, words, count).result(30).items()))
"""


class SlowToBeHeard(MemoryTransport):
    """A transport whose first two requests time out, as if the node were overloaded."""

    unheard = 2

    def call(self, peer, request, timeout_s):
        if self.unheard:
            self.unheard -= 1
            silence = Unreachable(f"{peer}: no reply in time")
            silence.connected = True
            raise silence
        return super().call(peer, request, timeout_s)


@pytest.mark.parametrize("found", [False, True])
def test_a_node_joins_a_ring_whose_members_are_busy(found):
    network = MemoryNetwork()
    config, earlier = (NodeConfig(host=EMBEDDED.host, port=port, slots=1) for port in (2, 1))
    with contextlib.closing(Node(MemoryTransport(network), config=config)) as first:
        transport = SlowToBeHeard(network)
        second = Node(transport, config=earlier, join=[first.address], found=found)
        with contextlib.closing(second):
            assert transport.unheard == 0
            assert second.peers.cluster_id == first.peers.cluster_id


def test_forked_child_does_not_affect_parents_node(tmp_path):
    script = tmp_path / "forking.py"
    script.write_text(FORKING)
    done = subprocess.run(
        [sys.executable, script], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.stdout == "[('a', 200), ('b', 100)]\n", done.stderr


def test_close_continues_after_component_fails(capsys):
    node = Node(
        MemoryTransport(MemoryNetwork()),
        config=NodeConfig(host=EMBEDDED.host, port=EMBEDDED.port, slots=1),
    )

    def fail():
        raise RuntimeError("this part is stubborn")

    node._closers.callback(fail)
    with pytest.raises(RuntimeError, match="stubborn"):
        node.close()
    # Closing again is harmless. The leak check after the test verifies the cleanup.
    node.close()


def test_job_runs_with_closed_stderr(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(
        "from map_reduce import ServerInterface\n"
        "with ServerInterface(slots=1) as server:\n"
        "    print(server.startup(['a b a'], lambda n, x: [(w, 1) for w in x.split()], "
        "lambda k, v: sum(v)).result())\n"
    )
    command = f'"{sys.executable}" "{script}" 2>&-'
    done = subprocess.run(
        ["sh", "-c", command], stdout=subprocess.PIPE, text=True, timeout=60, check=False
    )
    assert done.stdout == "{'a': 2, 'b': 1}\n"
