"""Provides a script's embedded node, most of which is only created on demand.

Loops need only the workers and their lender. The ring, the stores and the masters are needed for
jobs, and importing them takes longer than a short script takes to run.
"""

from __future__ import annotations

import os
import threading
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

from map_reduce.dht.transport.standalone import StandaloneTransport
from map_reduce.dht.transport.threads import PeriodicThread
from map_reduce.errors import ClusterError
from map_reduce.messages import Message, Request
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.lending import open_lending
from map_reduce.server.status_file import STATUS_INTERVAL_S, StatusFileWriter
from map_reduce.server.worker_pool import NodeWorkers
from map_reduce.util.gc_pause import gc_paused

if TYPE_CHECKING:
    from map_reduce.server.node import Node

STATUS_AFTER_S = 0.25
"""Delay before the status file's thread starts working, so that it does not slow the script."""


class ScriptNode:
    """An embedded node, which runs in the script's process. Thread-safe.

    Args:
        workers: the node's workers. They are closed with the node, or if its creation fails.

    Raises:
        ConfigError: a setting is invalid.
    """

    def __init__(self, workers: NodeWorkers, cluster: ClusterConfig, config: NodeConfig) -> None:
        self.workers = workers
        self._cluster = cluster
        self._lock = threading.RLock()
        self._node: Node | None = None
        self._is_closed = False
        with ExitStack() as closers:
            closers.callback(workers.close)
            if config.data_folder is None:
                config = replace(config, cluster_id=config.cluster_id or os.urandom(16).hex())
            else:
                from map_reduce.server.stores import resolve_data_folder

                config = resolve_data_folder(config)
            self.config = config
            self.lending = open_lending(
                config, workers, ChangeListeners(), None, lambda: self.whole.cache
            )
            closers.callback(self.lending.history.close)
            closers.callback(self._close_node)
            self._loop_handlers = self.lending.lender.answers()
            # With a data folder, create the full node now, because there may be jobs to resume.
            self.cluster_id = (
                self.whole.peers.cluster_id if config.data_folder else config.cluster_id
            )
            status_file = StatusFileWriter(self.handle, self.lending.printed)
            closers.callback(status_file.close)
            # The final status needs the full node. Create it now, because its threads cannot be
            # started while the script is exiting.
            if status_file.is_watched():
                self._node = self.whole
            task = status_file.step, lambda: STATUS_INTERVAL_S
            thread = PeriodicThread("map-reduce-status-file", task, after_s=STATUS_AFTER_S)
            thread.start()
            closers.callback(thread.close)
            self.close = closers.pop_all().close

    @property
    def whole(self) -> Node:
        """The full node, which is created on first access."""
        with self._lock:
            if self._node is None:
                self._node = self._create_node()
            return self._node

    def handle(self, request: Request) -> Message:
        """Handle a request like :meth:`Node.handle`. Loop requests do not create the full node."""
        if (handler := self._loop_handlers.get(type(request.body))) is not None:
            return handler(request.body)
        return (self._node or self.whole).handle(request)

    def stop_calls(self) -> None:
        """Stop the running calls of jobs and loops, and wait until their results are stored."""
        (self._node or self.lending.lender).stop_calls()

    def _create_node(self) -> Node:
        if self._is_closed:
            raise ClusterError("this ServerInterface was closed; create a new one")
        # Creating the node consists mostly of imports, so garbage collection would waste time.
        with gc_paused():
            from map_reduce.server.node import Node

            node = Node(
                StandaloneTransport(),
                cluster=self._cluster,
                config=self.config,
                workers=self.workers,
                lending=self.lending,
                alone=True,
            )
        node.follow_remote_workers()
        return node

    def _close_node(self) -> None:
        with self._lock:
            self._is_closed = True
        if self._node is not None:
            self._node.close()
