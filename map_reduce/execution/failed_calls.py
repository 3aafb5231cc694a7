"""Pickles the failed call of a user's function, so that the user can replay it elsewhere."""

from __future__ import annotations

import io
from typing import Any

from map_reduce.pickling import PROTOCOL

CALL_BYTES_MAX = 16 << 10
"""The limit for a call that ends its task. Longer ones are not sent."""

SKIPPED_CALL_BYTES_MAX = 1 << 10
"""The limit for a call whose record is skipped: a job can have a hundred of these."""


class _BoundedFile(io.BytesIO):
    def __init__(self, bytes_max: int) -> None:
        super().__init__()
        self._bytes_max = bytes_max

    def write(self, data: Any, /) -> int:
        if self.tell() + len(data) > self._bytes_max:
            raise OverflowError
        return super().write(data)


def pickle_call(phase: str, arguments: tuple[Any, Any] | None, bytes_max: int) -> bytes:
    """Pickle ("map" or "reduce", arguments). Returns b"" if they are too long or do not pickle."""
    if arguments is None:
        return b""
    from map_reduce.pickling import pickler

    with _BoundedFile(bytes_max) as file:
        try:
            pickler.DataPickler(file, protocol=PROTOCOL).dump((phase, arguments))
        except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
            return b""
        return file.getvalue()
