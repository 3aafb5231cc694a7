"""Chooses the code page of a CSV file that is not UTF-8, such as one that Excel saved on Windows.

chardet ranks the code pages. If its ranking is not clear, the file is still read as UTF-8, so the
first invalid byte causes an error that asks for ``encoding=``. Decision 0087 has the measurements
behind the thresholds.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from msgspec.structs import replace

from map_reduce.messages.splits import TextFormat

SAMPLE_POSITIONS = 16

SAMPLE_BYTES_PER_POSITION = 1 << 15

WESTERN_RATIO_MIN = 0.9
"""Minimum confidence for cp1252, relative to the best one. Most such files are in cp1252."""

LEAD_MIN = 2
"""Factor by which any other code page must lead those that give a different text."""

CONFIDENCE_MIN = 0.02
"""Minimum confidence for a code page other than cp1252. Tables score much lower than prose."""

BYTES_MIN = 3
"""Minimum number of non-ASCII bytes for a code page other than cp1252. Fewer can be damage."""

_WESTERN = "cp1252"

_DOUBLE_BYTE = ("cp932", "gb18030", "cp949", "cp950")

_WINDOWS = (*(f"cp{number}" for number in (874, *range(1250, 1259))), *_DOUBLE_BYTE)

_RIVALS = ("cp850", "cp852", "cp866", "mac-roman", "iso8859-2", "koi8-r", "euc_jis_2004")
"""Encodings that are ranked but never chosen, so that their text is not taken for a code page's."""

_USUAL_WESTERN = re.compile(
    rb"[\x80\x92\xa0\xa7\xa9\xae\xb0\xb2\xb5%b]"
    rb"|(?<![A-Za-z])[\x84\x93\x96\x97]|[\x85\x93\x94\x99](?![A-Za-z])"
    rb"|(?<![A-Za-z])[\xa3\xbd](?![A-Za-z])" % "ÁÄÉÍÑÓÖÚÜßàáäèéìíñòóöùúü".encode(_WESTERN)
)
"""Matches cp1252's signs, such as € and curly quotes, and the usual letters of Western names.

chardet's ranking of a text without other characters is arbitrary: it takes £ for Thai, and Spanish
names for Hungarian. So such a text is cp1252, or an error if another code page clearly leads.
"""

_UTF_8 = re.compile(
    rb"[\xc2-\xc5\xce-\xd1\xd7-\xd9\xe0-\xf4](?:(?<=[\xc2-\xd9])[\x80-\xbf]"
    rb"|(?![\x85\xa0][\x94\xa0\xbb])[\x80-\xbf]{2})"
)
"""Matches UTF-8 sequences, except byte patterns that are common in cp1252, like ``ß“`` and ``é »``.
"""

_UTF_8_LINE = rb"(?m)^(?:%b(?:[\xc2-\xdf]|[\xe0-\xef][\x80-\xbf])[\x80-\xbf]){%d,}%b$"
"""Template for a line of UTF-8 with a minimum number of non-ASCII characters."""

_ASCII = rb"[\0-\t\v-\x7f]*"


def guess_encoding(sample: bytes, format: TextFormat) -> TextFormat:
    """Return the format with the encoding guessed from a sample of whole lines."""
    lines = [] if sample.isascii() else [one for one in sample.splitlines() if not one.isascii()]
    # If many of the lines are valid UTF-8, the others are damaged.
    is_other = 2 * sum("\ufffd" in line.decode(errors="replace") for line in lines) > len(lines)
    if is_other and (code_page := _choose_code_page(b"\n".join(lines))):
        return replace(format, encoding=code_page)
    return replace(format, rows=replace(format.rows, guesses_encoding=False))


def sample_file(read_at: Callable[[int, int], bytes], size: int, first: bytes) -> bytes:
    """Return whole lines from the ``first`` bytes, and from evenly spaced positions of a file."""
    starts = (
        max(0, size * index // SAMPLE_POSITIONS - SAMPLE_BYTES_PER_POSITION)
        for index in range(1, SAMPLE_POSITIONS + 1)
    )
    chunks = [read_at(start, min(SAMPLE_BYTES_PER_POSITION, size - start)) for start in starts]
    lines = [chunk.partition(b"\n")[2] for chunk in chunks]
    return b"\n".join([*(chunk.rpartition(b"\n")[0] for chunk in (first, *lines[:-1])), lines[-1]])


def find_encoding_conflict(data: bytes, format: TextFormat) -> UnicodeDecodeError | None:
    """Return an error if the code page was only guessed and ``data`` has UTF-8, or else None."""
    if not format.rows.guesses_encoding or format.encoding not in _WINDOWS or data.isascii():
        return None
    if (match := _find_utf_8(data, format.encoding)) is None:
        return None
    reason = "this is UTF-8, but other lines are not, so the file mixes two encodings"
    return UnicodeDecodeError(format.encoding, data, match.start(), match.end(), reason)


def _find_utf_8(data: bytes, code_page: str) -> re.Match[bytes] | None:
    if code_page == _WESTERN:
        return _UTF_8.search(data)
    # In the other code pages, a few adjacent letters can be valid UTF-8 by chance.
    characters_min = 6 if code_page in _DOUBLE_BYTE else 2
    return re.search(_UTF_8_LINE % (_ASCII, characters_min, _ASCII), data)


def _choose_code_page(text: bytes) -> str:
    """Return the code page of lines that are not UTF-8, or "" if there is too little evidence."""
    # Imported lazily, because it takes 0.1 s, and few files need it.
    import chardet

    ranking = chardet.detect_all(
        # Numbers and repeated words would outweigh the evidence.
        b" ".join(dict.fromkeys(re.findall(rb"[^\d,\s]+", text))),
        ignore_threshold=True,
        include_encodings=(*_WINDOWS, *_RIVALS),
        compat_names=False,
        no_match_encoding=None,
    )
    # Encodings that give the same text are one reading, with the best of their confidences.
    confidences: dict[str, float] = {}
    code_pages = {text.decode(_WESTERN, "replace"): _WESTERN}
    for found in ranking:
        # chardet reports cp950 under the name of another extension of Big5.
        if encoding := (found["encoding"] or "").replace("big5hkscs", "cp950"):
            reading = text.decode(encoding, "replace")
            confidences.setdefault(reading, found["confidence"])
            if encoding in _WINDOWS:
                code_pages.setdefault(reading, encoding)
    best = max(confidences.values(), default=0.0)
    # A byte that an encoding does not define becomes U+FFFD.
    valid = [
        (code_pages[reading], confidence)
        for reading, confidence in confidences.items()
        if reading in code_pages and "\ufffd" not in reading
    ]
    western = dict(valid).get(_WESTERN, 0.0)
    if western > WESTERN_RATIO_MIN * best:
        return _WESTERN
    (code_page, first), (_, second), *_ = *valid, ("", 0.0), ("", 0.0)
    if _USUAL_WESTERN.sub(b"", text).isascii():
        return _WESTERN if first < max(CONFIDENCE_MIN, LEAD_MIN * western) else ""
    if code_page in _DOUBLE_BYTE:
        # Japanese names in EUC-JP rank a little higher as Chinese.
        second = [*confidences.values(), 0.0][1]
    is_clear = first >= max(best, CONFIDENCE_MIN, LEAD_MIN * second)
    return code_page if is_clear and len(re.findall(rb"[\x80-\xff]", text)) >= BYTES_MIN else ""
