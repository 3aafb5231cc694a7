"""Extracts a workbook's XML files (its *parts*), with limits that guard against zip bombs.

A workbook is a zip archive, so a small file can expand to a thousand times its size. The sizes in
the archive's directory are checked before anything is decompressed. A forged size is harmless,
because parts are read in small chunks and ``zipfile`` stops at the declared size. No element tree
is built, so a part uses only as much memory as its reader retains.
"""

from __future__ import annotations

import io
import posixpath
import re
import zipfile
from collections.abc import Iterator
from typing import IO
from xml.parsers import expat

from map_reduce.errors import InputUnreadableError

UNPACKED_RATIO_MAX = 100
"""Maximum compression ratio. Workbooks saved by spreadsheet programs have about 5 to 30."""

ALWAYS_UNPACKED_BYTES = 64 << 20
"""Decompressed size up to which the ratio limit does not apply."""

TAGS_PER_BYTE_MAX = 16
"""Maximum number of XML tags per compressed byte.

Tags dominate the time and memory of parsing. Real workbooks have about one or two per byte.
"""

ALWAYS_READ_TAGS = 1 << 20

TEXT_BYTES_MAX = 4 << 20
"""Maximum size of a string or tag. An Excel cell holds at most 32,767 characters."""

DEPTH_MAX = 100

_CHUNK_BYTES = 1 << 13
"""Read size for XML. Larger chunks are slower, because all their elements are alive together."""

_SEARCH_BYTES = 1 << 16

Element = tuple[str, str, dict[str, str], str]
"""An XML element as ``(parent name, name, attributes, text)``, without namespace prefixes."""


class WorkbookParts:
    """The XML parts of an in-memory workbook. Part names are case-insensitive.

    Attributes:
        bytes_max: the maximum decompressed size for this workbook.

    Raises (also from the methods):
        InputUnreadableError: the workbook exceeds a limit.
        Exception: the workbook is corrupt. ``zipfile`` and ``expat`` raise many exception types.
    """

    def __init__(self, data: bytes, path: str) -> None:
        self._path = path
        self._archive = zipfile.ZipFile(io.BytesIO(data))
        self._parts = {part.filename.lower(): part for part in self._archive.infolist()}
        unpacked_bytes = sum(part.file_size for part in self._parts.values())
        self.bytes_max = self._check_size(unpacked_bytes, len(data))

    def __contains__(self, name: str) -> bool:
        return name.lower() in self._parts

    def size_bytes(self, name: str) -> int:
        return self._parts[name.lower()].file_size if name in self else 0

    def make_size_error(self, problem: str) -> InputUnreadableError:
        """Return the error for a workbook that exceeds a limit."""
        return InputUnreadableError(
            f"{self._path!r} exceeds the limit for workbooks: {problem}. If you trust the file, "
            "open it in a spreadsheet, and save the sheet as CSV"
        )

    def get_relationships(self, name: str) -> dict[str, tuple[str, str]]:
        """Return the type and name of each part that a part refers to, keyed by relationship ID.

        The name "" stands for the workbook file as a whole.
        """
        folder, file = posixpath.split(name)
        listing = posixpath.join(folder, "_rels", f"{file}.rels")
        related = {}
        for _, tag, attributes, _ in self.elements(listing) if listing in self else ():
            if tag == "Relationship":
                part = posixpath.normpath(posixpath.join(folder, attributes["Target"])).lstrip("/")
                related[attributes["Id"]] = attributes["Type"].rpartition("/")[2], part
        return related

    def elements(self, name: str) -> Iterator[Element]:
        """Yield the XML elements of a part, children before their parents."""
        parser, completed = _create_parser()
        bytes_in_element = 0
        with self._open(name) as file:
            # The parser rescans an unfinished tag with each chunk, so long tags get larger chunks.
            while chunk := file.read(_CHUNK_BYTES + bytes_in_element // 32):
                parser.Parse(chunk, False)  # noqa: FBT003
                bytes_in_element = 0 if completed else bytes_in_element + len(chunk)
                if bytes_in_element > TEXT_BYTES_MAX:
                    raise self.make_size_error(
                        f"{name} has a string longer than {TEXT_BYTES_MAX >> 20} MiB"
                    )
                yield from completed
                completed.clear()
        parser.Parse(b"", True)  # noqa: FBT003
        yield from completed

    def find_all(self, name: str, pattern: re.Pattern[bytes]) -> set[bytes]:
        """Return the matches of a pattern within the tags of a part, without parsing the XML."""
        found: set[bytes] = set()
        rest = b""
        with self._open(name) as file:
            while chunk := file.read(_SEARCH_BYTES):
                text = rest + chunk
                found.update(pattern.findall(text))
                rest = text[max(text.rfind(b"<"), len(text) - _SEARCH_BYTES, 0) :]
        return found

    def _open(self, name: str) -> IO[bytes]:
        part = self._parts[name.lower()]
        self._check_size(part.file_size, part.compress_size)
        # zipfile decompresses the other methods without limiting the output size.
        if part.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise ValueError(f"{name} is not compressed with deflate")
        self._check_tags(part)
        return self._archive.open(part)

    def _check_tags(self, part: zipfile.ZipInfo) -> None:
        """Reject a part with too many tags. Counting tags is 100 times faster than parsing them."""
        tags_max = max(ALWAYS_READ_TAGS, TAGS_PER_BYTE_MAX * part.compress_size)
        if part.file_size > len("<a>") * tags_max:
            with self._archive.open(part) as file:
                chunks = iter(lambda: file.read(_CHUNK_BYTES), b"")
                if sum(chunk.count(b"<") for chunk in chunks) > tags_max:
                    raise self.make_size_error(
                        f"{part.filename} has more than {tags_max:,} XML tags"
                    )

    def _check_size(self, unpacked_bytes: int, packed_bytes: int) -> int:
        """Check the compression ratio, and return the maximum allowed decompressed size."""
        bytes_max = max(ALWAYS_UNPACKED_BYTES, UNPACKED_RATIO_MAX * packed_bytes)
        if unpacked_bytes > bytes_max:
            raise self.make_size_error(
                f"{packed_bytes:,} bytes unpack to {unpacked_bytes:,}, which is more than "
                f"{ALWAYS_UNPACKED_BYTES >> 20} MiB and over {UNPACKED_RATIO_MAX} times as much"
            )
        return bytes_max


def _create_parser() -> tuple[expat.XMLParserType, list[Element]]:
    """Return an XML parser, and the list to which it appends completed elements."""
    completed: list[Element] = []
    opened: list[tuple[str, dict[str, str]]] = [("", {})]
    text: list[str] = []

    def start(name: str, attributes: dict[str, str]) -> None:
        if len(opened) > DEPTH_MAX:
            raise ValueError(f"its XML is more than {DEPTH_MAX} levels deep")
        opened.append((name.rpartition(":")[2] if ":" in name else name, attributes))
        text.clear()

    def end(_: str) -> None:
        name, attributes = opened.pop()
        completed.append((opened[-1][0], name, attributes, "".join(text)))
        text.clear()

    def reject_doctype(*_: object) -> None:
        # A DOCTYPE could declare entities that expand to a huge amount of text.
        raise ValueError("its XML has a DOCTYPE")

    parser = expat.ParserCreate()
    parser.buffer_text = True
    parser.StartElementHandler = start
    parser.EndElementHandler = end
    parser.CharacterDataHandler = text.append
    parser.StartDoctypeDeclHandler = reject_doctype
    return parser, completed
