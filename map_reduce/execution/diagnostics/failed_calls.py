"""Pickles the failed call of a user's function, so that the user can replay it elsewhere."""

from __future__ import annotations

import io
from typing import Any

from map_reduce.pickling import PROTOCOL

CALL_BYTES_MAX = 16 << 10
"""Maximum pickled size of a call that fails its task. Larger calls are not sent."""

SKIPPED_CALL_BYTES_MAX = 1 << 10
"""Maximum pickled size of a call whose record is skipped. A job can keep a hundred such calls."""


class _BoundedFile(io.BytesIO):
    def __init__(self, bytes_max: int) -> None:
        super().__init__()
        self._bytes_max = bytes_max

    def write(self, data: Any, /) -> int:
        if self.tell() + len(data) > self._bytes_max:
            raise OverflowError
        return super().write(data)


def pickle_call(phase: str, arguments: tuple[Any, Any] | None, bytes_max: int) -> bytes:
    """Pickle ``(phase, arguments)``. Return b"" if the arguments are too large or not picklable."""
    if arguments is None:
        return b""
    from map_reduce.pickling import pickler

    with _BoundedFile(bytes_max) as file:
        try:
            pickler.DataPickler(file, protocol=PROTOCOL).dump((phase, arguments))
        except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
            return b""
        return file.getvalue()
