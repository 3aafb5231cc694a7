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
from map_reduce.server.hostnames import AUTO, await_name, expand_seeds, own_host, resolve_own_host
from map_reduce.server.log_tail import WarningBuffer
from map_reduce.server.node import Node
from map_reduce.server.tokens import credentials
from map_reduce.system.machine import memory_bytes
from map_reduce.system.processes.posix import (
    OPEN_FILES_MAX,
    raise_open_files_limit,
    signal_on_close,
)
from map_reduce.util.hints import own_origin

if TYPE_CHECKING:
    from map_reduce.server.monitoring import MonitoringServer

log = logging.getLogger(__name__)

END_S_MAX = 6.0

LOGGERS_OF_LOSSES = (
    *("workers.pool", "jobs.master", "jobs.executor.reporter"),
    *("records.repair", "blocks.repair", "server.health", "server.job_outcomes"),
)
"""These warn of lost workers and nodes, which is no news when a whole Slurm job ends."""

SIGNAL_CHECK_S = 0.5
"""If the system gives a signal to another thread, its handler runs when the main thread wakes."""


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
    """Run a node until it is told to stop; return when all its parts have ended.

    Args:
        join: nodes of a ring, or names that stand for several nodes.
        found: begin a ring if none of these nodes is in one: see ``bootstrap.py``.
        ready_fd: a file descriptor; the node writes its address there once it is a member.
        lifeline: stop when standard input ends, that is, when the process that started the node is
            gone.
        show_output: called with a job's id and the lines that its tasks write on this node.
            Standard output is then left to these lines.

    Raises:
        ConfigError, ClusterError: the node could not start.
    """
    if hasattr(signal, "SIGUSR1") and (output := sys.__stderr__) is not None:
        # SIGUSR1 prints the stack of each thread, to find out why a node does nothing. The threads
        # must stand still for that, or the process can crash: so this is no faulthandler.register.
        signal.signal(signal.SIGUSR1, lambda *_: faulthandler.dump_traceback(output))
    raise_open_files_limit(OPEN_FILES_MAX)  # each waiting client is a connection
    if config.host != AUTO:
        await_name([config.host], resolve_own_host)
    if join and not found:  # otherwise the other nodes may not exist yet
        await_name(seed.host for seed in join)
    stop = threading.Event()
    hangup = [signal.SIGHUP] if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN else []  # nohup
    for number in (signal.SIGINT, signal.SIGTERM, *hangup):
        signal.signal(number, lambda *_: stop.set())
    if lifeline:
        # A paused node has to be woken to stop. Its parent can pause it as soon as it is ready.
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
        if advice := crowding(config.slots):
            log.warning(
                "%d MiB of memory may be too little for %d slots. If workers use it up, the system "
                "may kill this node: %s",
                memory_bytes() >> 20,
                config.slots,
                advice,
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
        if own_origin() == "slurm":
            for name in LOGGERS_OF_LOSSES:
                logging.getLogger(f"map_reduce.{name}").setLevel(logging.ERROR)
        exit_within(stop_s_max(config))


def stop_s_max(config: NodeConfig) -> float:
    """How long a node can take to stop: it hands over its records, then its blocks, then ends."""
    return 2 * config.handover_s_max + END_S_MAX


def exit_within(seconds: float) -> None:
    """Exit this process after this time, whatever it waits for. Otherwise a supervisor would kill
    it soon after, and report a failure."""

    def end() -> None:
        log.warning("stopping took longer than %g s, so this node exits immediately", seconds)
        logging.shutdown()
        os._exit(0)  # the disk is as after a power cut, and workers end with their node

    timer = threading.Timer(seconds, end)
    timer.daemon = True
    timer.start()


def _start_monitoring(config: NodeConfig) -> MonitoringServer | None:
    """Start the monitoring server if the settings ask for it. Raises ConfigError if it cannot
    listen."""
    at = parse_metrics_address(config.metrics_address)
    if at is None:
        return None
    from map_reduce.server.monitoring import MonitoringServer  # most nodes have none

    return MonitoringServer(at)


def _describe_access(own_credentials: Credentials) -> str:
    if isinstance(own_credentials, Certificates):
        return (
            f"for holders of certificates; its own is valid until {own_credentials.loaded.expires}"
        )
    return "for this user's processes on this machine"


def _wait_for_lifeline(stop: threading.Event) -> None:
    # sys.stdin would be locked by the waiting thread when the interpreter ends.
    with contextlib.suppress(OSError):
        while os.read(0, 1):
            pass
    stop.set()
