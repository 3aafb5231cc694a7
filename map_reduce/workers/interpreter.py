"""Starts Python interpreters for worker processes and their fork servers.

A new interpreter inherits from its node only what it is given. So it copies no lock that some
thread happened to hold, and keeps no file of the node open.

A script with an embedded node starts an interpreter before it imports anything else of this
library, so both import at the same time. That is why this module imports little.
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
from map_reduce.util.environment import import_path, looks_secret
from map_reduce.workers.process import until_hangup

END_WAIT_S = 5.0

_PATH_VARIABLE = "MAP_REDUCE_WORKER_PATH"

_HIDDEN = "MAP_REDUCE_HIDDEN_"
"""The prefix of a variable that an interpreter must not see until it has started."""

_FLAGS = {
    "optimize": "O",
    "bytes_warning": "b",
    "dont_write_bytecode": "B",
    "no_user_site": "s",
    "safe_path": "P",
}

_REPORTING_OPTIONS = ("importtime", "showrefcount", "warn_default_encoding")
"""Options of ``-X`` whose reports would be taken for the output of a job."""

_HIDDEN_WARNINGS = ("Deprecation", "PendingDeprecation", "Import", "Resource")
"""The warnings that Python shows only with ``-X dev``."""

# The import path is set before any import, so that no file in the current folder can replace a
# module of this library or of the standard library. The garbage collector is off because imports
# make little garbage.
_BOOT = (
    "import gc; gc.disable(); "
    f"import os, sys; sys.path[:] = os.environ.pop({_PATH_VARIABLE!r}).split('\\n'); "
    f"os.environ.update({{name[{len(_HIDDEN)}:]: os.environ.pop(name) "
    f"for name in [*os.environ] if name.startswith({_HIDDEN!r})}}); "
    "from map_reduce.workers.child.{module} import main; main()"
)


def inherited_state() -> tuple[object, ...]:
    """Return the state that a new interpreter inherits from this process and keeps.

    It takes about 20 microseconds, once for each job.
    """
    try:
        folder = os.getcwd()
    except OSError:
        folder = ""  # it was deleted
    # Use the dict inside os.environ if it is the standard library's: os.environ itself would decode
    # every name and value.
    variables = dict(getattr(os.environ, "_data", os.environ))
    return variables, [*sys.path], folder, processes.read_umask(), processes.library_folders()


def without_secrets(environ: Mapping[str, str], wanted: frozenset[str]) -> dict[str, str]:
    """A worker process's environment. ``wanted``: variables to keep even if they look secret."""
    return {
        name: value for name, value in environ.items() if name in wanted or not looks_secret(name)
    }


def worker_environment(
    hash_seed: int = 0, wanted: frozenset[str] = frozenset(), user_variables: Mapping[str, str] = {}
) -> dict[str, str]:
    """The environment of an interpreter that starts now."""
    return {
        **without_secrets(os.environ, wanted),
        **user_variables,
        "PYTHONHASHSEED": str(hash_seed),
        HOST_VARIABLE: host_name(),
        _PATH_VARIABLE: "\n".join(import_path()),
    }


def boot_arguments(module: str) -> list[str]:
    """The arguments with which Python runs ``main()`` of a module of ``child/``."""
    return [*_interpreter_flags(), "-c", _BOOT.replace("{module}", module)]


def _interpreter_flags() -> list[str]:
    """Return the flags of this interpreter that its workers get too.

    ``-W`` is not among them. Filters of warnings come with each job and apply after its imports,
    whose warnings the script has already shown or suppressed. For ``-E`` and ``-I``, see
    :func:`boot_environment`.
    """
    counts = {letter: getattr(sys.flags, name, 0) for name, letter in _FLAGS.items()}
    flags = [f"-{letter * count}" for letter, count in counts.items() if count]
    if sys.flags.no_site and not hasattr(builtins, "quit"):  # else site.main() was called later
        flags.append("-S")
    for name, value in sys._xoptions.items():
        if name not in _REPORTING_OPTIONS:
            flags += ["-X", name if value is True else f"{name}={value}"]
    if "dev" in sys._xoptions:  # until a job brings its filters
        flags += [f"-Wignore::{name}Warning" for name in _HIDDEN_WARNINGS]
    return flags


def boot_environment(environment: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment with which Python has to start, so that its code finds this one.

    With ``-E`` or ``-I``, a worker would also ignore PYTHONHASHSEED, on which all workers must
    agree. So it gets neither flag, and the other variables of Python are hidden during its start.
    """
    if not sys.flags.ignore_environment:
        return environment
    return {
        _HIDDEN + name if name.startswith("PYTHON") and name != "PYTHONHASHSEED" else name: value
        for name, value in environment.items()
    }


def _open_unnamed_file() -> int:
    """Open a file without a name, in memory if this interpreter can: conda's cannot."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("map-reduce-fork-server")
    import tempfile  # late: most interpreters need none

    with tempfile.TemporaryFile(buffering=0) as file:
        return os.dup(file.fileno())


class PrestartedInterpreter:
    """The interpreter of a fork server. It imports what workers need, and then waits for its
    options.

    Its options can be chosen later, but its environment and user cannot.

    Args:
        origin: what :func:`inherited_state` returned before the environment was read. Another
            thread can change either meanwhile.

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
        self.last_message = b""  # its last message that was read
        self._started_with = environment, as_user
        with contextlib.ExitStack() as undo, contextlib.ExitStack() as child_ends:
            self.errors = _open_unnamed_file()
            undo.callback(os.close, self.errors)
            self.requests, child_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
            undo.callback(self.requests.close)
            child_ends.callback(child_end.close)
            self.requests.setblocking(False)
            lifeline, ours = os.pipe()
            child_ends.callback(os.close, lifeline)
            undo.callback(os.close, ours)
            ends = child_end.fileno(), lifeline
            self.process = start_in_session(
                boot_arguments("forkserver"),
                ends,
                self.errors,
                boot_environment(environment),
                as_user,
            )
            self._undo = undo.pop_all()

    def matches(self, environment: Mapping[str, str], as_user: Mapping[str, Any]) -> bool:
        """Whether an interpreter started now would be the same."""
        return self._started_with == (environment, as_user) and self.origin == inherited_state()

    def end(self) -> None:
        """Kill and reap the interpreter, unless that was done."""
        if self.requests.fileno() < 0:
            return
        self.process.kill()
        self.await_end()
        self.disown()

    def await_end(self) -> bool:
        """Wait for the end, which has begun. Returns False if it takes too long."""
        # Popen.wait with a time limit would poll, with ever longer pauses. The kernel closes a
        # process's files when almost nothing else is left to do.
        with contextlib.suppress(TimeoutError):
            for message in until_hangup(self.requests, END_WAIT_S):
                self.last_message = message
            self.process.wait()
        return self.process.poll() is not None

    def disown(self) -> None:
        """Close the files that this process holds for it."""
        self._undo.close()
