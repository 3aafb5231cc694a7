"""Captures the printed output of each call, so that it can be written in record order."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any

from map_reduce.util.job_local import is_in_script

Printed = list[tuple[str, str]]
"""Captured output, as ``(stream name, text)`` pairs. The name is "stdout" or "stderr"."""

_printed: ContextVar[Printed | None] = ContextVar("what the call has printed", default=None)


class _DivertingStream:
    """Wraps a standard stream. Writes are captured during a call, and passed through otherwise."""

    def __init__(self, name: str, stream: Any) -> None:
        self._name = name
        self._stream = stream

    def write(self, text: str) -> Any:
        printed = _printed.get()
        if printed is None or not isinstance(text, str):
            return self._stream.write(text)
        printed.append((self._name, text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def divert_streams() -> None:
    """Wrap this process's standard streams, so that :func:`collect_printed` can capture output.

    This does nothing in the script, where calls run in order and a debugger's output must appear
    immediately.
    """
    if is_in_script():
        return
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and not isinstance(stream, _DivertingStream):
            setattr(sys, name, _DivertingStream(name, stream))


def collect_printed(printed: Printed) -> None:
    """Capture the output of the current context, and of its later copies, in ``printed``."""
    _printed.set(printed)


def write_printed(printed: Printed) -> None:
    for name, text in printed:
        if (stream := getattr(sys, name)) is not None:
            stream.write(text)
