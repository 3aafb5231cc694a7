"""Run a ring of node processes on this machine: for a laptop, for tests, to try things out.

``map-reduce cluster`` runs one in the foreground or in the background.
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from map_reduce.errors import ConfigError, NoNodeError
from map_reduce.messages.identifiers import Address
from map_reduce.ring.census import census
from map_reduce.ring.invariants import is_ideal
from map_reduce.server.configs import parse_metrics_address, processors
from map_reduce.server.discovery import (
    CERTS_VARIABLE,
    ClusterFile,
    credentials,
    make_cluster_folder,
    read_cluster_file,
    remove_cluster_file,
    token_path,
    write_cluster_file,
)
from map_reduce.session.cluster import connect
from map_reduce.transport.peers import perform
from map_reduce.transport.pyro import PyroTransport
from map_reduce.util.scratch import remove_abandoned
from map_reduce.util.user_folders import FILE_VARIABLE, cluster_file_path

log = logging.getLogger(__name__)
WHOLE_POLL_S = 0.05


class LocalCluster:
    """``nodes`` node processes that form one ring. The whole ring runs when the constructor
    returns.

    Args:
        nodes: the number of nodes.
        first_port: first of a series of ports; 0 takes free ones. The port of
            ``MR_METRICS_ADDRESS`` also begins a series.
        slots: worker processes of each node; by default the nodes share the processors.
        output: destination of the nodes' output; None: this process's own output.

    The nodes end when this object is closed, and if this process dies.

    Raises:
        NoNodeError: a node did not start; its message is on its standard error.
    """

    def __init__(
        self,
        nodes: int,
        *,
        first_port: int = 0,
        slots: int | None = None,
        output: Output = None,
    ) -> None:
        self.nodes: list[NodeProcess] = []
        self._processes: list[subprocess.Popen[bytes]] = []  # also of nodes that still start
        self._slots = slots or max(1, processors() // nodes)
        self._output = output
        self._metrics = parse_metrics_address(os.environ.get("MR_METRICS_ADDRESS", "").strip())
        try:
            self.nodes.append(self._launch(0, first_port).await_up())
            rest = [
                self._launch(number, first_port, self.nodes[0].address)
                for number in range(1, nodes)
            ]
            for launch in rest:
                self.nodes.append(launch.await_up())
            self.cluster_id = self._await_whole()
        except BaseException:
            self.close()
            raise

    def _launch(self, number: int, first_port: int, *join: Address) -> NodeLaunch:
        settings = {}
        if (metrics := self._metrics) is not None and metrics.port:
            address = Address(metrics.host, metrics.port + number)
            settings = {"MR_METRICS_ADDRESS": str(address)}
        launch = NodeLaunch(
            port=first_port and first_port + number,
            join=join,
            slots=self._slots,
            output=self._output,
            settings=settings,
        )
        self._processes.append(launch.process)
        return launch

    def _await_whole(self) -> str:
        """Wait until each node knows its neighbours; return the cluster's id."""
        from map_reduce.transport.pyro import PyroTransport

        transport = PyroTransport(credentials())
        try:
            access = connect([self.nodes[0].address], transport)
        except BaseException:
            transport.close()
            raise
        deadline_s = time.monotonic() + START_S_MAX
        try:
            while True:
                ring = perform(census([self.nodes[0].address]), access.peers.ask).ring()
                if len(ring) == len(self.nodes) and is_ideal(ring, access.cluster.successors):
                    return access.cluster_id
                if time.monotonic() > deadline_s:
                    raise NoNodeError(
                        f"of {len(self.nodes)} nodes, {len(ring)} formed a ring within "
                        f"{START_S_MAX:g} s"
                    )
                time.sleep(WHOLE_POLL_S)
        finally:
            access.close()

    def cluster_file(self) -> ClusterFile:
        addresses = tuple(str(node.address) for node in self.nodes)
        token_file = "" if os.environ.get(CERTS_VARIABLE) else str(token_path().absolute())
        return ClusterFile(self.cluster_id, addresses, os.getpid(), token_file)

    def running(self) -> list[NodeProcess]:
        """Return the nodes whose processes have not ended."""
        return [node for node in self.nodes if node.process.poll() is None]

    def close(self) -> None:
        """Stop all nodes: ask them, wait 1.5 seconds, kill the rest. Returns when all have
        ended."""
        end_all(self._processes)
        remove_abandoned()  # of nodes that were killed

    def __enter__(self) -> LocalCluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


START_S_MAX = 60.0
STOP_S_MAX = 1.5

Output = int | IO[bytes] | None
"""Destination of a node's output, as for subprocess; None: this process's own output."""


@dataclass
class NodeProcess:
    """A child process that runs one node."""

    process: subprocess.Popen[bytes]
    address: Address


def this_program() -> list[str]:
    """Return the command that runs ``map-reduce`` of this installation.

    ``python -m`` looks in the current folder first. In a clone it would find the source, which can
    be another version, and lacks the compiled part.
    """
    here, own = Path("map_reduce"), Path(__file__).parents[1]
    if os.path.isfile(here / "__init__.py") and not here.samefile(own):
        start = "import sys; sys.path[:] = filter(None, sys.path); import map_reduce.__main__"
        return [sys.executable, "-c", start]
    return [sys.executable, "-m", "map_reduce"]


class NodeLaunch:
    """A node process that is starting.

    Args:
        port: 0 takes a free one.
        join: members of the ring to join; empty to begin one.
        slots: number of worker processes.
        data_folder: folder for its data; None: a temporary folder.
        settings: environment variables that are added to this process's own.
    """

    def __init__(
        self,
        *,
        port: int = 0,
        join: Sequence[Address] = (),
        slots: int,
        data_folder: Path | None = None,
        output: Output = None,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        self._ready, ready_child = os.pipe()
        command = [*this_program(), "node", "--port", str(port)]
        command += ["--slots", str(slots), "--ready-fd", str(ready_child), "--lifeline"]
        for address in join:
            command += ["--join", str(address)]
        if data_folder is not None:
            command += ["--data-folder", str(data_folder)]
        try:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,  # the lifeline: it closes whenever this process ends
                stdout=output,
                stderr=output,
                pass_fds=[ready_child],
                env={**os.environ, **(settings or {})},
                start_new_session=True,  # only this process gets Ctrl-C, and stops the nodes
            )
        except BaseException:
            os.close(self._ready)
            raise
        finally:
            os.close(ready_child)

    def await_up(self) -> NodeProcess:
        """Return the node as soon as it has reported its address. Call this once.

        Raises:
            NoNodeError: the process ended before that, or took longer than ``START_S_MAX``.
        """
        try:
            readable, _, _ = select.select([self._ready], [], [], START_S_MAX)
            line = os.read(self._ready, 4096) if readable else b""
        finally:
            os.close(self._ready)
        if not line:
            raise NoNodeError(
                "a node process ended before it was ready"
                if readable
                else f"a node process was not ready within {START_S_MAX:g} s"
            )
        return NodeProcess(self.process, Address.parse(line.decode().strip()))


def end_all(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    """Ask all processes to end, wait, and kill the rest. Returns when all have ended."""
    for process in processes:
        if process.poll() is None:
            process.send_signal(signal.SIGTERM)
    deadline_s = time.monotonic() + STOP_S_MAX
    for process in processes:
        try:
            process.wait(max(0.0, deadline_s - time.monotonic()))
        except subprocess.TimeoutExpired:
            log.warning("node process %d did not end in time and was killed", process.pid)
            process.kill()
            process.wait()
        if process.stdin is not None:
            process.stdin.close()


# ------------------------------------------------------------------ the command


WATCH_INTERVAL_S = 0.2


def run_in_foreground(nodes: int, first_port: int, slots: int | None) -> int:
    """Start a ring, write the cluster file, and wait for Ctrl-C or the end of all nodes.

    Raises:
        NoNodeError: a node did not start.
    """
    stop = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: stop.set())
    path = cluster_file_path()
    refuse_second_cluster(path)
    make_cluster_folder(path)
    with LocalCluster(nodes, first_port=first_port, slots=slots) as cluster:
        content = cluster.cluster_file()
        write_cluster_file(content, path)
        try:
            # This line comes last, so a program that waits for it finds the cluster file written.
            print(
                f"a ring of {nodes} is up; ServerInterface() finds it through {path}",
                flush=True,
            )
            running = cluster.running()
            while running and not stop.wait(WATCH_INTERVAL_S):
                now_running = cluster.running()
                for node in running:
                    if node not in now_running:
                        code = node.process.returncode
                        print(f"node {node.address} has ended ({_ending(code)})", flush=True)
                running = now_running
        finally:
            remove_cluster_file(path, content.cluster_id)
    return 0


def run_detached(nodes: int, first_port: int, slots: int | None) -> int:
    """Start a ring in the background; return when it is ready.

    Raises:
        NoNodeError: the ring did not start; the message has the path of the log.
    """
    path = cluster_file_path()
    refuse_second_cluster(path)
    make_cluster_folder(path)
    log_path = path.with_suffix(".log")
    command = [*this_program(), "cluster", "--nodes", str(nodes)]
    command += ["--port", str(first_port)]
    if slots is not None:
        command += ["--slots", str(slots)]
    with open(log_path, "wb", opener=_private) as log:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        _await_cluster_file(path, process, log_path)
    except BaseException:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGTERM)
        raise
    print(
        f"a ring of {nodes} nodes is running in the background; ServerInterface() finds it "
        f"through {path}"
    )
    print(f"log: {log_path}; stop it with: map-reduce stop")
    return 0


def refuse_second_cluster(path: Path) -> None:
    """Refuse to start if the cluster file names a running cluster, because it would be overwritten.

    Raises:
        ConfigError: the file names a cluster that answers, or is damaged.
    """
    content = read_cluster_file(path)
    if content is None:
        return
    addresses = [Address.parse(text) for text in content.addresses]
    token_file = Path(content.token_file) if content.token_file else None
    transport = PyroTransport(credentials(token_file=token_file))
    try:
        access = connect(addresses, transport)
    except NoNodeError:
        return  # that cluster has ended
    finally:
        transport.close()
    raise ConfigError(
        f"a ring of {len(addresses)} that {path} names runs already (cluster {access.cluster_id}); "
        "end it with map-reduce stop, or name another file by the environment variable "
        f"{FILE_VARIABLE}"
    )


def _await_cluster_file(path: Path, process: subprocess.Popen[bytes], log_path: Path) -> None:
    deadline_s = time.monotonic() + 2 * START_S_MAX
    while True:
        content = read_cluster_file(path)
        if content is not None and content.pid == process.pid:
            return
        if process.poll() is not None or time.monotonic() > deadline_s:
            tail = log_path.read_text(errors="replace").strip().splitlines()[-5:]
            raise NoNodeError("\n".join(["the ring did not start:", *tail, f"log: {log_path}"]))
        time.sleep(WATCH_INTERVAL_S / 4)


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _ending(code: int | None) -> str:
    if code is not None and code < 0:
        return f"killed by {signal.Signals(-code).name}"
    return f"exit status {code}"
