"""Remembers over a restart which jobs a node has deleted.

Each job is a line of a file. The line is written and synchronised before the node confirms the
deletion. Reading skips an incomplete last line, and entries that have expired.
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


class EndedJobs(Protocol):
    """Stores the jobs that a node has deleted, over restarts. Safe to use from many threads."""

    def known(self) -> tuple[tuple[EndedJob, float], ...]:
        """The jobs from before this start, and how many seconds ago each was noted."""

    def add(self, job: EndedJob) -> None:
        """Return once the job is stored for the next start. Raises OSError."""


class _Entry(msgspec.Struct, frozen=True):
    """One line of the file."""

    at_s: float  # seconds since 1970
    job: EndedJob


class DiskEndedJobs:
    """Keeps :class:`EndedJobs` in a file of a data folder, which is created if missing.

    Args:
        wall_s: seconds since 1970. If the clock was set back, entries from the future count as new.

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
                continue  # torn or damaged: this deletion is forgotten
            if line.at_s >= oldest_s:
                lines.append(line)
        return lines

    def _rewrite(self) -> None:
        """Write the file without old or torn lines, so that the next entry begins a line."""
        new = self._path.with_suffix(".new")
        new.write_bytes(b"".join(map(_encode_line, self._lines)))
        sync_path(new)
        replace_file(new, self._path)
        sync_path(self._path.parent)


def _encode_line(line: _Entry) -> bytes:
    return msgspec.json.encode(line) + b"\n"
