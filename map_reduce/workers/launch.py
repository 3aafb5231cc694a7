"""Defines how worker processes and their templates are started, what they can use, and what they
say.

``workers/interpreter.py`` starts the interpreters.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import resource
import signal
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from map_reduce.util.descriptors import allow_open_files

# ----------------------------------------------------------------------
# What a worker process does not get, and how much of the machine it can use.
#
# User code has the rights of its node's user, so these limits do not stop malicious code. They keep
# the node's secrets away from code that prints or sends its environment, and keep one task from
# using up what all need.
#
# - **Environment**: a worker process has that of its node, except variables that look like secrets
#   (see ``map_reduce/util/environment.py``). The setting ``worker_variables`` names those that the
#   functions need anyway.
# - **Descriptors**: standard input is empty. Besides output and errors (twice), the process has
#   only its connection to the node and its lifeline, whatever files its node has open.
# - **Limits** of the kernel, which user code cannot raise: the number of open files, the length of
#   written files, and no core dumps (they would contain the functions' data). The pool enforces
#   time limits and kills processes that exceed them.


class Limits(NamedTuple):
    """What a worker process can use. ``memory_mb_max`` is for each attempt (``execution/shuffle/memory.py``);
    ``slots`` worker processes share the machine. ``open_files_max`` 0: like the parent process."""

    open_files_max: int = 4096
    file_mb_max: int = 65536
    memory_mb_max: int = 0  # no limit
    slots: int = 1


DEFAULT_LIMITS = Limits()


def confine(limits: Limits) -> None:
    """Apply the limits to this worker process. Lower limits of the system stay."""
    bounds = [(resource.RLIMIT_CORE, 0), (resource.RLIMIT_FSIZE, limits.file_mb_max << 20)]
    if limits.open_files_max:
        bounds.append((resource.RLIMIT_NOFILE, limits.open_files_max))
    else:
        allow_open_files(DEFAULT_LIMITS.open_files_max)
    for kind, most in bounds:
        _, hard = resource.getrlimit(kind)
        bound = most if hard == resource.RLIM_INFINITY else min(most, hard)
        resource.setrlimit(kind, (bound, bound))


# ----------------------------------------------------------------------
# Running worker processes as another user than their node.
#
# A node that runs as root, as in many containers, can run its workers as a user who owns nothing.
# Then user code cannot read the node's keys, token and memory, and can only end worker processes.
# Node and workers share files:
#
#     the node's folders   open to the group of that user for reading: input blocks, fetched files
#     a process's folder   belongs to that user, whose attempts write outputs and notes there
#     an output            is first moved away, and accepted only if it is a plain file
#
# The group should contain only this user: other members could also read blocks.


class WorkerUser(NamedTuple):
    """The user that worker processes run as."""

    name: str
    uid: int
    gid: int
    home: str

    @classmethod
    def named(cls, name: str) -> WorkerUser | None:
        """Find a user by name. Returns None for "": workers then run as the node's user.

        Raises:
            ConfigError: there is no such user, or this process cannot switch users.
        """
        if not name:
            return None
        from map_reduce.errors import ConfigError  # late: few nodes have such a user

        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            raise ConfigError(f"worker_user (MR_WORKER_USER): there is no user {name!r}") from None
        if entry.pw_uid == 0:
            raise ConfigError("worker_user (MR_WORKER_USER) must not be root")
        if os.geteuid() != 0:
            raise ConfigError(
                f"worker_user (MR_WORKER_USER) is {name!r}, but only a node that runs as root can "
                "run its workers as another user"
            )
        return cls(name, entry.pw_uid, entry.pw_gid, entry.pw_dir)

    @property
    def environment(self) -> dict[str, str]:
        return {"USER": self.name, "LOGNAME": self.name, "HOME": self.home}

    def share(self, through: Iterable[Path], readable: Iterable[Path]) -> None:
        """Let this user pass through some folders without listing them, and read others: the
        folders themselves and everything that is created there later.

        Raises:
            ConfigError: this process's umask would make new files unreadable.
        """
        from map_reduce.errors import ConfigError

        umask = os.umask(0o077)
        os.umask(umask)
        if umask & 0o040:
            raise ConfigError(
                f"with umask {umask:03o}, the group of worker_user {self.name!r} cannot read the "
                "node's files; start the node with umask 027"
            )
        for folder in through:
            folder.chmod(0o711)
        for folder in readable:
            os.chown(folder, -1, self.gid)
            folder.chmod(0o2750)

    def give(self, folder: Path) -> None:
        """Give the folder of a process, or a file in it, to this user."""
        os.chown(folder, self.uid, self.gid)

    def take_back(self, path: Path) -> None:
        """Make an attempt's output the node's file, after it was moved out of the process's reach.

        Raises:
            OSError: it is not a plain file of this user, which suggests an attack.
        """
        status = os.lstat(path)
        if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1 or status.st_uid != self.uid:
            path.unlink()
            raise OSError(f"the output {path.name} is not a file of user {self.name}")
        os.chown(path, 0, self.gid)
        path.chmod(0o640)


# ----------------------------------------------------------------------
# The messages between a pool, its template and the slots (drawn in ``workers/pool/spawner.py``).
#
# They use sockets that keep message boundaries (SOCK_SEQPACKET). First the template gets its
# orders, separated by NULs: the lines of ``Launch.arguments`` and, if there are modules to import
# ahead, environment variables in JSON, and these modules. Every later message is a letter, and for
# some a number in digits.


FORK = b"F"
"""To the template, with four descriptors: a handle, and the worker's connection, lifeline and error
file."""
SERVING = b"S"
"""From the template: it has imported everything and has its orders."""
KILL = b"K"
"""To the template, on a handle."""
GREEDY = b"G"
"""On a handle: the worker is being ended, since memory was running out. With the MiB that it used,
and the limit."""
BORN = b"B"
"""On a handle, with the process's number."""
ENDED = b"E"
"""On a handle, with the exit status as in ``Popen.returncode``. The last message."""

SAID_BYTES_MAX = 32
ORDERS_BYTES_MAX = 100 << 10
DESCRIPTORS_PER_FORK = 4


def signal_group(leader: int, number: int = signal.SIGKILL) -> None:
    """Signal the group of a process that has not been reaped."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # only zombies are left
        os.killpg(leader, number)


# ----------------------------------------------------------------------


class Launch(NamedTuple):
    """The settings with which all worker processes of a pool start.

    ``niceness`` lowers the workers' priority, so that the daemons on the machine stay responsive
    while workers compute. On an idle machine it costs nothing.
    """

    node: str  # its address, for messages
    hash_seed: int
    scratch: Path  # an existing folder
    niceness: int = 5
    limits: Limits = DEFAULT_LIMITS
    variables: frozenset[str] = frozenset()  # that user code gets although they look like secrets
    user: WorkerUser | None = None  # None: the node's user

    def environment(self) -> Mapping[str, str]:
        """The environment of an interpreter that starts now."""
        from map_reduce.workers.interpreter import environment_for  # late: only nodes need it

        of_user = {} if self.user is None else self.user.environment
        return environment_for(self.hash_seed, self.variables, of_user)

    def as_user(self) -> Mapping[str, Any]:
        """The arguments of ``Popen`` that set the user."""
        if self.user is None:
            return {}
        return {"user": self.user.uid, "group": self.user.gid, "extra_groups": []}

    def arguments(self) -> tuple[str, ...]:
        """The command line of a worker process, which ``workers/child/worker.py`` reads."""
        return self.node, str(self.niceness), *map(str, self.limits)


class Process(Protocol):
    """A worker process as seen by its parent: it ends or is killed, and is reaped."""

    @property
    def greedy(self) -> tuple[int, ...]:
        """If it was ended because memory was running out: the MiB that it used, and the limit."""

    @property
    def pid(self) -> int:
        """The process number; 0 if it has none yet."""

    def note_ready(self) -> None:
        """Note that the process has said so."""

    def has_ended(self, within_s: float) -> bool:
        """Whether the process ends by itself within this time."""

    def kill(self) -> None:
        """Kill the process and its group, unless that was done."""

    def reap(self, within_s: float) -> int | None:
        """The exit status of a killed process, as in ``Popen.returncode``. None if unknown: the
        kernel cannot end it now, or the template that knew it is gone."""

    def close(self) -> None:
        """Close the files that are held here for the process."""


# ----------------------------------------------------------------------
# Exit statuses of worker processes, and any exit status in words.


EXIT_CONNECTION_CLOSED = 113
"""A worker process exits so if user code has closed its connection."""

EXIT_NOT_ALONE = 114
"""A template exits so if it has other threads."""

EXIT_NOT_BORN = 115
"""A worker exits so if it could not start. The reason is in its error file."""

_SIGNALS = {
    signal.SIGKILL: "killed by SIGKILL, as the kernel does when memory runs out",
    signal.SIGSEGV: "crashed with SIGSEGV, a fault in native code (an extension module, ctypes)",
    signal.SIGBUS: "crashed with SIGBUS, a fault in native code, or a mapped file that shrank",
    signal.SIGABRT: "aborted with SIGABRT, as native code does when it finds an internal error",
    signal.SIGFPE: "crashed with SIGFPE, an arithmetic fault in native code",
    signal.SIGILL: "crashed with SIGILL: native code that was built for another processor",
}


def greedy_in_words(used_mb: int, limit_mb: int) -> str:
    """Say why a process was ended before memory ran out, and what to do."""
    return (
        f"it used {used_mb} MiB, more than the others, when the {limit_mb} MiB that this node's "
        "container or service can use were nearly full. Allow it more memory, or its node fewer "
        "worker processes (MR_SLOTS)"
    )


def exit_in_words(status: int) -> str:
    """Describe how a process ended, from an exit status as in ``Popen.returncode``."""
    if status == EXIT_CONNECTION_CLOSED:
        return "the task closed file descriptors that it had not opened and that the process needs"
    if status >= 0:
        return f"exited with status {status}, as os._exit({status}) does"
    if -status in _SIGNALS:
        return _SIGNALS[signal.Signals(-status)]
    try:
        return f"killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"killed by signal {-status}"
