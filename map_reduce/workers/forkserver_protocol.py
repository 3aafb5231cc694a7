"""Defines the messages between a pool and its fork server.

``pool/forkserver_client.py`` has a diagram. The sockets preserve message boundaries
(SOCK_SEQPACKET). The first message to the fork server contains three NUL-separated options: the
lines of ``LaunchSettings.arguments``, environment variables as JSON, and the modules to preload.
The last two matter only for preloading. Every later message is a single letter, followed in some
cases by decimal numbers or module names.
"""

from __future__ import annotations

FORK = b"F"
"""Asks the fork server for a new worker.

Four file descriptors are attached: a handle, and the worker's connection, lifeline and error file.
"""

FORK_WITH_PIPELINES = b"P"
"""Like ``FORK``, for a worker that may need this library's pipeline modules."""

IMPORT = b"I"
"""Asks a fork server to preload modules, whose names follow."""

IMPORT_PIPELINES = b"L"
"""Asks a fork server to import this library's pipeline modules now. There is no reply."""

SERVING = b"S"
"""Sent by the fork server when its imports are done, in reply to the options and each ``IMPORT``.
"""

KILL = b"K"
"""Asks the fork server to kill a worker. Sent on that worker's handle."""

OOM_KILLED = b"G"
"""Reports on a worker's handle that the OOM guard is killing the worker.

The worker's memory usage and the memory limit follow, in MiB.
"""

FORKED = b"B"
"""Reports a new worker's pid on its handle.

The worker sends this message itself, which guarantees that it precedes ``Ready``.
"""

ENDED = b"E"
"""The last message on a handle. The exit status follows, as in ``Popen.returncode``."""

MESSAGE_BYTES_MAX = 32
OPTIONS_BYTES_MAX = 100 << 10
DESCRIPTORS_PER_FORK = 4
