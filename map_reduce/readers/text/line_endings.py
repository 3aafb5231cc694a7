r"""Finds line endings in encoded text without decoding it.

Text can be split at line endings without decoding if the bytes of a line ending have no other
meaning. That holds for UTF-8, the code pages and the East Asian encodings, where the byte ``\n`` is
always a line feed. It also holds for UTF-16 and UTF-32 at every second or fourth byte, and for
EBCDIC, which uses a different byte. In ISO 2022, HZ and UTF-7, the meaning of a byte depends on
earlier lines. Such text can be split into lines, but must be decoded from the start.
"""

from __future__ import annotations

import codecs
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import NamedTuple

from map_reduce.errors import InputEncodingError
from map_reduce.messages.splits import TextFormat
from map_reduce.util.native import count_line_ends

WIDE_ENCODINGS = {"utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"}


_STATEFUL = ("utf_7", "hz", "iso2022")
"""Name prefixes of the encodings in which a byte's meaning depends on earlier bytes."""

LINE_BYTES_MAX = 256 << 20
"""The length, with the line ending, at which a line is rejected (``line_limit.py``)."""

BACKWARDS_BYTES_MIN = 1 << 10
BACKWARDS_BYTES_MAX = 4 << 20


class LineEnds(NamedTuple):
    """Finds the encoded line terminator ``mark``, at offsets that are multiples of its length."""

    mark: bytes
    encoding: str
    is_stateful: bool
    """Whether the meaning of a line's bytes depends on earlier lines."""

    def last(self, data: bytes, before: int | None = None) -> int:
        """Return the end offset of the last complete line up to ``before``, or 0 if none."""
        width = len(self.mark)
        at = data.rfind(self.mark, 0, before)
        while at > 0 and at % width:
            at = data.rfind(self.mark, 0, at + width - 1)
        return at + width if at >= 0 else 0

    def first(self, data: bytes) -> int:
        """Return the end offset of the first line, or 0 if there is no complete line."""
        width = len(self.mark)
        at = data.find(self.mark)
        while at > 0 and at % width:
            at = data.find(self.mark, at + 1)
        return at + width if at >= 0 else 0

    def lines(self, data: bytes) -> Iterator[bytes]:
        """Yield each line of ``data``, including its line ending."""
        width = len(self.mark)
        start = 0
        at = data.find(self.mark)
        while at >= 0:
            if at % width:
                at = data.find(self.mark, at + 1)
                continue
            yield data[start : at + width]
            start = at + width
            at = data.find(self.mark, start)
        if start < len(data):
            yield data[start:]

    def count(self, data: bytes) -> int:
        """Return the number of line endings in ``data``."""
        if self.mark == b"\n":
            return count_line_ends(data, 0, len(data))
        if len(self.mark) == 1:
            return data.count(self.mark)
        end = self.mark.decode(self.encoding)
        return data.decode(self.encoding, "replace").count(end)


def line_ends(format: TextFormat) -> LineEnds:
    """Return the :class:`LineEnds` for a format's encoding and line terminator.

    Raises:
        InputEncodingError: the encoding is unknown.
    """
    try:
        return _line_ends(format.encoding, format.line_end)
    except (LookupError, ValueError) as error:
        # A null character in the encoding's name causes ValueError.
        raise InputEncodingError(f"{format.encoding!r} is not a text encoding: {error}") from error


def quote_finder(format: TextFormat) -> LineEnds:
    """Return a :class:`LineEnds` that finds quotes instead of line endings."""
    return _line_ends(format.encoding, '"')


def lines_backwards(
    read: Callable[[int, int], bytes], start: int, end: int, ends: LineEnds
) -> Iterator[bytes]:
    """Yield the lines from ``start`` to ``end`` in blocks of increasing size, last block first.

    Args:
        read: returns the bytes between two offsets.
    """
    size = BACKWARDS_BYTES_MIN
    while end > start:
        position = max(start, end - size)
        data = read(position, end)
        block = data[ends.first(data) :] if position > start else data
        if block:
            yield block
            end -= len(block)
        elif size >= LINE_BYTES_MAX:
            # Reading this line will fail, so the lines before it do not matter.
            return
        if size < BACKWARDS_BYTES_MAX or not block:
            size *= 4


def has_unambiguous_line_end(format: TextFormat) -> bool:
    """Return whether the line terminator's bytes never occur inside another character."""
    ends = line_ends(format)
    if ends.encoding == "utf-8" or ends.encoding in WIDE_ENCODINGS:
        return True
    one_byte = len(bytes(range(256)).decode(ends.encoding, "replace")) == 256
    return not ends.is_stateful and (one_byte or format.line_end < "0")


@lru_cache(maxsize=64)
def _line_ends(encoding: str, end: str) -> LineEnds:
    name = codecs.lookup(encoding).name
    if name in WIDE_ENCODINGS:
        return LineEnds(end.encode(name), name, is_stateful=False)
    is_stateful = name.replace("-", "_").startswith(_STATEFUL)
    if is_stateful or all(
        character.encode(name) == character.encode("ascii") for character in "\na"
    ):
        return LineEnds(end.encode("ascii"), name, is_stateful)
    mark = end.encode(name)
    # Check for a single-byte encoding, such as EBCDIC.
    if len(mark) == 1 and len(bytes(range(256)).decode(name, "replace")) == 256:
        return LineEnds(mark, name, is_stateful=False)
    return LineEnds(end.encode("ascii"), name, is_stateful=True)
