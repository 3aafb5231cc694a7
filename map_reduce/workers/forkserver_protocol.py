"""Defines the messages between a pool and its fork server.

``pool/forkserver_client.py`` draws them. They use sockets that keep message boundaries
(SOCK_SEQPACKET). First the fork server gets its options, separated by NULs: the lines of
``LaunchSettings.arguments`` and, if there are modules to preload, environment variables in JSON,
and these modules. Every later message is a letter, and for some a number in digits or names.
"""

from __future__ import annotations

FORK = b"F"
"""To the fork server, with four descriptors: a handle, and the worker's connection, lifeline and
error file."""

FORK_WITH_PIPELINES = b"P"
"""The same, if the worker may need this library's modules for pipelines."""

IMPORT = b"I"
"""To a fork server with packages, with the names of further modules."""

SERVING = b"S"
"""From the fork server: it has imported everything. It answers the options and each ``IMPORT``."""

KILL = b"K"
"""To the fork server, on a handle."""

OOM_KILLED = b"G"
"""On a handle: the worker is being ended, since memory was running out. With the MiB that it used,
and the limit."""

FORKED = b"B"
"""On a handle, with the process id. The worker sends it, so that it comes before the worker says
that it is ready."""

ENDED = b"E"
"""On a handle, with the exit status as in ``Popen.returncode``. The last message."""

MESSAGE_BYTES_MAX = 32
OPTIONS_BYTES_MAX = 100 << 10
DESCRIPTORS_PER_FORK = 4
