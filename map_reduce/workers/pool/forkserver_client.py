"""Requests worker processes from a fork server.

A new interpreter needs about 50 ms of CPU time to import the worker modules. Forking an interpreter
that has already imported them takes 2 ms, and shares their memory. A pool therefore starts one
interpreter, the fork server, which imports these modules and then forks on request. It has a single
thread and never runs user code, so its forks are equivalent to new interpreters. Its code is in
``workers/child/forkserver.py``.

Each worker has a *handle*: a socket between its slot and its parent, the fork server. Because each
slot has its own socket, slots never block one another::

    pool ── fork, with the worker's descriptors ──▶ fork server      (one shared socket)
    slot ◀── forked 4711 ── the worker, before it closes its copy    (the handle)
    slot ◀── ended -9 ── fork server      the worker exited or was killed
    slot ── kill ──▶ fork server          closing the handle has the same effect

Only the fork server signals and reaps its workers, and it never signals a worker after reaping it.
It therefore cannot hit an unrelated process that has reused the pid.

If the fork server exits, nothing hangs: the kernel closes the handles, along with any descriptors
in transit. Its workers keep running, and exit with their node or when their slot releases them.
Only their exit status is lost.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from map_reduce.workers.forkserver_protocol import (
    ENDED,
    FORK,
    FORK_WITH_PIPELINES,
    FORKED,
    IMPORT,
    IMPORT_PIPELINES,
    KILL,
    MESSAGE_BYTES_MAX,
    OOM_KILLED,
    OPTIONS_BYTES_MAX,
    SERVING,
)
from map_reduce.workers.interpreter import PrestartedInterpreter, inherited_state
from map_reduce.workers.launch import LaunchSettings

FORK_WAIT_S = 20.0

IMPORT_WAIT_S = 600.0
"""Start timeout for a worker whose fork server is still importing packages."""

STATUS_CHECK_S = 0.2

ERROR_BYTES_MAX = 2000


class ForkServer:
    """The node's proxy for one fork server process. Thread-safe.

    Args:
        packages: the modules to preload.
        variables: environment variables to set before preloading. None passes this process's
            complete environment.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(
        self,
        launch: LaunchSettings,
        prestarted: PrestartedInterpreter | None = None,
        packages: Sequence[str] = (),
        variables: Mapping[str, str | None] | None = None,
    ) -> None:
        origin = inherited_state()
        environment = launch.environment()
        as_user = launch.as_user()
        if packages and variables is None:
            environment = {**os.environ, **environment}
        self.has_all_variables = environment.keys() >= {*os.environ}
        """Whether the server has this process's whole environment, including any secrets."""
        self.modules = dict.fromkeys(packages)
        """The modules that the server was asked to preload, as an ordered set."""
        self._pending_imports = 0  # number of IMPORT requests without a reply
        self._installed = read_package_folder_mtimes() if packages else ()
        if prestarted is not None and not prestarted.matches(environment, as_user):
            prestarted.end()
            prestarted = None
        self._process = prestarted or PrestartedInterpreter(origin, environment, as_user)
        self._requests = self._process.requests
        self._lock = threading.Lock()
        self.users = 0
        """Number of this server's workers that have not been released. The spawner maintains it."""
        self.spares: set[ForkedProcess] = set()
        """This server's workers that no job has taken yet."""
        # Sending fails if the server has already exited, which ``status`` reveals later.
        with contextlib.suppress(OSError):
            encoded = msgspec.json.encode(variables or {}).decode()
            options = "\n".join(launch.arguments()), encoded, " ".join(packages)
            self._requests.send("\0".join(options).encode()[:OPTIONS_BYTES_MAX])

    def is_fresh(self) -> bool:
        """Return whether a new fork server would have the same state and package versions."""
        if self.modules and self._installed != read_package_folder_mtimes():
            return False
        return self._process.origin == inherited_state()

    def has(self, names: Iterable[str]) -> bool:
        """Return whether all of the given modules are on this server's preload list."""
        return all(name in self.modules for name in names)

    def import_more(self, names: Sequence[str]) -> None:
        """Request more modules to be preloaded.

        The server neither forks nor supervises its workers while it imports them.

        Raises:
            OSError: the fork server has exited, or has too many pending requests.
        """
        with self._lock:
            self._installed = self._installed or read_package_folder_mtimes()
            self._requests.send(IMPORT + " ".join(names).encode())
            self._pending_imports += 1
            self.modules = self.modules | dict.fromkeys(names)

    def import_pipelines(self) -> None:
        """Request that the library's pipeline modules are imported before the next fork."""
        # If the request cannot be sent, workers import the modules themselves.
        with contextlib.suppress(OSError):
            self._requests.send(IMPORT_PIPELINES)

    @property
    def is_importing(self) -> bool:
        """Whether the server is still preloading packages."""
        return bool(self.modules) and self.status is None and not self.is_serving

    @property
    def pid(self) -> int:
        return self._process.process.pid

    @property
    def is_serving(self) -> bool:
        """Whether the server has finished its imports and is ready to fork."""
        with self._lock:
            # The socket is non-blocking, so recv raises if the server has not replied yet.
            with contextlib.suppress(OSError):
                if not self._process.last_message:
                    self._process.last_message = self._requests.recv(MESSAGE_BYTES_MAX)
                while self._pending_imports and self._requests.recv(MESSAGE_BYTES_MAX):
                    self._pending_imports -= 1
            return self._process.last_message == SERVING and not self._pending_imports

    def await_imports(self, within_s: float) -> bool:
        """Wait for a new server's imports. Return False if it exits or the timeout expires."""
        poller = select.poll()
        poller.register(self._requests, select.POLLIN)
        deadline_s = time.monotonic() + within_s
        # A child process of an import can keep the socket open, so check the status too.
        while not self.is_serving and self.status is None and time.monotonic() < deadline_s:
            if poller.poll(1000 * STATUS_CHECK_S) and not self.is_serving:
                self.await_end()
                break
        return self.is_serving

    @property
    def status(self) -> int | None:
        """The server's exit status, or None while it is running."""
        with self._lock:
            return self._process.process.poll()

    def await_end(self) -> bool:
        """Wait for a server that is already exiting. Return False on timeout."""
        with self._lock:
            return self._process.await_end()

    def fork(
        self, connection: int, lifeline: int, errors: int, with_pipelines: bool = False
    ) -> ForkedProcess:
        """Request a worker with the given file descriptors. The fork happens asynchronously.

        Raises:
            OSError: the fork server has exited, or has too many pending requests.
        """
        handle, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with contextlib.ExitStack() as undo, contextlib.closing(server_end):
            undo.callback(handle.close)
            descriptors = [server_end.fileno(), connection, lifeline, errors]
            request = FORK_WITH_PIPELINES if with_pipelines else FORK
            socket.send_fds(self._requests, [request], descriptors)
            undo.pop_all()
        return ForkedProcess(self, handle)

    def error_output(self) -> str:
        """Return the tail of the fork server's error output."""
        errors = self._process.errors
        start = max(0, os.fstat(errors).st_size - ERROR_BYTES_MAX)
        data = os.pread(errors, ERROR_BYTES_MAX, start)
        return data.decode("utf-8", "replace").strip()

    def end(self) -> None:
        """Kill and reap the fork server. All its workers must have been released first."""
        with self._lock:
            self._process.end()

    def disown(self) -> None:
        """Close this process's file descriptors for the fork server, without killing it."""
        self._process.disown()


def read_package_folder_mtimes() -> tuple[int, ...]:
    """Return the modification times of the folders that contain installed packages.

    They change when a package is installed, updated or removed.
    """
    # Imported lazily, because few jobs preload packages.
    from map_reduce.pickling.ownership import install_folders

    folders = sorted(filter(os.path.isdir, install_folders()))
    return tuple(os.stat(folder).st_mtime_ns for folder in folders)


class ForkedProcess:
    """A ``SpawnedProcess`` that was requested from a fork server. Not thread-safe."""

    def __init__(self, fork_server: ForkServer, handle: socket.socket) -> None:
        self._fork_server = fork_server
        self.modules = fork_server.modules
        """The modules that are preloaded in this worker."""
        self._handle = handle
        handle.setblocking(False)  # noqa: FBT003
        self._requested_s = time.monotonic()
        self._pid = 0
        self._status: int | None = None
        self.oom_kill: tuple[int, ...] = ()
        # True once the fork server has exited or closed the handle.
        self._lost = False

    @property
    def pid(self) -> int:
        self._read_messages()
        return self._pid

    @property
    def awaits_packages(self) -> bool:
        return self._fork_server.is_importing

    def record_ready(self) -> None:
        from map_reduce.system.processes.posix import signal_on_close

        # The OOM guard may have paused the worker (``workers/oom_guard.py``). Make the kernel
        # resume it if the fork server exits. ProcessLookupError means that the worker has just
        # exited.
        with contextlib.suppress(ProcessLookupError):
            signal_on_close(self._handle.fileno(), signal.SIGCONT, -self.pid)

    @property
    def fork_server(self) -> ForkServer:
        return self._fork_server

    @property
    def is_overdue(self) -> bool:
        """Whether the fork request has timed out, which can happen even if the server is alive."""
        wait_s = IMPORT_WAIT_S if self._fork_server.is_importing else FORK_WAIT_S
        return not self.pid and time.monotonic() - self._requested_s > wait_s

    def has_ended(self, within_s: float) -> bool:
        self._wait_for_exit_status(within_s)
        return self._status is not None

    def kill(self) -> None:
        # The worker or the fork server may have exited already.
        with contextlib.suppress(OSError):
            self._handle.send(KILL)

    def reap(self, within_s: float) -> int | None:
        # There is no need to wait for a server that is not ready yet. It sends SERVING before it
        # reads any request, and KILL was sent before this check, so it will skip the fork.
        if self._fork_server.is_serving:
            self._wait_for_exit_status(within_s)
        return self._status

    def close(self) -> None:
        self._handle.close()

    def _wait_for_exit_status(self, within_s: float) -> None:
        deadline_s = time.monotonic() + within_s
        poller = select.poll()
        poller.register(self._handle, select.POLLIN)
        self._read_messages()
        while self._status is None and not self._lost:
            left_s = deadline_s - time.monotonic()
            if left_s <= 0 or not poller.poll(1000 * left_s):
                return
            self._read_messages()

    def _read_messages(self) -> None:
        """Process the pending messages on this worker's handle."""
        while not self._lost:
            try:
                message = self._handle.recv(MESSAGE_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                # One of the two sides has closed the handle.
                message = b""
            if message.startswith(FORKED):
                self._pid = int(message[1:])
            elif message.startswith(OOM_KILLED):
                self.oom_kill = tuple(map(int, message[1:].split()))
            elif message.startswith(ENDED):
                self._status = int(message[1:])
            else:
                self._lost = True
