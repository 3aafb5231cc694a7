"""Runs a ring of real node processes on loopback, and injects faults into it.

The faults are SIGKILL, SIGSTOP, and restarts at the same address. The nodes run the same code as in
production.

The random seed determines which node the ``…_random`` methods affect, and the caller decides when.
Because the operating system schedules the processes, a seed reproduces these choices but not the
exact run. Use the simulator for reproducible runs.
"""

from __future__ import annotations

import itertools
import os
import random
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from map_reduce.client.cluster.ring_formatting import format_ring_report
from map_reduce.client.cluster.ring_report import RingReport, collect_ring_report
from map_reduce.client.server_interface import ServerInterface
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import ClusterError, NoNodeError
from map_reduce.messages.identifiers import Address
from map_reduce.server.tokens import credentials
from map_reduce.session.cluster import Session, connect
from map_reduce.session.node_process import NodeLaunch, NodeProcess, terminate_all
from map_reduce.system import reject_on_windows
from map_reduce.util.scratch import remove_abandoned

FOLDER_PREFIX = "map-reduce-chaos-"
LOG_LINES = 10
STARTS_MAX = 3
POLL_S = 0.1
DUMP_S_MAX = 5.0
LAST_FRAME = b" in _run_module_as_main\n"
"""The last line of a node's stack dump: the outermost frame of its main thread."""

STOP_S_MAX = 60.0
"""Timeout for a node's graceful shutdown.

Handing over its blocks and then its records takes up to 10 s each (``MR_HANDOVER_S_MAX``), and the
other steps can be slow on a busy machine.
"""


class ChaosNode:
    """A node of a ChaosCluster. It keeps its address across restarts of its process.

    Attributes:
        number: the node's index, from 0, in the order in which nodes were added.
        state: ``"running"``, ``"paused"`` or ``"down"``.
        data_folder: the folder for the node's blocks. If None, the node uses a temporary folder
            that is deleted with its process.
    """

    def __init__(
        self,
        number: int,
        address: Address,
        process: subprocess.Popen[bytes],
        data_folder: Path | None,
    ) -> None:
        self.number = number
        self.address = address
        self.process = process
        self.data_folder = data_folder
        self.state = "running"

    @property
    def pid(self) -> int:
        return self.process.pid

    def __repr__(self) -> str:
        return f"<node {self.number} {self.address} {self.state}>"


class ChaosCluster:
    """A ring of ``nodes`` node processes into which you can inject faults.

    For example::

        with ChaosCluster(5, seed=7) as cluster, cluster.server() as server:
            job = server.startup(data, map, reduce)
            cluster.kill_random()
            assert job.result() == expected

    Args:
        nodes: the initial number of nodes.
        seed: the random seed for the ``…_random`` methods. By default, it is chosen at random.
            Error messages include it.
        slots: the number of worker processes on each node.
        keep_data: whether each node gets a data folder, so that its data survives restarts.
        settings: ``MR_…`` environment variables for the nodes (see docs/operating/settings.md).

    The nodes' log is at :attr:`log_path`. All nodes stop when the cluster is closed, or when this
    process dies.

    Raises:
        NoNodeError: a node did not start. The message includes the last lines of the log.
        ConfigError: the platform is Windows, where nodes cannot run.
    """

    def __init__(
        self,
        nodes: int,
        *,
        seed: int | None = None,
        slots: int = 1,
        keep_data: bool = False,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        reject_on_windows("a ChaosCluster")
        self.seed = random.SystemRandom().randrange(1 << 32) if seed is None else seed
        self.draw = random.Random(self.seed)
        self.nodes: list[ChaosNode] = []
        # A log of the faults, each with its node and the time since the cluster started.
        self.story: list[str] = []
        self._slots = slots
        self._settings = dict(settings or {})
        self._keep_data = keep_data
        self._folder = Path(tempfile.mkdtemp(prefix=FOLDER_PREFIX))
        self.log_path = self._folder / "nodes.log"
        self._log = open(self.log_path, "ab")  # noqa: SIM115  # closed with the cluster
        self._processes: list[subprocess.Popen[bytes]] = []
        self._timers: list[threading.Timer] = []
        # Protects the nodes' states, which timer threads also modify.
        self._lock = threading.Lock()
        self._numbers = itertools.count()
        self._start_s = time.monotonic()
        try:
            self.add()
            self.add_all(nodes - 1)
            self.await_whole()
        except BaseException:
            self.close()
            raise

    def _nodes_in_state(self, *states: str) -> list[ChaosNode]:
        return [node for node in self.nodes if node.state in states]

    @property
    def running(self) -> list[ChaosNode]:
        """The nodes that are neither paused nor down."""
        return self._nodes_in_state("running")

    @property
    def paused(self) -> list[ChaosNode]:
        return self._nodes_in_state("paused")

    @property
    def down(self) -> list[ChaosNode]:
        """The nodes that were killed or stopped, and have not been restarted."""
        return self._nodes_in_state("down")

    def node_at(self, address: Address | str) -> ChaosNode:
        """Return the node at this address. Raises KeyError if there is none."""
        for node in self.nodes:
            if str(node.address) == str(address):
                return node
        raise KeyError(f"no node of this cluster listens at {address}")

    def master_of(self, job_id: str) -> ChaosNode:
        """Return the current master node of a job. Raises ClusterError if there is none."""
        for member, node in self.report().nodes.items():
            if any(job.job_id == job_id for job in node.jobs):
                return self.node_at(member.address)
        raise ClusterError(f"no node is master of job {job_id} now")

    def server(self) -> ServerInterface:
        """Return a client connected to a running node. Raises NoNodeError if none responds."""
        addresses = [str(node.address) for node in self.running]
        if not addresses:
            raise NoNodeError("no node of this cluster is running")
        return ServerInterface(addresses[0], quiet=True)

    def access(self) -> Session:
        """Open a session with the cluster, which the caller must close. Raises NoNodeError."""
        transport = PyroTransport(credentials())
        try:
            return connect([node.address for node in self.running], transport)
        except BaseException:
            transport.close()
            raise

    def add(self) -> ChaosNode:
        """Start a new node, and wait until it has joined the ring. Raises NoNodeError."""
        return self.add_all(1)[0]

    def add_all(self, count: int) -> list[ChaosNode]:
        """Start ``count`` new nodes concurrently, and return them. Raises NoNodeError."""
        added, refusals = self.try_to_add(count)
        if refusals:
            raise refusals[0]
        return added

    def try_to_add(
        self, count: int, meanwhile: Callable[[], object] = lambda: None
    ) -> tuple[list[ChaosNode], list[NoNodeError]]:
        """Start ``count`` nodes concurrently, and return the started nodes and the startup errors.

        ``meanwhile`` is called while the nodes are starting.
        """
        join = [node.address for node in self.running[:3]]
        numbers = [next(self._numbers) for _ in range(count)]
        launches = [self._launch(0, join, self._data_folder(number)) for number in numbers]
        meanwhile()
        added = []
        refusals = []
        for launch, number in zip(launches, numbers, strict=True):
            try:
                up = self._await(launch)
            except NoNodeError as error:
                refusals.append(error)
                self._log_event(f"{number} was refused")
                continue
            node = ChaosNode(number, up.address, up.process, self._data_folder(number))
            self.nodes.append(node)
            added.append(node)
            self._log_event(f"added {node.number} ({node.address})")
        return added, refusals

    def kill(self, *nodes: ChaosNode) -> None:
        """Send SIGKILL to all the given nodes at about the same time."""
        with self._lock:
            victims = [node for node in nodes if node.state != "down"]
            for node in victims:
                node.process.kill()
                node.state = "down"
        for node in victims:
            node.process.wait()
            self._log_event(f"killed {node.number}")

    def stop(self, node: ChaosNode) -> None:
        """Shut a node down gracefully, and wait for its process to exit.

        Raises:
            ClusterError: the node did not exit within a minute, and was killed.
        """
        self.resume(node)
        node.process.send_signal(signal.SIGTERM)
        try:
            node.process.wait(STOP_S_MAX)
        except subprocess.TimeoutExpired:
            self.kill(node)
            raise ClusterError(
                f"node {node.address} did not stop in {STOP_S_MAX:g} s{self.told()}"
            ) from None
        finally:
            with self._lock:
                node.state = "down"
        self._log_event(f"stopped {node.number}")

    def pause(self, node: ChaosNode, for_s: float | None = None) -> None:
        """Freeze a node with SIGSTOP, until :meth:`resume` is called or ``for_s`` seconds pass."""
        with self._lock:
            if node.state != "running":
                return
            os.kill(node.pid, signal.SIGSTOP)
            node.state = "paused"
        self._log_event(f"paused {node.number}" + ("" if for_s is None else f" for {for_s:.1f} s"))
        if for_s is not None:
            timer = threading.Timer(for_s, self.resume, [node])
            self._timers.append(timer)
            timer.start()

    def resume(self, *nodes: ChaosNode) -> None:
        """Send SIGCONT to the given nodes, or to all paused nodes if none are given."""
        for node in nodes or self.nodes:
            with self._lock:
                if node.state != "paused":
                    continue
                os.kill(node.pid, signal.SIGCONT)
                node.state = "running"
            self._log_event(f"resumed {node.number}")

    def restart(self, node: ChaosNode, *, keep_data: bool = True) -> None:
        """Restart a node at the same address, killing it first if it is not down.

        Args:
            keep_data: whether to keep the node's data folder, rather than empty it.

        A node cannot rejoin until its neighbours have detected that its old process is dead, and it
        exits with an error if it tries too early. This method therefore makes up to three attempts.

        Raises:
            NoNodeError: the node did not start, or there is no ring to join.
        """
        self.kill(node)
        if node.data_folder is not None and not keep_data:
            shutil.rmtree(node.data_folder, ignore_errors=True)
        join = [other.address for other in self.running]
        if not join:
            raise NoNodeError("no node of this cluster is running, so there is none to join")
        self._start_again(node, join, keep_data)

    def restart_all(self) -> None:
        """Simulate a power failure: kill all nodes, and restart them with their data folders.

        Raises:
            NoNodeError: a node did not start.
        """
        self.kill(*self.nodes)
        self._start_again(self.nodes[0], [], keep_data=True)
        self.heal()

    def _start_again(self, node: ChaosNode, join: Sequence[Address], keep_data: bool) -> None:
        for remaining in reversed(range(STARTS_MAX)):
            try:
                launch = self._launch(node.address.port, join, node.data_folder)
                node.process = self._await(launch).process
                break
            except NoNodeError:
                self._log_event(f"{node.number} was refused")
                if not remaining:
                    raise
        with self._lock:
            node.state = "running"
        kept = " with its data" if keep_data and node.data_folder is not None else ""
        self._log_event(f"restarted {node.number}{kept}")

    def heal(self) -> None:
        """Resume all paused nodes, and restart all nodes that are down."""
        self.resume()
        for node in self.down:
            self.restart(node)

    def kill_random(self, count: int = 1) -> list[ChaosNode]:
        """Kill ``count`` randomly chosen running or paused nodes, and return them."""
        victims = self.draw.sample(self._nodes_in_state("running", "paused"), count)
        self.kill(*victims)
        return victims

    def pause_random(self, for_s: float | None = None) -> ChaosNode:
        """Pause a randomly chosen running node, and return it."""
        node = self.draw.choice(self.running)
        self.pause(node, for_s)
        return node

    def restart_random(self, *, keep_data: bool = True) -> ChaosNode:
        """Restart a randomly chosen node that is down, and return it."""
        node = self.draw.choice(self.down)
        self.restart(node, keep_data=keep_data)
        return node

    def report(self) -> RingReport:
        """Query all running nodes for the ring's state. Raises NoNodeError or ClusterError."""
        with self.access() as session:
            return collect_ring_report(session, [node.address for node in self.running])

    def await_whole(self, timeout_s: float = 60.0) -> RingReport:
        """Wait until the ring has converged, and return its state.

        The ring has converged when it consists of exactly the running nodes, and each node can send
        tasks to all the others.

        Raises:
            ClusterError: the ring has not converged after ``timeout_s`` seconds. The message says
                what is wrong.
        """
        what = "the ring is ideal, and all masters know all nodes"
        return self.await_report(self._is_ready, what, timeout_s)

    def _is_ready(self, report: RingReport) -> bool:
        count = len(self.running)
        known = [node.nodes_known for node in report.nodes.values()]
        return self.is_whole(report) and known == [count] * count

    def await_copies(self, timeout_s: float = 120.0) -> RingReport:
        """Wait until all blocks and records are fully replicated, and return the ring's state.

        Afterwards, the ring again tolerates its full number of node failures.

        Raises:
            ClusterError: replication is still incomplete after ``timeout_s`` seconds. The message
                says what is missing.
        """
        return self.await_report(self._has_all_copies, "all copies are made", timeout_s)

    def _has_all_copies(self, report: RingReport) -> bool:
        blocks = report.health
        records = report.records
        missing = (blocks.short, blocks.problems, records.short, records.problems)
        return self.is_whole(report) and not any(missing)

    def is_whole(self, report: RingReport) -> bool:
        """Return whether the report shows an ideal ring of exactly the running nodes."""
        members = {member.address for member in report.census.ring()}
        return report.whole and members == {node.address for node in self.running}

    def await_report(
        self, holds: Callable[[RingReport], bool], what: str, timeout_s: float
    ) -> RingReport:
        """Poll the ring's state until it satisfies the predicate ``holds``, and return that state.

        Raises ClusterError after ``timeout_s`` seconds.
        """
        deadline_s = time.monotonic() + timeout_s
        last = "nobody answered"
        while True:
            try:
                report = self.report()
            except ClusterError as error:
                last = str(error)
            else:
                if holds(report):
                    return report
                last = format_ring_report(report)
            if time.monotonic() > deadline_s:
                raise ClusterError(f"not within {timeout_s:g} s: {what}\n{last}{self.told()}")
            time.sleep(POLL_S)

    def dump_stacks(self) -> None:
        """Make each running node in turn write the stack traces of its threads to the log."""
        for node in self.running:
            self._log.write(f"stacks of node {node.number} ({node.address}):\n".encode())
            self._log.flush()
            offset = self.log_path.stat().st_size
            until_s = time.monotonic() + DUMP_S_MAX
            os.kill(node.pid, signal.SIGUSR1)
            while (
                LAST_FRAME not in self._read_log_from_offset(offset) and time.monotonic() < until_s
            ):
                time.sleep(POLL_S)

    def _read_log_from_offset(self, offset: int) -> bytes:
        with self.log_path.open("rb") as log:
            log.seek(offset)
            return log.read()

    def close(self) -> None:
        """Stop all nodes and delete their data folders. It is safe to call this more than once."""
        for timer in self._timers:
            timer.cancel()
            timer.join()
        self.resume()
        terminate_all(self._processes)
        self._log.close()
        shutil.rmtree(self._folder, ignore_errors=True)
        remove_abandoned()

    def __enter__(self) -> ChaosCluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _launch(self, port: int, join: Sequence[Address], folder: Path | None) -> NodeLaunch:
        launch = NodeLaunch(
            port=port,
            join=join,
            slots=self._slots,
            data_folder=folder,
            output=self._log,
            settings=self._settings,
        )
        self._processes.append(launch.process)
        return launch

    def _await(self, launch: NodeLaunch) -> NodeProcess:
        try:
            return launch.await_ready()
        except NoNodeError as error:
            lines = self.log_path.read_text(errors="replace").splitlines()[-LOG_LINES:]
            raise NoNodeError("\n".join([f"{error}; the nodes' last lines:", *lines])) from error

    def _data_folder(self, number: int) -> Path | None:
        return self._folder / str(number) if self._keep_data else None

    def _log_event(self, event: str) -> None:
        self.story.append(f"{time.monotonic() - self._start_s:8.2f} s  {event}")

    def told(self) -> str:
        """Return the seed and the log of injected faults, formatted for an error message."""
        return "\n".join(["", f"seed {self.seed}; what was done:", *self.story])
