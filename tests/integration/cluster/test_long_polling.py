"""Clients of a remote ring wait with long polls, instead of sending repeated requests."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from memory_ring import MemoryRing
from waiting import eventually, take_time

from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import submit
from map_reduce.client.server_interface import ServerInterface
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.job import Job
from map_reduce.messages import GetCheck, GetJob, JobStatus, Message, Ping, Pong
from map_reduce.scheduling.master import long_poll
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.server.configs import NodeConfig
from map_reduce.server.node import Node
from map_reduce.server.tokens import credentials
from map_reduce.session.cluster import Session
from map_reduce.session.local_cluster import LocalCluster

pytestmark = pytest.mark.long

WAIT_S = 60.0
HOLDS_FEW = 8
LONG_S = 0.5
"""Long enough for about 80 requests from a client that did not use long polling."""

ASKED_MAX = 5
"""The maximum number of requests. Two are normal, but a busy machine can cause retries."""


class Asked:
    """Records the requests that a client sends."""

    def __init__(self, access: Session) -> None:
        self.messages: list[Message] = []
        # Set once the client is waiting for a job to finish.
        self.waits = threading.Event()
        self._peers = access.peers
        self._send = access.peers.send
        access.peers.send = self._note  # type: ignore[method-assign]

    def _note(self, peer: Any, message: Message, timeout_s: float | None = None) -> Message:
        self.messages.append(message)
        if isinstance(message, GetJob) and message.begun and message.hold_s:
            self.waits.set()
        return self._send(peer, message, timeout_s)

    def count(self, kind: type[Message]) -> int:
        return sum(isinstance(message, kind) for message in self.messages)

    def restore(self) -> None:
        self._peers.send = self._send  # type: ignore[method-assign]


@pytest.fixture
def asked() -> Iterator[Callable[[Session], Asked]]:
    made: list[Asked] = []

    def note(access: Session) -> Asked:
        made.append(Asked(access))
        return made[-1]

    yield note
    for one in made:
        one.restore()


def sleeping(number: int, seconds: float) -> list[tuple[int, int]]:
    take_time(seconds)
    return [(0, 1)]


def total(key: int, values: list[int]) -> int:
    return sum(values)


def waiting_for(gate: Path) -> Callable[[int, int], list[tuple[int, int]]]:
    """Return a map function that blocks until the file ``gate`` exists."""

    def wait(number: int, item: int) -> list[tuple[int, int]]:
        eventually(gate.exists)
        return [(0, item)]

    return wait


def run(access: Session, seconds: float) -> None:
    # Start timing first, because the job can start before the submission returns.
    began_s = time.monotonic()
    submitted = submit(access, Job(sleeping, total), describe_inputs([seconds]), 1)
    job = JobHandle(access, submitted, "", show_progress=False, began_s=began_s)
    assert job.result(WAIT_S) == {0: 1}
    assert job.report.time_s >= seconds


@pytest.fixture(params=["processes", "memory"])
def access(
    request: pytest.FixtureRequest,
    local_cluster: LocalCluster,
    ring_of: Callable[[int], Session],
) -> Iterator[Session]:
    if request.param == "memory":
        yield ring_of(3)
        return
    with ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as server:
        yield server._session


@pytest.mark.slow
def test_request_count_does_not_grow_with_job_duration(
    access: Session, asked: Callable[[Session], Asked]
) -> None:
    noted = asked(access)
    run(access, 0.0)
    assert noted.count(GetJob) <= ASKED_MAX
    noted.messages.clear()
    run(access, LONG_S)
    assert noted.count(GetJob) <= ASKED_MAX


class Slow:
    """An object that is slow to unpickle, which delays loading the functions that capture it."""

    def __reduce__(self) -> Any:
        return _made_slowly, ()


def _made_slowly() -> Slow:
    take_time(LONG_S / 2)
    return Slow()


@pytest.mark.slow
def test_waiting_for_function_check_needs_few_requests(
    access: Session, asked: Callable[[Session], Asked]
) -> None:
    import cloudpickle

    cloudpickle.register_pickle_by_value(sys.modules[__name__])
    slow = Slow()

    def lengths(number: int, text: str) -> list[tuple[int, int]]:
        assert slow
        return [(0, len(text))]

    # This input is too large to be sent inline with the job.
    texts = [f"{number:05}" * 2000 for number in range(40)]
    noted = asked(access)
    try:
        submitted = submit(access, Job(lengths, total), describe_inputs(texts), 1)
    finally:
        cloudpickle.unregister_pickle_by_value(sys.modules[__name__])
    job = JobHandle(access, submitted, "", show_progress=False)
    assert job.result(WAIT_S) == {0: 400_000}
    assert 1 <= noted.count(GetCheck) <= ASKED_MAX
    assert noted.count(GetJob) <= ASKED_MAX


@pytest.fixture
def crowded(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """A node with a low limit on concurrent long polls."""
    monkeypatch.setattr(long_poll, "HOLDS_MAX", HOLDS_FEW)
    node = Node(PyroTransport(credentials()), config=NodeConfig(slots=1))
    yield node
    node.close()


def test_requests_beyond_long_poll_limit_are_still_served(crowded: Node, tmp_path: Path) -> None:
    gate, count = tmp_path / "gate", 3 * HOLDS_FEW
    with (
        ServerInterface(str(crowded.address), quiet=True, progress=False) as server,
        ThreadPoolExecutor(count) as threads,
    ):
        job = server.startup([1], waiting_for(gate), total)
        peers = server._session.peers
        answered = threading.Semaphore(0)

        def ask() -> JobStatus:
            message = GetJob(job.id, hold_s=WAIT_S, begun=True)
            try:
                return peers.request(crowded.address, message, JobStatus, timeout_s=WAIT_S)
            finally:
                answered.release()

        calls = [threads.submit(ask) for _ in range(count)]
        try:
            for _ in range(count - HOLDS_FEW):
                assert answered.acquire(timeout=WAIT_S)
            early = [call.result().progress.phase for call in calls if call.done()]
            assert "done" not in early
            pong = peers.request(crowded.address, Ping(), Pong)
            assert pong.member.address == crowded.address
            # This request exceeds the long poll limit, so the client polls repeatedly instead.
            waiting = threads.submit(job.wait, WAIT_S)
        finally:
            gate.touch()
        phases = [call.result(WAIT_S).progress.phase for call in calls]
        assert phases.count("done") == HOLDS_FEW
        waiting.result(WAIT_S)
        assert job.result(WAIT_S) == {0: 1}


def test_leaving_node_responds_to_pending_long_polls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = tmp_path / "gate"
    noted, note = set(), ChangeListeners.notify

    def note_and_record(changes: ChangeListeners, name: str) -> None:
        note(changes, name)
        noted.add((changes, name))

    monkeypatch.setattr(ChangeListeners, "notify", note_and_record)
    ring = MemoryRing(2)
    try:
        submitted = submit(ring.access, Job(waiting_for(gate), total), describe_inputs([1]), 1)
        assert submitted.master is not None
        address = submitted.master.address
        node = next(node for node in ring.nodes if node.address == address)
        # Wait for the job to start, because that event would also end the long poll.
        eventually(lambda: (node._holds._changes, submitted.job_id) in noted)
        message = GetJob(submitted.job_id, hold_s=WAIT_S, begun=True)
        with ThreadPoolExecutor(2) as threads:
            call = threads.submit(
                ring.access.peers.request, address, message, JobStatus, timeout_s=WAIT_S
            )
            eventually(lambda: node._holds._open)
            ring.nodes.remove(node)
            closing = threads.submit(node.close)
            assert call.result(WAIT_S).progress.phase == "map"
            gate.touch()
            closing.result(WAIT_S)
    finally:
        gate.touch()
        ring.close()


def test_waiting_client_discovers_new_nodes(tmp_path: Path) -> None:
    """Without discovery, the client would lose its job if the only node that it knew froze."""
    gate = tmp_path / "gate"
    ring = MemoryRing(1)
    try:
        submitted = submit(ring.access, Job(waiting_for(gate), total), describe_inputs([1]), 1)
        job = JobHandle(ring.access, submitted, "", show_progress=False)
        with ThreadPoolExecutor(1) as threads:
            result = threads.submit(job.result, WAIT_S)
            nodes = {ring.nodes[0], ring.add(), ring.add()}
            known = {node.address for node in nodes}
            eventually(lambda: {member.address for member in ring.access.last_members} == known)
            gate.touch()
            assert result.result(WAIT_S) == {0: 1}
    finally:
        gate.touch()
        ring.close()


@pytest.mark.slow
@pytest.mark.parametrize("sign", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_job_completes_if_master_fails_during_long_poll(
    tmp_path: Path, asked: Callable[[Session], Asked], sign: signal.Signals
) -> None:
    gate = tmp_path / "gate"
    with (
        LocalCluster(4, slots=1) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True, progress=False) as server,
        ThreadPoolExecutor(1) as threads,
    ):
        noted = asked(server._session)
        job = server.startup([1], waiting_for(gate), total)
        result = threads.submit(job.result, WAIT_S)
        assert noted.waits.wait(WAIT_S)
        victim = next(node for node in cluster.nodes if str(node.address) == job.master)
        os.kill(victim.process.pid, sign)
        try:
            gate.touch()
            assert result.result(WAIT_S) == {0: 1}
            assert job.report.masters >= 2
        finally:
            os.kill(victim.process.pid, signal.SIGCONT)


CLIENT = """
import sys, threading
from pathlib import Path
from map_reduce.client.server_interface import ServerInterface

gate = sys.argv[2]

def wait(number, item):
    while not Path(gate).exists():
        threading.Event().wait(0.01)
    return [(0, item)]

with ServerInterface(sys.argv[1], quiet=True, progress=False) as server:
    job = server.startup([1], wait, lambda key, values: sum(values))
    real = server._session.peers.send

    def send(peer, message, timeout_s=None):
        if getattr(message, "hold_s", 0):
            print("waits", flush=True)
        return real(peer, message, timeout_s)

    server._session.peers.send = send
    try:
        job.result()
    finally:
        job.cancel()
"""


def test_ctrl_c_interrupts_long_poll(local_cluster: LocalCluster, tmp_path: Path) -> None:
    """The client must exit well before the long poll times out."""
    gate = tmp_path / "gate"
    command = [sys.executable, "-c", CLIENT, str(local_cluster.nodes[0].address), str(gate)]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as client:
        assert client.stdout is not None
        try:
            assert client.stdout.readline() == "waits\n"
            client.send_signal(signal.SIGINT)
            _, errors = client.communicate(timeout=WAIT_S / 2)
        finally:
            gate.touch()
            client.kill()
    assert "KeyboardInterrupt" in errors
