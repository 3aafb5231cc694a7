"""Finds the local files that match a pattern (``patterns.py``).

No record must be counted twice. So a file that is found in several ways, such as by a link, is
found once, and wildcards skip ``_temporary`` folders.
"""

from __future__ import annotations

import glob
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path

from map_reduce.client.inputs.finding import patterns
from map_reduce.errors import (
    InputMissingError,
    InputUnreadableError,
    shortened,
)
from map_reduce.readers.detection.names import is_hidden_name, is_system_file
from map_reduce.readers.storage import local
from map_reduce.readers.storage.pipes import STANDARD_INPUT
from map_reduce.system.paths import (
    FOLD_NAME,
    absolute_path,
    join_path,
    long_folder,
    long_form,
    real_path,
    split_root,
    with_slashes,
)
from map_reduce.util.redaction import redact_argument
from map_reduce.util.user_warnings import warn

STAGING = re.compile(r"\.staging-\d+-[0-9a-f]{24}")
"""The name of a folder into which the tasks of a running ``save`` put their files."""


def expand_pattern(path: str) -> list[str]:
    """Return the file itself if it exists, or else the files that match the pattern, by name and
    without folders.

    Raises:
        InputMissingError: there is no such file.
    """
    path = with_slashes(path)
    if path == STANDARD_INPUT or _exists(path):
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
    matched = sorted(glob_files(path, links))
    for folder in map(Path.as_posix, Path(path).parents if not matched else ()):
        if glob.has_magic(folder) and _exists(folder):  # for example "copy [1]"
            matched = sorted(glob_files(glob.escape(folder) + path[len(folder) :], links))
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


def list_saved_parts(folder: str) -> list[str]:
    """Return the files of a folder if all are parts of a complete ``save``, in their order."""
    try:
        names = list_partitioned(long_folder(folder)) if os.path.isdir(long_form(folder)) else []
    except OSError:
        return []
    if ".saving" in names:
        refuse_half_saved(folder)
        names = [name for name in names if name != ".saving" and not is_unfinished(name)]
    if not all(re.fullmatch(r"(.*/)?part-\d{5,}(\.\w+)+", name) for name in names):
        return []
    names.sort(key=lambda name: (name.rpartition("/")[0], len(name), name))
    return [join_path(folder, name) for name in names]


def refuse_half_saved(folder: str) -> None:
    """Raise InputUnreadableError if the manifest of a save says that some files must go."""
    manifest = Path(folder, ".saving")
    if manifest.is_file() and manifest.read_bytes().splitlines()[-1:] not in ([], [b"[]"]):
        raise InputUnreadableError(
            f"a save is renaming its files in {folder!r}, or was killed partway through, so rows "
            "could be missing or repeated. The next save into this folder repairs it"
        )


def list_partitioned(folder: str | Path) -> list[str]:
    """Return the names in a folder. A folder such as ``year=2026`` stands for its contents, and the
    name of any other folder ends with a slash. Staging folders and system files are skipped.
    Raises OSError."""
    names = []
    with os.scandir(folder) as entries:
        for entry in entries:
            if "=" in entry.name and entry.is_dir(follow_symlinks=False):
                names += [f"{entry.name}/{name}" for name in list_partitioned(entry.path)]
            elif entry.is_dir():
                if not STAGING.fullmatch(entry.name):
                    names.append(f"{entry.name}/")
            # While a save writes "_a.csv", its name begins with "._" too.
            elif is_unfinished(entry.name) or not is_system_file(entry.name):
                names.append(entry.name)
    return names


def is_unfinished(name: str) -> bool:
    """Whether this is the name that a save gives to a file until it is complete."""
    name = name.rpartition("/")[2]
    return name.startswith(".") and name.endswith(".unfinished")


def list_folder(folder: str) -> list[str] | None:
    """Return the names in a folder, or None if it cannot be listed."""
    try:
        return os.listdir(folder)
    except OSError:
        return None


def _exists(path: str) -> bool:
    try:
        return os.path.lexists(long_form(path))
    except ValueError:  # a null character
        return False


def glob_files(pattern: str, links: list[str]) -> Iterator[str]:
    """Yield the files and folders that match. Adds links to folders that ``**`` met to
    ``links``."""
    root, pattern = split_root(with_slashes(pattern))
    parts = pattern.split("/")
    if not parts[-1] and os.path.basename(pattern.rstrip("/")) != "**":
        parts[-1] = os.curdir  # only folders match
    folders = [(root, patterns.PathPattern(parts, FOLD_NAME))]
    while folders:
        folder, wanted = folders.pop()
        entries = _entries(folder, wanted.first_parts())
        for name in wanted.filter_names(entries):
            yield join_path(folder, name)
        for name, is_folder in entries.items():
            if is_folder and wanted.enters((name,)):
                path = join_path(folder, name)
                is_link = os.path.islink(path)
                if is_link and wanted.is_recursive(()) and not is_hidden_name(name):
                    links.append(path)
                folders.append((path, wanted.below(name, is_link=is_link or name == os.curdir)))


def _entries(folder: str, parts: list[str]) -> dict[str, bool]:
    """Return the names in a folder that can match these parts, and whether each is a folder.

    Only a wildcard needs the permission to list the folder.
    """
    paths = {part: join_path(folder, part) for part in parts if not glob.has_magic(part)}
    entries = {
        name: os.path.isdir(long_form(path)) for name, path in paths.items() if _exists(path)
    }
    if any(map(glob.has_magic, parts)):
        try:
            with os.scandir(long_form(folder or os.curdir)) as listing:
                for entry in listing:
                    is_folder = os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()
                    entries[entry.name] = is_folder
        except OSError as error:
            _warn_of_folder(error)
    return entries


def unique_files(paths: list[str]) -> list[str]:
    """Return the paths without folders, and with one path for each file."""
    by_identity: dict[tuple[int, int, str], str] = {}
    for path in paths:
        try:
            status = os.stat(long_form(path))
        except OSError:  # the job reports it when it reads the file
            by_identity[0, 0, os.path.abspath(path)] = path
            continue
        if stat.S_ISDIR(status.st_mode):
            continue
        # Hard links count as different files, because nothing tells which name is the original.
        # Some network drives give all files the inode 0.
        real = real_path(path) if status.st_nlink > 1 or not status.st_ino else ""
        identity = status.st_dev, status.st_ino, real
        if identity not in by_identity or real_path(path) == absolute_path(path):
            by_identity[identity] = path
    return sorted(by_identity.values())


def _warn_of_folder(error: OSError) -> None:
    """Warn of a folder that cannot be read. The other folders are still used, as with all
    patterns."""
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        warn(f"the files in {error.filename!r} are skipped: {error.strerror}")


def warn_of_links(pattern: str, links: list[str]) -> None:
    """Warn if the pattern meets links to folders elsewhere, because their files are not read."""
    for link in links:
        real, start = real_path(link), real_path(pattern.partition("**")[0] or ".")
        if not f"{real}/".startswith(join_path(start, "")) and os.path.isdir(real):
            inside = join_path(link, "**", pattern.rpartition("/")[2])
            warn(
                f"** does not follow links to folders, and {link!r} is such a link; to read its "
                f"files too, name it: Files({pattern!r}, {inside!r})"
            )
            return
