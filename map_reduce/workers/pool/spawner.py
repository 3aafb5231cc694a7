"""Decides how to start each worker: by forking it from a fork server, or as a new interpreter.

Forking is much cheaper, so it is used whenever a fork is equivalent to a new interpreter. That
holds while the environment, import path, working folder, standard output and standard error are
unchanged since the fork server started. If one of them changes, for example because a script sets a
variable between two jobs, a new fork server is started. The old one exits with its last worker.

If jobs repeatedly need the same packages, a separate fork server preloads them and forks those
jobs' workers (``workers/child/preload.py``). Only ``PRELOADABLE_MODULES`` and ``REQUESTED_MODULES``
qualify, and each worker imports all other modules itself. A job never uses a server with one of the
latter that the job has not requested. A node keeps a few of these servers, and evicts the least
recently used one if they exceed a fraction of its memory.

The modules that the user names in ``MAP_REDUCE_PRELOAD`` count as needed by every job, so every
preloading server has them. Only jobs with a worker limit or GPUs then use the general server.

On an embedded node, jobs list their packages, so these are imported before the first fork. The
first preloading server starts immediately with the packages that the script mentions, or else when
the script opens a table. It imports more packages when a job needs them. The job gets a new server
instead if the existing ones have active workers, or are mostly importing packages that it does not
need. An idle general server can become a preloading one, and is replaced when a job needs that.

A fork server can exit before its first fork, or find that it has other threads, for example because
a ``.pth`` file imports a library that starts some. The pool then stops using fork servers, and
gives every later worker its own interpreter, as it always does on macOS and Windows. In that mode,
an embedded node's spare interpreters preload the script's packages while they wait for a job.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Iterable, Sequence

from map_reduce.errors import ConfigError
from map_reduce.shipping.installed_imports import (
    PRELOADABLE_MODULES,
    REQUESTED_MODULES,
    digest_environment,
    find_requested_modules,
    select_preloadable,
    split_request,
)
from map_reduce.system.machine import CgroupMemory, read_process_limits, read_process_memory
from map_reduce.system.processes import HAS_FORK_SERVER, Lifeline
from map_reduce.workers.exit_status import EXIT_HAS_THREADS, describe_exit
from map_reduce.workers.frames import Imported
from map_reduce.workers.interface import JobKey
from map_reduce.workers.interpreter import PrestartedInterpreter
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool.forkserver_client import ForkedProcess, ForkServer
from map_reduce.workers.pool.interpreter_process import InterpreterProcess
from map_reduce.workers.preload_setting import PRELOAD_VARIABLE
from map_reduce.workers.process import SpawnedProcess

log = logging.getLogger(__name__)

PRELOADED_SERVERS_MAX = 3
"""Maximum number of preloading fork servers per node."""

PRELOAD_MEMORY_DIVISOR = 4
"""Divisor of the total memory that gives the budget for all preloading fork servers."""

_COMPANIONS = {"pandas": ("numpy", "pyarrow"), "pyarrow": ("numpy", "pyarrow.parquet")}
"""Extra modules to preload with each table package, even if the script has not imported them."""

_PIPELINE_MODULE = "map_reduce.execution.pipeline.pipeline_program"
"""A module whose presence in ``sys.modules`` shows that the script runs pipelines."""

AWAITED_FAILURES_MAX = 2
"""Number of failed preloading fork servers after which jobs stop waiting for new ones.

This leaves a slot one more try to start its worker.
"""

NAMED_IMPORTS_S_MAX = 120.0
"""Timeout for the first import of the modules in ``MAP_REDUCE_PRELOAD``."""

IMPORT_SETS_MAX = 32
"""Maximum number of distinct import lists for which a node tracks the modules that jobs load."""


class _Preload:
    """The modules loaded by jobs with the same import list, and the servers that preload them."""

    def __init__(self) -> None:
        self.importers: dict[str, str] = {}
        """Maps each module to the id of the first job that imported it."""
        self.repeated: dict[str, None] = {}
        """The modules that more than one job has imported, as an ordered set."""
        self.fork_server: ForkServer | None = None
        self.loading: ForkServer | None = None
        """A server that is still importing, and replaces ``fork_server`` once it is ready."""
        self.is_possible = True

    def fork_servers(self) -> list[ForkServer]:
        return [entry for entry in (self.fork_server, self.loading) if entry is not None]


def _list_loaded_modules(packages: Sequence[str]) -> list[str]:
    """Return the packages' preloadable modules that this process has loaded, in import order."""
    loaded = (name for name in [*sys.modules] if name in PRELOADABLE_MODULES)
    return [name for name in loaded if name.partition(".")[0] in packages]


def _list_modules(packages: Sequence[str]) -> list[str]:
    """Return the modules that a fork server should import to preload a script's packages."""
    names = [name for package in packages for name in (package, *_COMPANIONS.get(package, ()))]
    return [*dict.fromkeys([*_list_loaded_modules(names), *names])]


def _list_packages(imports: bytes) -> list[str]:
    """Return the names in an embedded job's import list that a fork server can preload."""
    listed = PRELOADABLE_MODULES | REQUESTED_MODULES
    return [name for name in imports.decode().split() if name in listed]


def _is_allowed(server: ForkServer, requested: Iterable[str]) -> bool:
    """Return whether a job has requested all of the server's configurable modules."""
    return REQUESTED_MODULES.intersection(server.modules).issubset(requested)


def _describe_failed_import(server: ForkServer) -> str:
    """Return the reason why a new fork server is not serving."""
    status = server.status
    if status is None:
        return f"the import did not finish within {NAMED_IMPORTS_S_MAX:g} s"
    if status == EXIT_HAS_THREADS:
        return "the import starts threads, which forked workers would not have"
    lines = server.error_output().splitlines()
    frames = [number for number, line in enumerate(lines) if line.startswith("  ")]
    if status == 1 and frames:
        # Omit the traceback's frames, which are indented and precede the exception.
        return "\n".join(lines[frames[-1] + 1 :] or lines)
    return "\n".join([f"the importing process {describe_exit(status)}", *lines])


class WorkerSpawner:
    """Starts worker processes, and manages their fork servers. Thread-safe.

    Args:
        in_script: whether the node is embedded, so that all jobs come from this process.
    """

    def __init__(self, launch: LaunchSettings, *, in_script: bool = False) -> None:
        self.launch = launch
        self._in_script = in_script
        # Keyed by the jobs' import lists, and ordered from least to most recently used.
        self._preloads: dict[bytes, _Preload] = {}
        self._lock = threading.Lock()
        self._fork_server: ForkServer | None = None  # the server without preloaded packages
        # The last job for which ``_fork_server`` was known to be up to date.
        self._fresh_for: JobKey | None = None
        self._retired: set[ForkServer] = set()  # replaced servers that still have workers
        self._possible = HAS_FORK_SERVER
        self._has_announced_pipelines = False
        self._named: Sequence[str] = ()  # the modules in MAP_REDUCE_PRELOAD
        self._failures = 0  # number of preloading fork servers that have failed
        self._interpreters: set[InterpreterProcess] = set()
        # The packages for spare interpreters to preload, or None if preloading has failed.
        self._packages: dict[str, None] | None = {}
        self._closed = threading.Event()
        self._watch: threading.Thread | None = None

    @property
    def is_slow(self) -> bool:
        """Whether workers start as new interpreters, because no fork server is available."""
        return not self._possible

    def prepare(self, prestarted: PrestartedInterpreter | None = None) -> None:
        """Start the fork server in advance, reusing ``prestarted`` if its settings still match."""
        # A failure is reported later, when a worker is needed.
        with self._lock, contextlib.suppress(OSError):
            self._general_server(prestarted)

    def preload_named(self, modules: Sequence[str]) -> None:
        """Import the modules of ``MAP_REDUCE_PRELOAD`` for all later workers, and wait for that.

        Raises:
            ConfigError: the modules cannot be imported, or are not fork-safe.
        """
        if not modules:
            return
        with self._lock:
            self._named = modules
            self._preloaded_server(b"")
            servers = self._servers_with_packages()
        # There is no server if the system cannot fork. Workers then import the modules themselves.
        for server in servers:
            if not server.await_imports(NAMED_IMPORTS_S_MAX):
                raise ConfigError(
                    f"{PRELOAD_VARIABLE}={os.environ.get(PRELOAD_VARIABLE)} cannot be preloaded. "
                    "Correct the names, or remove the module that fails: "
                    + _describe_failed_import(server)
                )

    def preload(self, packages: Sequence[str]) -> None:
        """Start preloading packages that the script's workers will probably need.

        No fork server is started if a preloading one already exists.
        """
        with self._lock:
            self._record_packages(packages)
            if packages and self._in_script and not self._servers_with_packages():
                self._preloaded_server(" ".join(packages).encode())

    def preload_pipelines(self) -> bool:
        """Make the general fork server import the pipeline modules. Return whether it was asked."""
        with self._lock:
            server = self._fork_server
            if server is None or self._has_announced_pipelines:
                return False
            self._has_announced_pipelines = True
            # A script with preloaded packages forks its workers from another server.
            if self._servers_with_packages():
                return False
            server.import_pipelines()
            return True

    def _record_packages(self, packages: Sequence[str]) -> None:
        """Add packages to the list that an embedded node's spare interpreters preload."""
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
        """Start a process that runs ``workers/child/worker.py`` with the given file descriptors.

        Args:
            imports: the job's import list, or None to start without any preloaded packages.
            is_spare: whether the worker is started in advance, with no job waiting for it.

        Raises:
            OSError: the process cannot be started.
        """
        # Unnecessary imports would cost time, and could run a user's file that shadows a module.
        with_pipelines = not self._in_script or _PIPELINE_MODULE in sys.modules
        with self._lock:
            while (fork_server := self._choose_server(imports, is_spare)) is not None:
                try:
                    forked = fork_server.fork(
                        connection.fileno(), lifeline.child_end, errors, with_pipelines
                    )
                except ConnectionError:
                    # The fork server has just exited. Reap it, and try again with a new one.
                    if not fork_server.await_end():
                        break
                except OSError:
                    # The fork server has too many pending requests. Fall back to an interpreter.
                    break
                else:
                    fork_server.users += 1
                    if is_spare:
                        fork_server.spares.add(forked)
                    return forked
            self._record_packages((imports or b"").decode().split() if self._in_script else ())
            parts = _list_loaded_modules([*self._packages]) if is_spare and self._packages else []
        interpreter = InterpreterProcess(self.launch, connection, lifeline, errors, parts)
        with self._lock:
            self._interpreters.add(interpreter)
            if self._watch is None:
                self._watch = threading.Thread(
                    target=self._watch_memory, name="map-reduce-memory", daemon=True
                )
                self._watch.start()
        return interpreter

    def _choose_server(self, imports: bytes | None, is_spare: bool) -> ForkServer | None:
        """Return the fork server for a new worker, if any. Call with the lock held."""
        if imports is not None and (server := self._preloaded_server(imports)):
            return server
        if is_spare and self._in_script and self._fork_server is None:
            # No job is waiting, so a converted general server need not be replaced yet.
            for server in self._servers_with_packages():
                if _is_allowed(server, self._named):
                    return server
        return self._general_server()

    def _watch_memory(self) -> None:
        """Run the OOM guard for non-forked workers. Fork servers guard their own children."""
        if (room := CgroupMemory()).measure_headroom() is None:
            return
        # Imported lazily, because few nodes run the guard in their own process.
        from map_reduce.workers.oom_guard import OomGuard

        guard = OomGuard(room)
        while (wait_s := guard.wait_s) is not None and not self._closed.wait(wait_s):
            with self._lock:
                living = [*self._interpreters]
            guard.check(living)

    def record_slow_imports(self, job: JobKey, imported: Imported) -> None:
        """Record the modules that a job was slow to import.

        If another job with the same import list has loaded them too, start a fork server that
        preloads them.
        """
        if job.is_limited or not (self._in_script or job.imports):
            return
        allowed = select_preloadable(imported.names) if self._in_script else PRELOADABLE_MODULES
        requested = find_requested_modules(job.imports)
        names = [name for name in imported.names if name in allowed or name in requested]
        with self._lock:
            preload = self._preloads.setdefault(job.imports, _Preload())
            if self._in_script and (
                present := self._find_ready_server(self._list_needed(job.imports))
            ):
                preload.repeated.update(present.modules)
            repeated = [
                entry
                for entry in names
                if preload.importers.setdefault(entry, job.job_id) != job.job_id
            ]
            preload.repeated.update(dict.fromkeys(repeated))
            usable = self._preloads.values() if self._in_script else [preload]
            is_covered = any(
                server is entry.loading or server.has(repeated)
                for entry in usable
                for server in entry.fork_servers()
                if _is_allowed(server, [*requested, *self._named])
            )
            if repeated and not is_covered and preload.is_possible and self._possible:
                variables = None if self._in_script else imported.variables
                modules = [*dict.fromkeys([*preload.repeated, *self._named])]
                # If the server cannot start, workers import the packages themselves.
                with contextlib.suppress(OSError):
                    preload.loading = ForkServer(self.launch, None, modules, variables)
            self._free_memory()

    def has_packages(self, imports: bytes) -> bool:
        """Return whether a job with these imports has its own preloading fork server.

        An embedded node starts that server if necessary.
        """
        if not imports:
            return False
        with self._lock:
            own = self._preloaded_server(imports)
            return own is not None and own is not self._preloaded_server(b"")

    def _preloaded_server(self, imports: bytes) -> ForkServer | None:
        """Return the preloading fork server for ``imports``, if any. Call with the lock held."""
        if imports in self._preloads:
            self._preloads[imports] = self._preloads.pop(imports)
        if self._in_script:
            return self._choose_server_for_script(imports)
        if imports and (preload := self._preloads.get(imports)) is not None:
            self._refresh(preload)
            if preload.fork_server is not None:
                return preload.fork_server
        return self._named_server() if self._named else None

    def _named_server(self) -> ForkServer | None:
        """Return a cluster node's server with only the named modules, or start it and return None.

        Call with the lock held.
        """
        preload = self._preloads.pop(b"", None) or _Preload()
        self._preloads[b""] = preload
        self._refresh(preload)
        if not preload.fork_servers() and preload.is_possible and self._possible:
            # If the server cannot start, workers import the modules themselves.
            with contextlib.suppress(OSError):
                preload.loading = ForkServer(self.launch, None, self._named, {})
        return preload.fork_server

    def _list_needed(self, imports: bytes) -> list[str]:
        """Return the modules that the fork server of an embedded node's job should have."""
        return [*_list_packages(imports), *self._named]

    def _refresh(self, preload: _Preload) -> None:
        """Promote a preloading server that is ready, and retire dead or outdated servers."""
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

    def _choose_server_for_script(self, imports: bytes) -> ForkServer | None:
        """Return the preloading fork server for an embedded node's job with these imports.

        The server may still be importing, in which case it forks once it has finished.
        """
        for preload in [*self._preloads.values()]:
            self._refresh(preload)
        own = self._preloads.setdefault(imports, _Preload())
        base, request = split_request(imports)
        # Fork servers have the script's current environment, which can differ from the job's.
        if request and not (own.is_possible and request.endswith(digest_environment(private=True))):
            return self._choose_server_for_script(base)
        packages = self._list_needed(imports)
        if (serving := self._find_ready_server(packages)) is not None or not packages:
            return serving
        if own.is_possible and self._possible and self._failures < AWAITED_FAILURES_MAX:
            # If the server cannot start, workers import the packages themselves.
            with contextlib.suppress(OSError):
                return own.loading or self._load(own, packages)
        return self._find_ready_server(self._named)

    def _find_ready_server(self, packages: Sequence[str]) -> ForkServer | None:
        """Return a ready fork server that has preloaded these packages, or None.

        Prefer the server with the most modules, because a job's items may need additional ones.
        """
        servers = (preload.fork_server for preload in self._preloads.values())
        matching = [server for server in servers if server is not None and server.has(packages)]
        allowed = [server for server in matching if _is_allowed(server, packages)]
        return max(allowed, key=lambda server: len(server.modules), default=None)

    def _load(self, own: _Preload, packages: Sequence[str]) -> ForkServer:
        """Find, extend or start a fork server that imports these packages. Can raise OSError."""
        needed = _list_modules(packages)
        for server in reversed(self._servers_with_packages()):
            if not _is_allowed(server, packages):
                continue
            others = server.modules.keys() - needed
            if server.is_importing and len(others) > len(needed):
                # A new server would be ready sooner than this one.
                continue
            if server.has(packages):
                return server
            if server.users == len(server.spares):
                server.import_more(needed)
                self._detach(server)
                break
        else:
            server = self._convert_general_server(needed) or ForkServer(self.launch, None, needed)
        own.loading = server
        return server

    def _convert_general_server(self, modules: Sequence[str]) -> ForkServer | None:
        """Make the general fork server preload modules if it is idle, and return it, or else None.

        A new server would first have to import this library. A server without spares is kept: the
        node has only just started, and its first job might not need the modules.
        """
        server = self._fork_server
        if server is None or not 0 < server.users == len(server.spares):
            return None
        if not (server.has_all_variables and server.status is None and server.is_fresh()):
            return None
        # The script might have raised a limit, such as the stack size, since the server started.
        if read_process_limits(server.pid) != read_process_limits(os.getpid()):
            return None
        server.import_more(modules)
        self._fork_server = None
        return server

    def _free_memory(self) -> None:
        """Evict preloading servers in LRU order while they exceed the count or memory limit.

        Call with the lock held.
        """
        if self._in_script and len(self._servers_with_packages()) <= PRELOADED_SERVERS_MAX:
            return
        # Imported lazily, because it is seldom needed.
        from map_reduce.execution.shuffle.memory import get_machine_memory

        while len(self._preloads) > IMPORT_SETS_MAX:
            oldest = next(iter(self._preloads))
            self._retire_preload_servers(self._preloads[oldest])
            del self._preloads[oldest]
        while holders := [entry for entry in self._preloads.values() if entry.fork_servers()]:
            used = [
                read_process_memory(fork_server.pid)
                for entry in holders
                for fork_server in entry.fork_servers()
            ]
            is_too_much = sum(used) > get_machine_memory() // PRELOAD_MEMORY_DIVISOR
            if not is_too_much and len(used) <= PRELOADED_SERVERS_MAX:
                return
            # If this is the only entry, it exceeds the budget on its own, so never preload it
            # again.
            holders[0].is_possible = len(holders) > 1
            self._retire_preload_servers(holders[0])

    def _retire_preload_servers(self, preload: _Preload) -> None:
        for fork_server in preload.fork_servers():
            self._retire(fork_server)

    def is_fresh(self, process: SpawnedProcess, job: JobKey) -> bool:
        """Return whether a new worker for this job would inherit the same state as ``process``.

        A fork server's state is compared only once per job. The comparison takes several system
        calls, and each of them can wait for the GIL if another thread of the script holds it.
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
                self._record_packages(job.imports.decode().split())
            if process.awaits_packages and self._packages is None:
                return False
        return process.is_fresh()

    def release_process(self, process: SpawnedProcess) -> None:
        """Release the resources of a worker that has exited or was abandoned."""
        if isinstance(process, ForkedProcess):
            fork_server = process.fork_server
            overdue = process.is_overdue
            with self._lock:
                fork_server.users -= 1
                fork_server.spares.discard(process)
                # A fork server that fails to fork in time may be suspended, so replace it.
                if overdue and fork_server not in self._retired:
                    self._retire(fork_server)
                elif fork_server in self._retired and not fork_server.users:
                    self._retired.discard(fork_server)
                    fork_server.end()
        elif isinstance(process, InterpreterProcess):
            with self._lock:
                self._interpreters.discard(process)
        process.close()

    def close(self) -> None:
        """Terminate all fork servers. All workers must have been released first."""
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
        """Close the inherited connections to the fork servers. Call in a forked child of the node.

        This does not take the lock, because another thread may have held it at the time of the
        fork.
        """
        for fork_server in self._fork_servers():
            fork_server.disown()

    def _servers_with_packages(self) -> list[ForkServer]:
        return [server for entry in self._preloads.values() for server in entry.fork_servers()]

    def _fork_servers(self) -> list[ForkServer]:
        general = [] if self._fork_server is None else [self._fork_server]
        return [*general, *self._servers_with_packages(), *self._retired]

    def _general_server(self, prestarted: PrestartedInterpreter | None = None) -> ForkServer | None:
        """Return the general-purpose fork server, starting or replacing it if necessary.

        Returns None if fork servers are unavailable. Call with the lock held.
        """
        fork_server = self._fork_server
        if fork_server is not None and (status := fork_server.status) is not None:
            if status >= 0 or not fork_server.is_serving:
                self._disable_fork_servers(fork_server, status)
            else:
                # The server was killed externally. SIGTERM is not worth a warning, because process
                # supervisors send it to all processes of a service.
                level = logging.INFO if status == -signal.SIGTERM else logging.WARNING
                log.log(level, "the fork server stopped: %s", describe_exit(status))
                self._retire(fork_server)
        elif fork_server is not None and not fork_server.is_fresh():
            self._retire(fork_server)
        if self._fork_server is None and self._possible:
            self._fork_server = ForkServer(self.launch, prestarted)
        return self._fork_server

    def _retire(self, fork_server: ForkServer) -> None:
        """Stop forking from this server, and terminate it once it has no workers."""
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

    def _disable_fork_servers(self, fork_server: ForkServer, status: int) -> None:
        self._possible = False
        cause_of_exit = describe_exit(status)
        output = fork_server.error_output()
        log.warning(
            "worker processes start without a fork server, which is slower: the fork server %s: %s",
            cause_of_exit,
            output,
        )
        self._retire(fork_server)
