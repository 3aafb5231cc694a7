"""Writes the output of a map task to a file, or to memory as long as it is small.

Creating, moving and deleting a file can take longer than running a small task.
"""

from __future__ import annotations

from pathlib import Path
from typing import BinaryIO

from map_reduce.messages.local_files import SMALL_BYTES_MAX


class MapOutputWriter:
    """Writes the segments of a map output sequentially.

    Args:
        path: the path of the output file.
        small: a buffer that receives the output instead of the file if it is small. The buffer is
            cleared first. If None, a file is always written.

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
        """Close the file and return its path, or None for in-memory output. Raises OSError."""
        if self._file is None:
            return None
        self._file.close()
        return self._path

    def close(self) -> None:
        """Close the file if it is open. This is safe to call after :meth:`finish`."""
        if self._file is not None:
            self._file.close()

    def _open(self) -> BinaryIO:
        self._file = open(self._path, "wb")  # noqa: SIM115  closed by close()
        return self._file
