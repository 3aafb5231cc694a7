"""Keeps the last lines of a node's log, so that people can read them without its machine."""

from __future__ import annotations

import logging
from collections import deque

from map_reduce.errors import shortened
from map_reduce.util.redaction import redact_links

LINES_MAX = 10
"""They are a part of every status of the node."""

LINE_CHARACTERS_MAX = 400


class WarningBuffer(logging.Handler):
    """Notes the warnings and errors of a logger, each with its time in seconds since 1970."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._lines: deque[tuple[float, str]] = deque(maxlen=LINES_MAX)

    def emit(self, record: logging.LogRecord) -> None:
        text = shortened(redact_links(record.getMessage()), LINE_CHARACTERS_MAX)
        self._lines.append((record.created, text.encode(errors="backslashreplace").decode()))

    def lines(self) -> tuple[tuple[float, str], ...]:
        """Return the lines, the oldest first."""
        return tuple(self._lines.copy())
