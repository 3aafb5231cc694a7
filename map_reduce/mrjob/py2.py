"""Provides the compatibility names that programs written for both Python 2 and 3 import."""

from __future__ import annotations

from io import StringIO
from urllib.parse import ParseResult, urljoin, urlparse
from urllib.request import pathname2url, urlopen

from map_reduce.mrjob.protocol import text_of

__all__ = ["PY2", "ParseResult", "StringIO", "integer_types", "pathname2url", "string_types"]
__all__ += ["to_unicode", "urljoin", "urlopen", "urlparse", "xrange"]

PY2 = False
integer_types = (int,)
string_types = (str,)
xrange = range


def to_unicode(value: bytes | str) -> str:
    """Decode bytes as UTF-8, falling back to Latin-1. Strings are returned unchanged."""
    return text_of(value) if isinstance(value, bytes) else value
