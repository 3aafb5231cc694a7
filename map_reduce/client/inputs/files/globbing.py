"""Expands a pattern into the local files that match it.

Patterns work as in :func:`glob.glob`, with three differences, so that no record is counted
twice. ``**`` does not follow links to folders, as in bash. Wildcards do not enter ``_temporary``
folders. A file that is found in several ways, such as by a link or by two different patterns, is
found once. A file that is named in full is read as often as it is named.
"""

from __future__ import annotations

import fnmatch
import glob
import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from map_reduce.errors import (
    InputMissingError,
    shortened,
)
from map_reduce.readers.storage import local, patterns
from map_reduce.util.redaction import redact_argument
from map_reduce.util.user_warnings import warn


def expand_pattern(path: str) -> list[str]:
    """Return the file itself if it exists, or else the files that match the pattern, by name and
    without folders.

    Raises:
        InputMissingError: there is no such file.
    """
    if _exists(path):
        return [path]
    if path.startswith("~") and (expanded := os.path.expanduser(path)) != path:
        return expand_pattern(expanded)
    if broken := local.explain_broken_address(path):
        raise InputMissingError(broken)
    quoted = repr(shortened(redact_argument(path), 300))
    where = "" if os.path.isabs(path) else f" in {os.getcwd()!r}"
    if not glob.has_magic(path):
        raise InputMissingError(f"no file {quoted}{where}")
    links: list[str] = []
    matched = sorted(set(glob_files(path, links)))
    for folder in map(str, Path(path).parents if not matched else ()):
        if glob.has_magic(folder) and _exists(folder):  # for example "copy [1]"
            matched = sorted(set(glob_files(glob.escape(folder) + path[len(folder) :], links)))
            break
    notes: list[str] = []
    files = patterns.without_temporary(path, unique_files(matched), notes)
    for note in notes:
        warn(note)
    warn_of_links(path, links)
    if not files:
        outcome = "only temporary files" if notes else "only directories" if matched else "no file"
        raise InputMissingError(f"the pattern {quoted} matches {outcome}{where}")
    return files


def _exists(path: str) -> bool:
    try:
        return os.path.lexists(path)
    except ValueError:  # a null character
        return False


def glob_files(pattern: str, links: list[str]) -> Iterator[str]:
    """Yield the matches, some perhaps several times. Adds links to folders that ``**`` met to
    ``links``."""
    parts = pattern.split(os.sep)
    if "**" not in parts:
        yield from glob.iglob(pattern)
        return
    index = parts.index("**")
    before, after = os.sep.join(parts[:index]), parts[index + 1 :]
    if index and not before:
        before = os.sep
    for base in glob.iglob(before) if glob.has_magic(before) else [before]:
        for folder, folders, files in os.walk(base or os.curdir, onerror=_warn_of_folder):
            folders[:] = [name for name in folders if not name.startswith(".")]
            paths = (os.path.join(folder, name) for name in folders)
            links += [path for path in paths if os.path.islink(path)]
            if len(after) <= 1:
                yield from _filter_names(folder, files, *(after or ["*"]))
            else:
                yield from glob_files(os.path.join(glob.escape(folder), *after), links)


def _filter_names(folder: str, names: Iterable[str], pattern: str) -> Iterator[str]:
    """Yield matching names. As with ``*``, only a pattern that begins with a dot matches hidden
    files."""
    for name in fnmatch.filter(names, pattern or "*"):
        if pattern.startswith(".") or not name.startswith("."):
            yield os.path.join(folder, name)


def unique_files(paths: list[str]) -> list[str]:
    """Return the paths without folders, and with one path for each file."""
    by_identity: dict[tuple[int, int, str], str] = {}
    for path in paths:
        try:
            status = os.stat(path)
        except OSError:  # the job reports it when it reads the file
            by_identity[0, 0, path] = path
            continue
        if stat.S_ISDIR(status.st_mode):
            continue
        # Hard links count as different files, because nothing tells which name is the original.
        real = os.path.realpath(path) if status.st_nlink > 1 else ""
        identity = status.st_dev, status.st_ino, real
        if identity not in by_identity or os.path.realpath(path) == os.path.abspath(path):
            by_identity[identity] = path
    return sorted(by_identity.values())


def _warn_of_folder(error: OSError) -> None:
    """Warn of a folder that cannot be read. The other folders are still used, as with all
    patterns."""
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        warn(f"the files in {error.filename!r} are left out: {error.strerror}")


def warn_of_links(pattern: str, links: list[str]) -> None:
    """Warn if the pattern meets links to folders elsewhere, because their files are not read."""
    for link in links:
        real, start = os.path.realpath(link), os.path.realpath(pattern.partition("**")[0] or ".")
        if not f"{real}{os.sep}".startswith(os.path.join(start, "")) and os.path.isdir(real):
            inside = os.path.join(link, "**", pattern.rpartition(os.sep)[2])
            warn(
                f"** does not follow links to folders, and {link!r} is such a link; to read its "
                f"files too, name it: Files({pattern!r}, {inside!r})"
            )
            return
