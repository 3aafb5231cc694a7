"""Routes a worker's output through pipes if its job opens ``/dev/stdout`` or ``/dev/stderr``.

On Linux, opening one of these paths reopens the file behind the stream, which truncates or
overwrites it. A pipe can safely be opened any number of times. All other jobs write directly to
files (``capture.py``), because the final output of a crashing library can be lost in a pipe.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import select
import sys
from pathlib import Path

from map_reduce.pickling import STREAM_PATHS, buffers
from map_reduce.system import IS_LINUX

CHUNK_BYTES = 1 << 20


def needs_stream_pipes(functions: bytes | Path) -> bool:
    """Return whether a job's pickled functions mention a path such as ``/dev/stdout``.

    ``functions`` is either the pickle or a file that contains it.
    """
    if not IS_LINUX:
        return False
    if not isinstance(functions, Path):
        return any(path.encode() in functions for path in STREAM_PATHS)
    overlap = max(map(len, STREAM_PATHS))
    data = b""
    # If the file is unreadable, the error is reported later, when the functions are loaded.
    with contextlib.suppress(OSError), functions.open("rb") as file:
        end = buffers.find_buffers_in_file(file) or sys.maxsize
        while chunk := file.read(min(CHUNK_BYTES, end - file.tell())):
            if needs_stream_pipes(data := data[-overlap:] + chunk):
                return True
    return False


class StreamPipes:
    """Redirects file descriptors 1 and 2 to pipes, and copies their data to the output files."""

    def __init__(self, stdout: int, stderr: int) -> None:
        self._lock = _thread.RLock()  # type: ignore[attr-defined,unused-ignore]
        self._pid = os.getpid()
        self._files: dict[int, int] = {}
        for descriptor, file in ((2, stderr), (1, stdout)):
            reading, writing = os.pipe()
            os.set_blocking(reading, False)
            os.dup2(writing, descriptor)
            os.close(writing)
            self._files[reading] = file
        _thread.start_new_thread(self._keep_draining, ())

    def drain(self) -> None:
        """Copy pending data from the pipes to the files. Does nothing in a forked child."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            for pipe, file in [*self._files.items()]:
                # OSError means that the pipe is empty or the disk is full.
                with contextlib.suppress(OSError):
                    data = os.read(pipe, CHUNK_BYTES)
                    if not data:
                        # User code has closed the stream.
                        del self._files[pipe]
                    while data:
                        data = data[os.write(file, data) :]

    def _keep_draining(self) -> None:
        while pipes := [*self._files]:
            poller = select.poll()
            for pipe in pipes:
                poller.register(pipe, select.POLLIN)
            if any(event & select.POLLNVAL for _, event in poller.poll()):
                # User code has closed the pipes, for example by closing all file descriptors.
                return
            self.drain()
