"""Unpacks the XML files of a workbook, its *parts*, within limits.

A workbook is a zip archive, so a small file can unpack to a thousand times its size. The sizes in
the archive's directory are checked before anything is unpacked. A false size does no harm: a part
is read in small pieces, and ``zipfile`` stops at the size that was declared. No tree of elements is
built, so a part takes only the memory of what its reader keeps.
"""

from __future__ import annotations

import io
import posixpath
import zipfile
from collections.abc import Iterator
from xml.parsers import expat

from map_reduce.errors import InputUnreadableError

UNPACKED_RATIO_MAX = 100
"""Workbooks that spreadsheets save unpack to about 5 to 30 times their size."""

ALWAYS_UNPACKED_BYTES = 64 << 20
"""Up to this size, any ratio is accepted."""

TAGS_PER_BYTE_MAX = 16
"""Tags take the time and the memory. Spreadsheets save about one or two for each packed byte."""

ALWAYS_READ_TAGS = 1 << 20

TEXT_BYTES_MAX = 4 << 20
"""The longest text or tag. A cell of Excel has at most 32,767 characters."""

DEPTH_MAX = 100

_PIECE_BYTES = 1 << 13
"""The elements of a piece exist at the same time, so a larger one makes reading slower."""

Element = tuple[str, str, dict[str, str], str]
"""The name of its parent, and its own name, attributes and text. Names have no prefixes."""


class WorkbookParts:
    """The parts of the workbook with these bytes. The case of their names does not matter.

    Attributes:
        bytes_max: how much this workbook may unpack to.

    Raises (also from the methods):
        InputUnreadableError: the workbook is beyond a limit.
        Exception: it is damaged; ``zipfile`` and ``expat`` have many kinds.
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

    def too_large(self, problem: str) -> InputUnreadableError:
        """Return the error for a workbook that is beyond a limit."""
        return InputUnreadableError(
            f"{self._path!r} exceeds the limit for workbooks: {problem}. If you trust the file, "
            "open it in a spreadsheet, and save the sheet as CSV"
        )

    def related(self, name: str) -> dict[str, tuple[str, str]]:
        """Return the kind and name of each part that a part refers to, by the reference's id. The
        name "" stands for the whole file."""
        folder, file = posixpath.split(name)
        listing = posixpath.join(folder, "_rels", f"{file}.rels")
        related = {}
        for _, tag, attributes, _ in self.elements(listing) if listing in self else ():
            if tag == "Relationship":
                part = posixpath.normpath(posixpath.join(folder, attributes["Target"])).lstrip("/")
                related[attributes["Id"]] = attributes["Type"].rpartition("/")[2], part
        return related

    def elements(self, name: str) -> Iterator[Element]:
        """Yield the elements of a part, each after those that it contains."""
        part = self._parts[name.lower()]
        self._check_size(part.file_size, part.compress_size)
        if part.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise ValueError(f"{name} is not compressed with deflate")  # others unpack all at once
        self._check_tags(part)
        parser, ended = _create_parser()
        bytes_in_element = 0
        with self._archive.open(part) as file:
            # The parser begins an unfinished tag again with each piece, so a long one needs more.
            while piece := file.read(_PIECE_BYTES + bytes_in_element // 32):
                parser.Parse(piece, False)
                bytes_in_element = 0 if ended else bytes_in_element + len(piece)
                if bytes_in_element > TEXT_BYTES_MAX:
                    raise self.too_large(
                        f"{name} has a string longer than {TEXT_BYTES_MAX >> 20} MiB"
                    )
                yield from ended
                ended.clear()
        parser.Parse(b"", True)
        yield from ended

    def _check_tags(self, part: zipfile.ZipInfo) -> None:
        """Counting them is a hundred times as fast as parsing them."""
        tags_max = max(ALWAYS_READ_TAGS, TAGS_PER_BYTE_MAX * part.compress_size)
        if part.file_size > len("<a>") * tags_max:
            with self._archive.open(part) as file:
                pieces = iter(lambda: file.read(_PIECE_BYTES), b"")
                if sum(piece.count(b"<") for piece in pieces) > tags_max:
                    raise self.too_large(f"{part.filename} has more than {tags_max:,} XML tags")

    def _check_size(self, unpacked_bytes: int, packed_bytes: int) -> int:
        """Return the maximum size that ``packed_bytes`` may unpack to."""
        bytes_max = max(ALWAYS_UNPACKED_BYTES, UNPACKED_RATIO_MAX * packed_bytes)
        if unpacked_bytes > bytes_max:
            raise self.too_large(
                f"{packed_bytes:,} bytes unpack to {unpacked_bytes:,}, which is more than "
                f"{ALWAYS_UNPACKED_BYTES >> 20} MiB and over {UNPACKED_RATIO_MAX} times as much"
            )
        return bytes_max


def _create_parser() -> tuple[expat.XMLParserType, list[Element]]:
    """Return a parser, and the list to which it adds the elements that have ended."""
    ended: list[Element] = []
    opened: list[tuple[str, dict[str, str]]] = [("", {})]
    text: list[str] = []

    def start(name: str, attributes: dict[str, str]) -> None:
        if len(opened) > DEPTH_MAX:
            raise ValueError(f"its XML is more than {DEPTH_MAX} levels deep")
        opened.append((name.rpartition(":")[2] if ":" in name else name, attributes))
        text.clear()

    def end(_: str) -> None:
        name, attributes = opened.pop()
        ended.append((opened[-1][0], name, attributes, "".join(text)))
        text.clear()

    def refuse_doctype(*_: object) -> None:
        raise ValueError("its XML has a DOCTYPE")  # whose entities could multiply the text

    parser = expat.ParserCreate()
    parser.buffer_text = True
    parser.StartElementHandler = start
    parser.EndElementHandler = end
    parser.CharacterDataHandler = text.append
    parser.StartDoctypeDeclHandler = refuse_doctype
    return parser, ended
