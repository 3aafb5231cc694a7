"""Implements the file search of ``search.py`` for the local file system."""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator
from pathlib import Path

from map_reduce.client.inputs.discovery.patterns import Names, PathPattern
from map_reduce.client.inputs.discovery.saved_folders import MANIFEST
from map_reduce.client.inputs.discovery.search import MAGIC_BYTES, Entry, FileSearch
from map_reduce.errors import InputError, InputMissingError, ambiguous_input, shortened
from map_reduce.messages import Rows
from map_reduce.readers.detection.names import is_hidden_name
from map_reduce.readers.storage import local
from map_reduce.readers.storage.pipes import STANDARD_INPUT
from map_reduce.system.paths import (
    FOLD_NAME,
    join_path,
    real_path,
    split_root,
    to_extended_path,
    to_forward_slashes,
)
from map_reduce.util.redaction import redact_argument
from map_reduce.util.user_warnings import warn

_VOLUME_FOLDERS = ("lost+found", "System Volume Information", "$RECYCLE.BIN")
"""Folders that the system creates on a disk, and that users cannot list."""


def find_local_files(
    path: str, table: Rows | None = None, partition_types: dict[str, str] | None = None
) -> list[str]:
    """Return the files of a pattern, of a folder written by ``save``, or of a table's folder.

    Any other existing path is returned as it is.

    Args:
        partition_types: receives ``FileSearch.partition_types``.

    Raises:
        InputMissingError: there is no such file.
        InputUnreadableError: reading the files could duplicate or miss rows.
    """
    path = to_forward_slashes(path)
    expanded = to_forward_slashes(os.path.expanduser(path))
    if os.path.isdir(to_extended_path(expanded)):
        search = LocalSearch(expanded, join_path(expanded, ""), "**")
        files = search.table() if table else search.saved_parts()
        if not files:
            return [path if _exists(path) else expanded]
    elif path == STANDARD_INPUT or _exists(path):
        return [path]
    elif _exists(expanded):
        return [expanded]
    else:
        search = _choose_search(expanded)
        files = search.matches(table)
    for text in search.warnings:
        warn(text)
    if partition_types is not None:
        partition_types |= search.partition_types
    return files


def _choose_search(pattern: str) -> LocalSearch:
    """Create the search for a path that does not exist, treating the path as a glob pattern.

    Raises InputMissingError if the path is not a valid pattern.
    """
    if broken := local.explain_broken_url(pattern):
        raise InputMissingError(broken)
    if not glob.has_magic(pattern):
        shown = shortened(redact_argument(pattern), 300)
        raise InputMissingError(f"no file {shown!r}{_describe_working_directory(pattern)}")
    search = LocalSearch(pattern, *split_root(pattern))
    for folder in map(Path.as_posix, Path(pattern).parents):
        # The name of an existing folder can look like a pattern, such as "copy [1]". Take it
        # literally if the pattern matches nothing otherwise.
        if glob.has_magic(folder) and _exists(folder) and not search.walk():
            return LocalSearch(pattern, *split_root(glob.escape(folder) + pattern[len(folder) :]))
    return search


def _describe_working_directory(path: str) -> str:
    return "" if os.path.isabs(path) else f" in {os.getcwd()!r}"


class LocalSearch(FileSearch[str]):
    """A search of the local file system, which represents files and folders by their paths."""

    def __init__(self, given: str, root: str, pattern: str) -> None:
        parts = pattern.split("/")
        if not parts[-1] and os.path.basename(pattern.rstrip("/")) != "**":
            # A pattern with a trailing slash matches only folders.
            parts[-1] = os.curdir
        super().__init__(given, root, root, PathPattern(parts, FOLD_NAME))
        self._no_match = f"no file{_describe_working_directory(given)}"

    def _list(self, path: Names, folder: str) -> Iterator[Entry[str]]:
        parts = self._pattern.next_parts(path)
        start = join_path(folder, "")
        for name, is_folder in self._scan(start, [*parts, MANIFEST]).items():
            below = (*path, name)
            is_link = is_folder and "**" in parts and os.path.islink(start + name)
            if name == os.curdir or (is_link and self._is_detour(below)):
                self._pattern.links.add(below)
            yield below, start + name, is_folder

    def _scan(self, start: str, parts: list[str]) -> dict[str, bool]:
        """Return a folder's candidate entries for these pattern parts, as ``{name: is_folder}``.

        The folder is listed only for a wildcard, so literal names work without the permission to
        list it.
        """
        entries = {
            part: os.path.isdir(to_extended_path(start + part))
            for part in parts
            if not glob.has_magic(part) and _exists(start + part)
        }
        if any(map(glob.has_magic, parts)):
            try:
                with os.scandir(to_extended_path(os.path.dirname(start) or os.curdir)) as listing:
                    for entry in listing:
                        is_folder = os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()
                        entries[entry.name] = is_folder
            except OSError as error:
                is_gone = isinstance(error, FileNotFoundError | NotADirectoryError)
                if not (is_gone or os.path.basename(start.rstrip("/")) in _VOLUME_FOLDERS):
                    raise ambiguous_input(
                        f"the folder {start or '.'!r} cannot be listed ({error.strerror}), so "
                        "files could be missing. To omit it, narrow the pattern, or pass the "
                        "files of glob.glob(pattern, recursive=True), or let the shell expand it"
                    ) from None
        return entries

    def _is_detour(self, link: Names) -> bool:
        """Return whether a link to a folder is a cycle, or leads where ``**`` searches anyway."""
        target = join_path(real_path(self._root + "/".join(link)), "")
        for end in range(len(link)):
            if "**" in self._pattern.next_parts(link[:end]):
                folder = join_path(real_path(self._root + "/".join(link[:end]) or os.curdir), "")
                is_hidden = any(map(is_hidden_name, target.removeprefix(folder).split("/")))
                if folder.startswith(target) or (target.startswith(folder) and not is_hidden):
                    return True
        return False

    def _list_names(self, folder: str) -> list[str] | None:
        try:
            return os.listdir(to_extended_path(folder))
        except OSError:
            return None

    def _sort_and_deduplicate(self, files: dict[str, str]) -> dict[str, str]:
        return {path: path for path in sorted(files)}

    def _check_versions(self, paths: list[str]) -> None:
        """Check for a versioned table in the files' parent folders, after resolving symlinks."""
        real = {folder: real_path(folder) for folder in set(map(os.path.dirname, paths))}
        files = [join_path(real[folder], name) for folder, name in map(os.path.split, paths)]
        super()._check_versions([*files, *map(real_path, filter(os.path.islink, paths))])

    def _read(self, path: str) -> bytes:
        return Path(to_extended_path(path)).read_bytes()

    def _try_read(self, path: str) -> bytes:
        try:
            return self._read(path)
        except (FileNotFoundError, PermissionError, IsADirectoryError):
            return b""

    def _read_magic(self, file: str) -> bytes | None:
        try:
            with local.open_file(file) as opened:
                return opened.read_at(0, MAGIC_BYTES)
        except (InputError, OSError):
            return None


def _exists(path: str) -> bool:
    try:
        return os.path.lexists(to_extended_path(path))
    except ValueError:
        # The path contains a null character.
        return False
