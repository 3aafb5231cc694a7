"""Finds the files of a pattern or a folder, with the same rules for local disks and remote stores.

:class:`FileSearch` implements the rules. A subclass only lists folders and reads small files::

    walk ──▶ reject half-saved folders ──┬─▶ matches       the files of a pattern
                                         ├─▶ table         the files of a Parquet folder
                                         └─▶ saved_parts   the files written by ``save``

The walk lists only folders in which the pattern can match. We do not use fsspec's ``glob``, because
it silently omits files in folders that cannot be listed, keys that are also prefixes, and many
forms of links in web pages.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import Generic, TypeVar

from map_reduce.client.inputs.discovery.patterns import Names, PathPattern, drop_temporary_paths
from map_reduce.client.inputs.discovery.saved_folders import (
    MANIFEST,
    STAGING,
    is_unfinished,
    parse_manifest,
)
from map_reduce.errors import InputMissingError, ambiguous_input, shortened
from map_reduce.messages import Rows
from map_reduce.readers.detection.names import is_system_file
from map_reduce.util.redaction import redact_argument

SUMMARIES = ("_metadata", "_common_metadata", "_SUCCESS")
"""Names of a table's metadata files. The first two look like Parquet files."""

MAGIC_BYTES = 6
"""Number of leading bytes needed to recognise a Parquet or Arrow file."""

_PART = re.compile(r"([^/=]*=[^/]*/)*part-\d{5,}(\.\w+)+")

File = TypeVar("File")
T = TypeVar("T")
U = TypeVar("U")

Entry = tuple[Names, File, bool]
"""A folder entry: its path below the root, its ``File`` object, and whether it is a folder."""


class FileSearch(ABC, Generic[File]):
    """Base class for a single search for the files below a folder. Its methods raise InputError.

    Args:
        given: the pattern or folder as the user wrote it.
        root: the common prefix of all paths. It usually ends with a slash.
        top: the ``File`` object that represents the root folder.

    Attributes:
        warnings: messages for the caller to emit, because a search can run in any thread.
        partition_types: the types that Delta logs declare for the files' partition columns.
    """

    _no_match: str
    """The text that completes the error message "the pattern … matches", including any hint."""

    def __init__(self, given: str, root: str, top: File, pattern: PathPattern) -> None:
        self.warnings: list[str] = []
        self.partition_types: dict[str, str] = {}
        self._given = given
        self._root = root
        self._top = top
        self._pattern = pattern
        self._seen_folders: set[Names] = set()
        # Folders in which the walk has found a manifest.
        self._saving: set[str] = set()
        # Folders in which the walk would miss a manifest, because it does not list them.
        self._unlisted: set[str] = set()
        while partition := re.search(r"[^/=]*=[^/]*/$", root):
            root = root[: partition.start()]
            self._unlisted.add(root)

    def matches(self, table: Rows | None = None) -> list[File]:
        """Return the sorted files that match the pattern. Raises InputMissingError if none does."""
        files = self._sort_and_deduplicate(self._find())
        paths = drop_temporary_paths(self._given, [*files], self.warnings)
        if table:
            paths = [path for path in paths if path.rpartition("/")[2] not in SUMMARIES]
            self._check_versions(paths)
        if not paths:
            pattern = shortened(redact_argument(self._given), 300)
            outcome = "no file with data" if files else self._no_match
            if not files and self._find_matching_folders():
                outcome = f"only directories; for the files in them, pass {self._deepen()!r}"
            reasons = "; ".join([outcome, *self.warnings])
            raise InputMissingError(f"the pattern {pattern!r} matches {reasons}")
        if table:
            self._reject_skipped_tables()
        return [files[path] for path in paths]

    def _deepen(self) -> str:
        """Return a pattern for the files in the folders that this search's pattern matches."""
        return f"{redact_argument(self._given).rstrip('/')}/**/*"

    def _reject_skipped_tables(self) -> None:
        """Raise an error if the pattern matches Parquet folders as well as files."""
        tables = [
            path
            for path in self._find_matching_folders()
            if path[-1].endswith(".parquet") and not self._pattern.next_parts(path)
        ]
        if tables:
            folder = redact_argument(self._root + "/".join(min(tables)))
            raise ambiguous_input(
                f"a pattern matches only files, so the rows in the folder {folder!r} would be "
                "missing. Name the files and folders that you want, as Parquet(*glob.glob(pattern))"
                " does, or let the shell expand the pattern"
            )

    def table(self) -> list[File]:
        """Return the Parquet and Arrow files that make up the table in the folder."""
        # Imported lazily, because few jobs need it.
        from map_reduce.client.inputs.discovery import table_folders

        files = self._sort_and_deduplicate(self._find())
        paths = table_folders.table_files(
            self._given,
            [*files],
            lambda some: self._map(self._read_magic, [files[path] for path in some]),
            self.warnings,
        )
        self._check_versions(paths)
        return [files[path] for path in paths]

    def saved_parts(self) -> list[File]:
        """Return the folder's part files in order, or [] unless all were written by ``save``."""
        # The user can pass any folder by mistake, so check its top-level names before searching it
        # recursively.
        names = self._list_names(self._given) or []
        if any(name.startswith(MANIFEST) for name in names):
            names = [name for name in names if name != MANIFEST and not is_unfinished(name)]
        if not all(
            "=" in name or _PART.fullmatch(name) or STAGING.fullmatch(name) or is_system_file(name)
            for name in names
        ):
            return []
        files = self._find()
        if not all(_PART.fullmatch(path, len(self._root)) for path in files):
            return []
        paths = sorted(files, key=lambda path: (path.rpartition("/")[0], len(path), path))
        return [files[path] for path in paths]

    def _find(self) -> dict[str, File]:
        """Return the matching files by path. Raises InputUnreadableError during a save."""
        files = self.walk()
        folders = [
            one for one in sorted(self._saving | self._unlisted) if _to_relative_paths(one, files)
        ]
        manifests = [*self._map(self._try_read, [folder + MANIFEST for folder in folders])]
        # A running save may have progressed between the listing and the reading of its manifest, so
        # list the files again.
        later = self.walk() if self._saving or any(manifests) else files
        for folder, leftovers in zip(folders, map(parse_manifest, manifests), strict=True):
            found = _to_relative_paths(folder, files)
            state = (
                f"a save is renaming its files in {redact_argument(folder or '.')!r}, or was "
                "killed partway through"
            )
            hint = "If it has ended, the next save into this folder repairs it"
            # The files that the manifest lists are also a consistent set, provided that all of them
            # were found and no others.
            if (found & leftovers and found != leftovers) or found != _to_relative_paths(
                folder, later
            ):
                raise ambiguous_input(f"{state}, so rows could be missing or repeated. {hint}")
            if leftovers:
                self.warnings.append(f"{state}, so you get either the old or the new rows. {hint}")
        return files

    def walk(self) -> dict[str, File]:
        """Return the matching files by path, unsorted and without any consistency checks."""
        files: dict[str, File] = {}
        waiting: list[tuple[Names, File]] = [((), self._top)]
        entered: set[Names] = set()
        while waiting:
            listings = self._map(lambda folder: self._list(*folder), waiting)
            waiting = []
            for path, file, is_folder in chain.from_iterable(listings):
                self._seen_folders.add(path if is_folder else path[:-1])
                if not is_folder:
                    whole = self._root + "/".join(path)
                    if path[-1] == MANIFEST:
                        self._saving.add(whole.removesuffix(MANIFEST))
                    if self._pattern.matches(path):
                        files.setdefault(whole, file)
                elif path not in entered and self._pattern.next_parts(path):
                    entered.add(path)
                    waiting.append((path, file))
        return files

    def _find_matching_folders(self) -> set[Names]:
        """Return the folders of the last walk that match the whole pattern."""
        # An object store lists files at any depth, and has no entries for their parent folders.
        folders = {path[: end + 1] for path in self._seen_folders for end in range(len(path))}
        return set(filter(self._pattern.matches, folders))

    def check_delta_logs(self, paths: Collection[str]) -> None:
        """Raise an error if a Delta log changes the rows of explicitly named files.

        The files can be anywhere on this disk or server, and can belong to any version of their
        table.
        """
        # Imported lazily, because few jobs need these modules.
        from map_reduce.client.inputs.discovery import table_folders, table_logs

        roots = table_folders.list_parents(paths)
        logs = self._map(self._list_names, [f"{root}/_delta_log" for root in roots])
        read = partial(self._map, self._read)
        for root, log in zip(roots, logs, strict=True):
            if log:
                files = table_folders.list_paths_in_folder(root, paths)
                table_logs.are_delta_files_current(root, files, log, read, self.partition_types)

    def _check_versions(self, paths: list[str]) -> None:
        """Reject files that may contain outdated rows of a Delta, Hudi or Iceberg table."""
        # Imported lazily, because few jobs need it.
        from map_reduce.client.inputs.discovery import table_folders

        table_folders.reject_versioned_tables(
            paths,
            partial(self._map, self._list_names),
            partial(self._map, self._read),
            self.partition_types,
        )

    def _map(self, function: Callable[[T], U], items: Sequence[T]) -> Iterable[U]:
        """Map ``function`` over the items in order. Remote searches make the calls concurrently."""
        return map(function, items)

    @abstractmethod
    def _list(self, path: Names, folder: File) -> Iterable[Entry[File]]:
        """Return the entries of a folder that may match the pattern, including its manifest.

        The entries can be at any depth below the folder. An inaccessible subfolder is an error.
        """

    @abstractmethod
    def _list_names(self, folder: str) -> list[str] | None:
        """Return the names in an arbitrary folder, or None if it is missing or inaccessible."""

    @abstractmethod
    def _sort_and_deduplicate(self, files: dict[str, File]) -> dict[str, File]:
        """Return the files in sorted order, removing duplicates caused by redirects."""

    @abstractmethod
    def _read(self, path: str) -> bytes:
        """Return the contents of a small file. Raises InputError or OSError."""

    @abstractmethod
    def _try_read(self, path: str) -> bytes:
        """Like :meth:`_read`, but return ``b""`` if the file is missing or inaccessible."""

    @abstractmethod
    def _read_magic(self, file: File) -> bytes | None:
        """Return the first bytes of a file, or None if it cannot be read."""


def _to_relative_paths(folder: str, paths: Iterable[str]) -> set[str]:
    return {path.removeprefix(folder) for path in paths if path.startswith(folder)}
