"""Skips the matches of a pattern that have a different format, such as a README among tables."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from map_reduce.readers.detection.file_choice import RECORD_KINDS, FileSelectionTracker
from map_reduce.readers.detection.names import have_same_format
from map_reduce.util.redaction import public_name, redact_argument

if TYPE_CHECKING:
    from map_reduce.readers.storage.file_status import StoredFile


def choose_matches(
    pattern: str, files: Sequence[str | StoredFile], kind: str
) -> Sequence[str | StoredFile]:
    """Return the files that can contain records of this kind. See ``file_choice.py``."""
    if kind not in RECORD_KINDS or have_same_format(names := [*map(_file_name, files)]):
        return files
    choice = FileSelectionTracker(kind)
    chosen = [
        file
        for file, name in zip(files, names, strict=True)
        if _is_empty(file) or choice.accepts(name)
    ]
    if all(map(_is_empty, chosen)):
        return files
    choice.check(
        f"the pattern {redact_argument(pattern)!r}",
        "To choose the files yourself, pass a pattern for each kind of name, or name them in full",
    )
    return chosen


def _file_name(file: str | StoredFile) -> str:
    return file if isinstance(file, str) else public_name(file.address).partition("?")[0]


def _is_empty(file: str | StoredFile) -> bool:
    if isinstance(file, str):
        return os.path.isfile(file) and not os.path.getsize(file)
    return file.size == 0
