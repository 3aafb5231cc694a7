"""Marks saved files, so that a later save can distinguish them from other programs' files.

A file's *stamp* is a string that changes whenever the file is written. The marker depends on where
the file is stored:

    local disk   an extended attribute of the file, which holds its stamp
    S3           metadata of the object
    otherwise    the stamps, in a hidden marker file next to the user's output file or folder

A file is marked before the save is committed, so an interrupted save leaves no unmarked files. The
marker file is not inside the output folder, because other programs read every file in there.
See ``docs/decisions/0028-result-files-appear-together.md`` for the reasons.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path

from map_reduce.client.results.permissions import Permissions
from map_reduce.system.files import read_attribute, replace_file, write_attribute, write_file
from map_reduce.system.paths import real_path, to_extended_folder_path

log = logging.getLogger(__name__)

METADATA = {"writer": "map-reduce"}
"""The object metadata that serves as the save marker in S3."""

_ATTRIBUTE = "user.map-reduce.saved"


def marker_path_for(path: str) -> str:
    """Return the path of the hidden marker file for an output file or folder."""
    parent, _, name = path.rpartition("/")
    return f"{parent}/.{name}.saved"


def mark(target: Path, written: Iterable[Path], earlier: Iterable[Path]) -> None:
    """Mark new local files, and preserve the markers of the ``earlier`` files. Raises OSError."""
    stamps = set()
    for path in written:
        if not write_attribute(path, _ATTRIBUTE, _encode_size_and_mtime(path)):
            stamps.add(_encode_size_and_mtime(path))
    if stamps:
        stamps |= _read_marker_file(target) & {
            _encode_size_and_mtime(path) for path in earlier if path.exists()
        }
        marker_path = _marker_file(target)
        try:
            write_file(new := Path(f"{marker_path}.new"), b" ".join(stamps))
            if marker_path.exists():
                Permissions.of(marker_path).apply(new)
            replace_file(new, marker_path)
        except OSError as error:
            # The results are valid without the marker file.
            log.info(
                "cannot mark %s as saved output, so later saves cannot overwrite it: %s",
                target,
                error,
            )


def find_unmarked(target: Path, paths: Iterable[Path]) -> Path | None:
    """Return the first local file without a valid save marker, or None. Raises OSError."""
    recorded = _read_marker_file(target)
    for path in paths:
        if (stamp := _encode_size_and_mtime(path)) not in recorded and stamp != read_attribute(
            path, _ATTRIBUTE
        ):
            return path
    return None


def _marker_file(target: Path) -> Path:
    return Path(to_extended_folder_path(marker_path_for(real_path(target))))


def _read_marker_file(target: Path) -> set[bytes]:
    try:
        return {*_marker_file(target).read_bytes().split()}
    except OSError:
        return set()


def _encode_size_and_mtime(path: Path) -> bytes:
    """Return the file's size and modification time, which change if a program writes to it."""
    status = path.stat()
    return f"{status.st_size}:{status.st_mtime_ns}".encode()
