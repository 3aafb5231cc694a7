"""Defines the protocols that encode keys and values as lines of bytes, and decode them.

``read(line)`` returns a key and a value. ``write(key, value)`` returns a line without its
terminator. Programs can define their own protocol classes with these two methods.
"""

from __future__ import annotations

import ast
import json
import pickle
from json.encoder import encode_basestring_ascii
from typing import Any, Protocol

import msgspec

TAB = b"\t"

_fast_json_loads = msgspec.json.Decoder().decode


class LineProtocol(Protocol):
    """The interface that every mrjob protocol implements."""

    def read(self, line: bytes) -> tuple[Any, Any]: ...

    def write(self, key: Any, value: Any) -> bytes: ...


class _KeyAndValue:
    """Base class for protocols that write a key and a value in one format, separated by a tab."""

    def __init__(self) -> None:
        # Cache the last decoded key, because consecutive lines often have the same key.
        self._last: tuple[bytes, Any] | None = None

    def read(self, line: bytes) -> tuple[Any, Any]:
        written, tab, value = line.partition(TAB)
        if not tab:
            raise ValueError(
                f"{type(self).__name__} expected a key, a tab and a value, got {line!r}"
            )
        last = self._last
        if last is None or last[0] != written:
            last = self._last = written, self._loaded(written)
        return last[1], self._loaded(value)

    def write(self, key: Any, value: Any) -> bytes:
        return self._serialize(key) + TAB + self._serialize(value)

    def _loaded(self, data: bytes) -> Any:
        raise NotImplementedError

    def _serialize(self, value: Any) -> bytes:
        raise NotImplementedError


class _Json:
    """Mixin for JSON encoding. It matches the standard ``json`` module, but is usually faster."""

    def _loaded(self, data: bytes) -> Any:
        try:
            return _fast_json_loads(data)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            # msgspec rejects NaN and lone surrogates. Invalid JSON gets the standard error.
            return json.loads(data)

    def _serialize(self, value: Any) -> bytes:
        kind = type(value)
        if kind is str:
            return encode_basestring_ascii(value).encode("ascii")
        if kind is int:
            return b"%d" % value
        return json.dumps(value).encode("ascii")


class _PickleMixin:
    """Mixin for pickle encoding, with all bytes other than printable ASCII escaped."""

    def _loaded(self, data: bytes) -> Any:
        return pickle.loads(data.decode("unicode_escape").encode("latin-1"))

    def _serialize(self, value: Any) -> bytes:
        return pickle.dumps(value).decode("latin-1").encode("unicode_escape")


class _ReprMixin:
    """Mixin that encodes with ``repr`` and decodes with ``ast.literal_eval``."""

    def _loaded(self, data: bytes) -> Any:
        return ast.literal_eval(data.decode("utf-8"))

    def _serialize(self, value: Any) -> bytes:
        return repr(value).encode("utf-8")


class _ValueOnly:
    """Base class for protocols that write only the value. The key is read as None."""

    def read(self, line: bytes) -> tuple[None, Any]:
        return None, self._loaded(line)

    def write(self, key: Any, value: Any) -> bytes:
        return self._serialize(value)

    def _loaded(self, data: bytes) -> Any:
        raise NotImplementedError

    def _serialize(self, value: Any) -> bytes:
        raise NotImplementedError


class JSONProtocol(_Json, _KeyAndValue):
    """Encodes the key and value as JSON.

    Tuples are read back as lists, and dict keys as strings.
    """


class JSONValueProtocol(_Json, _ValueOnly):
    """Encodes only the value, as JSON."""


class PickleProtocol(_PickleMixin, _KeyAndValue):
    """Encodes the key and value as escaped pickles."""


class PickleValueProtocol(_PickleMixin, _ValueOnly):
    """Encodes only the value, as an escaped pickle."""


class ReprProtocol(_ReprMixin, _KeyAndValue):
    """Encodes the key and value with ``repr``."""


class ReprValueProtocol(_ReprMixin, _ValueOnly):
    """Encodes only the value, with ``repr``."""


class BytesProtocol:
    """Treats the key and value as raw bytes. The value is None if the line has no tab."""

    def read(self, line: bytes) -> tuple[bytes, bytes | None]:
        key, tab, value = line.partition(TAB)
        return key, value if tab else None

    def write(self, key: bytes | None, value: bytes | None) -> bytes:
        return TAB.join(part for part in (key, value) if part is not None)


class BytesValueProtocol:
    """Treats the whole line as the value, in raw bytes."""

    def read(self, line: bytes) -> tuple[None, bytes]:
        return None, line

    def write(self, key: Any, value: bytes) -> bytes:
        return value


class TextProtocol:
    """Encodes the key and value as UTF-8 text. Lines with invalid UTF-8 are read as Latin-1."""

    def read(self, line: bytes) -> tuple[str, str | None]:
        key, tab, value = text_of(line).partition("\t")
        return key, value if tab else None

    def write(self, key: str | None, value: str | None) -> bytes:
        return TAB.join(part.encode("utf-8") for part in (key, value) if part is not None)


class TextValueProtocol:
    """Treats the whole line as the value, decoded as UTF-8 with a fallback to Latin-1."""

    def read(self, line: bytes) -> tuple[None, str]:
        return None, text_of(line)

    def write(self, key: Any, value: str) -> bytes:
        return value.encode("utf-8")


def text_of(line: bytes) -> str:
    """Decode a line as UTF-8, falling back to Latin-1."""
    try:
        return line.decode("utf-8")
    except UnicodeDecodeError:
        return line.decode("latin-1")


def has_keys(protocol: object) -> bool:
    """Return whether a protocol reads keys as well as values."""
    return not isinstance(protocol, _ValueOnly | TextValueProtocol | BytesValueProtocol)


RawProtocol = TextProtocol
RawValueProtocol = TextValueProtocol

# mrjob has a protocol class for each JSON library. Here they are all aliases of one class.
StandardJSONProtocol = SimpleJSONProtocol = UltraJSONProtocol = RapidJSONProtocol = JSONProtocol
StandardJSONValueProtocol = SimpleJSONValueProtocol = JSONValueProtocol
UltraJSONValueProtocol = RapidJSONValueProtocol = JSONValueProtocol
