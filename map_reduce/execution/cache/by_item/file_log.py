"""Collects the files on which a partial output depends, for its ``UseRecord``."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import PurePath
from typing import Any

from map_reduce.execution.calls.file_stamps import is_awaited, read_stamp
from map_reduce.messages.item_cache import FileStamp

WAITING_PATHS_MAX = 10_000


class FileLog:
    """The files that some items name. They are inspected late, since the steps can write them."""

    def __init__(self) -> None:
        # Maps each value that can be a path to whether it can also name a folder.
        self._waiting: dict[str | PurePath, bool] = {}
        self._stamps: set[FileStamp] = set()

    def add(self, paths: Iterable[str | PurePath], item: Any) -> None:
        """Add the possible paths in an item, before its call."""
        if len(self._waiting) >= WAITING_PATHS_MAX:
            self._inspect_waiting()
        for path in paths:
            self._waiting[path] = path is item or type(path) is not str

    def take_stamps(self) -> set[FileStamp]:
        """Return the stamps of all files so far, and start over. A missing file's stamp is b""."""
        self._inspect_waiting()
        stamps = self._stamps
        self._stamps = set()
        return stamps

    def _inspect_waiting(self) -> None:
        for path, can_be_folder in self._waiting.items():
            stamp = read_stamp(path, can_be_folder=can_be_folder)
            if stamp or is_awaited(path):
                self._stamps.add((os.fsencode(path), stamp))
        self._waiting.clear()
