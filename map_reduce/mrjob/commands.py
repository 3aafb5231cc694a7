"""Pipes a task's lines through a step's shell command.

Background threads read all of the command's output, so neither side can block the other. The
command starts before the first line and runs for the duration of its task.
"""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from typing import IO

from map_reduce.counters import counter
from map_reduce.system import reject_on_windows
from map_reduce.util.running_task import running_task

ERROR_LINES = 10
"""Number of trailing stderr lines to include in the error message if a command fails."""


_COUNTER_LINE = re.compile(rb"reporter:counter:([^,]+),([^,]+),(-?\d+)\s*$")


_STATUS_PREFIX = b"reporter:status:"


class ShellCommand:
    """A shell command that filters the lines of one task.

    Args:
        text: the command line.
        may_fail: whether to ignore the exit status, as a shell does in the middle of a pipeline.
    """

    def __init__(self, text: str, *, may_fail: bool = False) -> None:
        self._text = text
        self._may_fail = may_fail
        self._output: deque[bytes] = deque()
        self._error_lines: deque[bytes] = deque(maxlen=ERROR_LINES)
        self._counts: deque[tuple[str, int]] = deque()
        self._process: subprocess.Popen[bytes] | None = None
        self._threads: list[threading.Thread] = []
        self._task = running_task()
        # This becomes false once the command has closed its standard input.
        self._reads = True

    def start(self) -> Iterable[bytes]:
        reject_on_windows("a step with a shell command")
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", self._text],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        for read, stream in (
            (self._read_output, self._process.stdout),
            (self._read_errors, self._process.stderr),
        ):
            thread = threading.Thread(target=read, args=(stream,), daemon=True)
            thread.start()
            self._threads.append(thread)
        return ()

    def feed(self, line: bytes) -> Iterator[bytes]:
        assert self._process is not None
        assert self._process.stdin is not None
        if self._reads:
            try:
                self._process.stdin.write(line + b"\n")
            except BrokenPipeError:  # A command such as ``head`` can stop reading early.
                self._reads = False
        return self._drain_output()

    def end(self) -> Iterator[bytes]:
        """Close the command's input, wait for it to exit, and return its remaining output.

        Raises:
            RuntimeError: the command failed.
        """
        process = self._process
        assert process is not None
        assert process.stdin is not None
        try:
            process.stdin.close()
        except BrokenPipeError:
            self._reads = False
        for thread in self._threads:
            thread.join()
        status = process.wait()
        for stream in (process.stdout, process.stderr):
            assert stream is not None
            stream.close()
        while self._counts:
            name, amount = self._counts.popleft()
            counter(name).add(amount)
        if status and not self._may_fail:
            error_text = b"".join(self._error_lines).decode("utf-8", "replace").rstrip()
            how = (
                f"exited with status {status}" if status > 0 else f"was killed by signal {-status}"
            )
            if status == 1 and not error_text and "grep" in self._text:
                error_text = "this is grep's status if no line matches; add `|| true` to accept it"
            raise RuntimeError(
                f"the command {self._text!r} {how}{': ' if error_text else ''}{error_text}"
            )
        return self._drain_output()

    def _drain_output(self) -> Iterator[bytes]:
        while self._output:
            yield self._output.popleft()

    def _read_output(self, stream: IO[bytes]) -> None:
        for line in stream:
            self._output.append(line.rstrip(b"\r\n"))

    def _read_errors(self, stream: IO[bytes]) -> None:
        for line in stream:
            if line.startswith(b"reporter:"):
                self._task.keep_alive()
            if match := _COUNTER_LINE.match(line):
                group, name, amount = match.groups()
                self._counts.append((f"{group.decode()},{name.decode()}", int(amount)))
                continue
            self._error_lines.append(line)
            sys.stderr.write(line.removeprefix(_STATUS_PREFIX).decode("utf-8", "replace"))
