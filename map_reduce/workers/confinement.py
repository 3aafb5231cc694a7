"""Applies resource limits to a worker process.

User code runs with the privileges of the node's user, so these measures do not stop malicious code.
They hide the node's secrets from code that prints or transmits its environment, and prevent one
task from exhausting shared resources.

- **Environment**: a worker inherits its node's environment, except for variables that look like
  secrets (see ``map_reduce/util/environment.py``). The ``worker_variables`` setting lists
  variables to pass anyway.
- **File descriptors**: standard input is empty. Apart from two descriptors each for standard output
  and standard error, a worker has only its connection to the node and its lifeline. It inherits
  none of the node's open files.
- **Kernel limits**, which user code cannot raise: the number of open files, the size of written
  files, and no core dumps, which would contain user data. Windows has no file limits. The pool
  enforces timeouts, and kills workers that exceed them.
"""

from __future__ import annotations

import errno
from importlib import import_module
from typing import NamedTuple

from map_reduce.system import IS_WINDOWS, processes


class Limits(NamedTuple):
    """Resource limits of a worker process.

    Attributes:
        open_files_max: the maximum number of open files. 0 inherits the parent's limit.
        memory_mb_max: the memory limit per attempt (``system/memory_limits.py``). 0 means
            unlimited.
        slots: the number of workers that share the machine.
    """

    open_files_max: int = 4096
    file_mb_max: int = 65536
    memory_mb_max: int = 0
    slots: int = 1


DEFAULT_LIMITS = Limits()


def confine(limits: Limits) -> None:
    """Apply the limits to this worker process. Existing limits that are lower remain in effect."""
    if limits.open_files_max:
        # Error reporting needs this module, which cannot be imported once the file limit is hit.
        import_module("map_reduce.util.secret_values")
    else:
        processes.raise_open_files_limit(DEFAULT_LIMITS.open_files_max)
    processes.limit_resources(limits.file_mb_max << 20, limits.open_files_max)


def describe_file_limits(limits: Limits) -> dict[int, str]:
    """Return an explanation of each file limit, keyed by the ``errno`` that exceeding it causes."""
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
