"""Marks saved files, so that a later save can tell them from the files of others.

    a disk      an attribute of the file, with its stamp
    S3          metadata of the object
    otherwise   the stamps, in a hidden note beside the file or folder that the user has named

A file has its mark before it counts, so an interrupted save leaves no unmarked files. A folder gets
no further file, because programs read all that it has.
``docs/decisions/0028-files-of-results-appear-together.md`` has the reasons.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path

from map_reduce.system.files import read_attribute, replace_file, write_attribute, write_file
from map_reduce.system.paths import long_folder, real_path

log = logging.getLogger("map_reduce.client.results.marks")

METADATA = {"writer": "map-reduce"}
"""The mark in S3."""

_ATTRIBUTE = "user.map-reduce.saved"


def note_of(path: str) -> str:
    """Return the path of the note for the file or folder at this path."""
    parent, _, name = path.rpartition("/")
    return f"{parent}/.{name}.saved"


def mark(target: Path, written: Iterable[Path], earlier: Iterable[Path]) -> None:
    """Mark the new files of a local target. The ``earlier`` ones keep their marks, if they have
    any. Raises OSError."""
    stamps = set()
    for path in written:
        if not write_attribute(path, _ATTRIBUTE, _stamp(path)):
            stamps.add(_stamp(path))
    if stamps:
        stamps |= _read_note(target) & {_stamp(path) for path in earlier if path.exists()}
        note = _note(target)
        try:
            write_file(new := Path(f"{note}.new"), b" ".join(stamps))
            replace_file(new, note)
        except OSError as error:  # the results are good without it
            log.info("no later save can overwrite %s: %s", target, error)


def find_unmarked(target: Path, paths: Iterable[Path]) -> Path | None:
    """Return a file of a local target that no save has written as it is. Raises OSError."""
    noted = _read_note(target)
    for path in paths:
        if (stamp := _stamp(path)) not in noted and stamp != read_attribute(path, _ATTRIBUTE):
            return path
    return None


def _note(target: Path) -> Path:
    return Path(long_folder(note_of(real_path(target))))


def _read_note(target: Path) -> set[bytes]:
    try:
        return {*_note(target).read_bytes().split()}
    except OSError:
        return set()


def _stamp(path: Path) -> bytes:
    """Return a text that changes if another program writes to the file."""
    status = path.stat()
    return f"{status.st_size}:{status.st_mtime_ns}".encode()
