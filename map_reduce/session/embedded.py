"""Runs an embedded node, a single-node ring in the user's own process, and opens a session to it.

The client calls the node's handler directly, in the calling thread. So a request cannot time out
while another thread of the script holds the GIL, and no node thread needs the GIL to respond.

Workers are forked from a fork server, which takes about as long to start as this process takes to
import the node's modules. So the fork server is started first, before the settings are read, and
the imports overlap with it. For the same reason, this module has few top-level imports.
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
"""Placeholder address that identifies the embedded node in errors. Nothing listens on it."""

LAUNCH_VARIABLES = ("MR_HASH_SEED", "MR_WORKER_VARIABLES", "MR_WORKER_USER")
"""Environment variables that affect how workers are started."""


def prestart_interpreter() -> PrestartedInterpreter | None:
    """Start the fork server's interpreter early, or return None to leave that to :func:`embed`."""
    if not HAS_FORK_SERVER or any(os.environ.get(name) for name in LAUNCH_VARIABLES):
        return None
    try:
        return PrestartedInterpreter(inherited_state(), worker_environment())
    except OSError:
        # The error will be reported when a worker is needed.
        return None


def embed(
    cluster: ClusterConfig, config: NodeConfig, prestarted: PrestartedInterpreter | None = None
) -> Session:
    """Start an embedded node, and return a session that is connected to it.

    Raises:
        ConfigError: a setting is invalid.
    """
    # Imported lazily, to keep startup fast.
    from dataclasses import replace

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
    """Start an embedded node in inline mode, where the waiting threads run the attempts."""
    from dataclasses import replace

    from map_reduce.server.worker_pool import NodeWorkers
    from map_reduce.util.scratch import ScratchFolder
    from map_reduce.workers.inline import InlinePool

    scratch = ScratchFolder()
    pool = InlinePool(f"{HOST}:{PORT}", scratch.path)
    config = replace(config, slots=pool.slots, worker_user="")
    session = embed_with_workers(NodeWorkers(scratch, pool), cluster, config)
    session.inline = pool
    return session


def embed_with_workers(workers: NodeWorkers, cluster: ClusterConfig, config: NodeConfig) -> Session:
    """Start an embedded node that uses the given workers, and closes them when it is closed."""
    from dataclasses import replace

    config = replace(config, host=HOST, port=PORT)
    return _open_session(cluster, config, workers)


def _open_session(cluster: ClusterConfig, config: NodeConfig, workers: NodeWorkers) -> Session:
    from map_reduce.dht.transport.peers import Peers
    from map_reduce.dht.transport.standalone import StandaloneTransport
    from map_reduce.messages.identifiers import Address
    from map_reduce.server.script_node import ScriptNode
    from map_reduce.session.cluster import Session

    node = ScriptNode(workers, cluster, config)
    here = Address(HOST, PORT)
    timeout_s = cluster.request_timeout_s
    peers = Peers(StandaloneTransport(), timeout_s=timeout_s, handler=node.handle, here=here)
    return Session(
        peers=peers,
        entries=[here],
        cluster=cluster,
        cluster_id=node.cluster_id,
        # Closers run in reverse order.
        closers=[node.close, peers.cut_off],
        node=node,
        remote=workers.remote is not None,
    )
