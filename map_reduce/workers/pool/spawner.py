"""Decides how each worker process starts: from which fork server, or as a new interpreter.

A fork is much cheaper. So workers are forks as long as these are as good as new: while the
environment, the import path, the working folder, standard output and standard error are still
those with which the fork server was started. If one of them has changed (a script can set a
variable between two jobs), another fork server is started, and the old one ends with its last
worker.

If jobs need the same packages repeatedly, another fork server preloads them, and the workers of
such jobs are its forks (``workers/child/preload.py``). Only ``PRELOADABLE_MODULES`` qualify; each
worker imports all other modules itself. A node keeps the few most recently used of these fork
servers, within a fraction of its memory.

The jobs of a script name their packages, so these are imported before the first fork. The script's
first such server begins at once, with the packages that the script names, or else when the
script opens a table. It imports further ones when a job needs them. The job gets a new server
instead if the others are at work, or are still importing mostly packages that it does not need.

A fork server can end before it has forked anything, or report other threads (for example because a
``.pth`` file imports a library that starts some). Then fork servers are impossible here, and every
further worker of this pool gets its own interpreter. So it is on macOS and Windows. A script's
spare interpreters preload its packages while they wait for a job.
"""

from __future__ import annotations

import contextlib
import logging
import signal
import socket
import sys
import threading
from collections.abc import Sequence

from map_reduce.shipping.installed_imports import PRELOADABLE_MODULES, select_preloadable
from map_reduce.system.machine import CgroupMemory, read_process_memory
from map_reduce.system.processes import HAS_FORK_SERVER, Lifeline
from map_reduce.workers.exit_status import describe_exit
from map_reduce.workers.frames import Imported
from map_reduce.workers.interface import JobKey
from map_reduce.workers.interpreter import PrestartedInterpreter
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool.forkserver_client import ForkedProcess, ForkServer
from map_reduce.workers.pool.interpreter_process import InterpreterProcess
from map_reduce.workers.process import SpawnedProcess

log = logging.getLogger(__name__)

PRELOADED_SERVERS_MAX = 3
"""How many fork servers with packages a node can have."""

PRELOAD_MEMORY_SHARE = 4
"""They can use at most the total memory divided by this number."""

_COMPANIONS = {"pandas": ("numpy", "pyarrow"), "pyarrow": ("numpy", "pyarrow.parquet")}
"""The modules that come with the packages for tables, which the script may not have imported."""

_PIPELINE_MODULE = "map_reduce.execution.pipeline.program"
"""A script that runs pipelines has imported it."""

AWAITED_FAILURES_MAX = 2
"""After this many fork servers have failed, no job waits for another. A slot has one more try."""

IMPORT_SETS_MAX = 32
"""For how many kinds of imports a node remembers what jobs have imported."""


class _Preload:
    """The modules that jobs with the same imports have needed, and the fork servers that preload
    them."""

    def __init__(self) -> None:
        self.importers: dict[str, str] = {}
        """Modules, each with the first job that has imported it."""
        self.repeated: dict[str, None] = {}
        """Those that another job has imported, too."""
        self.fork_server: ForkServer | None = None
        self.loading: ForkServer | None = None
        """It still imports them, and will replace the other."""
        self.is_possible = True

    def fork_servers(self) -> list[ForkServer]:
        return [entry for entry in (self.fork_server, self.loading) if entry is not None]


def _loaded_parts(packages: Sequence[str]) -> list[str]:
    """The preloadable modules of these packages that this process has imported, in its order."""
    loaded = (name for name in [*sys.modules] if name in PRELOADABLE_MODULES)
    return [name for name in loaded if name.partition(".")[0] in packages]


def _list_modules(packages: Sequence[str]) -> list[str]:
    """The modules that a fork server imports for these packages of a script."""
    names = [name for package in packages for name in (package, *_COMPANIONS.get(package, ()))]
    return [*dict.fromkeys([*_loaded_parts(names), *names])]


class WorkerSpawner:
    """Starts worker processes, and releases them. Safe to use from many threads.

    Args:
        in_script: whether all jobs are those of this process.
    """

    def __init__(self, launch: LaunchSettings, *, in_script: bool = False) -> None:
        self.launch = launch
        self._in_script = in_script
        self._preloads: dict[
            bytes, _Preload
        ] = {}  # by the jobs' imports; the one used last is last
        self._lock = threading.Lock()
        self._fork_server: ForkServer | None = None  # from which the next worker is forked
        self._fresh_for: JobKey | None = None  # the job for which it was last found fresh
        self._retired: set[ForkServer] = set()  # which still have workers
        self._possible = HAS_FORK_SERVER
        self._failures = 0  # of fork servers with packages
        self._interpreters: set[InterpreterProcess] = set()
        self._packages: dict[str, None] | None = {}  # for spare interpreters; None: that has failed
        self._closed = threading.Event()
        self._watch: threading.Thread | None = None

    @property
    def is_slow(self) -> bool:
        """Whether each worker needs a new interpreter."""
        return not self._possible

    def prepare(self, prestarted: PrestartedInterpreter | None = None) -> None:
        """Start the fork server, since workers will be needed soon. Use the prestarted interpreter
        if it has the same settings."""
        with self._lock, contextlib.suppress(OSError):  # reported when a worker is wanted
            self._general_server(prestarted)

    def preload(self, packages: Sequence[str]) -> None:
        """Begin to import packages that the script's workers will probably need, unless a fork
        server has others already."""
        with self._lock:
            self._note_packages(packages)
            if packages and self._in_script and not self._servers_with_packages():
                self._preloaded_server(" ".join(packages).encode())

    def _note_packages(self, packages: Sequence[str]) -> None:
        """Let the next spare interpreters import these packages of the script."""
        if self._in_script and self._packages is not None:
            self._packages = self._packages | dict.fromkeys(packages)

    def start(
        self,
        connection: socket.socket,
        lifeline: Lifeline,
        errors: int,
        imports: bytes | None = b"",
        *,
        is_spare: bool = False,
    ) -> SpawnedProcess:
        """Start a process that runs ``workers/child/worker.py`` with these descriptors, for a job
        with these imports. With None, it begins without any packages. ``is_spare``: no job waits
        for it yet.

        Raises:
            OSError: the process cannot be started.
        """
        # Needless imports would cost time, and could run a user's file with a module's name.
        with_pipelines = not self._in_script or _PIPELINE_MODULE in sys.modules
        with self._lock:
            while (
                fork_server := (None if imports is None else self._preloaded_server(imports))
                or self._general_server()
            ) is not None:
                try:
                    forked = fork_server.fork(
                        connection.fileno(), lifeline.child_end, errors, with_pipelines
                    )
                except ConnectionError:  # it has just ended
                    if not fork_server.await_end():
                        break
                except OSError:  # it has too many requests
                    break
                else:
                    fork_server.users += 1
                    if is_spare:
                        fork_server.spares.add(forked)
                    return forked
            self._note_packages((imports or b"").decode().split() if self._in_script else ())
            parts = _loaded_parts([*self._packages]) if is_spare and self._packages else []
        interpreter = InterpreterProcess(self.launch, connection, lifeline, errors, parts)
        with self._lock:
            self._interpreters.add(interpreter)
            if self._watch is None:
                self._watch = threading.Thread(
                    target=self._watch_memory, name="map-reduce-memory", daemon=True
                )
                self._watch.start()
        return interpreter

    def _watch_memory(self) -> None:
        """Do for interpreters what a fork server does for its forks."""
        if (room := CgroupMemory()).look() is None:
            return
        from map_reduce.workers.oom_guard import OomGuard  # late: few nodes need it here

        guard = OomGuard(room)
        while (wait_s := guard.wait_s) is not None and not self._closed.wait(wait_s):
            with self._lock:
                living = [*self._interpreters]
            guard.check(living)

    def learn(self, job: JobKey, imported: Imported) -> None:
        """Note that a job has imported these modules, which took long. If another job with the same
        imports has done so before, start a fork server that begins with them."""
        if job.is_limited or not (self._in_script or job.imports):
            return
        allowed = select_preloadable(imported.names) if self._in_script else PRELOADABLE_MODULES
        names = [name for name in imported.names if name in allowed]
        with self._lock:
            preload = self._preloads.setdefault(job.imports, _Preload())
            if self._in_script and (present := self._find_serving(job.imports.decode().split())):
                preload.repeated.update(present.modules)
            repeated = [
                entry
                for entry in names
                if preload.importers.setdefault(entry, job.job_id) != job.job_id
            ]
            preload.repeated.update(dict.fromkeys(repeated))
            usable = self._preloads.values() if self._in_script else [preload]
            is_covered = any(
                entry.loading or (entry.fork_server and entry.fork_server.has(repeated))
                for entry in usable
            )
            if repeated and not is_covered and preload.is_possible and self._possible:
                variables = None if self._in_script else imported.variables
                with contextlib.suppress(OSError):  # workers import the packages themselves
                    preload.loading = ForkServer(self.launch, None, [*preload.repeated], variables)
            self._free_memory()

    def has_packages(self, imports: bytes) -> bool:
        """Whether a process for a job with these imports begins with packages, unlike those that
        were started for any job."""
        if not imports:
            return False
        with self._lock:
            own = self._preloaded_server(imports)
            return own is not None and own is not self._preloaded_server(b"")

    def _preloaded_server(self, imports: bytes) -> ForkServer | None:
        """Return the fork server that has preloaded what such jobs need. Call with the lock
        held."""
        if imports in self._preloads:
            self._preloads[imports] = self._preloads.pop(imports)
        if self._in_script:
            return self._choose_for_script(imports)
        if (preload := self._preloads.get(imports)) is None:
            return None
        self._refresh(preload)
        return preload.fork_server

    def _refresh(self, preload: _Preload) -> None:
        """Note which of its fork servers have become ready, have ended, or are out of date."""
        loading = preload.loading
        fork_server = preload.fork_server
        if loading is not None and loading.status is not None:
            log.info("packages are not preloaded: %s", loading.error_output())
            preload.is_possible = False
            self._failures += 1
            self._retire(loading)
        elif loading is not None and loading.is_serving:
            preload.loading = None
            preload.fork_server = loading
            if fork_server is not None:
                self._retire(fork_server)
            self._free_memory()
        if preload.fork_server is not None and preload.fork_server.status is not None:
            self._retire(preload.fork_server)
        for fork_server in preload.fork_servers():
            if not fork_server.is_fresh():
                self._retire(fork_server)

    def _choose_for_script(self, imports: bytes) -> ForkServer | None:
        """Return the fork server for a job that names these packages. If it is still importing, it
        forks when it has ended that."""
        for preload in [*self._preloads.values()]:
            self._refresh(preload)
        own = self._preloads.setdefault(imports, _Preload())
        packages = [name for name in imports.decode().split() if name in PRELOADABLE_MODULES]
        if (serving := self._find_serving(packages)) is not None or not packages:
            return serving
        if own.is_possible and self._possible and self._failures < AWAITED_FAILURES_MAX:
            with contextlib.suppress(OSError):  # workers import the packages themselves
                return own.loading or self._load(own, packages)
        return self._find_serving(())

    def _find_serving(self, packages: Sequence[str]) -> ForkServer | None:
        """Return a fork server that is ready with these packages. The one with the most modules is
        best, since a job's items can need further ones."""
        servers = (preload.fork_server for preload in self._preloads.values())
        able = [server for server in servers if server is not None and server.has(packages)]
        return max(able, key=lambda server: len(server.modules), default=None)

    def _load(self, own: _Preload, packages: Sequence[str]) -> ForkServer:
        """Return a fork server that is importing these packages. Raises OSError."""
        needed = _list_modules(packages)
        for server in reversed(self._servers_with_packages()):
            others = server.modules.keys() - needed
            if server.is_importing and len(others) > len(needed):
                continue  # a new one is ready sooner
            if server.has(packages):
                return server
            if server.users == len(server.spares):
                server.import_more(needed)
                self._detach(server)
                break
        else:
            server = ForkServer(self.launch, None, needed)
        own.loading = server
        return server

    def _free_memory(self) -> None:
        """End the fork servers with packages that were not used for longest, if there are too many
        or they take too much memory. Call with the lock held."""
        if self._in_script and len(self._servers_with_packages()) <= PRELOADED_SERVERS_MAX:
            return
        from map_reduce.execution.shuffle.memory import memory_of_machine  # late: seldom needed

        while len(self._preloads) > IMPORT_SETS_MAX:
            oldest = next(iter(self._preloads))
            self._end_preload(self._preloads[oldest])
            del self._preloads[oldest]
        while holders := [entry for entry in self._preloads.values() if entry.fork_servers()]:
            used = [
                read_process_memory(fork_server.pid)
                for entry in holders
                for fork_server in entry.fork_servers()
            ]
            is_too_much = sum(used) > memory_of_machine() // PRELOAD_MEMORY_SHARE
            if not is_too_much and len(used) <= PRELOADED_SERVERS_MAX:
                return
            holders[0].is_possible = len(holders) > 1  # else it is too large by itself
            self._end_preload(holders[0])

    def _end_preload(self, preload: _Preload) -> None:
        for fork_server in preload.fork_servers():
            self._retire(fork_server)

    def is_fresh(self, process: SpawnedProcess, job: JobKey) -> bool:
        """Whether a process started now for this job would inherit the same state.

        They are compared once for each job. That takes several system calls, and each of them waits
        if another thread of the script holds the interpreter's lock.
        """
        if isinstance(process, ForkedProcess):
            fork_server = process.fork_server
            with self._lock:
                fork_server.spares.discard(process)
                if (better := self._preloaded_server(b"")) is not None:
                    return fork_server is better and process.modules is better.modules
            if fork_server is not self._fork_server:
                return False
            if job != self._fresh_for and not fork_server.is_fresh():
                return False
            self._fresh_for = job
            return True
        assert isinstance(process, InterpreterProcess)
        with self._lock:
            if process.has_failed:
                log.info("packages are not preloaded: a worker exited while it imported them")
                self._packages = None
            elif self._in_script:
                self._note_packages(job.imports.decode().split())
            if process.awaits_packages and self._packages is None:
                return False
        return process.is_fresh()

    def release_process(self, process: SpawnedProcess) -> None:
        """Release a process that has ended, or whose end is not awaited."""
        if isinstance(process, ForkedProcess):
            fork_server = process.fork_server
            overdue = process.is_overdue
            with self._lock:
                fork_server.users -= 1
                fork_server.spares.discard(process)
                if (
                    overdue and fork_server not in self._retired
                ):  # for example because it is suspended
                    self._retire(fork_server)
                elif fork_server in self._retired and not fork_server.users:
                    self._retired.discard(fork_server)
                    fork_server.end()
        elif isinstance(process, InterpreterProcess):
            with self._lock:
                self._interpreters.discard(process)
        process.close()

    def close(self) -> None:
        """End the fork servers. All workers must have been released."""
        with self._lock:
            self._possible = False
            for fork_server in self._fork_servers():
                fork_server.end()
            self._fork_server = None
            self._preloads.clear()
            self._retired.clear()
        self._closed.set()
        if self._watch is not None:
            self._watch.join()

    def disown(self) -> None:
        """Release the fork servers in a fork of this process, where the lock may be held for
        ever."""
        for fork_server in self._fork_servers():
            fork_server.disown()

    def _servers_with_packages(self) -> list[ForkServer]:
        return [server for entry in self._preloads.values() for server in entry.fork_servers()]

    def _fork_servers(self) -> list[ForkServer]:
        general = [] if self._fork_server is None else [self._fork_server]
        return [*general, *self._servers_with_packages(), *self._retired]

    def _general_server(self, prestarted: PrestartedInterpreter | None = None) -> ForkServer | None:
        """The fork server to fork from, or None if there can be none. Call with the lock held."""
        fork_server = self._fork_server
        if fork_server is not None and (status := fork_server.status) is not None:
            if status >= 0 or not fork_server.is_serving:
                self._give_up(fork_server, status)
            else:  # it was killed from outside; supervisors send SIGTERM to all processes at once
                level = logging.INFO if status == -signal.SIGTERM else logging.WARNING
                log.log(level, "the fork server stopped: %s", describe_exit(status))
                self._retire(fork_server)
        elif fork_server is not None and not fork_server.is_fresh():
            self._retire(fork_server)
        if self._fork_server is None and self._possible:
            self._fork_server = ForkServer(self.launch, prestarted)
        return self._fork_server

    def _retire(self, fork_server: ForkServer) -> None:
        """Start no more processes from this fork server."""
        if fork_server is self._fork_server:
            self._fork_server = None
        self._detach(fork_server)
        if fork_server.users:
            self._retired.add(fork_server)
        else:
            fork_server.end()

    def _detach(self, fork_server: ForkServer) -> None:
        for preload in self._preloads.values():
            if fork_server is preload.fork_server:
                preload.fork_server = None
            elif fork_server is preload.loading:
                preload.loading = None

    def _give_up(self, fork_server: ForkServer, status: int) -> None:
        self._possible = False
        cause_of_exit = describe_exit(status)
        output = fork_server.error_output()
        log.warning(
            "worker processes start without a fork server, which is slower: the fork server %s: %s",
            cause_of_exit,
            output,
        )
        self._retire(fork_server)
