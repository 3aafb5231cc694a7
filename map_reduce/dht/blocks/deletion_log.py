"""Persists the list of jobs that a node has deleted, so that it survives restarts.

Each job is one line in a file. The line is written and synced before the node confirms the
deletion. When the file is read, an incomplete last line and expired entries are skipped.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import msgspec

from map_reduce.dht.blocks.deletions import DELETION_KEPT_S
from map_reduce.messages import EndedJob
from map_reduce.messages.base import json_decoder
from map_reduce.system.files import replace_file, sync_path
from map_reduce.util.fs import make_storage_error

FILE_NAME = "ended-jobs.jsonl"


class DeletionLog(Protocol):
    """Interface for a persistent, thread-safe log of the jobs that a node has deleted."""

    def known(self) -> tuple[tuple[EndedJob, float], ...]:
        """Return the deletions from before the node started, each with its age in seconds."""

    def add(self, job: EndedJob) -> None:
        """Durably record a deleted job. Raises OSError if the write fails."""


class _Entry(msgspec.Struct, frozen=True):
    """One line of the deletion log: a deleted job, and when it was recorded."""

    at_s: float  # Unix time
    job: EndedJob


class DiskDeletionLog:
    """A :class:`DeletionLog` that is stored in the data folder, which is created if missing.

    Args:
        wall_s: returns the Unix time. If the clock was set back, entries that appear to be from the
            future are treated as new.

    Raises:
        ConfigError: the folder cannot be created, read or written.
    """

    def __init__(self, folder: Path, *, wall_s: Callable[[], float] = time.time) -> None:
        self._path = folder / FILE_NAME
        self._wall_s = wall_s
        self._lock = threading.Lock()
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._lines = self._read()
            self._rewrite()
        except OSError as error:
            raise make_storage_error(FILE_NAME, folder, error) from error

    def known(self) -> tuple[tuple[EndedJob, float], ...]:
        now_s = self._wall_s()
        return tuple((line.job, max(0.0, now_s - line.at_s)) for line in self._lines)

    def add(self, job: EndedJob) -> None:
        line = _encode_line(_Entry(self._wall_s(), job))
        with self._lock, open(self._path, "ab") as file:
            file.write(line)
            file.flush()
            os.fsync(file.fileno())

    def _read(self) -> list[_Entry]:
        if not self._path.exists():
            return []
        oldest_s = self._wall_s() - DELETION_KEPT_S
        lines = []
        for text in self._path.read_bytes().splitlines():
            try:
                line = json_decoder(_Entry).decode(text)
            except (msgspec.MsgspecError, UnicodeDecodeError):
                # The line is torn or corrupt, so this deletion is forgotten.
                continue
            if line.at_s >= oldest_s:
                lines.append(line)
        return lines

    def _rewrite(self) -> None:
        """Rewrite the log without expired or torn lines, so that appends start on a new line."""
        new = self._path.with_suffix(".new")
        new.write_bytes(b"".join(map(_encode_line, self._lines)))
        sync_path(new)
        replace_file(new, self._path)
        sync_path(self._path.parent)


def _encode_line(line: _Entry) -> bytes:
    return msgspec.json.encode(line) + b"\n"
