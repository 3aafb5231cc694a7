"""Runs a local ring for ``map-reduce cluster``, in the foreground or in the background."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import subprocess
import threading
import time
from pathlib import Path

from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import ConfigError, NoNodeError
from map_reduce.messages.identifiers import Address
from map_reduce.server.discovery import (
    make_cluster_folder,
    read_cluster_file,
    remove_cluster_file,
    write_cluster_file,
)
from map_reduce.server.stop_signals import set_on_signal
from map_reduce.server.tokens import credentials
from map_reduce.session.cluster import connect
from map_reduce.session.local_cluster import LocalCluster
from map_reduce.session.node_process import START_S_MAX, program_command
from map_reduce.util.user_folders import FILE_VARIABLE, cluster_file_path

log = logging.getLogger(__name__)
WATCH_INTERVAL_S = 0.2


def run_in_foreground(nodes: int, first_port: int, slots: int | None) -> int:
    """Start a ring, write the cluster file, and wait until Ctrl-C or until all nodes have exited.

    Raises:
        NoNodeError: a node did not start.
    """
    stop = threading.Event()
    set_on_signal(stop, [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
    path = cluster_file_path()
    check_no_cluster_running(path)
    make_cluster_folder(path)
    with LocalCluster(nodes, first_port=first_port, slots=slots) as cluster:
        content = cluster.cluster_file()
        write_cluster_file(content, path)
        try:
            # Print this last, so that the cluster file exists by the time another program sees the
            # line.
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
                        print(f"node {node.address} stopped ({_describe_exit(code)})", flush=True)
                running = now_running
        finally:
            remove_cluster_file(path, content.cluster_id)
    return 0


def run_detached(nodes: int, first_port: int, slots: int | None) -> int:
    """Start a ring in the background, and return once it is ready.

    Raises:
        NoNodeError: the cluster did not start. The message includes the path of the log.
    """
    path = cluster_file_path()
    check_no_cluster_running(path)
    make_cluster_folder(path)
    log_path = path.with_suffix(".log")
    command = [*program_command(), "cluster", "--nodes", str(nodes)]
    command += ["--port", str(first_port)]
    if slots is not None:
        command += ["--slots", str(slots)]
    with open(log_path, "wb", opener=_open_private) as log:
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
        f"the {nodes}-node cluster is running in the background; ServerInterface() finds it "
        f"through {path}"
    )
    print(f"log: {log_path}; stop it with: map-reduce stop")
    return 0


def check_no_cluster_running(path: Path) -> None:
    """Check that the cluster file, which is about to be overwritten, lists no running cluster.

    Raises:
        ConfigError: the file refers to a running cluster, or is corrupt.
    """
    content = read_cluster_file(path)
    if content is None:
        return
    addresses = [Address.parse(text) for text in content.addresses]
    token_file = Path(content.token_file) if content.token_file else None
    transport = PyroTransport(credentials(token_file=token_file))
    try:
        session = connect(addresses, transport)
    except NoNodeError as error:
        if error.other_protocol:
            raise ConfigError(
                f"{path} points to a cluster that is still running. {error}"
            ) from None
        # The cluster in the file is no longer running.
        return
    finally:
        transport.close()
    raise ConfigError(
        f"a cluster of size {len(addresses)} is already running (cluster {session.cluster_id}, "
        f"listed in {path}); stop it with map-reduce stop, or choose another file with the "
        f"environment variable {FILE_VARIABLE}"
    )


def _await_cluster_file(path: Path, process: subprocess.Popen[bytes], log_path: Path) -> None:
    deadline_s = time.monotonic() + 2 * START_S_MAX
    while True:
        content = read_cluster_file(path)
        if content is not None and content.pid == process.pid:
            return
        if process.poll() is not None or time.monotonic() > deadline_s:
            tail = log_path.read_text(errors="replace").strip().splitlines()[-5:]
            raise NoNodeError("\n".join(["the cluster did not start:", *tail, f"log: {log_path}"]))
        time.sleep(WATCH_INTERVAL_S / 4)


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _describe_exit(code: int | None) -> str:
    if code is not None and code < 0:
        return f"killed by {signal.Signals(-code).name}"
    return f"exit status {code}"
