"""Digests built-in data as fast as pickle can serialize it.

With its memo disabled, pickle writes equal data as equal bytes, regardless of which objects are
shared. Sets are the exception, because their order differs between processes.
"""

from __future__ import annotations

import hashlib
import io
import pickle
from collections.abc import Callable, Iterable
from typing import Any

from map_reduce.messages.identifiers import DIGEST_BYTES

PICKLE_BYTES_MAX = 16 << 20
"""Maximum size of a pickle. Without a memo, shared objects are written once per reference."""

_VALUE_TYPES = frozenset(
    (
        *(("datetime", name) for name in ("date", "time", "datetime", "timedelta", "timezone")),
        *(("builtins", "complex"), ("builtins", "bytearray"), ("decimal", "Decimal")),
    )
)

_PROTOCOL_WITHOUT_SETS = 3
"""A pickle protocol that has no set opcodes, so that sets reach ``reducer_override``."""


class _NotPlainDataError(Exception):
    """Raised if data contains objects of non-built-in types, or is too large."""


class _PlainPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        kind = value if type(value) is type else type(value)
        if (kind.__module__, kind.__name__) not in _VALUE_TYPES:
            raise _NotPlainDataError
        return NotImplemented


class _PlainPickleFile(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > PICKLE_BYTES_MAX:
            raise _NotPlainDataError
        return super().write(data)


def digest_bytes(*chunks: Any) -> bytes:
    """Return the digest of the concatenation of some buffers."""
    return digest_chunks(chunks)


def digest_short(data: bytes) -> bytes:
    """Like :func:`digest_bytes`, but for a single buffer and with less overhead."""
    return hashlib.sha256(data).digest()[:DIGEST_BYTES]


def digest_chunks(chunks: Iterable[Any]) -> bytes:
    """Return the truncated SHA-256 digest of a stream. CPUs accelerate this hash in hardware."""
    hasher = hashlib.sha256()
    for chunk in chunks:
        hasher.update(chunk)
    return hasher.digest()[:DIGEST_BYTES]


def digest_literal(value: Any) -> bytes:
    """Digest a small value by its ``repr``, which must be complete and equal in every process."""
    return digest_short(ascii(value).encode())


def digest_plain(value: Any, refuses: Callable[[bytes], object] | None = None) -> bytes | None:
    """Return the digest of built-in data, or None if this fast path does not apply.

    It does not apply if the data is large, if it contains sets, cycles or other objects, or if
    ``refuses`` returns true for its pickle.
    """
    try:
        data = _dump(value, _PlainPickleFile(), 4)
        # The set opcodes can also occur as bytes inside other values. To be sure, pickle again with
        # a protocol in which a set raises _NotPlainDataError.
        if pickle.EMPTY_SET in data or pickle.FROZENSET in data:
            _dump(value, io.BytesIO(), _PROTOCOL_WITHOUT_SETS)
    except (_NotPlainDataError, ValueError, RecursionError):
        # Cycles cause ValueError or RecursionError.
        return None
    return None if refuses is not None and refuses(data) else digest_bytes(data)


def _dump(value: Any, file: io.BytesIO, protocol: int) -> bytes:
    pickler = _PlainPickler(file, protocol)
    pickler.fast = True
    pickler.dump(value)
    return file.getvalue()
