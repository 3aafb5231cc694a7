"""Chooses the files of an archive or a pattern by their names, and warns of the others.

Downloads have a README beside their tables. A file is skipped only if its name says that it is of
another kind. If its name says nothing, it is read; beside tables, the warning says so.
"""

from __future__ import annotations

import re

from map_reduce.readers.detection.names import (
    format_of_name,
    is_archive_name,
    is_document,
    is_readme,
)
from map_reduce.util.user_warnings import warn

NAMES_SHOWN = 5

_FORMATS = {
    "csv": (("csv",), ("jsonl", "json")),
    "json": (("jsonl",), ("csv",)),
    "array": (("json",), ("csv",)),
    "detected": (("csv", "jsonl", "json"), ()),
}
"""For each kind of table: the formats of its own files, and of those that it cannot read."""

RECORD_KINDS = (*_FORMATS, "grouped", "separated")
"""The kinds of records for which a README is no data."""

_NUMBER = re.compile(r"[.-][\d-]+(?=(\.(gz|bz2|xz|zst|lz4))?$)")
"""Of a rotated file, as in ``a.csv.1``."""


class FileChoice:
    """The choice among the files of one archive or pattern, for a kind of records."""

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._left_out: dict[str, list[str]] = {}
        self._readmes: list[str] = []
        self._unknown: list[str] = []
        self._has_table = False

    def leave_out(self, name: str, reason: str) -> None:
        """Note a file for the warning."""
        self._left_out.setdefault(reason, []).append(name)

    def accepts(self, name: str, *, is_hidden: bool = False) -> bool:
        """Return whether a file is read. Do not ask for an empty one, which needs no warning."""
        if self._kind not in _FORMATS:
            self.note_read(name)
            return True
        own, foreign = _FORMATS[self._kind]
        named = _format_of(name)
        if named in own:
            self._has_table = True
        elif named in foreign or is_document(name) or is_hidden:
            self.leave_out(name, "of another kind")
            return False
        elif not is_archive_name(name):
            self._unknown.append(name)
        return True

    def note_read(self, name: str) -> None:
        """Note a file that is read whatever its name is. As plain lines, a README is data too."""
        if self._kind in RECORD_KINDS and is_readme(name) and not format_of_name(name):
            self._readmes.append(name)

    def describe_left_out(self) -> str:
        """Return the names of the files that were skipped, with the reasons; "" for none."""
        return "; ".join(f"{_listed(names)} ({why})" for why, names in self._left_out.items())

    def warn(self, where: str, advice: str) -> None:
        """Warn of the files that were skipped, and of those that may have no records."""
        if count := sum(map(len, self._left_out.values())):
            warn(
                f"{count} {'file' if count == 1 else 'files'} of {where} "
                f"{'is' if count == 1 else 'are'} skipped: {self.describe_left_out()}. {advice}",
                subject=f"files are left out: {', '.join(sorted(self._left_out))}",
            )
        # Spark gives JSON lines the ending .json, so such files are the tables if no others are.
        others = [name for name in self._unknown if self._has_table or not _format_of(name)]
        has_table = self._has_table or others != self._unknown
        if doubtful := self._readmes + (others if has_table else []):
            warn(
                f"files of {where} are read as records, although their names suggest another "
                f"kind: {_listed(doubtful)}. {advice}",
                subject="files of another kind are read",
            )


def _format_of(name: str) -> str:
    return format_of_name(_NUMBER.sub("", name))


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN:,} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(map(repr, names[:NAMES_SHOWN])) + more
