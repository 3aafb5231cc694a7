"""Writes a worker's lines to a log file of its script."""

from __future__ import annotations

from io import TextIOWrapper
from logging.handlers import WatchedFileHandler

from map_reduce.system.processes import make_appending


class SharedLogHandler(WatchedFileHandler):
    """Follows when the script renames a full log, and overwrites no line of another process, as
    the mode "a" alone can on Windows."""

    def _open(self) -> TextIOWrapper:
        stream = super()._open()
        make_appending(stream.fileno())
        return stream
