"""Publishes result files in a local folder."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from functools import reduce
from pathlib import Path
from typing import TYPE_CHECKING

from map_reduce.client.inputs.discovery.saved_folders import (
    MANIFEST,
    STAGING,
    is_unfinished,
    parse_manifest,
)
from map_reduce.client.results import save_markers
from map_reduce.client.results.permissions import Permissions
from map_reduce.client.results.publishing import PART, SaveLocation, path_is_file_error
from map_reduce.errors import OutputError
from map_reduce.readers.detection.names import is_system_file
from map_reduce.system.files import (
    DELETABLE,
    INHERITING_FOLDER_MODE,
    delete_file,
    lock_file,
    read_access_list,
    replace_file,
    sync_path,
)
from map_reduce.system.paths import to_extended_folder_path
from map_reduce.util.fs import list_missing_folders

if TYPE_CHECKING:
    from map_reduce.client.results.staged_files import StagedFileHandle

log = logging.getLogger(__name__)

_PRIVATE = ".private.unfinished"
"""The subfolder for a save's unfinished files, unless every user can read the existing files."""


class DiskManifest:
    """A :class:`Manifest` on disk, whose file lock is released when the process exits.

    Each write appends the new list of file names as one line.
    """

    def __init__(self, path: Path) -> None:
        self._path = path

    def acquire(self) -> bool:
        self._file = open(self._path, "a+b", opener=DELETABLE)  # noqa: SIM115
        try:
            lock_file(self._file.fileno())
            # The previous save might have deleted the file since we opened it.
            is_held = os.path.samestat(os.fstat(self._file.fileno()), self._path.stat())
        except (BlockingIOError, FileNotFoundError):
            is_held = False
        except OSError as error:
            log.info(
                "cannot lock %s; some network file systems do not support locks: %s",
                self._path,
                error,
            )
            is_held = True
        if not is_held:
            self.close()
        return is_held

    def read(self) -> Collection[str]:
        self._file.seek(0)
        return parse_manifest(self._file.read())

    def write(self, names: Collection[str]) -> None:
        # Start with a newline, because an interrupted write can leave the last line incomplete.
        self._file.write(f"\n{json.dumps([*names])}".encode())
        self._file.flush()

    def delete(self) -> None:
        delete_file(self._path)

    def close(self) -> None:
        self._file.close()


class FolderDestination(SaveLocation):
    """A destination folder on the local machine, which is created if it does not exist."""

    def __init__(self, path: Path, mode: str = "error") -> None:
        self._shown = path
        self._path = Path(to_extended_folder_path(path))
        super().__init__(DiskManifest(self._path / MANIFEST), mode)
        self._unfinished = self._path
        # Maps each file name to the default owner and permissions of a new file at that path.
        self._access: dict[str, object] = {}

    def __str__(self) -> str:
        return str(self._shown)

    def check(self) -> None:
        """Delete the leftovers of an interrupted save, and validate the folder's contents.

        If the folder does not exist, only check that it can be created, because the run might still
        be rejected.
        """
        if self._path.is_file():
            raise path_is_file_error(self)
        with self._translating_errors():
            # With ".." after a missing folder, the path can resolve to a folder that already
            # exists.
            if ".." in self._path.parts:
                self._path.mkdir(parents=True, exist_ok=True)
            if missing := list_missing_folders(self._path):
                trial = missing[-1].parent / f".trial-{os.urandom(8).hex()}"
                trial.mkdir()
                trial.rmdir()
                return
            names = os.listdir(self._path)
            hidden = [*filter(_is_unfinished_part, names)]
            # Early releases wrote no manifest. So if there are unfinished parts but no manifest, a
            # save of such a release was interrupted.
            if hidden and self._mode == "error" and MANIFEST not in names:
                self._delete([*filter(PART.fullmatch, names), *hidden])
        super().check()

    def list_local_files(self) -> list[tuple[str, Path]]:
        return [(name, self._path / name) for name in self.earlier]

    def fetch(self, name: str) -> Path:
        """Return a hidden hard link to an existing file, or a copy if linking fails."""
        path = self.scratch()
        delete_file(path)
        try:
            os.link(self._path / name, path)
        except OSError:
            shutil.copyfile(self._path / name, path)
        return path

    def new(self, name: str) -> Path:
        """Create a hidden file that will be published as ``name``, and return its path."""
        path = self._get_temporary_path(name)
        with self._translating_errors():
            path.parent.mkdir(parents=True, exist_ok=True)
            try:
                if (self._path / name).exists():
                    raise FileExistsError(name)
                path.touch(exist_ok=False)
            except FileExistsError:
                raise OutputError(
                    f"two files in {self} would be named {name!r}, because its disk treats some "
                    "letters as equal, such as a and A; choose other names for by= or partition_by="
                ) from None
            self._access[name] = _read_owner_and_permissions(path)
        self._written[name] = path
        return path

    def complete(
        self, name: str, *, has_header: bool = False, staged: StagedFileHandle | None = None
    ) -> None:
        """Fetch the file if it is staged, and give it the destination's usual permissions.

        A file that was created in a folder with different permissions is replaced with a copy.
        """
        path = self._get_temporary_path(name)
        if staged is not None:
            staged.fetch(path)
        if _read_owner_and_permissions(path) != self._access.pop(name):
            replace_with_copy(path)

    def _open(self) -> Path:
        self._path.mkdir(parents=True, exist_ok=True)
        # Lock the folder now, because all saves use the same names for their hidden files.
        self.lock()
        self._unfinished = self._path
        if not all(self._read_permissions(*file).is_public for file in self.list_local_files()):
            self._unfinished = self._path / _PRIVATE
            self._unfinished.mkdir(INHERITING_FOLDER_MODE)
        return self._unfinished

    def _read_permissions(self, name: str, path: Path) -> Permissions:
        """Return the permissions of an existing file, as far as its partition folders allow."""
        return Permissions.of(path, path.parents[: name.count("/")])

    def _limit_permissions(self) -> None:
        """Limit each new file to the permissions of the existing files in its folder.

        In a new partition folder, all existing files count.
        """
        files = self.list_local_files()
        if not files:
            return
        by_folder: defaultdict[Path, set[Permissions]] = defaultdict(set)
        for _, path in files:
            by_folder[path.parent].add(Permissions.of(path))
        everywhere = {self._read_permissions(*file) for file in files}
        for name, path in self._written.items():
            existing = by_folder.get((self._path / name).parent, everywhere)
            reduce(Permissions.intersect, sorted(existing)).apply(path)

    def _list(self) -> Collection[str]:
        return _list_partitioned_folder(self._path)

    def _find_unmarked(self, names: Sequence[str]) -> str | None:
        path = save_markers.find_unmarked(self._path, map(self._path.joinpath, names))
        return path.relative_to(self._path).as_posix() if path else None

    def _prepare(self, replaced: Sequence[str]) -> None:
        save_markers.mark(
            self._path, self._written.values(), map(self._path.joinpath, self.earlier)
        )
        # Flush the new files to disk, because after a power failure they might be the only copies.
        if replaced:
            for path in self._written.values():
                sync_path(path)
        # This comes last, because a read-only file cannot be marked.
        self._limit_permissions()

    def _commit_all(self) -> None:
        for name, path in self._written.items():
            (self._path / name).parent.mkdir(parents=True, exist_ok=True)
            replace_file(path, self._path / name)

    def _finish(self, replaced: Sequence[str]) -> list[Path]:
        """Renumber the parts from 0 if files were replaced. Each rename preserves their order."""
        if not replaced:
            return [self._shown / name for name in self._written]
        counts: Counter[str] = Counter()
        paths = []
        for match in filter(None, map(PART.fullmatch, self._written)):
            folder = match["folder"]
            name = f"{folder}part-{counts[folder]:05}{match['ending']}"
            replace_file(self._path / match[0], self._path / name)
            paths.append(self._shown / name)
            counts[folder] += 1
        return paths

    def _get_temporary_path(self, name: str) -> Path:
        path = self._unfinished / name
        return path.with_name(f".{path.name}.unfinished")

    def _delete(self, names: Iterable[str]) -> None:
        """Delete the files, and any partition folders that become empty."""
        for name in names:
            (shutil.rmtree if name == _PRIVATE else delete_file)(self._path / name)
            for folder in Path(name).parents[:-1]:
                # This fails if the folder still contains other files.
                with contextlib.suppress(OSError):
                    (self._path / folder).rmdir()

    def _describe(self, error: Exception) -> str:
        return getattr(error, "strerror", None) or str(error)


def replace_with_copy(path: Path) -> None:
    """Replace a file with a copy, which gets the folder's default owner and permissions."""
    copy = path.with_name(f".{path.name}.copy.unfinished")
    try:
        shutil.copyfile(path, copy)
        replace_file(copy, path)
    finally:
        delete_file(copy)


def _list_partitioned_folder(folder: str | Path) -> list[str]:
    """List a folder, descending into partition folders such as ``year=2026``.

    Any other subfolder is listed with a trailing slash. Staging folders and system files are
    skipped. Raises OSError.
    """
    names = []
    with os.scandir(folder) as entries:
        for entry in entries:
            if "=" in entry.name and entry.is_dir(follow_symlinks=False):
                names += [f"{entry.name}/{name}" for name in _list_partitioned_folder(entry.path)]
            elif entry.is_dir() and entry.name != _PRIVATE:
                if not STAGING.fullmatch(entry.name):
                    names.append(f"{entry.name}/")
            # Always list unfinished files, even if they look like system files. For example, the
            # temporary name of "_a.csv" starts with "._".
            elif is_unfinished(entry.name) or not is_system_file(entry.name):
                names.append(entry.name)
    return names


def _read_owner_and_permissions(path: Path) -> object:
    status = path.stat()
    return status.st_uid, status.st_gid, status.st_mode, read_access_list(path)


def _is_unfinished_part(name: str) -> bool:
    return is_unfinished(name) and bool(PART.fullmatch(name[1:].removesuffix(".unfinished")))
