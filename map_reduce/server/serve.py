"""Runs a node as its own process, until it is stopped."""

from __future__ import annotations

import contextlib
import dataclasses
import faulthandler
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from map_reduce.dht.transport.credentials import Certificates, Credentials
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.messages import WrittenLine
from map_reduce.messages.identifiers import Address
from map_reduce.server.allocator import Allocator
from map_reduce.server.configs import ClusterConfig, NodeConfig, crowding, parse_metrics_address
from map_reduce.server.hostnames import (
    AUTO,
    expand_seeds,
    own_host,
    resolve_own_host,
    wait_until_resolvable,
)
from map_reduce.server.log_tail import WarningBuffer
from map_reduce.server.node import Node
from map_reduce.server.stop_signals import set_on_signal
from map_reduce.server.tokens import credentials
from map_reduce.system.machine import memory_bytes
from map_reduce.system.processes.posix import (
    OPEN_FILES_MAX,
    raise_open_files_limit,
    signal_on_close,
)
from map_reduce.util.hints import current_cluster_origin

if TYPE_CHECKING:
    from map_reduce.server.monitoring import MonitoringServer

log = logging.getLogger(__name__)

END_S_MAX = 6.0

LOSS_LOGGERS = (
    *("workers.pool", "jobs.master", "jobs.executor.reporter"),
    *("records.repair", "blocks.repair", "server.health", "server.job_outcomes"),
)
"""The loggers that warn about lost workers and nodes.

They are silenced on shutdown under Slurm, where such losses are expected because the whole job is
ending.
"""

SIGNAL_CHECK_S = 0.5
"""Interval at which the main thread wakes up to run signal handlers.

If the OS delivers a signal to another thread, Python runs the handler only when the main thread
wakes up.
"""


def serve(
    cluster: ClusterConfig,
    config: NodeConfig,
    join: Sequence[Address],
    *,
    found: bool = False,
    ready_fd: int | None = None,
    lifeline: bool = False,
    show_output: Callable[[str, Sequence[WrittenLine]], None] | None = None,
) -> None:
    """Run a node until it is asked to stop, and return once it has shut down.

    Args:
        join: addresses of nodes in a ring, or host names that resolve to several nodes.
        found: whether to create a ring if none of these nodes is in one. See ``bootstrap.py``.
        ready_fd: a file descriptor to which the node writes its address once it has joined.
        lifeline: whether to stop on EOF on standard input, which means that the process that
            started the node has exited.
        show_output: called with a job's id and the lines that its tasks print on this node.
            Standard output is then reserved for these lines.

    Raises:
        ConfigError, ClusterError: the node could not start, or turned out to be a clone.
    """
    if hasattr(signal, "SIGUSR1") and (output := sys.__stderr__) is not None:
        # SIGUSR1 dumps the stack of every thread, to diagnose a hanging node. We avoid
        # faulthandler.register(), because dumping while the threads are running can crash the
        # process.
        signal.signal(signal.SIGUSR1, lambda *_: faulthandler.dump_traceback(output))
    # Each waiting client holds a connection, and therefore a file descriptor.
    raise_open_files_limit(OPEN_FILES_MAX)
    if config.host != AUTO:
        wait_until_resolvable([config.host], resolve_own_host)
    # A node that can create the ring does not wait, because the other nodes may not exist yet.
    if join and not found:
        wait_until_resolvable(seed.host for seed in join)
    stop = threading.Event()
    # Keep ignoring SIGHUP if the node was started with nohup.
    hangup = [signal.SIGHUP] if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN else []
    set_on_signal(stop, [signal.SIGINT, signal.SIGTERM, *hangup])
    if lifeline:
        # A suspended node must be resumed before it can stop. Set this up early, because the parent
        # can suspend the node as soon as it is ready.
        signal_on_close(0, signal.SIGCONT, os.getpid())
    own_credentials = credentials(config.certs_folder)
    config = dataclasses.replace(config, host=own_host(config.host))
    seeds = [seed for seed in expand_seeds(join) if seed != Address(config.host, config.port)]
    with contextlib.ExitStack() as closers:
        log_tail = WarningBuffer()
        library_log = logging.getLogger("map_reduce")
        library_log.addHandler(log_tail)
        closers.callback(library_log.removeHandler, log_tail)
        monitoring = _start_monitoring(config)
        if monitoring is not None:
            closers.callback(monitoring.close)
        node = Node(
            PyroTransport(
                own_credentials, packing=bool(config.compression), bulk_port=config.bulk_port
            ),
            cluster=cluster,
            config=config,
            join=seeds,
            found=found,
            log_lines=log_tail.lines,
            stop_requested=stop,
            expires_at_s=lambda: (
                own_credentials.loaded.ends_at_s
                if isinstance(own_credentials, Certificates)
                else None
            ),
        )
        closers.callback(node.close)
        node.outputs.listener = show_output
        announce = partial(print, file=sys.stderr if show_output else sys.stdout, flush=True)
        if hint := crowding(config.slots):
            log.warning(
                "%d MiB of memory may be too little for %d slots. If workers use it up, the system "
                "may kill this node: %s",
                memory_bytes() >> 20,
                config.slots,
                hint,
            )
        announce(f"node {node.address} is up ({_describe_access(own_credentials)})")
        if monitoring is not None:
            closers.callback(monitoring.leave)
            monitoring.watch(node.vitals)
            announce(f"health and metrics: http://{monitoring.address}/metrics")
        if ready_fd is not None:
            with os.fdopen(ready_fd, "w") as ready:
                ready.write(f"{node.address}\n")
        if lifeline:
            threading.Thread(target=_wait_for_lifeline, args=(stop,), daemon=True).start()
        allocator = Allocator()
        while not stop.wait(SIGNAL_CHECK_S):
            allocator.trim_if_due(time.monotonic())
        if current_cluster_origin() == "slurm":
            for name in LOSS_LOGGERS:
                logging.getLogger(f"map_reduce.{name}").setLevel(logging.ERROR)
        exit_within(shutdown_timeout_s(config))
        if node.fatal_error is not None:
            raise node.fatal_error


def shutdown_timeout_s(config: NodeConfig) -> float:
    """Return a node's shutdown timeout: the time to hand over records and blocks, and exit."""
    return 2 * config.handover_s_max + END_S_MAX


def exit_within(seconds: float) -> None:
    """Force this process to exit after ``seconds``, even if its shutdown is blocked.

    Otherwise, a supervisor would kill it soon afterwards and report a failure.
    """

    def force_exit() -> None:
        log.warning("stopping took longer than %g s, so this node exits immediately", seconds)
        logging.shutdown()
        # This is safe: the stores recover as after a power failure, and workers exit with the node.
        os._exit(0)

    timer = threading.Timer(seconds, force_exit)
    timer.daemon = True
    timer.start()


def _start_monitoring(config: NodeConfig) -> MonitoringServer | None:
    """Start the monitoring server if it is configured. Raises ConfigError if it cannot listen."""
    at = parse_metrics_address(config.metrics_address)
    if at is None:
        return None
    # Import this here, because most nodes have no monitoring server.
    from map_reduce.server.monitoring import MonitoringServer

    return MonitoringServer(at)


def _describe_access(own_credentials: Credentials) -> str:
    if isinstance(own_credentials, Certificates):
        return (
            "clients need a certificate; the node's certificate is valid until "
            f"{own_credentials.loaded.expires}"
        )
    return "accepts only local connections from this user"


def _wait_for_lifeline(stop: threading.Event) -> None:
    # Read from the file descriptor directly. Otherwise, this thread would still hold the lock of
    # sys.stdin when the interpreter exits.
    with contextlib.suppress(OSError):
        while os.read(0, 1):
            pass
    stop.set()
