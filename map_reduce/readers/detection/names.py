"""Recognises the kind of a file by its name."""

from __future__ import annotations

import re
from collections.abc import Iterable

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
