"""Detects the type of a file from its name."""

from __future__ import annotations

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

_FORMATS = {
    **dict.fromkeys(("csv", "tsv", "tab", "psv"), "csv"),
    **dict.fromkeys(("jsonl", "ndjson"), "jsonl"),
    **dict.fromkeys(("json", "geojson"), "json"),
    **dict.fromkeys(("xlsx", "xlsm", "xls"), "excel"),
    **dict.fromkeys(("parquet", "pq", "arrow", "feather"), "parquet"),
}

_EXTENSION = re.compile(r"\.(\w+?)(\.(gz|bz2|xz|zst|lz4))?$")

_DOCUMENT_EXTENSIONS = (".md", ".rst", ".htm", ".html", ".xml", ".yml", ".yaml")

_README = re.compile(
    r"(^|/)((?i:read_?me)([-_.][^/]*)?|((?i:licen[cs]e)|COPYING|NOTICE|CHANGELOG)(\.txt|\.md)?)$"
)

_SYSTEM_FILES = (".ds_store", "desktop.ini", "thumbs.db")


def is_system_file(name: str) -> bool:
    """Return whether this is the name of a metadata file that macOS or Windows creates in folders.

    On a file system without extended attributes, macOS stores the attributes of ``a.csv`` in
    ``._a.csv``.
    """
    return name.startswith("._") or name.lower() in _SYSTEM_FILES


def is_accidental_match(name: str, pattern: str) -> bool:
    """Return whether a glob pattern matched a system file, such as ``Thumbs.db``, by accident.

    A pattern selects a system file explicitly if the match depends on more than the first
    character, as with ``*.ini``, ``Thumbs.*`` and ``._*``. Patterns such as ``*``, ``*.*``, ``.*``
    and ``d*`` do not.
    """
    if not is_system_file(name):
        return False
    masked = f"\0{name[2:]}" if name.startswith("._") else re.sub(r"[^.]", "\0", name[1:])
    return fnmatchcase(name[0] + masked, pattern)


def is_hidden_name(name: str) -> bool:
    """Return whether a file or folder name is hidden.

    This includes the lock files that Office creates next to open documents, such as ``~$a.xlsx``.
    """
    return name.startswith((".", "~$"))


def is_readme(path: str) -> bool:
    """Return whether a path names a README or licence file."""
    return bool(_README.search(path))


def is_document(path: str) -> bool:
    """Return whether a path names a README, a licence or another non-tabular document."""
    return is_readme(path) or path.lower().endswith(_DOCUMENT_EXTENSIONS)


def is_archive_name(path: str) -> bool:
    """Return whether a path has the extension of a zip or tar archive."""
    return bool(re.search(r"(?i)\.(zip|tar|tar\.\w+|tgz|tbz2?|txz|tzst)$", path))


def detect_format_from_name(path: str) -> str:
    """Return the format that a file name such as ``a.csv.gz`` indicates, or ""."""
    extension = _EXTENSION.search(path.lower())
    return _FORMATS.get(extension[1], "") if extension else ""


def have_same_format(paths: Iterable[str]) -> bool:
    """Return whether all the file names indicate the same type of file."""
    # The patterns are slow on whole paths, and partitioned folders repeat their file names.
    names = {path.rpartition("/")[2] for path in paths}
    kinds = {(detect_format_from_name(name), is_document(name), is_readme(name)) for name in names}
    return len(kinds) < 2
