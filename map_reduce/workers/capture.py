"""Passes what user code prints, to standard output and standard error, on to the node.

Each stream of a worker process is a file that the node has created. So all output is kept however
the process ends, the output of libraries and child processes is included, and no writer waits for a
reader. The file of standard error also contains *marks*, each with the length of the other file at
that moment. They give the order of the two streams, and show these events::

    LOADS … LOADED     the functions of the job are loaded
    AGAIN              the attempt starts over, and can print the same again

When an attempt ends, the process reports the length of the file with the marks, so the node knows
which lines are the attempt's.
"""

from __future__ import annotations

import codecs
import contextlib
import io
import os
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from map_reduce.messages.work import StartAttempt, WholeWork, WrittenLine
from map_reduce.util.lazy import Late

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    from map_reduce.workers import stream_pipes
else:
    stream_pipes = Late("map_reduce.workers.stream_pipes")

ORDER, LOADS, LOADED, AGAIN = b"o", b"l", b"d", b"a"

EVERYTHING = 1 << 62
"""A length that stands for all of a file."""

_MARK_PREFIX = b"\x00\xf5\x1e\xc1mark\xfe"
"""It is not valid UTF-8, and too long to occur in binary output by chance."""

_LENGTH_BYTES = 8
_MARK_BYTES = len(_MARK_PREFIX) + 1 + _LENGTH_BYTES
_MARKS = re.compile(_MARK_PREFIX + rb"(.)(.{%d})" % _LENGTH_BYTES, re.DOTALL)

_OVERWRITTEN = (
    b"map-reduce: printed lines may be lost or damaged, because /dev/stdout or /dev/stderr was "
    b"opened. Write to sys.stdout or sys.stderr, or name the path in the code of your function\n"
)


def stdout_in(folder: Path) -> Path:
    """The file for standard output in a process's folder, until the process has opened it."""
    return folder / "stdout"


# ------------------------------------------------------------------ in the worker process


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
        path = stdout_in(folder)
        self._stdout = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
        path.unlink()
        os.dup2(self._stdout, 1)
        if through_pipes:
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


_ESCAPE = "map-reduce-escape"
codecs.register_error(_ESCAPE, _escape)


def _text_stream(descriptor: int, name: str, marker: OutputMarker) -> Any:
    file = _MarkingFile(descriptor, marker)
    file.name = name
    errors = _ESCAPE if descriptor == 1 else "backslashreplace"
    stream: Any = io.TextIOWrapper(io.BufferedWriter(file), "utf-8", errors, line_buffering=True)
    stream.mode = "w"
    return stream


# ------------------------------------------------------------------ in the node

CHUNK_BYTES = 1 << 20
LINE_BYTES_MAX = 16 << 20
"""A longer line is passed on in several parts."""

FREED_BYTES = 64 << 20
"""After this much was read, its space on the disk is freed."""

_PUNCH_HOLE_KEEP_SIZE = 0x02 | 0x01  # of Linux's fallocate


class _Stream:
    """The file of one stream, and how far it was read."""

    def __init__(self, file: int, is_output: bool) -> None:
        self.file = file
        self.is_output = is_output
        self.position = 0
        self.incomplete = bytearray()  # the last line
        self._freed = 0

    def chunks(self, end: int) -> Iterator[bytes]:
        """Read up to this position, or to the end of the file."""
        while self.position < end:
            data = os.pread(self.file, min(CHUNK_BYTES, end - self.position), self.position)
            if not data:
                break
            self.position += len(data)
            yield data
        if self.position - self._freed > FREED_BYTES:
            _free(self.file, self.position)
            self._freed = self.position


class OutputReader:
    """Reads one process's output line by line. Used by one thread at a time.

    Args:
        stderr: the descriptor of the file with the marks; its owner closes it.
    """

    def __init__(self, stderr: int) -> None:
        self._stderr = _Stream(stderr, is_output=False)
        self._stdout: _Stream | None = None
        self._loading = False
        self._place = 0

    def create_stdout(self, folder: Path) -> None:
        """Create the file for standard output. Raises OSError."""
        file = os.open(stdout_in(folder), os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        self._stdout = _Stream(file, is_output=True)

    def close(self) -> None:
        """Close the file for standard output."""
        if self._stdout is not None:
            os.close(self._stdout.file)
            self._stdout = None

    @property
    def is_long(self) -> bool:
        """Whether to replace the process, so that its large files are deleted."""
        return sum(stream.position for stream in self._streams()) > FREED_BYTES

    def skip(self) -> None:
        """Skip the present output, which belongs to no attempt."""
        self._stderr.position = os.fstat(self._stderr.file).st_size

    def lines(self, order: StartAttempt, upto: int, *, last: bool) -> Iterator[list[WrittenLine]]:
        """Yield the attempt's lines up to this position, some at a time. ``last``: also incomplete
        last lines."""
        batch: list[WrittenLine] = []
        size = 0
        for line in self._read(order, upto, last):
            batch.append(line)
            size += len(line.raw or line.text) + _MARK_BYTES
            if size >= CHUNK_BYTES:
                yield batch
                batch, size = [], 0
        if batch:
            yield batch

    def _streams(self) -> list[_Stream]:
        return [self._stderr] if self._stdout is None else [self._stderr, self._stdout]

    def _read(self, order: StartAttempt, upto: int, last: bool) -> Iterator[WrittenLine]:
        held = b""  # can be the beginning of a mark
        for chunk in self._stderr.chunks(upto):
            data, start = held + chunk, 0
            for mark in _MARKS.finditer(data):
                yield from self._split(self._stderr, data[start : mark.start()], order)
                yield from self._read_stdout(int.from_bytes(mark[2], "big"), order)
                if mark[1] != ORDER:
                    yield from self._complete(order)
                    self._loading = mark[1] == LOADS
                start = mark.end()
            end = max(start, len(data) - _MARK_BYTES + 1)
            yield from self._split(self._stderr, data[start:end], order)
            held = data[end:]
        yield from self._split(self._stderr, held, order)
        if upto == EVERYTHING:
            yield from self._read_stdout(EVERYTHING, order)
        if last:
            yield from self._complete(order)

    def _read_stdout(self, end: int, order: StartAttempt) -> Iterator[WrittenLine]:
        if self._stdout is not None:
            for chunk in self._stdout.chunks(end):
                yield from self._split(self._stdout, chunk, order)

    def _split(self, stream: _Stream, data: bytes, order: StartAttempt) -> Iterator[WrittenLine]:
        *lines, rest = data.split(b"\n")
        for line in lines:
            stream.incomplete += line + b"\n"
            yield self._take_line(stream, order)
        stream.incomplete += rest
        if len(stream.incomplete) > LINE_BYTES_MAX:
            yield self._take_line(stream, order)

    def _complete(self, order: StartAttempt) -> Iterator[WrittenLine]:
        """Yield incomplete lines, and count places from 0 again."""
        for stream in self._streams():
            if stream.incomplete:
                yield self._take_line(stream, order)
        self._place = 0

    def _take_line(self, stream: _Stream, order: StartAttempt) -> WrittenLine:
        raw = bytes(stream.incomplete)
        stream.incomplete.clear()
        text = _decoded(_visible(raw))
        place, self._place = self._place, self._place + 1
        attempt = order.attempt
        phase = "whole" if isinstance(order.work, WholeWork) else attempt.phase
        return WrittenLine(
            phase="load" if self._loading else phase,
            task=0 if self._loading else attempt.task,
            first=0 if self._loading else attempt.first,
            number=attempt.number,
            place=place,
            at_s=time.time(),
            text=text,
            is_output=stream.is_output,
            raw=b"" if raw == f"{text}\n".encode() else raw,
        )


def _free(file: int, upto: int) -> None:
    """Free the disk space of the file's beginning. Its length and all positions stay the same. If
    the system cannot do this, the space is freed when the process is replaced."""
    import ctypes  # late: worker processes do not need it

    with contextlib.suppress(AttributeError, OSError):
        fallocate = ctypes.CDLL(None).fallocate
        fallocate(file, _PUNCH_HOLE_KEEP_SIZE, ctypes.c_int64(0), ctypes.c_int64(upto))


def _decoded(line: bytes) -> str:
    """The text of a line, with escapes for bytes that are not UTF-8."""
    try:
        return line.decode()
    except UnicodeDecodeError:
        return line.decode("utf-8", "surrogateescape").encode("utf-8", "backslashreplace").decode()


def _visible(line: bytes) -> bytes:
    """The part of a line that a terminal finally shows: progress bars overwrite themselves."""
    return line.rstrip(b"\r\n").rpartition(b"\r")[2]
