"""Chooses the files with records among those of an archive or a pattern, and warns of the others.

Downloads have a README beside their tables, and backups have links and the folders of tools. A file
is left out only if it plainly has no records of the kind that is read. If that is not plain, it is
read, and the warning says so. The files come one after another, as in a tar archive in a pipe.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator
from typing import Protocol, TypeVar

from map_reduce.errors import InputError
from map_reduce.messages.splits import TextFormat
from map_reduce.readers.encoding_detection import detect_encoding
from map_reduce.readers.storage.unpacking import detect_packing
from map_reduce.readers.table_kinds import format_of_name, is_document
from map_reduce.util.user_warnings import warn

HEAD_BYTES = 1 << 16
"""How much of a file is looked at. Notes are shorter than this."""

NOTES_MAX = 16
"""Only so many files are looked at to find notes, and so many to find a table."""

NAMES_SHOWN = 5

OTHER_KIND = "of another kind"

_FORMATS = {
    "csv": (("csv",), ("jsonl", "json")),
    "json": (("jsonl",), ("csv",)),
    "array": (("json",), ("csv",)),
    "detected": (("csv", "jsonl", "json"), ()),
}
"""For each kind of table: the formats of its own files, and of those that it cannot read."""

_NUMBER = re.compile(r"[.-][\d-]+(?=(\.(gz|bz2|xz|zst|lz4))?$)")
"""Of a rotated file, as in ``a.csv.1``."""

_ARCHIVE = re.compile(r"(?i)\.(zip|tar|tar\.\w+|tgz|tbz2?|txz)$")


class Candidate(Protocol):
    """A file that may have records."""

    @property
    def name(self) -> str: ...

    def head(self) -> bytes:
        """Return the first :data:`HEAD_BYTES` bytes, or none if they cannot be read."""


C = TypeVar("C", bound=Candidate)


class FileChoice:
    """The choice among the files of one archive or pattern."""

    def __init__(self, format: TextFormat) -> None:
        self._format = format
        self._left_out: dict[str, list[str]] = {}
        self._doubtful: list[str] = []

    def leave_out(self, name: str, reason: str) -> None:
        """Note a file for the warning."""
        self._left_out.setdefault(reason, []).append(name)

    def of_kind(self, files: Iterable[C]) -> Iterator[C]:
        """Yield, in order, the files that can have records of the format's kind."""
        if self._format.rows.kind in _FORMATS:
            yield from self._tables(files)
            return
        has_long_records = self._format.rows.kind in ("grouped", "separated")
        for file in files:
            if has_long_records and is_document(file.name):
                self._doubtful.append(file.name)
            yield file

    def is_binary(self, file: Candidate) -> bool:
        """Whether a file is no text in the format's encoding."""
        try:
            if packing := detect_packing(file.head(), file.name):
                return packing == "zip"
            format, start = detect_encoding(file.head(), self._format, file.name)
            decoder = codecs.getincrementaldecoder(format.encoding)(format.errors)
            text = decoder.decode(file.head()[start:])
        except UnicodeError:
            return not self._format.rows.guesses_encoding or b"\0" in file.head()
        except InputError:
            return True
        return "\0" in text and self._format.rows.separator != "\0"

    def is_setting(self, file: Candidate) -> bool:
        """Whether a hidden file is none of the tables that are read, as ``.gitignore`` is."""
        is_unnamed = self._format.rows.kind in _FORMATS and not format_of_name(file.name)
        return is_unnamed and self._is_note(file)

    def warn(self, where: str, advice: str) -> None:
        """Warn of the files that were left out, and of those that may have no records."""
        if self._left_out:
            count = sum(map(len, self._left_out.values()))
            files = "; ".join(f"{_listed(names)} ({why})" for why, names in self._left_out.items())
            warn(
                f"{count} {'file' if count == 1 else 'files'} of {where} "
                f"{'is' if count == 1 else 'are'} left out: {files}. {advice}",
                subject=f"files are left out: {', '.join(sorted(self._left_out))}",
            )
        if self._doubtful:
            warn(
                f"files of {where} are read as records, although their names suggest another "
                f"kind: {_listed(self._doubtful)}. {advice}",
                subject="files of another kind are read",
            )

    def _tables(self, files: Iterable[C]) -> Iterator[C]:
        """A file is a note only beside a table, so it waits until the next file shows that."""
        own, foreign = _FORMATS[self._format.rows.kind]
        waiting: list[C] = []
        others: list[str] = []
        own_count = other_count = 0
        has_table = False
        for file in files:
            named = format_of_name(_NUMBER.sub("", file.name))
            if named in own:
                own_count += 1
                has_table = has_table or (own_count <= NOTES_MAX and self._is_table(file))
            elif named in foreign or is_document(file.name):
                self.leave_out(file.name, OTHER_KIND)
                continue
            elif not _ARCHIVE.search(file.name):
                other_count += 1
                if other_count <= NOTES_MAX and self._is_note(file):
                    waiting.append(file)
                    continue
                if other_count > NOTES_MAX or file.head():
                    others.append(file.name)
            yield from self._release(waiting, others, are_notes=has_table)
            yield file
        yield from self._release(waiting, others, are_notes=has_table)
        self._doubtful += others if own_count else ()

    def _release(self, waiting: list[C], others: list[str], *, are_notes: bool) -> Iterator[C]:
        while waiting:
            file = waiting.pop(0)
            if are_notes:
                self.leave_out(file.name, OTHER_KIND)
            else:
                others.append(file.name)
                yield file

    def _is_note(self, file: Candidate) -> bool:
        return 0 < len(file.head()) < HEAD_BYTES and not self._is_table(file)

    def _is_table(self, file: Candidate) -> bool:
        """A packed or binary file counts as one: its reader finds out more."""
        try:
            return bool(detect_packing(file.head(), file.name)) or self._has_rows(file)
        except InputError:
            return True

    def _has_rows(self, file: Candidate) -> bool:
        """Whether most lines have a separator of CSV, or any begins as JSON does."""
        rows = self._format.rows
        lines = [line for line in file.head().replace(b"\0", b"").splitlines() if line.strip()]
        if rows.kind != "csv" and any(re.match(rb'\W*[\[{"]|[-\d.]+$', line) for line in lines):
            return True
        marks = [mark.encode() for mark in rows.separator[:1] or ",;|\t"]
        separated = sum(any(mark in line for mark in marks) for line in lines)
        return rows.kind in ("csv", "detected") and 2 * separated > len(lines)


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN:,} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(map(repr, names[:NAMES_SHOWN])) + more
