"""Keeps what calls print apart, so that it can be written in the order of their records."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any

from map_reduce.util.job_local import is_in_script

Printed = list[tuple[str, str]]
"""Texts, each after the name of its stream: "stdout" or "stderr"."""

_printed: ContextVar[Printed | None] = ContextVar("what the call has printed", default=None)


class _DivertingStream:
    """Stands in for a standard stream. Outside of calls, it is that stream."""

    def __init__(self, name: str, stream: Any) -> None:
        self._name = name
        self._stream = stream

    def write(self, text: str) -> int:
        printed = _printed.get()
        if printed is None or not isinstance(text, str):
            return int(self._stream.write(text))
        printed.append((self._name, text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def divert_streams() -> None:
    """Let :func:`collect_printed` work in this process, unless it is the script. There, calls are
    made in their order, and a debugger has to reach its user at once."""
    if is_in_script():
        return
    for name in ("stdout", "stderr"):
        if not isinstance(stream := getattr(sys, name), _DivertingStream):
            setattr(sys, name, _DivertingStream(name, stream))


def collect_printed(printed: Printed) -> None:
    """Append to this list what is printed in the current context, and in its later copies."""
    _printed.set(printed)


def write_printed(printed: Printed) -> None:
    for name, text in printed:
        getattr(sys, name).write(text)
