"""Digests built-in data at the speed of pickle.

Without its memo, pickle writes equal data as equal bytes, whichever objects are shared. Sets are
the exception, because their order differs between processes.
"""

from __future__ import annotations

import hashlib
import io
import pickle
from collections.abc import Callable, Iterable
from typing import Any

from map_reduce.messages.identifiers import DIGEST_BYTES

PICKLE_BYTES_MAX = 16 << 20
"""Without the memo, an object is written as often as it is referred to. This bounds that work."""

_VALUE_TYPES = frozenset(
    (
        *(("datetime", name) for name in ("date", "time", "datetime", "timedelta", "timezone")),
        *(("builtins", "complex"), ("builtins", "bytearray"), ("decimal", "Decimal")),
    )
)

_PROTOCOL_WITHOUT_SETS = 3
"""It writes a set as a call of its class, which ``reducer_override`` gets to see."""


class _NotPlain(Exception):
    """The data has other objects than those of the built-in types, or is too large."""


class _PlainPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        kind = value if type(value) is type else type(value)
        if (kind.__module__, kind.__name__) not in _VALUE_TYPES:
            raise _NotPlain
        return NotImplemented


class _PlainPickleFile(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > PICKLE_BYTES_MAX:
            raise _NotPlain
        return super().write(data)


def digest_bytes(*pieces: Any) -> bytes:
    """Return the digest of these buffers, joined."""
    return digest_chunks(pieces)


def digest_short(data: bytes) -> bytes:
    """Return the same as :func:`digest_bytes` for one buffer, with less overhead."""
    return hashlib.sha256(data).digest()[:DIGEST_BYTES]


def digest_chunks(pieces: Iterable[Any]) -> bytes:
    """Return the digest of a stream. It is SHA-256, for which processors have instructions."""
    hasher = hashlib.sha256()
    for piece in pieces:
        hasher.update(piece)
    return hasher.digest()[:DIGEST_BYTES]


def digest_literal(value: Any) -> bytes:
    """Return the digest of a little data whose ``repr`` is complete, and equal in all processes."""
    return digest_short(ascii(value).encode())


def digest_plain(value: Any, refuses: Callable[[bytes], object] | None = None) -> bytes | None:
    """Return the digest of built-in data; None if it has sets, cycles or other objects, if it is
    large, or if ``refuses`` is true of its pickle."""
    try:
        data = _dump(value, _PlainPickleFile(), 4)
        if pickle.EMPTY_SET in data or pickle.FROZENSET in data:  # or just such a byte of a number
            _dump(value, io.BytesIO(), _PROTOCOL_WITHOUT_SETS)
    except (_NotPlain, ValueError, RecursionError):  # the last two are for cycles
        return None
    return None if refuses is not None and refuses(data) else digest_bytes(data)


def _dump(value: Any, file: io.BytesIO, protocol: int) -> bytes:
    pickler = _PlainPickler(file, protocol)
    pickler.fast = True
    pickler.dump(value)
    return file.getvalue()
