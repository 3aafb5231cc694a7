"""Writes the output of a map task: to a file, or into memory while it is small.

Creating, moving and deleting a file takes longer than a small task.
"""

from __future__ import annotations

from pathlib import Path
from typing import BinaryIO

from map_reduce.messages.local_files import SMALL_BYTES_MAX


class MapOutputWriter:
    """Writes segments one after another.

    Args:
        path: the path of the file.
        small: receives a small output instead of the file; its old content is deleted. None: there
            is always a file.

    Raises:
        OSError: the file cannot be created.
    """

    def __init__(self, path: Path, small: bytearray | None) -> None:
        self._path = path
        self._buffer = small
        self._file: BinaryIO | None = None
        if small is None:
            self._open()
        else:
            small.clear()

    def write(self, data: bytes) -> None:
        """Append a segment. Raises OSError."""
        if self._file is None:
            assert self._buffer is not None
            if len(self._buffer) + len(data) <= SMALL_BYTES_MAX:
                self._buffer += data
                return
            self._open().write(self._buffer)
            self._buffer.clear()
        assert self._file is not None
        self._file.write(data)

    def finish(self) -> Path | None:
        """Complete the file. Returns its path, or None if the output is small. Raises OSError."""
        if self._file is None:
            return None
        self._file.close()
        return self._path

    def close(self) -> None:
        """Close the file in any case. Harmless after :meth:`finish`."""
        if self._file is not None:
            self._file.close()

    def _open(self) -> BinaryIO:
        self._file = open(self._path, "wb")  # noqa: SIM115  closed by close()
        return self._file
