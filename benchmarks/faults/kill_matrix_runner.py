"""Run a job of ``kill_matrix.py``, kill its victim, and check the result."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from faults import pausing_job
from faults.pausing_job import PausePoints
from map_reduce.cli.status import status_text
from map_reduce.client.cluster.ring_formatting import format_ring_report
from map_reduce.client.cluster.status import cluster_status
from map_reduce.dht.blocks.anti_entropy import compare_arc
from map_reduce.dht.blocks.inventory import Arc, Inventory
from map_reduce.dht.blocks.upload_plan import SendParts
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import ClusterError, MapReduceError, NoNodeError
from map_reduce.messages import names
from map_reduce.messages.identifiers import Address, distance, identifier_of
from map_reduce.session.cluster import Session
from map_reduce.testing import ChaosCluster, ChaosNode

VICTIMS = (
    "worker",
    "node",
    "master",
    "output",
    "input",
    "client",
    "two",
    "all but one",
    "majority",
)
MOMENTS = ("submit", "relay", "shared", "map", "between", "reduce", "commit", "fetch")
STOPS = {"shared": "map", "between": "last map"}
"""The point of ``pausing_job.py`` at which the job waits, if it differs from the moment's name."""

NONE = {
    **{
        (victim, "relay"): "there is no job yet"
        for victim in ("worker", "node", "master", "output", "client")
    },
    ("client", "shared"): "the client process runs only one job",
    ("worker", "submit"): "no task runs yet",
    ("worker", "fetch"): "no task runs any more",
    ("output", "submit"): "there is no map output yet",
    ("output", "fetch"): "nobody needs map output any more",
    ("client", "submit"): "what was not submitted is no job",
}
"""Cells without a victim."""

AFTER_S_MAX = {"relay": 0.01, "between": 0.15, "commit": 0.15}
"""At these moments the job continues first, and its victim dies up to this much later."""

NODES = 5
SETTINGS = {"MR_RECORD_MOVE_AFTER": "3", "MR_LOG_LEVEL": "DEBUG", "MR_COMPRESSION": "2"}
"""Records are moved off a dead node after 3 s instead of 30 s, because the table is long. The log
is only kept for jobs that failed. Data is compressed, as on several machines."""

QUICKLY = {"MR_RECORD_MOVE_AFTER": "1", "MR_DEAD_AFTER": "1"}
"""If four nodes die one after another, the ring heals faster, so the next one can die sooner."""

BLOCKS_MIN = 3
"""The fewest input blocks, also in the middle of submitting."""

POINT_S_MAX = 60.0
RESULT_S_MAX = 120.0
POLL_S = 0.005


class MomentMissed(Exception):
    """The job did not reach the moment, or there was no victim, so this run does not count."""


class ClientThread:
    """A job that a thread of this process, or a client process, has submitted and waits for.

    Attributes:
        results: the results, if the job has ended with any.
        error: the reason if there are none.
        keepers: at the moment "relay", the nodes that have got the input from the client.
    """

    def __init__(self, cluster: ChaosCluster, at: PausePoints, moment: str) -> None:
        self._cluster = cluster
        self._at = at
        self._moment = moment
        self.keepers: list[Address] = []
        self.job: Any = None
        self.results: dict[str, str] | None = None
        self.error = ""
        self._thread = threading.Thread(target=self._run, name="client", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        data: Any = pausing_job.Input(self._at) if self._moment == "submit" else pausing_job.items()
        try:
            with self._cluster.server() as server:
                self.job = self._submit(server, data)
                self.results = pausing_job.texts(self.job.result(RESULT_S_MAX))
        except Exception as error:  # noqa: BLE001  # any error is an outcome of the job
            self.error = f"{type(error).__name__}: {error}"

    def _submit(self, server: Any, data: Any) -> Any:
        if self._moment == "relay":
            self._pause_before_relay(server._session.uploads)
        if self._moment != "shared":
            return server.startup(data, *pausing_job.functions(self._at))
        gate = PausePoints(Path(tempfile.mkdtemp(dir=self._at.folder)), "last map", os.getpid())
        other = server.startup(data, *pausing_job.functions(gate))
        job = server.startup(data, *pausing_job.functions(self._at))
        other.cancel()
        other.release()
        return job

    def _pause_before_relay(self, uploads: Any) -> None:
        execute = uploads._execute

        def pause(contents: object, effect: object) -> object:
            if isinstance(effect, SendParts):
                self.keepers += (member.address for member in effect.receivers.values())
            else:
                self._at.reach("relay")
            return execute(contents, effect)

        uploads._execute = pause

    @property
    def ended(self) -> bool:
        return not self._thread.is_alive()

    def kill(self) -> None:
        raise MomentMissed("this client is a thread of ours")

    def wait(self) -> None:
        """Wait until the client has results or an error."""
        self._thread.join(RESULT_S_MAX + 30.0)
        if not self.ended:
            self.error = "nothing was heard of the job any more"


class ClientProcess:
    """A client process that can be killed; another client then attaches to its job. Otherwise like
    Running."""

    def __init__(self, cluster: ChaosCluster, at: PausePoints) -> None:
        script = Path(__file__).with_name("kill_matrix_client.py")
        address = str(cluster.running[0].address)
        self._folder = Path(at.folder)
        self._process = subprocess.Popen([sys.executable, script, at.folder, at.stop_at, address])
        self._server: Any = cluster.server()
        self._attached: Any = None
        self.results: dict[str, str] | None = None
        self.error = ""

    @property
    def job(self) -> Any:
        if self._attached is None and Path(self._folder, "job").exists():
            self._attached = self._server.attach(Path(self._folder, "job").read_text())
        return self._attached

    @property
    def ended(self) -> bool:
        return self._process.poll() is not None

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def wait(self) -> None:
        """Wait until the other client has results or an error."""
        try:
            self.results = pausing_job.texts(self.job.result(RESULT_S_MAX))
        except MapReduceError as error:
            self.error = f"{type(error).__name__}: {error}"
        finally:
            self.kill()
            self._server.close()


class KillRunner:
    """A ring, and the jobs that run on it one after another."""

    def __init__(self, seed: int, expected: dict[str, str], victim: str) -> None:
        self.draw = random.Random(seed)
        self._expected = expected
        self._victim = victim
        self._seed = seed
        self._folder = tempfile.TemporaryDirectory(prefix="kill-matrix-")
        self._cluster = self._new()
        self._running: ClientThread | ClientProcess | None = None

    def _new(self) -> ChaosCluster:
        settings = {**SETTINGS, **(QUICKLY if self._victim == "all but one" else {})}
        keep_data = self._victim == "majority"
        return ChaosCluster(NODES, seed=self._seed, keep_data=keep_data, settings=settings)

    def close(self) -> None:
        self._cluster.close()
        self._folder.cleanup()

    def run(self, victim: str, moment: str, evidence: Path) -> tuple[float, str]:
        """Run a job; return the seconds from the death to the result, and the problem or "".

        After a problem, the folder ``evidence`` contains information about it.

        Raises:
            MomentMissed: the job did not reach the moment, or there was no such victim.
        """
        del self._cluster.story[:]
        self._running = None
        # Kept until the matrix is closed, because processes that wait at a gate must see it open.
        folder = Path(tempfile.mkdtemp(dir=self._folder.name))
        at = PausePoints(folder, STOPS.get(moment, moment), os.getpid())
        try:
            return self._run_job(at, victim, moment), ""
        except (MapReduceError, AssertionError) as error:
            self._save_evidence(evidence, at, str(error))
            return 0.0, str(error)
        finally:
            at.open()

    def heal(self, evidence: Path) -> str:
        """Restart all nodes, wait for all copies and until the job's blocks are gone; return the
        problem.

        After a problem, there is a new ring.
        """
        try:
            self._heal()
        except NoNodeError as error:
            print(f"    this machine does not start a node in time: {error}", file=sys.stderr)
            self.renew()
        except MapReduceError as error:
            self._save_evidence(evidence, None, str(error))
            self.renew()
            return f"afterwards: {error}"
        return ""

    def renew(self) -> None:
        """Replace the ring, because this one has problems."""
        self._cluster.close()
        self._cluster = self._new()

    def _save_evidence(self, evidence: Path, at: PausePoints | None, problem: str) -> None:
        """Store everything that is known about a ring with a problem."""
        evidence.mkdir(parents=True, exist_ok=True)
        job = None if self._running is None else self._running.job
        lines = [problem, "", *self._cluster.story, ""]
        probes: list[tuple[str, Callable[[], object]]] = [
            ("the ring", lambda: format_ring_report(self._cluster.report())),
            ("the status", lambda: status_text(cluster_status(self._an_address()))),
            ("the nodes", lambda: "\n".join(map(repr, self._cluster.nodes))),
        ]
        if job is not None:
            probes.append(("the job", lambda: self._describe_job(job.id)))
        if at is not None:
            probes.append(("who waits at the gate", at.marks))
        for description, ask in probes:
            try:
                lines += [f"-- {description}", str(ask()), ""]
            except Exception as error:  # noqa: BLE001  # an error is evidence, too
                lines += [f"-- {description}: {type(error).__name__}: {error}", ""]
        self._cluster.dump_stacks()
        (evidence / "told.txt").write_text("\n".join(lines))
        shutil.copy(self._cluster.log_path, evidence / "nodes.log")

    def _describe_job(self, job_id: str) -> str:
        with self._cluster.server() as server:
            job = server.attach(job_id)
            return f"{job_id} {job.progress}, waiting for {job.waiting_for}"

    def _an_address(self) -> str:
        return str(self._cluster.running[0].address)

    def _run_job(self, at: PausePoints, victim: str, moment: str) -> float:
        """Return the seconds from the death to the result. Raises AssertionError if the result is
        wrong."""
        running: ClientThread | ClientProcess
        if victim == "client":
            running = ClientProcess(self._cluster, at)
        else:
            running = ClientThread(self._cluster, at, moment)
        self._running = running
        self._await_point(running, at, moment)
        kill = self._choose_kill(victim, running, at)
        if moment in AFTER_S_MAX:
            at.open()
            time.sleep(self.draw.uniform(0, AFTER_S_MAX[moment]))
        start_s = time.monotonic()
        try:
            kill()
        except NoNodeError as error:
            raise MomentMissed(f"this machine does not start a node in time: {error}") from error
        at.open()
        running.wait()
        took_s = time.monotonic() - start_s
        assert not running.error, running.error
        assert running.results == self._expected, "the answer differs"
        return took_s

    def _await_point(
        self, running: ClientThread | ClientProcess, at: PausePoints, moment: str
    ) -> None:
        marks_needed = NODES if moment in ("shared", "map", "reduce") else 1
        self._await(lambda: len(at.marks()) >= marks_needed, running, f"the job comes to {moment}")
        if moment == "shared":
            self._await(lambda: running.job is not None, running, "the other job is cancelled")
        if moment == "between":
            self._await(
                lambda: (
                    running.job is not None
                    and running.job.progress.tasks_done
                    >= pausing_job.ITEMS // pausing_job.ITEMS_PER_TASK - 1
                ),
                running,
                "all other maps are done",
            )

    def _await(
        self, condition: Callable[[], bool], running: ClientThread | ClientProcess, description: str
    ) -> None:
        until_s = time.monotonic() + POINT_S_MAX
        while not condition():
            if running.ended:
                raise AssertionError(f"before anybody died: {running.error or 'it was done'}")
            if time.monotonic() > until_s:
                raise MomentMissed(f"not within {POINT_S_MAX:g} s: {description}")
            time.sleep(POLL_S)

    def _choose_kill(
        self, victim: str, running: ClientThread | ClientProcess, at: PausePoints
    ) -> Callable[[], object]:
        """Find the victim; return the function that kills it."""
        cluster = self._cluster
        if victim == "worker":
            pid = self.draw.choice(at.marks()).pid
            return lambda: os.kill(pid, signal.SIGKILL)
        if victim == "client":
            self._await(lambda: running.job is not None, running, "the client tells the job's id")
            return running.kill
        if victim == "two":
            return lambda: cluster.kill_random(2)
        if victim == "all but one":
            return self._kill_all_but_one
        if victim == "majority":
            return lambda: self._kill_majority(running, at)
        if isinstance(running, ClientThread) and running.keepers:
            node = cluster.node_at(self.draw.choice(running.keepers))
        else:
            node = self._node(victim, at)
        return lambda: cluster.kill(node)

    def _kill_all_but_one(self) -> None:
        cluster = self._cluster
        for victim in self.draw.sample(cluster.running, NODES - 1):
            cluster.add()
            cluster.await_copies()
            cluster.kill(victim)
            cluster.nodes.remove(victim)
            cluster.await_copies()

    def _kill_majority(self, running: ClientThread | ClientProcess, at: PausePoints) -> None:
        victims = self._cluster.kill_random(NODES // 2 + 1)
        at.open()
        until_s = time.monotonic() + POINT_S_MAX
        dead = {str(victim.address) for victim in victims}
        named: set[str] = set()
        while not (running.ended or named & dead) and time.monotonic() < until_s:
            # The job waits for some of these nodes, and says so in its status.
            with contextlib.suppress(MapReduceError):
                if running.job is not None:
                    named = set(map(str, running.job.waiting_for))
            time.sleep(POLL_S)
        for victim in victims:
            self._cluster.restart(victim)
        assert running.ended or named & dead, "the job does not say for whom it waits"

    def _node(self, victim: str, at: PausePoints) -> ChaosNode:
        access = self._cluster.access()
        try:
            job_id = self._job_id(access)
            master = self._master(access, job_id)
            if victim == "master":
                return master
            others = [node for node in self._cluster.running if node is not master]
            if victim == "input":
                owners = {self._owner(names.input_block(job_id, n)) for n in range(BLOCKS_MIN)}
                others = [node for node in others if node in owners]
            elif victim == "output":
                others = [node for node in others if self._holds_output(access, node)]
            elif victim == "node":
                busy = {mark.node_pid for mark in at.marks()}
                others = [node for node in others if node.pid in busy] or others
            if not others:
                raise MomentMissed(f"there is no {victim} but the master")
            return self.draw.choice(others)
        finally:
            access.close()

    def _owner(self, name: str) -> ChaosNode:
        place = identifier_of(name)
        nodes = self._cluster.running
        return min(nodes, key=lambda node: distance(place, node.address.identifier))

    def _job_id(self, access: Session) -> str:
        """Return the id of the job. Before its submission, only its blocks tell it."""
        if self._running is not None and self._running.job is not None:
            return str(self._running.job.id)
        for member in access.members():
            everything = Arc(member.identifier, member.identifier)
            listed = perform(compare_arc(member, everything, Inventory()), access.peers.ask)
            for ref in listed.only_there:
                return names.get_job_id(ref.name)
        raise MomentMissed("no block of the job is on the ring yet")

    def _master(self, access: Session, job_id: str) -> ChaosNode:
        """Return the job's master; before the job is submitted, the node that would become it."""
        with contextlib.suppress(ClusterError):
            return self._cluster.master_of(job_id)
        return self._cluster.node_at(access.locate(identifier_of(job_id))[0].address)

    def _holds_output(self, access: Session, node: ChaosNode) -> bool:
        """Whether the node has blocks that do not belong to the ring: map outputs."""
        for status in cluster_status(str(node.address)).nodes:
            if status.member.address == node.address:
                everything = Arc(status.member.identifier, status.member.identifier)
                question = compare_arc(status.member, everything, Inventory())
                of_ring = perform(question, access.peers.ask).only_there
                return status.blocks > len(of_ring)
        return False

    def _heal(self) -> None:
        """Restart all nodes, and wait for all copies and until the job's blocks are gone."""
        for node in self._cluster.down:
            self._cluster.restart(node)
        self._cluster.await_copies()
        until_s = time.monotonic() + POINT_S_MAX
        while any(node.blocks for node in self._cluster.report().nodes.values()):
            if time.monotonic() > until_s:
                raise ClusterError("blocks of an ended job are left")
            time.sleep(0.1)
