"""The fork server, a process that imports the worker modules once and forks workers on request.

``workers/pool/forkserver_client.py`` explains the design and has a diagram of the messages.

Invariants:

- The fork server has a single thread and runs no user code. Otherwise its forks would inherit stale
  state, such as locks that are never released. It counts its threads before each fork, and exits if
  it finds one that is not fork-safe.
- A worker that has exited stays a zombie until the fork server kills its process group and reaps
  it, in one step. Its pid therefore cannot be reused while the fork server might still signal it.
"""

from __future__ import annotations

import contextlib
import gc
import os
import select
import signal
import socket
import sys
import time
from functools import partial
from typing import NoReturn

import msgspec

from map_reduce.system.machine import CgroupMemory, processors_per_worker, read_process_memory
from map_reduce.system.processes.posix import exit_with_parent, signal_group
from map_reduce.util.environment import set_variables, set_worker_resources
from map_reduce.workers.child.preload import (
    import_optional_modules,
    import_pipeline_modules,
    import_public_classes,
    is_fork_safe,
    preload_modules,
    prepare_workers,
    reseed_generators,
    stop_library_threads,
)
from map_reduce.workers.child.worker import LaunchOptions, run_worker
from map_reduce.workers.exit_status import EXIT_HAS_THREADS, EXIT_START_FAILED
from map_reduce.workers.forkserver_protocol import (
    DESCRIPTORS_PER_FORK,
    ENDED,
    FORK,
    FORK_WITH_PIPELINES,
    FORKED,
    IMPORT,
    IMPORT_PIPELINES,
    MESSAGE_BYTES_MAX,
    OOM_KILLED,
    OPTIONS_BYTES_MAX,
    SERVING,
)
from map_reduce.workers.oom_guard import OomGuard, find_largest_worker

SMALL_SCRIPT_FORKS = 4
"""Number of forks in a script with one small job: two workers, and the spares that replace them.

If these spares caused the optional imports, the script's exit would wait for them.
"""

MANY_FORKS = 8
"""Number of forks after which it pays to import modules that the workers might not need."""

PREPARATION_AGE_S_MAX = 1.0
"""Maximum age of the preparations that a worker inherits. A cgroup's memory limit can change."""

FORK_PAUSE_S = 0.5
"""Minimum interval between forks while memory is short.

Workers then start one at a time, but still before the pool's start timeout expires.
"""


def _send(handle: socket.socket, kind: bytes, *numbers: int) -> None:
    # The slot may have closed its end of the handle.
    with contextlib.suppress(OSError):
        handle.send(kind + b" ".join(b"%d" % number for number in numbers))


class _ForkedChild:
    """The fork server's record of a worker, until it is reaped and its handle is closed."""

    def __init__(self, pid: int, handle: socket.socket) -> None:
        self.handle = handle
        self.oom_kill: tuple[int, ...] = ()
        self._pid = pid  # 0 after the worker is reaped

    @property
    def pid(self) -> int:
        return self._pid

    def is_wanted(self) -> bool:
        """Discard pending messages, and return whether the slot still has the handle open."""
        while True:
            try:
                if not self.handle.recv(MESSAGE_BYTES_MAX):
                    return False
            except BlockingIOError:
                return True
            except OSError:
                return False

    def signal(self, number: int) -> None:
        if self._pid:
            # A newly forked worker may not have its own process group yet.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._pid, number)

    def kill_for_memory(self, used_mb: int, limit_mb: int) -> None:
        self.oom_kill = used_mb, limit_mb
        self.kill()
        _send(self.handle, OOM_KILLED, *self.oom_kill)

    def kill(self) -> None:
        if self._pid:
            signal_group(self._pid)
            # Also kill by pid, because a newly forked worker may not have its own group yet.
            os.kill(self._pid, signal.SIGKILL)

    def reap(self) -> bool:
        """If the worker has exited, reap it, send its status to the slot, and return True."""
        if os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOWAIT | os.WNOHANG) is None:
            return False
        self.kill()
        _, status = os.waitpid(self._pid, 0)
        self._pid = 0
        _send(self.handle, ENDED, os.waitstatus_to_exitcode(status))
        return True


class ForkServerLoop:
    """The fork server's main loop, which starts after the initial imports."""

    def __init__(
        self,
        requests: socket.socket,
        lifeline: int,
        options: LaunchOptions,
    ) -> None:
        self._requests = requests
        self._has_packages = False
        self._preloaded_bytes = 0
        self._lifeline = lifeline
        self._options = options
        self._workers: set[_ForkedChild] = set()
        self._oom_guard = _make_oom_guard()
        self._forked_s = 0.0
        self._prepared_until_s = 0.0
        self._forks = 0
        # Workers by the file descriptor of their handle, until the slot closes that handle.
        self._by_handle: dict[int, _ForkedChild] = {}
        self._poller = select.poll()
        # SIGCHLD writes to this pipe (see set_wakeup_fd), which wakes the poll when a child exits.
        self._sigchld_reader, self._sigchld_writer = os.pipe()
        for end in (self._sigchld_reader, self._sigchld_writer):
            os.set_blocking(end, False)

    def preload(self, names: str, variables: str = "{}") -> None:
        """Import the space-separated modules. The first call also sets the JSON ``variables``."""
        if not self._has_packages:
            self._has_packages = True
            # Packages read their thread limits at import time.
            set_worker_resources(processors_per_worker(self._options.limits.slots))
            set_variables(msgspec.json.decode(variables), whole=False)
        self._preloaded_bytes += preload_modules(names.split())
        stop_library_threads()
        _exit_unless_fork_safe()
        self._oom_guard = _make_oom_guard()

    def serve(self) -> None:
        """Handle requests until the node disconnects."""
        signal.signal(signal.SIGCHLD, lambda *_: None)
        # The signal mask is inherited, and the node's program may have blocked SIGCHLD.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
        signal.set_wakeup_fd(self._sigchld_writer, warn_on_full_buffer=False)
        for end in (self._sigchld_reader, self._requests.fileno()):
            self._poller.register(end, select.POLLIN)
        # Without this, garbage collection in a worker would copy every shared page.
        gc.freeze()
        self._requests.send(SERVING)
        while True:
            self._poller.modify(self._requests, select.POLLIN if self._may_fork() else 0)
            ready = {number for number, _ in self._poller.poll(self._wait_ms())}
            self._oom_guard.check(self._workers)
            if self._sigchld_reader in ready:
                os.read(self._sigchld_reader, 1 << 12)
                self._reap()
            for number in ready & self._by_handle.keys():
                self._handle_kill(self._by_handle[number])
            if self._requests.fileno() in ready and not self._take_request():
                return

    def _wait_ms(self) -> float | None:
        wait_s = self._oom_guard.wait_s
        return 1000 * wait_s if self._workers and wait_s is not None else None

    def _may_fork(self) -> bool:
        """Return whether a fork is allowed now. Forks are throttled while memory is short."""
        if not self._workers or not self._oom_guard.is_short:
            return True
        return time.monotonic() - self._forked_s > FORK_PAUSE_S

    def _take_request(self) -> bool:
        """Handle one fork or import request. Return False if the node has disconnected."""
        message, descriptors, _, _ = socket.recv_fds(
            self._requests, OPTIONS_BYTES_MAX, DESCRIPTORS_PER_FORK
        )
        if message.startswith(IMPORT):
            # A folder on the import path might have been created since this process started.
            sys.path_importer_cache.clear()
            self.preload(message[1:].decode())
            gc.freeze()
            self._requests.send(SERVING)
            return True
        if message == IMPORT_PIPELINES:
            import_optional_modules()
            import_pipeline_modules()
            gc.freeze()
            return True
        if message not in (FORK, FORK_WITH_PIPELINES):
            return False
        self._prepare_fork(with_pipelines=message == FORK_WITH_PIPELINES)
        if len(os.listdir("/proc/self/task")) > 1:
            _exit_unless_fork_safe()
        handle = socket.socket(fileno=descriptors[0])
        handle.setblocking(False)  # noqa: FBT003
        if not _is_request_live(handle) or not self._fork(handle, *descriptors[1:]):
            handle.close()
        for descriptor in descriptors[1:]:
            os.close(descriptor)
        return True

    def _prepare_fork(self, *, with_pipelines: bool) -> None:
        """Fill caches and import optional modules of this library, so that workers share them."""
        known = len(sys.modules)
        if time.monotonic() >= self._prepared_until_s:
            prepare_workers()
            self._prepared_until_s = time.monotonic() + PREPARATION_AGE_S_MAX
        self._forks += 1
        # Defer these imports, because a small script does not need them. If packages are preloaded,
        # deferring saves comparatively little, so import before the first fork.
        if self._has_packages or self._forks > SMALL_SCRIPT_FORKS:
            import_optional_modules()
            if with_pipelines:
                import_pipeline_modules()
        if self._forks > MANY_FORKS:
            import_public_classes()
        if len(sys.modules) > known:
            gc.freeze()

    def _fork(self, handle: socket.socket, connection: int, lifeline: int, errors: int) -> bool:
        try:
            pid = os.fork()
        except OSError as error:
            os.write(errors, f"cannot fork: {error.strerror}".encode())
            return False
        if not pid:
            self._become_worker(handle, connection, lifeline, errors)
        self._forked_s = time.monotonic()
        worker = _ForkedChild(pid, handle)
        self._workers.add(worker)
        self._by_handle[handle.fileno()] = worker
        self._poller.register(handle, select.POLLIN)
        return True

    def _become_worker(
        self, handle: socket.socket, connection: int, lifeline: int, errors: int
    ) -> NoReturn:
        """In the forked child, close the fork server's file descriptors and run the worker."""
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            os.setsid()
            _send(handle, FORKED, os.getpid())
            os.dup2(errors, 1)
            os.dup2(errors, 2)
            os.close(errors)
            for own in (self._sigchld_reader, self._sigchld_writer, self._lifeline):
                os.close(own)
            others = [worker.handle for worker in self._by_handle.values()]
            for inherited in (self._requests, handle, *others):
                inherited.close()
            if self._has_packages:
                reseed_generators()
            os.set_inheritable(connection, False)
            exit_with_parent(lifeline)
            run_worker(socket.socket(fileno=connection), self._options, self._preloaded_bytes)
        except BaseException:  # noqa: BLE001  the child must never return to the server loop
            sys.excepthook(*sys.exc_info())
        finally:
            os._exit(EXIT_START_FAILED)

    def _handle_kill(self, worker: _ForkedChild) -> None:
        """Kill a worker whose slot has sent ``KILL`` or closed the handle."""
        worker.kill()
        if not worker.is_wanted():
            self._poller.unregister(worker.handle)
            del self._by_handle[worker.handle.fileno()]
            worker.handle.close()

    def _reap(self) -> None:
        for worker in [*self._workers]:
            if worker.reap():
                self._workers.discard(worker)


def _is_request_live(handle: socket.socket) -> bool:
    """Return whether a fork request is still valid: its slot has neither sent KILL nor hung up."""
    try:
        handle.recv(MESSAGE_BYTES_MAX)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False


def _make_oom_guard() -> OomGuard:
    """Return an OOM guard that uses this process's current size as the size of an idle worker."""
    find_largest = partial(find_largest_worker, idle_bytes=read_process_memory(os.getpid()))
    return OomGuard(CgroupMemory(), find_largest=find_largest)


def _exit_unless_fork_safe() -> None:
    if not is_fork_safe():
        print("it has started threads", file=sys.stderr)
        os._exit(EXIT_HAS_THREADS)


def main() -> None:
    """Entry point of the fork server. ``workers/interpreter.py`` supplies the arguments."""
    requests, lifeline = map(int, sys.argv[1:])
    exit_with_parent(lifeline)
    sock = socket.socket(fileno=requests)
    # gevent or a default socket timeout can make the socket non-blocking.
    sock.setblocking(True)  # noqa: FBT003
    setup = sock.recv(OPTIONS_BYTES_MAX).decode()
    if not setup:
        # The node has disconnected.
        return
    arguments, variables, packages = setup.split("\0")
    options = LaunchOptions.read(arguments.split("\n"))
    server = ForkServerLoop(sock, lifeline, options)
    if packages:
        server.preload(packages, variables)
    server.serve()
