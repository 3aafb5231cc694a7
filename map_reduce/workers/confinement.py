"""Limits how much of the machine a worker process can use.

User code has the rights of its node's user, so these limits do not stop malicious code. They keep
the node's secrets away from code that prints or sends its environment, and keep one task from
using up what all need.

- **Environment**: a worker process has that of its node, except variables that look like secrets
  (see ``map_reduce/util/environment.py``). The setting ``worker_variables`` names those that the
  functions need anyway.
- **Descriptors**: standard input is empty. Besides output and errors (twice), the process has
  only its connection to the node and its lifeline, whatever files its node has open.
- **Limits** of the kernel, which user code cannot raise: the number of open files, the length of
  written files, and no core dumps (they would contain the functions' data). The pool enforces
  time limits and kills processes that exceed them. Windows has no limits for files.
"""

from __future__ import annotations

import errno
from importlib import import_module
from typing import NamedTuple

from map_reduce.system import IS_WINDOWS, processes


class Limits(NamedTuple):
    """What a worker process can use. ``memory_mb_max`` is for each attempt (``memory_limits.py``);
    ``slots`` worker processes share the machine. ``open_files_max`` 0: like the parent process."""

    open_files_max: int = 4096
    file_mb_max: int = 65536
    memory_mb_max: int = 0  # no limit
    slots: int = 1


DEFAULT_LIMITS = Limits()


def confine(limits: Limits) -> None:
    """Apply the limits to this worker process. Lower limits of the system stay."""
    if limits.open_files_max:
        import_module("map_reduce.util.secret_values")  # needed to report that no file is left
    else:
        processes.raise_open_files_limit(DEFAULT_LIMITS.open_files_max)
    processes.limit_resources(limits.file_mb_max << 20, limits.open_files_max)


def describe_file_limits(limits: Limits) -> dict[int, str]:
    """Name the limits for files, by the ``errno`` that each of them causes."""
    if IS_WINDOWS:
        return {}
    texts = {
        errno.EFBIG: f"a worker process can write files of up to {limits.file_mb_max} MiB; the "
        "limit is the node's MR_WORKER_FILE_MB_MAX"
    }
    if limits.open_files_max:
        texts[errno.EMFILE] = (
            f"a worker process can have up to {limits.open_files_max} files open; the limit is the "
            "node's MR_WORKER_OPEN_FILES_MAX"
        )
    return texts
