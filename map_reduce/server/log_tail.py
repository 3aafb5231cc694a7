"""Buffers a node's latest warnings, so that users can read them without access to its machine."""

from __future__ import annotations

import logging
from collections import deque

from map_reduce.errors import shortened
from map_reduce.util.redaction import redact_links

LINES_MAX = 10
"""Maximum number of buffered log lines. It is small because every node status includes them."""

LINE_CHARACTERS_MAX = 400


class WarningBuffer(logging.Handler):
    """A logging handler that keeps the latest warnings and errors, with their Unix timestamps."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._lines: deque[tuple[float, str]] = deque(maxlen=LINES_MAX)

    def emit(self, record: logging.LogRecord) -> None:
        text = shortened(redact_links(record.getMessage()), LINE_CHARACTERS_MAX)
        self._lines.append((record.created, text.encode(errors="backslashreplace").decode()))

    def lines(self) -> tuple[tuple[float, str], ...]:
        """Return the buffered log lines, oldest first."""
        return tuple(self._lines.copy())
