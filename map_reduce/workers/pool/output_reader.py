"""Reads a worker's printed lines from its output files. ``workers/capture.py`` has the format."""

from __future__ import annotations

import binascii
import itertools
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from map_reduce.messages.work import (
    AttemptId,
    CarriedRecord,
    LaneWork,
    StartAttempt,
    WholeWork,
    WrittenLine,
)
from map_reduce.system.processes import create_output, free_output, read_output
from map_reduce.workers.capture import (
    EVERYTHING,
    LOADING,
    MARK_BYTES,
    MARK_PATTERN,
    ORDER,
    PARTIAL_OUTPUT,
    RECORD,
    stdout_path,
)

CHUNK_BYTES = 1 << 20

LINE_BYTES_MAX = 16 << 20
"""Maximum number of bytes to buffer for one line. A longer line is forwarded in several parts."""

FREED_BYTES = 64 << 20
"""Amount of output to read before its disk space is released."""

_RUNS = itertools.count()


class _Stream:
    """The file behind stdout or stderr, with the current read offset."""

    def __init__(self, file: int, is_output: bool) -> None:
        self.file = file
        self.is_output = is_output
        self.position = 0
        self.incomplete = bytearray()  # the last line, until its newline is read
        self._freed = 0

    def chunks(self, end: int) -> Iterator[bytes]:
        """Yield the data up to offset ``end``, or up to the end of the file if that comes first."""
        while self.position < end:
            data = read_output(self.file, min(CHUNK_BYTES, end - self.position), self.position)
            if not data:
                break
            self.position += len(data)
            yield data
        if self.position - self._freed > FREED_BYTES:
            free_output(self.file, self.position)
            self._freed = self.position


class OutputReader:
    """Reads one worker's output line by line. Not thread-safe.

    Args:
        stderr: the descriptor of the standard error file, which contains the marks. The caller
            closes it.
    """

    def __init__(self, stderr: int) -> None:
        self._stderr = _Stream(stderr, is_output=False)
        self._stdout: _Stream | None = None
        self._loading = False
        self._line_index = 0
        self._run = next(_RUNS)
        self._record = bytearray()  # the part of the current log record that has been read
        self._record_bytes = 0  # total length of the current log record, or 0 if there is none
        self._partial_output_start: dict[
            AttemptId, int
        ] = {}  # first record of the latest partial output

    def create_stdout(self, folder: Path) -> None:
        """Create the standard output file. Raises OSError on failure."""
        file = create_output(stdout_path(folder))
        self._stdout = _Stream(file, is_output=True)

    def close(self) -> None:
        """Close the standard output file."""
        if self._stdout is not None:
            os.close(self._stdout.file)
            self._stdout = None

    @property
    def is_long(self) -> bool:
        """Whether the output files are large enough to justify replacing the worker."""
        return sum(stream.position for stream in self._streams()) > FREED_BYTES

    def skip(self) -> None:
        """Discard the output written so far, which does not belong to any attempt."""
        self._stderr.position = os.fstat(self._stderr.file).st_size

    def lines(self, order: StartAttempt, upto: int, *, last: bool) -> Iterator[list[WrittenLine]]:
        """Yield batches of the attempt's lines, up to offset ``upto`` of the standard error file.

        If ``last`` is true, include trailing lines that have no newline.
        """
        batch: list[WrittenLine] = []
        size = 0
        for line in self._read(order, upto, last):
            batch.append(line)
            size += len(line.raw or line.text) + MARK_BYTES
            size += 0 if line.record is None else len(line.record.data)
            if size >= CHUNK_BYTES:
                yield batch
                batch = []
                size = 0
        if batch:
            yield batch

    def forward_log_records(
        self, order: StartAttempt, wrote: Callable[[list[WrittenLine]], None]
    ) -> None:
        """Forward the log records that remain unread after a worker has exited.

        They can come from the clean-up of ``per_worker`` values, for example. They are attributed
        to the worker's last attempt.
        """
        for lines in self.lines(order, EVERYTHING, last=True):
            if records := [line for line in lines if line.record is not None]:
                wrote(records)

    def _streams(self) -> list[_Stream]:
        return [self._stderr] if self._stdout is None else [self._stderr, self._stdout]

    def _read(self, order: StartAttempt, upto: int, last: bool) -> Iterator[WrittenLine]:
        # The tail of each chunk is held back, because a mark can span two chunks.
        pending = b""
        for chunk in self._stderr.chunks(upto):
            data = pending + chunk
            start = 0
            for mark in MARK_PATTERN.finditer(data):
                yield from self._split_stderr(data[start : mark.start()], order)
                start = mark.end()
                number = int.from_bytes(mark[2], "big")
                # Discard any incomplete log record. A full disk can truncate one.
                self._record.clear()
                self._record_bytes = number if mark[1] == RECORD else 0
                if mark[1] == RECORD:
                    continue
                yield from self._read_stdout(0 if mark[1] == PARTIAL_OUTPUT else number, order)
                if mark[1] != ORDER:
                    yield from self._flush_incomplete(order)
                    self._loading = mark[1] == LOADING
                if mark[1] == PARTIAL_OUTPUT:
                    self._partial_output_start = {order.attempt: number}
            end = max(start, len(data) - MARK_BYTES + 1)
            yield from self._split_stderr(data[start:end], order)
            pending = data[end:]
        yield from self._split_stderr(pending, order)
        if upto == EVERYTHING:
            yield from self._read_stdout(EVERYTHING, order)
        if last:
            yield from self._flush_incomplete(order)

    def _read_stdout(self, end: int, order: StartAttempt) -> Iterator[WrittenLine]:
        if self._stdout is not None:
            for chunk in self._stdout.chunks(end):
                yield from self._split(self._stdout, chunk, order)

    def _split_stderr(self, data: bytes, order: StartAttempt) -> Iterator[WrittenLine]:
        if self._record_bytes:
            missing = self._record_bytes - len(self._record)
            self._record += data[:missing]
            data = data[missing:]
            if len(self._record) == self._record_bytes:
                yield self._take_record(order)
        yield from self._split(self._stderr, data, order)

    def _split(self, stream: _Stream, data: bytes, order: StartAttempt) -> Iterator[WrittenLine]:
        *lines, rest = data.split(b"\n")
        for line in lines:
            stream.incomplete += line + b"\n"
            yield self._take_line(stream, order)
        stream.incomplete += rest
        if len(stream.incomplete) > LINE_BYTES_MAX:
            yield self._take_line(stream, order)

    def _flush_incomplete(self, order: StartAttempt) -> Iterator[WrittenLine]:
        """Yield any unterminated lines, and restart the line numbering at 0."""
        for stream in self._streams():
            if stream.incomplete:
                yield self._take_line(stream, order)
        self._line_index = 0
        self._run = next(_RUNS)

    def _take_record(self, order: StartAttempt) -> WrittenLine:
        encoded, _, line = self._record.partition(b"\n")
        self._record = bytearray()
        self._record_bytes = 0
        data = binascii.a2b_base64(encoded)
        is_lane = isinstance(order.work, LaneWork)
        record = CarriedRecord(data, self._run, is_lane)
        return self._make_line(order, _decode(bytes(line)), is_output=False, record=record)

    def _take_line(self, stream: _Stream, order: StartAttempt) -> WrittenLine:
        raw = bytes(stream.incomplete)
        stream.incomplete.clear()
        text = _decode(_visible_part(raw))
        exact = b"" if raw == f"{text}\n".encode() else raw
        return self._make_line(order, text, is_output=stream.is_output, raw=exact)

    def _make_line(
        self,
        order: StartAttempt,
        text: str,
        *,
        is_output: bool,
        raw: bytes = b"",
        record: CarriedRecord | None = None,
    ) -> WrittenLine:
        line_index = self._line_index
        if text or record is None:
            self._line_index += 1
        attempt = order.attempt
        phase = "whole" if isinstance(order.work, WholeWork) else attempt.phase
        return WrittenLine(
            phase="load" if self._loading else phase,
            task=0 if self._loading else attempt.task,
            first=0 if self._loading else self._partial_output_start.get(attempt, attempt.first),
            number=attempt.number,
            place=line_index,
            at_s=time.time(),
            text=text,
            is_output=is_output,
            raw=raw,
            stage=0 if self._loading else attempt.stage,
            stage_label=0 if self._loading else order.stage_label,
            record=record,
        )


def _decode(line: bytes) -> str:
    """Decode a line as UTF-8, with backslash escapes for invalid bytes."""
    try:
        return line.decode()
    except UnicodeDecodeError:
        return line.decode("utf-8", "surrogateescape").encode("utf-8", "backslashreplace").decode()


def _visible_part(line: bytes) -> bytes:
    """Return the text after a line's last carriage return, such as a progress bar's final state."""
    return line.rstrip(b"\r\n").rpartition(b"\r")[2]
