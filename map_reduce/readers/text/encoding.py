"""Detects a text file's encoding and line terminator from its first bytes."""

from __future__ import annotations

import codecs

import msgspec

from map_reduce.errors import InputEncodingError
from map_reduce.messages.splits import TextFormat
from map_reduce.readers.text.line_endings import WIDE_ENCODINGS, line_ends

DETECTION_BYTES = 1 << 18
"""Number of bytes at the start of a file that are used to detect its format and line endings."""


_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    # UTF-32 must be tested before UTF-16, whose little-endian mark is a prefix of this one.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


_FIRST_BYTES = {mark[0] for mark, _ in _BYTE_ORDER_MARKS}


_NULL_SCAN_BYTES = 1 << 10

_CONTROLS = bytes({*range(32)} - {*b"\t\n\v\f\r\x1a\x1b"})

_CONTEXT_BYTES = 1 << 10

_HINTS_BY_EXTENSION = {
    (".orc",): "an ORC file; pass pyarrow.orc.read_table(path)",
    (".arrow",): "an Arrow stream; for a folder of save_to_disk, pass "
    "datasets.load_from_disk(folder), and otherwise pyarrow.ipc.open_stream(path).read_all()",
    (".snappy", ".deflate", ".lz4"): "a compression format of Hadoop and Spark, which is not "
    "supported; write it with gzip or zstd, or unpack it with hadoop fs -text",
}
"""Hints, by file extension, for binary formats that their first bytes do not identify reliably."""

_INPUT_CLASSES = {"": "Files", "csv": "Csv", "json": "JsonLines", "array": "JsonArray"}
"""The public class that reads each kind of record, for hints."""


def detect_encoding(first: bytes, format: TextFormat, path: str) -> tuple[TextFormat, int]:
    """Detect the encoding and line endings. Return the format and the byte-order mark's length.

    A byte-order mark overrides the user's encoding, which might have been chosen for many files.
    ``first`` must contain :data:`DETECTION_BYTES` bytes, or the whole file.

    Raises:
        InputEncodingError: the encoding is unknown, or is clearly wrong.
    """
    if first and first[0] in _FIRST_BYTES:
        for mark, encoding in _BYTE_ORDER_MARKS:
            if first.startswith(mark):
                marked = msgspec.structs.replace(format, encoding=encoding)
                return _detect_line_ending(first[len(mark) :], marked), len(mark)
    if format.encoding == "utf-8" and b"\0" not in first[:_NULL_SCAN_BYTES]:
        return _detect_line_ending(first, format), 0
    return _detect_line_ending(first, _detect_without_bom(first, format, path)), 0


def _detect_line_ending(first: bytes, format: TextFormat) -> TextFormat:
    """Use carriage returns as line endings if ``first`` contains them but no line feeds."""
    if format.line_end != "\n" or b"\r" not in first:
        return format
    ends = line_ends(format)
    if ends.is_stateful or ends.first(first):
        return format
    old_mac = msgspec.structs.replace(format, line_end="\r")
    return old_mac if line_ends(old_mac).first(first) else format


def _detect_without_bom(first: bytes, format: TextFormat, path: str) -> TextFormat:
    name = line_ends(format).encoding
    if name == "utf-8-sig":
        return msgspec.structs.replace(format, encoding="utf-8")
    evident = _detect_wide_encoding(first[:_NULL_SCAN_BYTES])
    if name in ("utf-16", "utf-32"):
        if not evident.startswith(name) and first:
            raise InputEncodingError(
                f"{path!r} has no byte-order mark, so its {name} byte order is unknown; pass "
                f'encoding="{name}-le" (usual on Windows) or "{name}-be"'
            )
        return msgspec.structs.replace(format, encoding=evident or f"{name}-le")
    if evident and name not in WIDE_ENCODINGS:
        raise InputEncodingError(
            f"{path!r} is not {format.encoding} but {evident}, without a byte-order mark: every "
            f'other byte is 0. Pass encoding="{evident}"'
        )
    return format


def _detect_wide_encoding(first: bytes) -> str:
    """Detect UTF-16 or UTF-32 without a byte-order mark. Return "" for other encodings.

    In these encodings, the upper bytes are zero for most characters, including all spaces and line
    endings.
    """
    for width in (4, 2):
        characters = len(first) // width
        zeros = [first[at : characters * width : width].count(0) for at in range(width)]
        threshold = characters * 2 // 3
        if characters < 2 or sum(count > threshold for count in zeros) != width - 1:
            continue
        if zeros[0] <= characters // 20:
            return f"utf-{8 * width}-le"
        if zeros[-1] <= characters // 20:
            return f"utf-{8 * width}-be"
    return ""


def encoding_hint(path: str, error: UnicodeDecodeError, kind: str) -> str:
    """Return a hint for the error about a file that is not in the expected encoding."""
    around = error.object[max(0, error.start - _CONTEXT_BYTES) : error.start + _CONTEXT_BYTES]
    if len(around.translate(None, _CONTROLS)) < len(around):
        for extensions, hint in _HINTS_BY_EXTENSION.items():
            if path.endswith(extensions):
                return f"Its name suggests {hint}"
        return (
            "It also has control characters, so it is probably damaged or not a text file; exclude "
            'it, or pass errors="replace" to read it anyway'
        )
    lenient = 'to replace such bytes, pass errors="replace"'
    non_ascii = [
        character for character in around.decode("utf-8", "replace") if not character.isascii()
    ]
    if 2 * non_ascii.count("\ufffd") < len(non_ascii):
        return (
            "The text around it is UTF-8, so it is probably damaged; to skip such lines, pass "
            f'Options(on_bad_record="skip:10"); {lenient}'
        )
    argument = 'encoding="cp1252"'
    if class_name := _INPUT_CLASSES.get(kind):
        argument = f"it, as in {class_name}({path!r}, {argument})"
    return (
        f"If it has another encoding, pass {argument} or --encoding cp1252 for Western European "
        "text from Windows. Others are cp1250 (Central European), cp1251 (Cyrillic), cp1254 "
        "(Turkish), cp1257 (Baltic), gbk, cp932 and cp949 (East Asian), cp850 (DOS) and mac_roman; "
        f"{lenient}"
    )
