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
from collections.abc import Callable

from map_reduce.workers.interpreter import HAS_TEMPLATES, Beginning, environment_for, inherited

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    from map_reduce.server.configs import ClusterConfig, NodeConfig
    from map_reduce.server.worker_pool import Workplace
    from map_reduce.session.cluster import Access

HOST, PORT = "embedded", 1
"""The host name shows in error messages that the node is embedded. Nothing listens there."""

DECIDE_THE_START = ("MR_HASH_SEED", "MR_WORKER_VARIABLES", "MR_WORKER_USER")
"""Settings that change how workers are started."""


def begin() -> Beginning | None:
    """Start the interpreter of the fork server for :func:`embed`; None if :func:`embed` has to do
    that itself."""
    if not HAS_TEMPLATES or any(os.environ.get(name) for name in DECIDE_THE_START):
        return None
    try:
        return Beginning(inherited(), environment_for())
    except OSError:  # the error is reported when a worker is needed
        return None


def embed(
    cluster: ClusterConfig, config: NodeConfig, prestarted: Beginning | None = None
) -> Access:
    """Start a node in this process, and return the session of its client.

    Raises:
        ConfigError: a setting cannot be used.
    """
    from dataclasses import replace  # late: for a quick start

    from map_reduce.server.worker_pool import prepare, workplace

    config = replace(config, host=HOST, port=PORT)
    starting = prepare(f"{HOST}:{PORT}", cluster, config, alone=True, prestarted=prestarted)
    try:
        return _open_session(cluster, config, lambda: workplace(starting, config))
    except BaseException:
        starting.close()
        raise


def embed_with(workers: Workplace, cluster: ClusterConfig, config: NodeConfig) -> Access:
    """Start a node in this process whose workers are elsewhere; the node closes them."""
    from dataclasses import replace

    config = replace(config, host=HOST, port=PORT)
    return _open_session(cluster, config, lambda: workers)


def _open_session(
    cluster: ClusterConfig, config: NodeConfig, start_workers: Callable[[], Workplace]
) -> Access:
    from map_reduce.server.node import Node
    from map_reduce.server.standalone import LoneTransport
    from map_reduce.session.cluster import Access  # late: for a quick start
    from map_reduce.transport.peers import Peers

    workers = start_workers()
    try:
        transport = LoneTransport()
        node = Node(transport, cluster=cluster, config=config, workers=workers, alone=True)
    except BaseException:
        workers.close()
        raise
    peers = Peers(
        transport, timeout_s=cluster.request_timeout_s, handler=node.handle, here=node.address
    )
    return Access(
        peers=peers,
        entries=[node.address],
        cluster=cluster,
        cluster_id=node.peers.cluster_id,
        closers=[node.close, peers.cut_off],  # the last one first
        node=node,
        elsewhere=workers.elsewhere is not None,
    )
