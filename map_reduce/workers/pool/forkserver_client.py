"""Requests worker processes from a fork server.

A new interpreter needs about 50 ms of processor time to import what a worker needs. A fork of one
that has done so needs 2 ms, and shares its memory. So a pool starts one interpreter, the fork
server, which only imports and then forks on request. It has one thread and never runs user code, so
its forks are as good as new. Its own code is in ``workers/child/forkserver.py``.

Each worker process has a *handle*: a socket between the fork server, its parent, and its slot. So
slots never wait for one another::

    pool ── fork, with the worker's descriptors ──▶ fork server      (one socket for all)
    slot ◀── forked 4711 ── the worker, before it closes its copy    (the handle)
    slot ◀── ended -9 ── fork server      it ended by itself, or was killed
    slot ── kill ──▶ fork server          also by closing the handle

Only the fork server signals and reaps its workers, and it signals none that it has reaped. So it
never uses a process id that the kernel has given to another process.

If the fork server ends, nothing hangs: the kernel closes the handles, and all descriptors on their
way to it. Its workers continue, and end with their node or when their slot closes the handle. Only
their exit status is unknown then.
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
"""How long a process can take to start while its fork server still imports packages."""

ERROR_BYTES_MAX = 2000


class ForkServer:
    """The node's handle of one fork server. Safe to use from many threads.

    Args:
        packages: modules that it imports first.
        variables: environment variables that it sets before; None: those of this process, all.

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
        self.modules = dict.fromkeys(packages)
        """Those that it was told to import, in that order."""
        self._unanswered = 0  # requests to import more
        self._installed = installed_at() if packages else ()
        if prestarted is not None and not prestarted.matches(environment, as_user):
            prestarted.end()
            prestarted = None
        self._process = prestarted or PrestartedInterpreter(origin, environment, as_user)
        self._requests = self._process.requests
        self._lock = threading.Lock()
        self.users = 0
        """How many of its worker processes are still in use. Its pool counts them."""
        self.spares: set[ForkedProcess] = set()
        """Those of them that no job has taken."""
        with contextlib.suppress(OSError):  # it has ended, and its status will show that
            encoded = msgspec.json.encode(variables or {}).decode()
            options = "\n".join(launch.arguments()), encoded, " ".join(packages)
            self._requests.send("\0".join(options).encode()[:OPTIONS_BYTES_MAX])

    def is_fresh(self) -> bool:
        """Whether an interpreter started now would inherit the same state, and import the same
        packages."""
        if self.modules and self._installed != installed_at():
            return False
        return self._process.origin == inherited_state()

    def has(self, names: Iterable[str]) -> bool:
        """Whether it has preloaded these modules."""
        return all(name in self.modules for name in names)

    def import_more(self, names: Sequence[str]) -> None:
        """Let it import these modules too. Meanwhile it neither forks nor supervises workers.

        Raises:
            OSError: the fork server has ended, or has too many requests.
        """
        with self._lock:
            self._requests.send(IMPORT + " ".join(names).encode())
            self._unanswered += 1
            self.modules = self.modules | dict.fromkeys(names)

    @property
    def is_importing(self) -> bool:
        """Whether it still imports packages."""
        return bool(self.modules) and self.status is None and not self.is_serving

    @property
    def pid(self) -> int:
        return self._process.process.pid

    @property
    def is_serving(self) -> bool:
        """Whether it is ready to fork."""
        with self._lock:
            with contextlib.suppress(OSError):  # it has not answered yet
                if not self._process.last_message:
                    self._process.last_message = self._requests.recv(MESSAGE_BYTES_MAX)
                while self._unanswered and self._requests.recv(MESSAGE_BYTES_MAX):
                    self._unanswered -= 1
            return self._process.last_message == SERVING and not self._unanswered

    @property
    def status(self) -> int | None:
        """Its exit status if it has ended, else None."""
        with self._lock:
            return self._process.process.poll()

    def await_end(self) -> bool:
        """Wait for its end, which has begun. False if that takes too long."""
        with self._lock:
            return self._process.await_end()

    def fork(
        self, connection: int, lifeline: int, errors: int, with_pipelines: bool = False
    ) -> ForkedProcess:
        """Request a worker process with these descriptors. It starts some time later.

        Raises:
            OSError: the fork server has ended, or has too many requests.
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
        """The end of its error output."""
        errors = self._process.errors
        start = max(0, os.fstat(errors).st_size - ERROR_BYTES_MAX)
        data = os.pread(errors, ERROR_BYTES_MAX, start)
        return data.decode("utf-8", "replace").strip()

    def end(self) -> None:
        """Kill and reap the fork server. All its workers must have been released."""
        with self._lock:
            self._process.end()

    def disown(self) -> None:
        """Close the files that this process holds for it."""
        self._process.disown()


def installed_at() -> tuple[int, ...]:
    """When a package was last installed, updated or removed, in each folder that has some."""
    from map_reduce.pickling.ownership import install_folders  # late: few jobs need packages

    folders = sorted(filter(os.path.isdir, install_folders()))
    return tuple(os.stat(folder).st_mtime_ns for folder in folders)


class ForkedProcess:
    """A worker process requested from a fork server (a ``SpawnedProcess``). Used by one thread."""

    def __init__(self, fork_server: ForkServer, handle: socket.socket) -> None:
        self._fork_server = fork_server
        self.modules = fork_server.modules
        """Those with which it begins."""
        self._handle = handle
        handle.setblocking(False)
        self._requested_s = time.monotonic()
        self._pid = 0
        self._status: int | None = None
        self.oom_kill: tuple[int, ...] = ()
        self._lost = False  # the fork server has ended, or has closed the handle

    @property
    def pid(self) -> int:
        self._read_messages()
        return self._pid

    @property
    def awaits_packages(self) -> bool:
        return self._fork_server.is_importing

    def note_ready(self) -> None:
        from map_reduce.system.processes.posix import signal_on_close

        # The fork server can end while it has paused the worker (``workers/oom_guard.py``).
        with contextlib.suppress(ProcessLookupError):  # the worker has just ended
            signal_on_close(self._handle.fileno(), signal.SIGCONT, -self.pid)

    @property
    def fork_server(self) -> ForkServer:
        return self._fork_server

    @property
    def is_overdue(self) -> bool:
        """Whether the fork server has not forked it for too long, even if it still runs."""
        wait_s = IMPORT_WAIT_S if self._fork_server.is_importing else FORK_WAIT_S
        return not self.pid and time.monotonic() - self._requested_s > wait_s

    def has_ended(self, within_s: float) -> bool:
        self._await_end(within_s)
        return self._status is not None

    def kill(self) -> None:
        with contextlib.suppress(OSError):  # the worker or the fork server has ended
            self._handle.send(KILL)

    def reap(self, within_s: float) -> int | None:
        # A fork server that is not ready yet will find the handle closed and fork nothing. It says
        # that it is ready before it looks, and "kill" was sent before this question.
        if self._fork_server.is_serving:
            self._await_end(within_s)
        return self._status

    def close(self) -> None:
        self._handle.close()

    def _await_end(self, within_s: float) -> None:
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
        """Read the fork server's messages about this worker."""
        while not self._lost:
            try:
                message = self._handle.recv(MESSAGE_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:  # closed at either end
                message = b""
            if message.startswith(FORKED):
                self._pid = int(message[1:])
            elif message.startswith(OOM_KILLED):
                self.oom_kill = tuple(map(int, message[1:].split()))
            elif message.startswith(ENDED):
                self._status = int(message[1:])
            else:
                self._lost = True
