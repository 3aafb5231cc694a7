"""Shares memory and other descriptors between processes, on Linux and macOS.

Nothing here has a name, so no other process can open it, and nothing outlives its processes.
"""

from __future__ import annotations

import os
import socket

DESCRIPTORS_MAX = 8
"""Maximum number of descriptors that one call sends or receives."""


def create_memory(size: int) -> int:
    """Return the descriptor of a new anonymous file that is filled with zeros, for ``mmap``."""
    if hasattr(os, "memfd_create"):
        # Unlike a file in /dev/shm, this is not limited to 64 MiB in a container.
        descriptor = os.memfd_create("map-reduce")
    else:
        import tempfile

        with tempfile.TemporaryFile() as file:
            descriptor = os.dup(file.fileno())
    os.ftruncate(descriptor, size)
    return descriptor


def receive_with_descriptors(sock: socket.socket, size: int) -> tuple[bytes, list[int]]:
    """Like ``recv``, but also return the descriptors that were sent with ``socket.send_fds``."""
    if not hasattr(socket, "recv_fds"):
        return sock.recv(size), []
    data, descriptors, _, _ = socket.recv_fds(sock, size, DESCRIPTORS_MAX)
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return data, descriptors
