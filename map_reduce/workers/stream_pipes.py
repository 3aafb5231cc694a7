"""Puts pipes in front of the output files of a job that opens ``/dev/stdout`` or ``/dev/stderr``.

On Linux, opening such a path opens the file behind the stream a second time, which empties it or
overwrites its contents. A pipe can be opened any number of times. Other jobs keep their files
(``capture.py``), because the last words of a crashing library can be lost in a pipe.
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


def are_needed(functions: bytes | Path) -> bool:
    """Whether the pickled functions of a job, or the file with them, name a stream by its path."""
    if not IS_LINUX:
        return False
    if not isinstance(functions, Path):
        return any(path.encode() in functions for path in STREAM_PATHS)
    overlap = max(map(len, STREAM_PATHS))
    data = b""
    with contextlib.suppress(OSError), functions.open("rb") as file:  # loading reports the error
        end = buffers.find_buffers_in_file(file) or sys.maxsize
        while chunk := file.read(min(CHUNK_BYTES, end - file.tell())):
            if are_needed(data := data[-overlap:] + chunk):
                return True
    return False


class StreamPipes:
    """Replaces the descriptors 1 and 2 by pipes, and copies from them to the two files."""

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
        """Copy everything that was written so far. A forked child leaves that to its parent."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            for pipe, file in [*self._files.items()]:
                with contextlib.suppress(OSError):  # the pipe is empty, or the disk is full
                    data = os.read(pipe, CHUNK_BYTES)
                    if not data:  # user code has closed the stream
                        del self._files[pipe]
                    while data:
                        data = data[os.write(file, data) :]

    def _keep_draining(self) -> None:
        while pipes := [*self._files]:
            poller = select.poll()
            for pipe in pipes:
                poller.register(pipe, select.POLLIN)
            if any(event & select.POLLNVAL for _, event in poller.poll()):
                return  # user code has closed all descriptors
            self.drain()
