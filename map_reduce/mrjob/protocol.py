"""Converts keys and values to lines of bytes, and back.

``read(line)`` returns key and value, and ``write(key, value)`` the line without its end. Programs
can define their own classes with these two methods.
"""

from __future__ import annotations

import ast
import json
import pickle
from json.encoder import encode_basestring_ascii
from typing import Any, Protocol

import msgspec

TAB = b"\t"

_quickly_loaded = msgspec.json.Decoder().decode


class LineProtocol(Protocol):
    """The methods of every protocol."""

    def read(self, line: bytes) -> tuple[Any, Any]: ...

    def write(self, key: Any, value: Any) -> bytes: ...


class _KeyAndValue:
    """The key, a tab, and the value, both in the same format."""

    def __init__(self) -> None:
        self._last: tuple[bytes, Any] | None = None  # neighbours often have the same key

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
        return self._dumped(key) + TAB + self._dumped(value)

    def _loaded(self, data: bytes) -> Any:
        raise NotImplementedError

    def _dumped(self, value: Any) -> bytes:
        raise NotImplementedError


class _Json:
    """The same format as ``json`` of the standard library, but mostly faster."""

    def _loaded(self, data: bytes) -> Any:
        try:
            return _quickly_loaded(data)
        except (msgspec.MsgspecError, UnicodeDecodeError):  # NaN, half a character, or no JSON
            return json.loads(data)

    def _dumped(self, value: Any) -> bytes:
        kind = type(value)
        if kind is str:
            return encode_basestring_ascii(value).encode("ascii")
        if kind is int:
            return b"%d" % value
        return json.dumps(value).encode("ascii")


class _Pickled:
    """Pickles, with all bytes escaped that are not printable ASCII characters."""

    def _loaded(self, data: bytes) -> Any:
        return pickle.loads(data.decode("unicode_escape").encode("latin-1"))

    def _dumped(self, value: Any) -> bytes:
        return pickle.dumps(value).decode("latin-1").encode("unicode_escape")


class _Written:
    """The format of ``repr``."""

    def _loaded(self, data: bytes) -> Any:
        return ast.literal_eval(data.decode("utf-8"))

    def _dumped(self, value: Any) -> bytes:
        return repr(value).encode("utf-8")


class _ValueAlone:
    """Only the value; the key is None."""

    def read(self, line: bytes) -> tuple[None, Any]:
        return None, self._loaded(line)

    def write(self, key: Any, value: Any) -> bytes:
        return self._dumped(value)

    def _loaded(self, data: bytes) -> Any:
        raise NotImplementedError

    def _dumped(self, value: Any) -> bytes:
        raise NotImplementedError


class JSONProtocol(_Json, _KeyAndValue):
    """Key and value as JSON. Tuples are read back as lists, and keys of dicts as text."""


class JSONValueProtocol(_Json, _ValueAlone):
    """The value as JSON."""


class PickleProtocol(_Pickled, _KeyAndValue):
    """Key and value as pickles, with escapes."""


class PickleValueProtocol(_Pickled, _ValueAlone):
    """The value as a pickle, with escapes."""


class ReprProtocol(_Written, _KeyAndValue):
    """Key and value in the format of ``repr``."""


class ReprValueProtocol(_Written, _ValueAlone):
    """The value in the format of ``repr``."""


class BytesProtocol:
    """Key and value as bytes. The value is None if the line has no tab."""

    def read(self, line: bytes) -> tuple[bytes, bytes | None]:
        key, tab, value = line.partition(TAB)
        return key, value if tab else None

    def write(self, key: bytes | None, value: bytes | None) -> bytes:
        return TAB.join(part for part in (key, value) if part is not None)


class BytesValueProtocol:
    """The unchanged line, as bytes."""

    def read(self, line: bytes) -> tuple[None, bytes]:
        return None, line

    def write(self, key: Any, value: bytes) -> bytes:
        return value


class TextProtocol:
    """Key and value as text in UTF-8. Lines that are not UTF-8 are read as Latin-1."""

    def read(self, line: bytes) -> tuple[str, str | None]:
        key, tab, value = text_of(line).partition("\t")
        return key, value if tab else None

    def write(self, key: str | None, value: str | None) -> bytes:
        return TAB.join(part.encode("utf-8") for part in (key, value) if part is not None)


class TextValueProtocol:
    """The line as text in UTF-8, or if that is invalid, in Latin-1."""

    def read(self, line: bytes) -> tuple[None, str]:
        return None, text_of(line)

    def write(self, key: Any, value: str) -> bytes:
        return value.encode("utf-8")


def text_of(line: bytes) -> str:
    """Decode a line as UTF-8, or if that is invalid, as Latin-1."""
    try:
        return line.decode("utf-8")
    except UnicodeDecodeError:
        return line.decode("latin-1")


def has_keys(protocol: object) -> bool:
    """Whether the lines that a protocol reads have keys."""
    return not isinstance(protocol, _ValueAlone | TextValueProtocol | BytesValueProtocol)


RawProtocol = TextProtocol
RawValueProtocol = TextValueProtocol

# These names, which include a JSON library, stand for the same format.
StandardJSONProtocol = SimpleJSONProtocol = UltraJSONProtocol = RapidJSONProtocol = JSONProtocol
StandardJSONValueProtocol = SimpleJSONValueProtocol = JSONValueProtocol
UltraJSONValueProtocol = RapidJSONValueProtocol = JSONValueProtocol
