"""Runs a ring of node processes on this machine, for a laptop or for tests."""

from __future__ import annotations

import math
import os
import subprocess
import time

from map_reduce.dht.ring.census import census
from map_reduce.dht.ring.invariants import is_ideal
from map_reduce.dht.transport.peers import perform
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import NoNodeError, Unreachable
from map_reduce.messages import GetNode, NodeStatus
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import NodeConfig, parse_metrics_address, processors
from map_reduce.server.discovery import ClusterFile
from map_reduce.server.tokens import credentials, token_path
from map_reduce.session.cluster import Session, connect
from map_reduce.session.node_process import (
    START_S_MAX,
    NodeLaunch,
    NodeProcess,
    Output,
    terminate_all,
)
from map_reduce.system.machine import find_gpus
from map_reduce.util.hints import ORIGIN_VARIABLE
from map_reduce.util.scratch import remove_abandoned
from map_reduce.util.user_folders import CERTS_VARIABLE

READY_POLL_S = 0.05


def divide_gpus(gpus: tuple[str, ...], nodes: int, slots: int) -> list[tuple[str, ...]]:
    """Return the GPUs of each node.

    A node gets one GPU per slot before the next node gets any, because a worker that needs several
    GPUs must find them on one node.
    """
    size = max(slots, math.ceil(len(gpus) / nodes))
    return [gpus[number * size : (number + 1) * size] for number in range(nodes)]


class LocalCluster:
    """A ring of node processes on this machine. The constructor returns once the ring is complete.

    The nodes exit when this object is closed, or if this process dies. No two nodes share a GPU.

    Args:
        nodes: the number of nodes.
        first_port: the first of consecutive ports for the nodes, or 0 for any free ports. The
            metrics ports are also consecutive, starting at the port in ``MR_METRICS_ADDRESS``.
        slots: the number of workers per node. By default, the processors are divided among the
            nodes.
        output: where the nodes' output goes. If None, they inherit this process's streams.

    Raises:
        NoNodeError: a node did not start. It writes the reason to its standard error.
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
        # Unlike self.nodes, this list includes the nodes that are still starting.
        self._processes: list[subprocess.Popen[bytes]] = []
        self._slots = slots or max(1, processors() // nodes)
        # NodeConfig rejects an invalid list, which the nodes would no longer see.
        gpus = find_gpus(NodeConfig(gpus=os.environ.get("MR_GPUS", "").strip()).gpus)
        self._gpus = divide_gpus(gpus, nodes, self._slots)
        self._output = output
        self._metrics = parse_metrics_address(os.environ.get("MR_METRICS_ADDRESS", "").strip())
        try:
            self.nodes.append(self._launch(0, first_port).await_ready())
            rest = [
                self._launch(number, first_port, self.nodes[0].address)
                for number in range(1, nodes)
            ]
            for launch in rest:
                self.nodes.append(launch.await_ready())
            self.cluster_id = self._await_stable_ring()
        except BaseException:
            self.close()
            raise

    def _launch(self, number: int, first_port: int, *join: Address) -> NodeLaunch:
        settings = {ORIGIN_VARIABLE: "local", "MR_GPUS": ",".join(self._gpus[number]) or "none"}
        if (metrics := self._metrics) is not None and metrics.port:
            address = Address(metrics.host, metrics.port + number)
            settings["MR_METRICS_ADDRESS"] = str(address)
        launch = NodeLaunch(
            port=first_port and first_port + number,
            join=join,
            slots=self._slots,
            output=self._output,
            settings=settings,
        )
        self._processes.append(launch.process)
        return launch

    def _await_stable_ring(self) -> str:
        """Wait until the ring is ideal and each node knows all others. Return the cluster's id."""
        transport = PyroTransport(credentials())
        try:
            session = connect([self.nodes[0].address], transport)
        except BaseException:
            transport.close()
            raise
        deadline_s = time.monotonic() + START_S_MAX
        try:
            while True:
                ring = perform(census([self.nodes[0].address]), session.peers.ask).ring()
                successors = session.cluster.successors
                is_ring = len(ring) == len(self.nodes) and is_ideal(ring, successors)
                if is_ring and self._has_membership_converged(session):
                    return session.cluster_id
                if time.monotonic() > deadline_s:
                    raise NoNodeError(
                        f"the ring was not ready within {START_S_MAX:g} s; {len(ring)} of "
                        f"{len(self.nodes)} nodes joined it"
                    )
                time.sleep(READY_POLL_S)
        finally:
            session.close()

    def _has_membership_converged(self, session: Session) -> bool:
        try:
            statuses = [session.peers.request(n.address, GetNode(), NodeStatus) for n in self.nodes]
        except Unreachable:
            # The node might be busy, and the caller will retry.
            return False
        return all(status.nodes_known == len(self.nodes) for status in statuses)

    def cluster_file(self) -> ClusterFile:
        addresses = tuple(str(node.address) for node in self.nodes)
        token_file = "" if os.environ.get(CERTS_VARIABLE) else str(token_path().absolute())
        return ClusterFile(self.cluster_id, addresses, os.getpid(), token_file)

    def running(self) -> list[NodeProcess]:
        """Return the nodes whose processes are still running."""
        return [node for node in self.nodes if node.process.poll() is None]

    def close(self) -> None:
        """Terminate all nodes, kill any that remain after 1.5 seconds, and wait for them."""
        terminate_all(self._processes)
        # Remove the temporary folders that killed nodes have left behind.
        remove_abandoned()

    def __enter__(self) -> LocalCluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
