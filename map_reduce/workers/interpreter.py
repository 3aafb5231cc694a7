"""Starts Python interpreters for worker processes and their templates.

A new interpreter inherits from its node only what it is given. So it copies no lock that some
thread happened to hold, and keeps no file of the node open.

A script with an embedded node starts an interpreter before it imports anything else of this
library, so both import at the same time. That is why this module imports little.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Mapping

from map_reduce.util.environment import import_path, looks_secret
from map_reduce.workers.sockets import message_pair, until_hangup

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    from subprocess import Popen
    from typing import Any

HAS_TEMPLATES = sys.platform.startswith("linux")
"""On other systems, a fork of a process that has not executed another program is not reliable: on
macOS, system libraries start threads of their own."""

END_WAIT_S = 5.0

_STANDARD_STREAMS = 3
_SIGKILL = 9

_PATH_VARIABLE = "MAP_REDUCE_WORKER_PATH"

# The import path is set before any import, so that no file in the current folder can replace a
# module of this library or of the standard library. The garbage collector is off because imports
# make little garbage.
_BOOT = (
    "import gc; gc.disable(); "
    f"import os, sys; sys.path[:] = os.environ.pop({_PATH_VARIABLE!r}).split('\\n'); "
    "from map_reduce.workers.child.{module} import main; main()"
)


def inherited() -> tuple[object, ...]:
    """The state that a new interpreter inherits from this process and keeps.

    It takes about 20 microseconds, once for each job.
    """
    try:
        folder = os.getcwd()
    except OSError:
        folder = ""  # it was deleted
    # Use the dict inside os.environ if it is the standard library's: os.environ itself would decode
    # every name and value.
    variables = dict(getattr(os.environ, "_data", os.environ))
    return variables, [*sys.path], folder, _umask()


def _umask() -> bytes:
    """The umask of this process. os.umask would have to change it for all threads to read it."""
    try:
        status = os.open("/proc/self/status", os.O_RDONLY | os.O_CLOEXEC)
        try:
            _, _, after = os.read(status, 4096).partition(b"\nUmask:")
        finally:
            os.close(status)
    except OSError:
        return b""  # not Linux
    return after.partition(b"\n")[0]


def without_secrets(environ: Mapping[str, str], wanted: frozenset[str]) -> dict[str, str]:
    """A worker process's environment. ``wanted``: variables to keep even if they look secret."""
    return {
        name: value for name, value in environ.items() if name in wanted or not looks_secret(name)
    }


def environment_for(
    hash_seed: int = 0, wanted: frozenset[str] = frozenset(), of_user: Mapping[str, str] = {}
) -> dict[str, str]:
    """The environment of an interpreter that starts now."""
    return {
        **without_secrets(os.environ, wanted),
        **of_user,
        "PYTHONHASHSEED": str(hash_seed),
        _PATH_VARIABLE: "\n".join(import_path()),
    }


def _command(module: str, given: tuple[int, ...]) -> list[str]:
    return [sys.executable, "-c", _BOOT.replace("{module}", module), *map(str, given)]


def start_interpreter(
    module: str,
    given: tuple[int, ...],
    output: Any,
    environment: Mapping[str, str],
    arguments: tuple[str, ...] = (),
    as_user: Mapping[str, Any] = {},
) -> Popen[bytes]:
    """Run ``main()`` of a module of ``child/`` in its own session, with the descriptors
    ``given``. Its output and errors go to a file.

    Raises:
        OSError: the interpreter cannot be started.
    """
    import subprocess  # late: see Spawned

    return subprocess.Popen(
        [*_command(module, given), *arguments],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        pass_fds=given,
        env=environment,
        start_new_session=True,
        **as_user,
    )


class Spawned:
    """What :func:`start_interpreter` returns, as far as a template needs it, but without
    :mod:`subprocess`: importing that would delay the template by a tenth of its start.

    Raises:
        OSError: the interpreter cannot be started.
        ValueError: its path or the name of a variable is empty.
        NotImplementedError: this Python cannot start a session in this way, a standard stream is
            closed, or there is no ``/proc``.
    """

    def __init__(
        self, module: str, given: tuple[int, ...], output: int, environment: Mapping[str, str]
    ) -> None:
        if min(*given, output) < _STANDARD_STREAMS:
            raise NotImplementedError("the script has closed a standard stream")
        opened = _open_descriptors()
        # Only copies stay open in the new program. They get free numbers, so none replaces another.
        numbers = range(_STANDARD_STREAMS, _STANDARD_STREAMS + len(opened) + len(given))
        copies = [number for number in numbers if number not in opened][: len(given)]
        actions: list[tuple[Any, ...]] = [
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDWR, 0),
            (os.POSIX_SPAWN_DUP2, output, 1),
            (os.POSIX_SPAWN_DUP2, output, 2),
            *((os.POSIX_SPAWN_DUP2, *pair) for pair in zip(given, copies, strict=True)),
            *((os.POSIX_SPAWN_CLOSE, number) for number in opened if number >= _STANDARD_STREAMS),
        ]
        command = _command(module, tuple(copies))
        self.pid = os.posix_spawn(
            sys.executable, command, environment, file_actions=actions, setsid=True
        )
        self._status: int | None = None

    def poll(self) -> int | None:
        """Return the exit status if the process has ended, as in ``Popen.returncode``."""
        return self._reap(os.WNOHANG)

    def wait(self) -> int | None:
        return self._reap(0)

    def kill(self) -> None:
        if self.poll() is None:  # until it is reaped, the number is its own
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, _SIGKILL)

    def _reap(self, options: int) -> int | None:
        if self._status is None:
            try:
                pid, status = os.waitpid(self.pid, options)
            except ChildProcessError:  # the script ignores SIGCHLD, or has reaped it
                pid, status = self.pid, 0
            if pid:
                self._status = os.waitstatus_to_exitcode(status)
        return self._status


def _open_descriptors() -> set[int]:
    try:
        return set(map(int, os.listdir("/proc/self/fd")))
    except FileNotFoundError:
        raise NotImplementedError("there is no /proc") from None


def _start_template(
    given: tuple[int, ...], output: int, environment: Mapping[str, str], as_user: Mapping[str, Any]
) -> Spawned | Popen[bytes]:
    if not as_user:
        with contextlib.suppress(NotImplementedError, OSError, ValueError):  # Popen can do more
            return Spawned("forkserver", given, output, environment)
    return start_interpreter("forkserver", given, output, environment, as_user=as_user)


def _unnamed_file() -> int:
    """Open a file without a name, in memory if this interpreter can: conda's cannot."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("map-reduce-template")
    import tempfile  # late: most interpreters need none

    with tempfile.TemporaryFile(buffering=0) as file:
        return os.dup(file.fileno())


class Beginning:
    """An interpreter that imports what a template needs, and then waits for orders.

    Its orders can be chosen later, but its environment and user cannot.

    Args:
        origin: what :func:`inherited` returned before the environment was read. Another thread can
            change either meanwhile.

    Raises:
        OSError: the interpreter cannot be started.
    """

    def __init__(
        self,
        origin: tuple[object, ...],
        environment: Mapping[str, str],
        as_user: Mapping[str, Any] = {},
    ) -> None:
        self.origin = origin
        self.said = b""  # its last message that was read
        self._started_with = environment, as_user
        with contextlib.ExitStack() as undo, contextlib.ExitStack() as given:
            self.errors = _unnamed_file()
            undo.callback(os.close, self.errors)
            self.requests, theirs = message_pair()
            undo.callback(self.requests.close)
            given.callback(theirs.close)
            self.requests.setblocking(False)
            lifeline, ours = os.pipe()
            given.callback(os.close, lifeline)
            undo.callback(os.close, ours)
            ends = theirs.fileno(), lifeline
            self.process = _start_template(ends, self.errors, environment, as_user)
            self._undo = undo.pop_all()

    def is_like(self, environment: Mapping[str, str], as_user: Mapping[str, Any]) -> bool:
        """Whether an interpreter started now would be the same."""
        return self._started_with == (environment, as_user) and self.origin == inherited()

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
            for said in until_hangup(self.requests, END_WAIT_S):
                self.said = said
            self.process.wait()
        return self.process.poll() is not None

    def disown(self) -> None:
        """Close the files that this process holds for it."""
        self._undo.close()
