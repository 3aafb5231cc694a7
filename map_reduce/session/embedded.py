"""Runs a node inside the user's own process: a ring of one node, with its client.

The client calls the node's handler directly, in its own thread. So no deadline can pass while
another thread of the script holds the interpreter's lock, and no other thread of the node needs
that lock before there is an answer.

Workers are forked from a fork server, which takes as long to start as this process takes to
import the modules of a node. So the fork server starts first, before the settings are read,
and the imports run meanwhile. For this reason the module imports little.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from map_reduce.system.processes import HAS_FORK_SERVER
from map_reduce.workers.interpreter import (
    PrestartedInterpreter,
    inherited_state,
    worker_environment,
)

if TYPE_CHECKING:
    from map_reduce.server.configs import ClusterConfig, NodeConfig
    from map_reduce.server.worker_pool import NodeWorkers
    from map_reduce.session.cluster import Session

HOST, PORT = "embedded", 1
"""The host name shows in error messages that the node is embedded. Nothing listens there."""

LAUNCH_VARIABLES = ("MR_HASH_SEED", "MR_WORKER_VARIABLES", "MR_WORKER_USER")
"""Settings that change how workers are started."""


def prestart_interpreter() -> PrestartedInterpreter | None:
    """Start the interpreter of the fork server for :func:`embed`; None if :func:`embed` has to do
    that itself."""
    if not HAS_FORK_SERVER or any(os.environ.get(name) for name in LAUNCH_VARIABLES):
        return None
    try:
        return PrestartedInterpreter(inherited_state(), worker_environment())
    except OSError:  # the error is reported when a worker is needed
        return None


def embed(
    cluster: ClusterConfig, config: NodeConfig, prestarted: PrestartedInterpreter | None = None
) -> Session:
    """Start a node in this process, and return the session of its client.

    Raises:
        ConfigError: a setting cannot be used.
    """
    from dataclasses import replace  # late: for a quick start

    from map_reduce.server.worker_pool import open_pool, start_workers_early

    config = replace(config, host=HOST, port=PORT)
    starting = start_workers_early(
        f"{HOST}:{PORT}", cluster, config, alone=True, prestarted=prestarted
    )
    try:
        return _open_session(cluster, config, open_pool(starting, config))
    except BaseException:
        starting.close()
        raise


def embed_inline(cluster: ClusterConfig, config: NodeConfig) -> Session:
    """Start a node in this process whose attempts run in the threads that wait for them."""
    from dataclasses import replace

    from map_reduce.server.worker_pool import NodeWorkers
    from map_reduce.util.scratch import ScratchFolder
    from map_reduce.workers.inline import InlinePool

    scratch = ScratchFolder()
    pool = InlinePool(f"{HOST}:{PORT}", scratch.path)
    config = replace(config, slots=pool.slots, worker_user="")
    session = embed_with(NodeWorkers(scratch, pool), cluster, config)
    session.inline = pool
    return session


def embed_with(workers: NodeWorkers, cluster: ClusterConfig, config: NodeConfig) -> Session:
    """Start a node in this process whose workers are elsewhere; the node closes them."""
    from dataclasses import replace

    config = replace(config, host=HOST, port=PORT)
    return _open_session(cluster, config, workers)


def _open_session(cluster: ClusterConfig, config: NodeConfig, workers: NodeWorkers) -> Session:
    from map_reduce.dht.transport.peers import Peers
    from map_reduce.dht.transport.standalone import StandaloneTransport
    from map_reduce.messages.identifiers import Address
    from map_reduce.server.script_node import ScriptNode
    from map_reduce.session.cluster import Session  # late: for a quick start

    node = ScriptNode(workers, cluster, config)
    here = Address(HOST, PORT)
    timeout_s = cluster.request_timeout_s
    peers = Peers(StandaloneTransport(), timeout_s=timeout_s, handler=node.handle, here=here)
    return Session(
        peers=peers,
        entries=[here],
        cluster=cluster,
        cluster_id=node.cluster_id,
        closers=[node.close, peers.cut_off],  # the last one first
        node=node,
        remote=workers.remote is not None,
    )
