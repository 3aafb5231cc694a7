"""Captures the standard output and standard error of user code for the node.

Each of a worker's two streams is redirected to a file that the node has created. Output therefore
survives any kind of exit, the output of libraries and child processes is included, and writers
never block on a reader.

The standard error file also contains *marks*. A mark records the current length of the standard
output file, so that the node can interleave the two streams. Marks also signal these events::

    LOADING … LOADED   the job's functions are being loaded
    RESTARTED          the attempt starts over, and may print the same lines again
    PARTIAL_OUTPUT     a new partial output starts; the mark holds its first record, not a length
    RECORD             a log record for the script follows; the mark holds the record's length

When an attempt finishes, the worker reports the length of the standard error file, so that the node
knows which lines belong to the attempt. ``pool/output_reader.py`` reads the files.
"""

from __future__ import annotations

import binascii
import codecs
import contextlib
import io
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from map_reduce.system import processes

if TYPE_CHECKING:
    from map_reduce.workers import stream_pipes


ORDER = b"o"
LOADING = b"l"
LOADED = b"d"
RESTARTED = b"a"
PARTIAL_OUTPUT = b"p"
RECORD = b"r"

EVERYTHING = 1 << 62
"""An offset beyond any real file size, meaning "read to the end of the file"."""

_MARK_PREFIX = b"\x00\xf5\x1e\xc1mark\xfe"
"""The byte sequence at the start of every mark in an output file.

It is invalid UTF-8, and too long to occur in binary output by chance.
"""

_LENGTH_BYTES = 8
MARK_BYTES = len(_MARK_PREFIX) + 1 + _LENGTH_BYTES
MARK_PATTERN = re.compile(_MARK_PREFIX + rb"(.)(.{%d})" % _LENGTH_BYTES, re.DOTALL)
_ESCAPE = "map-reduce-escape"

_OVERWRITTEN = (
    b"map-reduce: printed lines may be lost or damaged, because /dev/stdout or /dev/stderr was "
    b"opened. Write to sys.stdout or sys.stderr, or name the path in the code of your function\n"
)


def stdout_path(folder: Path) -> Path:
    """Return the path of a worker's standard output file. The path is removed once it is opened."""
    return folder / "stdout"


class OutputMarker:
    """Replaces ``sys.stdout`` and ``sys.stderr`` with streams that write marks.

    Marks use duplicates of file descriptors 1 and 2, because user code can redirect the originals.
    """

    def __init__(self) -> None:
        self._stderr = os.dup(2)
        self._stdout: int | None = None
        self._pipes: stream_pipes.StreamPipes | None = None
        self.stdout_bytes = 0
        """Length of the standard output file at the time of the last mark."""
        sys.stdout = sys.__stdout__ = _text_stream(1, "<stdout>", self)  # type: ignore[misc]
        sys.stderr = sys.__stderr__ = _text_stream(2, "<stderr>", self)  # type: ignore[misc]

    def open_stdout(self, folder: Path, *, through_pipes: bool = False) -> None:
        """Redirect standard output to the file that the node created for the first attempt."""
        self._stdout = processes.open_output(stdout_path(folder))
        os.dup2(self._stdout, 1)
        if through_pipes:
            from map_reduce.workers import stream_pipes

            self._pipes = stream_pipes.StreamPipes(self._stdout, self._stderr)

    def list_descriptors(self) -> tuple[int, int]:
        """Return the descriptors of the stdout and stderr files, for :meth:`redirected`."""
        assert self._stdout is not None
        return self._stdout, self._stderr

    @contextlib.contextmanager
    def redirected(self, stdout: int, stderr: int) -> Iterator[None]:
        """Write to another worker's files within the block, so that the lines are its attempt's."""
        own = self.list_descriptors()
        self._switch_files(stdout, stderr)
        try:
            yield
        finally:
            self._switch_files(*own)

    def _switch_files(self, stdout: int, stderr: int) -> None:
        for stream in (sys.stdout, sys.stderr):
            # User code may have closed or replaced the stream.
            with contextlib.suppress(Exception):
                stream.flush()
        self._stdout = stdout
        self._stderr = stderr
        os.dup2(stdout, 1)
        os.dup2(stderr, 2)
        self.stdout_bytes = os.lseek(stdout, 0, os.SEEK_CUR)

    def drain(self) -> None:
        """Copy any output that is buffered in pipes to the output files."""
        if self._pipes is not None:
            self._pipes.drain()

    def mark(self, kind: bytes) -> None:
        """Flush standard output, and then write a mark."""
        # User code may have closed or replaced the stream.
        with contextlib.suppress(Exception):
            sys.stdout.flush()
        self.write_mark(kind)

    @contextlib.contextmanager
    def mark_loading(self) -> Iterator[None]:
        """Attribute the output within the block to the loading of functions."""
        self.mark(LOADING)
        try:
            yield
        finally:
            self.mark(LOADED)

    def mark_partial_output(self, first: int) -> None:
        """Attribute the following lines to the partial output that starts at record ``first``.

        A later attempt may process these records again and print the same lines.
        """
        self.mark(ORDER)
        # User code may have closed the descriptor.
        with contextlib.suppress(OSError):
            os.write(
                self._stderr, _MARK_PREFIX + PARTIAL_OUTPUT + first.to_bytes(_LENGTH_BYTES, "big")
            )

    def write_record(self, record: bytes, line: str) -> None:
        """Append a log record to the output, encoded so that it cannot contain a mark.

        The record is written in a single call, so that other threads and processes cannot
        interleave their output with it.
        """
        self.write_mark()
        data = binascii.b2a_base64(record) + line.encode("utf-8", "backslashreplace")
        mark = _MARK_PREFIX + RECORD + len(data).to_bytes(_LENGTH_BYTES, "big")
        os.write(self._stderr, mark + data)

    def write_mark(self, kind: bytes = ORDER) -> None:
        """Write a mark without flushing. ``ORDER`` marks are skipped if stdout has not grown."""
        self.drain()
        # User code may have closed the descriptors.
        with contextlib.suppress(OSError):
            length = 0 if self._stdout is None else os.lseek(self._stdout, 0, os.SEEK_CUR)
            if kind != ORDER or length != self.stdout_bytes:
                os.write(self._stderr, _MARK_PREFIX + kind + length.to_bytes(_LENGTH_BYTES, "big"))
                self.stdout_bytes = length

    def position(self) -> int:
        """Return the offset in the stderr file up to which the node must read to get all output."""
        self.write_mark()
        try:
            return os.lseek(self._stderr, 0, os.SEEK_CUR)
        except OSError:
            # User code has closed the descriptor.
            return EVERYTHING

    def warn_of_overwriting(self) -> None:
        """Warn if an output file was modified through another descriptor, and seek to its end."""
        # User code may have closed the descriptors.
        with contextlib.suppress(OSError):
            for file in () if self._pipes or self._stdout is None else (self._stderr, self._stdout):
                before, size = os.lseek(file, 0, os.SEEK_CUR), os.fstat(file).st_size
                # Read the offset again, because other threads or processes may be writing.
                if not before <= size <= os.lseek(file, 0, os.SEEK_CUR):
                    os.lseek(file, max(before, size), os.SEEK_SET)
                    os.write(self._stderr, _OVERWRITTEN)


class _MarkingFile(io.FileIO):
    """A raw output stream that records the relative order of stdout and stderr writes.

    It writes a mark after each write to stdout, and before each write to stderr.
    """

    def __init__(self, descriptor: int, marker: OutputMarker) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._is_stdout = descriptor == 1
        self._marker = marker

    def write(self, data: Any, /) -> int:
        if not self._is_stdout:
            self._marker.write_mark()
        written = super().write(data)
        if self._is_stdout:
            self._marker.write_mark()
        else:
            self._marker.drain()
        return written


def _escape(error: UnicodeError) -> tuple[str | bytes, int]:
    """Encode undecodable file names as their original bytes, and other surrogates as escapes."""
    try:
        return codecs.lookup_error("surrogateescape")(error)
    except UnicodeError:
        return codecs.backslashreplace_errors(error)


codecs.register_error(_ESCAPE, _escape)


def _text_stream(descriptor: int, name: str, marker: OutputMarker) -> Any:
    file = _MarkingFile(descriptor, marker)
    file.name = name
    errors = _ESCAPE if descriptor == 1 else "backslashreplace"
    stream: Any = io.TextIOWrapper(
        io.BufferedWriter(file), "utf-8", errors, "\n", line_buffering=True
    )
    stream.mode = "w"
    return stream
