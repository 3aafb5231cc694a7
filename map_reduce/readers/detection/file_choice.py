"""Selects the files of an archive or glob pattern by name.

Downloaded datasets often have a README or a JSON description next to their tables, and these are
skipped with a warning. A table of another format is an error, because its rows would be missing.
So is a file with an uninformative name alongside tables, because it might not contain rows.
"""

from __future__ import annotations

import re

from map_reduce.errors import ambiguous_input
from map_reduce.readers.detection.names import (
    detect_format_from_name,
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
"""Maps each table reader to two groups of file formats: supported and unsupported."""

RECORD_KINDS = (*_FORMATS, "grouped", "separated")
"""Record kinds for which a README is not data."""

_NUMBER = re.compile(r"[.-][\d-]+(?=(\.(gz|bz2|xz|zst|lz4))?$)")
"""Matches the numeric suffix of a rotated file, as in ``a.csv.1``."""

_MARKER = re.compile(r"(^|/)_(SUCCESS|(committed|started)_\w+)$")
"""Matches the files in which Spark records the state of its output."""


class FileSelectionTracker:
    """Tracks which files in an archive or glob match are read, and which are skipped."""

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._skipped: dict[str, list[str]] = {}
        self._readmes: list[str] = []
        self._unknown: list[str] = []
        self._other_tables: list[str] = []
        self._has_table = False

    def record_skipped(self, name: str, reason: str, *, can_be_table: bool = False) -> None:
        """Record a skipped file for the warning, or for an error if it is named like a table."""
        self._skipped.setdefault(reason, []).append(name)
        is_table = _infer_format(name) in ("csv", "jsonl") and not is_document(name)
        if can_be_table and is_table and self._kind in _FORMATS:
            self._other_tables.append(name)

    def accepts(self, name: str, *, is_hidden: bool = False) -> bool:
        """Return whether to read a file. Not for empty files, which need no warning."""
        if self._kind not in _FORMATS:
            self.record_read(name)
            return True
        own, foreign = _FORMATS[self._kind]
        named = _infer_format(name)
        if named in own:
            self._has_table = True
        elif named in foreign or is_document(name) or is_hidden or _MARKER.search(name):
            self.record_skipped(name, "of another kind", can_be_table=not is_hidden)
            return False
        elif not is_archive_name(name):
            self._unknown.append(name)
        return True

    def record_read(self, name: str) -> None:
        """Record a file that is read regardless of its name.

        A README causes an error, unless the records are plain lines.
        """
        if self._kind in RECORD_KINDS and is_readme(name) and not detect_format_from_name(name):
            self._readmes.append(name)

    def describe_skipped(self) -> str:
        """List the skipped files and the reasons, or return "" if there are none."""
        return "; ".join(f"{_format_names(names)} ({why})" for why, names in self._skipped.items())

    def check(self, where: str, hint: str) -> None:
        """Warn about the skipped files, once all files have been recorded.

        Raises:
            InputUnreadableError: a skipped file can contain rows, or a file that is read might not.
        """
        if self._other_tables:
            raise ambiguous_input(
                f"{where} also has links or tables of another format, whose rows would be missing: "
                f"{_format_names(self._other_tables)}. {hint}"
            )
        # Spark writes JSON Lines files with the extension .json. Treat such files as tables if no
        # other table was found.
        others = [name for name in self._unknown if self._has_table or not _infer_format(name)]
        has_table = self._has_table or others != self._unknown
        if suspicious := self._readmes + (others if has_table else []):
            raise ambiguous_input(
                f"files of {where} would be read as records, although their names suggest another "
                f"kind: {_format_names(suspicious)}. {hint}"
            )
        if count := sum(map(len, self._skipped.values())):
            warn(
                f"{count} {'file' if count == 1 else 'files'} of {where} "
                f"{'is' if count == 1 else 'are'} skipped: {self.describe_skipped()}. {hint}",
                subject=f"files are left out: {', '.join(sorted(self._skipped))}",
            )


def _infer_format(name: str) -> str:
    return detect_format_from_name(_NUMBER.sub("", name))


def _format_names(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN:,} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(map(repr, names[:NAMES_SHOWN])) + more
