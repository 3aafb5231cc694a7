"""Detects cp1252, the code page in which Excel on Windows saves CSV in Western locales.

Almost any byte sequence is valid cp1252, so the text must also look like words in a Western
European language. Corrupt UTF-8 and other code pages do not, and still cause errors.
"""

from __future__ import annotations

import re
from collections.abc import Callable

import msgspec

from map_reduce.messages.splits import TextFormat

WINDOWS = "cp1252"

SAMPLE_POSITIONS = 16

SAMPLE_BYTES_PER_POSITION = 1 << 15

_UTF_8 = re.compile(
    rb"[\xc2-\xc5\xce-\xd1\xd7-\xd9\xe0-\xf4](?:(?<=[\xc2-\xd9])[\x80-\xbf]"
    rb"|(?![\x85\xa0][\x94\xa0\xbb])[\x80-\xbf]{2})"
)
"""Matches UTF-8 sequences, except byte patterns that are common in cp1252, like ``ß“`` and ``é »``.
"""

_NOT_WESTERN = re.compile(
    rb"[\0-\x08\x0e-\x19\x1c-\x1e\x81\x8d\x8f\x90\x9d\xff]"  # binary data
    rb"|[\xc2\xc3](?![A-Z])|\xe2\x80"  # truncated UTF-8
    rb"|[\xc0-\xff]{4}|(?<![A-Za-z])[\xc0-\xff]{3}|[\x80-\xff]{5}"  # a non-Latin script
    rb"|[A-Za-z][\x82-\x84\x86-\x89\x8b\x94\x98\x9b\xa1-\xa5\xb1\xb3\xb6\xb9\xbc-\xbf][a-z]"
)
"""Matches byte patterns that are implausible in Western European cp1252 text.

The last alternative matches a symbol inside a word, where DOS, Mac and Central European code pages
have letters.
"""


def guess_encoding(sample: bytes, format: TextFormat) -> TextFormat:
    """Return the format with the encoding guessed from a sample of whole lines."""
    if _is_windows_text(sample):
        return msgspec.structs.replace(format, encoding=WINDOWS)
    rows = msgspec.structs.replace(format.rows, guesses_encoding=False)
    return msgspec.structs.replace(format, rows=rows)


def is_windows_file(read_at: Callable[[int, int], bytes], size: int, first: bytes) -> bool:
    """Guess whether an uncompressed file is encoded in cp1252.

    The guess is based on the ``first`` bytes and on evenly spaced samples of the file.
    """
    starts = (
        max(0, size * index // SAMPLE_POSITIONS - SAMPLE_BYTES_PER_POSITION)
        for index in range(1, SAMPLE_POSITIONS + 1)
    )
    chunks = [read_at(start, min(SAMPLE_BYTES_PER_POSITION, size - start)) for start in starts]
    lines = [chunk.partition(b"\n")[2] for chunk in chunks]
    whole = [*(chunk.rpartition(b"\n")[0] for chunk in (first, *lines[:-1])), lines[-1]]
    return _is_windows_text(b"\n".join(whole))


def find_encoding_conflict(data: bytes, format: TextFormat) -> UnicodeDecodeError | None:
    """Return an error if cp1252 was only guessed and ``data`` contains UTF-8, or else None."""
    if not (format.rows.guesses_encoding and format.encoding == WINDOWS) or data.isascii():
        return None
    if (match := _UTF_8.search(data)) is None:
        return None
    reason = "this is UTF-8, but other lines are not, so the file mixes two encodings"
    return UnicodeDecodeError(WINDOWS, data, match.start(), match.end(), reason)


def _is_windows_text(sample: bytes) -> bool:
    try:
        sample.decode()
    except UnicodeDecodeError:
        if _UTF_8.search(sample) or _NOT_WESTERN.search(sample):
            return False
        lines = [line for line in sample.splitlines() if not line.isascii()]
        return 2 * sum("\ufffd" in line.decode(errors="replace") for line in lines) > len(lines)
    return False
