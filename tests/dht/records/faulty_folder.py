"""An in-memory folder that simulates a full disk, and the loss of unsynced data in a crash.

After a crash, a file keeps its contents as of the last fsync. Each later write survives fully,
partly or not at all, but a write within one sector is atomic. File names revert to the folder's
last fsync, plus any prefix of the later renames.
"""

from __future__ import annotations

import errno
from collections.abc import Callable

SECTOR_BYTES = 512

Pick = Callable[[int, int], int]
"""Chooses an integer between two inclusive bounds, at random or through Hypothesis."""


class FaultyFile:
    def __init__(self, folder: FaultyFolder, content: bytes = b"") -> None:
        self._folder = folder
        self.durable = content
        self.content = bytearray(content)
        self.pending: list[tuple[int, bytes]] = []

    def append(self, data: bytes) -> None:
        self.overwrite(len(self.content), data)

    def overwrite(self, offset: int, data: bytes) -> None:
        try:
            self._folder.operate()
        except OSError:
            if not _is_in_one_sector(offset, data):
                # Simulate a partial write to a full disk.
                self._write(offset, data[: len(data) // 2])
            raise
        self._write(offset, data)

    def _write(self, offset: int, data: bytes) -> None:
        _put(self.content, offset, data)
        self.pending.append((offset, data))

    def sync(self) -> None:
        self._folder.operate()
        self.durable, self.pending = bytes(self.content), []

    def close(self) -> None:
        pass

    def crashed(self, pick: Pick) -> bytes:
        content = bytearray(self.durable)
        for offset, data in self.pending:
            start, end = pick(0, len(data)), pick(0, len(data))
            if _is_in_one_sector(offset, data) or pick(0, 2) == 0:
                start, end = 0, pick(0, 1) * len(data)
            _put(content, offset + start, data[start:end])
        return bytes(content)


class FaultyFolder:
    """A fake folder that fills up after ``operations_max`` operations, causing partial writes."""

    def __init__(self, files: dict[str, bytes] | None = None) -> None:
        self.files = {name: FaultyFile(self, data) for name, data in (files or {}).items()}
        self._durable_names = dict(self.files)
        self._renames: list[tuple[str, str]] = []
        self.operations = 0
        self.operations_max: float = float("inf")

    def __str__(self) -> str:
        return "a folder"

    def operate(self) -> None:
        self.operations += 1
        if self.operations > self.operations_max:
            raise OSError(errno.ENOSPC, "No space left on device")

    def read(self, name: str) -> bytes | None:
        return bytes(self.files[name].content) if name in self.files else None

    def create(self, name: str) -> FaultyFile:
        self.operate()
        self.files[name] = FaultyFile(self)
        return self.files[name]

    def rename(self, old: str, new: str) -> None:
        self.operate()
        self.files[new] = self.files.pop(old)
        self._renames.append((new, old))

    def sync(self) -> None:
        self.operate()
        self._durable_names, self._renames = dict(self.files), []

    def close(self) -> None:
        pass

    def crash(self, pick: Pick) -> FaultyFolder:
        """Simulate a crash, and return a new folder with the surviving data."""
        names = dict(self._durable_names)
        for new, old in self._renames[: pick(0, len(self._renames))]:
            names[new] = self.files[new]
            names.pop(old, None)
        return FaultyFolder({name: file.crashed(pick) for name, file in names.items()})


def _is_in_one_sector(offset: int, data: bytes) -> bool:
    return offset // SECTOR_BYTES == (offset + len(data) - 1) // SECTOR_BYTES


def _put(content: bytearray, offset: int, data: bytes) -> None:
    if data:
        content.extend(bytes(max(0, offset + len(data) - len(content))))
        content[offset : offset + len(data)] = data
