"""Starts Python interpreters for worker processes and their fork servers.

Unlike a fork, a new interpreter inherits only what is explicitly passed to it. It cannot inherit a
lock that another thread happened to hold, and it does not keep the node's files open.

A script with an embedded node starts an interpreter before it imports the rest of this library, so
that both processes import in parallel. This module must therefore have few imports.
"""

from __future__ import annotations

import builtins
import contextlib
import os
import socket
import sys
from collections.abc import Mapping
from typing import Any

from map_reduce.system import processes
from map_reduce.system.names import HOST_VARIABLE, host_name
from map_reduce.util.environment import import_path, looks_secret, mark_data_folder
from map_reduce.workers.process import read_until_eof

END_WAIT_S = 5.0

_PATH_VARIABLE = "MAP_REDUCE_WORKER_PATH"

_HIDDEN = "MAP_REDUCE_HIDDEN_"
"""Prefix that hides an environment variable from an interpreter until it has started."""

_FLAGS = {
    "optimize": "O",
    "bytes_warning": "b",
    "dont_write_bytecode": "B",
    "no_user_site": "s",
    "safe_path": "P",
}

_REPORTING_OPTIONS = ("importtime", "showrefcount", "warn_default_encoding")
"""``-X`` options that workers do not inherit, because their reports would mix with job output."""

_HIDDEN_WARNINGS = ("Deprecation", "PendingDeprecation", "Import", "Resource")
"""Warning categories that Python hides by default but shows with ``-X dev``."""

# The import path is set first, so that a file in the working folder cannot shadow a module of this
# library or the standard library. Garbage collection is disabled, because imports create little
# garbage.
_BOOT = (
    "import gc; gc.disable(); "
    f"import os, sys; sys.path[:] = os.environ.pop({_PATH_VARIABLE!r}).split('\\n'); "
    f"os.environ.update({{name[{len(_HIDDEN)}:]: os.environ.pop(name) "
    f"for name in [*os.environ] if name.startswith({_HIDDEN!r})}}); "
    "from {module} import main; main()"
)


def inherited_state() -> tuple[object, ...]:
    """Return a snapshot of the state that a new interpreter would inherit from this process.

    This takes about 20 microseconds, and is done once per job.
    """
    try:
        folder = os.getcwd()
    except OSError:
        # The working folder was deleted.
        folder = ""
    # Copy the dict behind the standard os.environ, because iterating over os.environ would decode
    # every name and value.
    variables = dict(getattr(os.environ, "_data", os.environ))
    return variables, [*sys.path], folder, processes.read_umask(), processes.library_folders()


def without_secrets(environ: Mapping[str, str], wanted: frozenset[str]) -> dict[str, str]:
    """Return ``environ`` without variables that look like secrets, except the ``wanted`` ones."""
    return {
        name: value for name, value in environ.items() if name in wanted or not looks_secret(name)
    }


def worker_environment(
    hash_seed: int = 0, wanted: frozenset[str] = frozenset(), user_variables: Mapping[str, str] = {}
) -> dict[str, str]:
    """Return the environment for a new worker or fork server."""
    return {
        **without_secrets(os.environ, wanted),
        **user_variables,
        **mark_data_folder(),
        "PYTHONHASHSEED": str(hash_seed),
        HOST_VARIABLE: host_name(),
        _PATH_VARIABLE: "\n".join(import_path()),
    }


def boot_arguments(module: str) -> list[str]:
    """Return the Python arguments that run ``main()`` of a module, given its dotted path."""
    return [*_interpreter_flags(), "-c", _BOOT.replace("{module}", module)]


def _interpreter_flags() -> list[str]:
    """Return the command-line flags that workers inherit from this interpreter.

    ``-W`` is not inherited. Each job brings its own warning filters, which apply after its imports,
    because the script has already shown or suppressed the import warnings. For ``-E`` and ``-I``,
    see :func:`boot_environment`.
    """
    counts = {letter: getattr(sys.flags, name, 0) for name, letter in _FLAGS.items()}
    flags = [f"-{letter * count}" for letter, count in counts.items() if count]
    # If quit() exists despite -S, the program has called site.main() itself.
    if sys.flags.no_site and not hasattr(builtins, "quit"):
        flags.append("-S")
    for name, value in sys._xoptions.items():
        if name not in _REPORTING_OPTIONS:
            flags += ["-X", name if value is True else f"{name}={value}"]
    # Suppress the extra warnings of development mode until a job installs its own filters.
    if "dev" in sys._xoptions:
        flags += [f"-Wignore::{name}Warning" for name in _HIDDEN_WARNINGS]
    return flags


def boot_environment(environment: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment for launching a worker's interpreter.

    After startup, the worker's code sees ``environment``. With ``-E`` or ``-I``, a worker would
    also ignore PYTHONHASHSEED, on which all workers must agree. Workers therefore get neither flag.
    Instead, the other PYTHON* variables are hidden during startup.
    """
    if not sys.flags.ignore_environment:
        return environment
    return {
        _HIDDEN + name if name.startswith("PYTHON") and name != "PYTHONHASHSEED" else name: value
        for name, value in environment.items()
    }


def _open_unnamed_file() -> int:
    """Open an anonymous file, in memory if possible. Conda's Python has no ``memfd_create``."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("map-reduce-fork-server")
    # Imported lazily, because most interpreters have memfd_create.
    import tempfile

    with tempfile.TemporaryFile(buffering=0) as file:
        return os.dup(file.fileno())


class PrestartedInterpreter:
    """A fork server process that imports the worker modules and then waits for its options.

    The options can be chosen after the process has started, but its environment and user cannot.

    Args:
        origin: the result of :func:`inherited_state` from before ``environment`` was read. Another
            thread can change both in the meantime.

    Raises:
        OSError: the interpreter cannot be started.
    """

    def __init__(
        self,
        origin: tuple[object, ...],
        environment: Mapping[str, str],
        as_user: Mapping[str, Any] = {},
    ) -> None:
        from map_reduce.system.processes.posix import start_in_session

        self.origin = origin
        self.last_message = b""  # the latest message received from the fork server
        self._started_with = environment, as_user
        with contextlib.ExitStack() as undo, contextlib.ExitStack() as child_ends:
            self.errors = _open_unnamed_file()
            undo.callback(os.close, self.errors)
            self.requests, child_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
            undo.callback(self.requests.close)
            child_ends.callback(child_end.close)
            self.requests.setblocking(False)  # noqa: FBT003
            lifeline, ours = os.pipe()
            child_ends.callback(os.close, lifeline)
            undo.callback(os.close, ours)
            ends = child_end.fileno(), lifeline
            self.process = start_in_session(
                boot_arguments("map_reduce.workers.child.forkserver"),
                ends,
                self.errors,
                boot_environment(environment),
                as_user,
            )
            self._undo = undo.pop_all()

    def matches(self, environment: Mapping[str, str], as_user: Mapping[str, Any]) -> bool:
        """Return whether a new interpreter with these settings would be identical to this one."""
        return self._started_with == (environment, as_user) and self.origin == inherited_state()

    def end(self) -> None:
        """Kill and reap the interpreter. Calling this again has no effect."""
        if self.requests.fileno() < 0:
            return
        self.process.kill()
        self.await_end()
        self.disown()

    def await_end(self) -> bool:
        """Wait for an interpreter that is already exiting. Return False on timeout."""
        # Popen.wait with a timeout would poll with increasing delays. Wait for the socket to close
        # instead, which the kernel does at the very end of a process's exit.
        with contextlib.suppress(TimeoutError):
            for message in read_until_eof(self.requests, END_WAIT_S):
                self.last_message = message
            self.process.wait()
        return self.process.poll() is not None

    def disown(self) -> None:
        """Close this process's file descriptors for the interpreter, without killing it."""
        self._undo.close()
