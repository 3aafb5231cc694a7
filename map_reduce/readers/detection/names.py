"""Recognises the kind of a file by its name."""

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

_ENDING = re.compile(r"\.(\w+?)(\.(gz|bz2|xz|zst|lz4))?$")

_DOCUMENT_ENDINGS = (".md", ".rst", ".htm", ".html", ".xml", ".yml", ".yaml")

_README = re.compile(
    r"(^|/)((?i:read_?me)([-_.][^/]*)?|((?i:licen[cs]e)|COPYING|NOTICE|CHANGELOG)(\.txt|\.md)?)$"
)

_SYSTEM_FILES = (".ds_store", "desktop.ini", "thumbs.db")


def is_system_file(name: str) -> bool:
    """Return whether macOS or Windows leaves files of this name in folders. They are not data.

    On a disk without extended attributes, macOS keeps those of ``a.csv`` in ``._a.csv``.
    """
    return name.startswith("._") or name.lower() in _SYSTEM_FILES


def is_accidental_match(name: str, pattern: str) -> bool:
    """Return whether a name that matches a pattern is a system file that it does not ask for.

    A pattern asks for one if it depends on more than the first character, as ``*.ini``,
    ``Thumbs.*`` and ``._*`` do. Patterns such as ``*``, ``*.*``, ``.*`` and ``d*`` do not.
    """
    if not is_system_file(name):
        return False
    masked = f"\0{name[2:]}" if name.startswith("._") else re.sub(r"[^.]", "\0", name[1:])
    return fnmatchcase(name[0] + masked, pattern)


def is_hidden_name(name: str) -> bool:
    """Return whether a file or folder is hidden. Office hides its lock files, such as
    ``~$a.xlsx``, which it keeps beside an open document."""
    return name.startswith((".", "~$"))


def is_readme(path: str) -> bool:
    """Return whether a name is that of a README or a licence."""
    return bool(_README.search(path))


def is_document(path: str) -> bool:
    """Return whether a name is that of a README, a licence or another text that is no table."""
    return is_readme(path) or path.lower().endswith(_DOCUMENT_ENDINGS)


def is_archive_name(path: str) -> bool:
    """Return whether a name is that of a zip or tar archive."""
    return bool(re.search(r"(?i)\.(zip|tar|tar\.\w+|tgz|tbz2?|txz|tzst)$", path))


def format_of_name(path: str) -> str:
    """Return the format that a name such as ``a.csv.gz`` stands for, or ""."""
    ending = _ENDING.search(path.lower())
    return _FORMATS.get(ending[1], "") if ending else ""


def are_of_one_kind(paths: Iterable[str]) -> bool:
    """Return whether the names of these files all say the same."""
    return len({(format_of_name(path), is_document(path), is_readme(path)) for path in paths}) < 2
