"""Publishes files of results in a local folder."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from map_reduce.client.inputs.finding.local_search import is_unfinished, list_partitioned
from map_reduce.client.results import marks
from map_reduce.client.results.publishing import (
    MANIFEST,
    PART,
    already_saving_error,
    find_earlier,
    is_file_error,
    parse_manifest,
    unmarked_error,
)
from map_reduce.errors import OutputError
from map_reduce.system.files import (
    DELETABLE,
    delete_file,
    lock_file,
    read_access_list,
    replace_file,
    sync_path,
)
from map_reduce.system.paths import long_folder
from map_reduce.util.fs import list_missing_folders

if TYPE_CHECKING:
    from map_reduce.client.results.staged_files import ReachableFile

log = logging.getLogger(__name__)


class FolderDestination:
    """A folder of this machine; it is made if missing."""

    def __init__(self, path: Path, mode: str = "error") -> None:
        self.earlier: list[str] = []
        self._shown, self._path = path, Path(long_folder(path))
        self._mode = mode
        self._scratch_files = 0
        self._names: list[str] = []
        self._access: dict[str, object] = {}  # what a new file gets in the place of each name
        self._cleanup = contextlib.ExitStack()

    def __str__(self) -> str:
        return str(self._shown)

    def check(self) -> None:
        """Check what the folder has, after deleting the files of an interrupted save. If it is
        missing, only check that it can be made, since the run can still be refused."""
        if self._path.is_file():
            raise is_file_error(self)
        with self._translating_errors():
            if ".." in self._path.parts:  # after a missing folder, it can lead to one that exists
                self._path.mkdir(parents=True, exist_ok=True)
            if missing := list_missing_folders(self._path):
                trial = missing[-1].parent / f".trial-{os.urandom(8).hex()}"
                trial.mkdir()
                trial.rmdir()
                self.earlier = []
                return
            names = os.listdir(self._path)
            if MANIFEST in names:
                with self._locked_manifest() as manifest:
                    self._clean_up(manifest)
            elif self._mode == "error" and (hidden := [*filter(_is_unfinished_part, names)]):
                self._delete([*filter(PART.fullmatch, names), *hidden])  # of an early release
            self.earlier = find_earlier(self, list_partitioned(self._path), self._mode)
            if self._mode == "overwrite":
                self._check_marks(self.earlier)

    def __enter__(self) -> FolderDestination:
        self.check()
        with self._translating_errors():
            self._path.mkdir(parents=True, exist_ok=True)
            self._manifest = self._cleanup.enter_context(self._locked_manifest())
        return self

    def __exit__(self, *error: object) -> None:
        with self._translating_errors(), self._cleanup:
            self._clean_up(self._manifest)

    def scratch(self) -> Path:
        """Create a hidden file, and return its path."""
        self._scratch_files += 1
        path = self._unfinished(f"scratch-{self._scratch_files}")
        path.touch()
        return path

    def fetch(self, name: str) -> Path:
        """Return a hidden link to an earlier file, or else a copy."""
        path = self.scratch()
        delete_file(path)
        try:
            os.link(self._path / name, path)
        except OSError:
            shutil.copyfile(self._path / name, path)
        return path

    def new(self, name: str) -> Path:
        """Create a hidden file that will get this name, and return its path."""
        path = self._unfinished(name)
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
            self._access[name] = _describe_access(path)
        self._names.append(name)
        return path

    def complete(
        self, name: str, *, has_header: bool = False, staged: ReachableFile | None = None
    ) -> None:
        """Fetch the file if it is staged. If it was made in a folder that gives other permissions,
        replace it with a copy."""
        path = self._unfinished(name)
        if staged is not None:
            staged.fetch(path)
        if _describe_access(path) != self._access.pop(name):
            replace_with_copy(path)

    def publish(self, replaced: Sequence[str] = ()) -> list[Path]:
        """Give all files their names, delete the replaced ones, and return the paths."""
        with self._translating_errors():
            self._check_marks(replaced)
            earlier = (self._path / name for name in self.earlier)
            marks.mark(self._path, map(self._unfinished, self._names), earlier)
            self._note_leftovers(self._names)
            for name in self._names:
                if replaced:  # after a power cut, these may be the only copies
                    sync_path(self._unfinished(name))
                replace_file(self._unfinished(name), self._path / name)
            self._note_leftovers(replaced)
            if not replaced:
                return [self._shown / name for name in self._names]
            self._delete(replaced)
            self._note_leftovers(())
            return self._number_from_zero()

    def _check_marks(self, names: Sequence[str]) -> None:
        if names and (path := marks.find_unmarked(self._path, map(self._path.joinpath, names))):
            raise unmarked_error(self, path.relative_to(self._path).as_posix())

    def _number_from_zero(self) -> list[Path]:
        """Rename the parts to the numbers that are free again. Each step keeps their order."""
        counts: Counter[str] = Counter()
        paths = []
        for match in filter(None, map(PART.fullmatch, self._names)):
            folder = match["folder"]
            name = f"{folder}part-{counts[folder]:05}{match['ending']}"
            replace_file(self._path / match[0], self._path / name)
            paths.append(self._shown / name)
            counts[folder] += 1
        return paths

    def _note_leftovers(self, names: Sequence[str]) -> None:
        """Write into the manifest which files must go if the save ends now."""
        self._manifest.write(json.dumps(names).encode() + b"\n")
        self._manifest.flush()

    def _clean_up(self, manifest: BinaryIO) -> None:
        """Delete the files that the manifest lists, the unfinished ones, and then the manifest."""
        manifest.seek(0)
        listed, names = parse_manifest(manifest.read()), list_partitioned(self._path)
        self._delete(name for name in names if name in listed or is_unfinished(name))
        self._delete([MANIFEST])

    def _unfinished(self, name: str) -> Path:
        path = self._path / name
        return path.with_name(f".{path.name}.unfinished")

    def _delete(self, names: Iterable[str]) -> None:
        """Delete files, and the partition folders that become empty."""
        for name in names:
            delete_file(self._path / name)
            for folder in Path(name).parents[:-1]:
                with contextlib.suppress(OSError):  # it has other files
                    (self._path / folder).rmdir()

    @contextlib.contextmanager
    def _locked_manifest(self) -> Iterator[BinaryIO]:
        """Lock the manifest and yield it. Raises OutputError if another program saves there."""
        with open(self._path / MANIFEST, "a+b", opener=DELETABLE) as manifest:
            try:
                lock_file(manifest.fileno())
            except BlockingIOError:
                raise already_saving_error(self) from None
            except OSError as error:
                log.info("%s has no file locks, like some network file systems: %s", self, error)
            manifest.seek(0)
            yield manifest

    @contextlib.contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise OutputError(f"cannot save results in {self}: {error.strerror}") from error


def replace_with_copy(path: Path) -> None:
    """Replace a file with a copy, which has the owner and the permissions of any new file there."""
    copy = path.with_name(f".{path.name}.copy.unfinished")
    try:
        shutil.copyfile(path, copy)
        replace_file(copy, path)
    finally:
        delete_file(copy)


def _describe_access(path: Path) -> object:
    status = path.stat()
    return status.st_uid, status.st_gid, status.st_mode, read_access_list(path)


def _is_unfinished_part(name: str) -> bool:
    return is_unfinished(name) and bool(PART.fullmatch(name[1:].removesuffix(".unfinished")))
