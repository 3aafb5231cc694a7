"""Passes what user code prints, to standard output and standard error, on to the node.

Each stream of a worker process is a file that the node has created. So all output is kept however
the process ends, the output of libraries and child processes is included, and no writer waits for a
reader. The file of standard error also contains *marks*, each with the length of the other file at
that moment. They give the order of the two streams, and show these events::

    LOADING … LOADED   the functions of the job are loaded
    RESTARTED          the attempt starts over, and can print the same again
    PIECE              the attempt begins a piece; the mark has its first record, not a length
    RECORD             a log record for the script follows; the mark has the length of that

When an attempt ends, the process reports the length of the file with the marks, so the node knows
which lines are the attempt's. ``pool/output_reader.py`` reads the files.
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
PIECE = b"p"
RECORD = b"r"

EVERYTHING = 1 << 62
"""A length that stands for all of a file."""

_MARK_PREFIX = b"\x00\xf5\x1e\xc1mark\xfe"
"""It is not valid UTF-8, and too long to occur in binary output by chance."""

_LENGTH_BYTES = 8
MARK_BYTES = len(_MARK_PREFIX) + 1 + _LENGTH_BYTES
MARK_PATTERN = re.compile(_MARK_PREFIX + rb"(.)(.{%d})" % _LENGTH_BYTES, re.DOTALL)
_ESCAPE = "map-reduce-escape"

_OVERWRITTEN = (
    b"map-reduce: printed lines may be lost or damaged, because /dev/stdout or /dev/stderr was "
    b"opened. Write to sys.stdout or sys.stderr, or name the path in the code of your function\n"
)


def stdout_path(folder: Path) -> Path:
    """The file for standard output in a process's folder, until the process has opened it."""
    return folder / "stdout"


class OutputMarker:
    """Replaces ``sys.stdout`` and ``sys.stderr`` by streams that write marks.

    It uses its own copies of the descriptors, since user code can redirect 1 and 2 to its files.
    """

    def __init__(self) -> None:
        self._stderr = os.dup(2)
        self._stdout: int | None = None
        self._pipes: stream_pipes.StreamPipes | None = None
        self.stdout_bytes = 0
        """The length of standard output at the last mark."""
        sys.stdout = sys.__stdout__ = _text_stream(1, "<stdout>", self)  # type: ignore[misc]
        sys.stderr = sys.__stderr__ = _text_stream(2, "<stderr>", self)  # type: ignore[misc]

    def open_stdout(self, folder: Path, *, through_pipes: bool = False) -> None:
        """Send standard output to its own file, which the node creates for the first attempt."""
        self._stdout = processes.open_output(stdout_path(folder))
        os.dup2(self._stdout, 1)
        if through_pipes:
            from map_reduce.workers import stream_pipes

            self._pipes = stream_pipes.StreamPipes(self._stdout, self._stderr)

    def drain(self) -> None:
        """Move the output that waits in pipes to the files."""
        if self._pipes is not None:
            self._pipes.drain()

    def mark(self, kind: bytes) -> None:
        """Write a mark after the output so far."""
        with contextlib.suppress(AttributeError, OSError, ValueError):  # closed by user code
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

    def mark_piece(self, first: int) -> None:
        """Give the next lines to the task from this record on, which a later attempt can repeat."""
        self.mark(ORDER)
        with contextlib.suppress(OSError):  # closed by user code
            os.write(self._stderr, _MARK_PREFIX + PIECE + first.to_bytes(_LENGTH_BYTES, "big"))

    def write_record(self, record: bytes, line: str) -> None:
        """Write a log record after the output so far, in a form that cannot contain a mark. It
        takes a single write, so the output of other threads and processes does not divide it."""
        self.write_mark()
        data = binascii.b2a_base64(record) + line.encode("utf-8", "backslashreplace")
        mark = _MARK_PREFIX + RECORD + len(data).to_bytes(_LENGTH_BYTES, "big")
        os.write(self._stderr, mark + data)

    def write_mark(self, kind: bytes = ORDER) -> None:
        """Write a mark without flushing; one for the order only if standard output has grown."""
        self.drain()
        with contextlib.suppress(OSError):  # closed by user code
            length = 0 if self._stdout is None else os.lseek(self._stdout, 0, os.SEEK_CUR)
            if kind != ORDER or length != self.stdout_bytes:
                os.write(self._stderr, _MARK_PREFIX + kind + length.to_bytes(_LENGTH_BYTES, "big"))
                self.stdout_bytes = length

    def position(self) -> int:
        """The position up to which the node must read to get all output so far."""
        self.write_mark()
        try:
            return os.lseek(self._stderr, 0, os.SEEK_CUR)
        except OSError:  # closed by user code
            return EVERYTHING

    def warn_of_overwriting(self) -> None:
        """Warn if a file was written to through another descriptor, and go on at its end."""
        with contextlib.suppress(OSError):  # closed by user code
            for file in () if self._pipes or self._stdout is None else (self._stderr, self._stdout):
                before, size = os.lseek(file, 0, os.SEEK_CUR), os.fstat(file).st_size
                if not before <= size <= os.lseek(file, 0, os.SEEK_CUR):  # others can be writing
                    os.lseek(file, max(before, size), os.SEEK_SET)
                    os.write(self._stderr, _OVERWRITTEN)


class _MarkingFile(io.FileIO):
    """Writes a mark after standard output, and before standard error."""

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
    """Write file names that are not UTF-8 as their bytes, and other surrogates as escapes."""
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
