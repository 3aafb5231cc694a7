"""Publishes a single local file, with a marker for later saves (see ``save_markers.py``).

The user has named the file, so ``mode="overwrite"`` replaces it even without a marker. The
exception is an input of the run, which may be the only copy of the original data.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from map_reduce.client.inputs.dataset import FileArguments
from map_reduce.client.inputs.input_files import list_input_paths
from map_reduce.client.results import save_markers
from map_reduce.client.results.folder import FolderDestination
from map_reduce.client.results.permissions import Permissions
from map_reduce.client.results.publishing import UNMARKED, Destination
from map_reduce.errors import InputError, OutputError
from map_reduce.system.files import replace_file
from map_reduce.system.paths import real_path, to_extended_folder_path


class SingleFile(Destination, Protocol):
    """A destination that is one file, on a disk or in a store."""

    def is_foreign(self) -> bool:
        """Return whether the file exists, and has no valid save marker."""

    def is_at(self, path: str) -> bool:
        """Return whether a path or URL refers to this file."""


class LocalFile(FolderDestination):
    """A single local output file, which is written in a hidden sibling folder and then renamed."""

    def __init__(self, path: Path, *, overwrites: bool) -> None:
        self._target = Path(to_extended_folder_path(real_path(path)))
        super().__init__(self._target.parent / f".{self._target.name}.saving")
        self._shown = path
        self._overwrites = overwrites

    def check(self) -> None:
        """Check that the file is absent or replaceable, and that its folder is writable."""
        self._check_target()
        super().check()
        self._remove_folder()

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        self._remove_folder()

    def list_local_files(self) -> list[tuple[str, Path]]:
        return [(self._target.name, self._target)] if self._target.is_file() else []

    def is_foreign(self) -> bool:
        with self._translating_errors():
            target = self._target
            return target.is_file() and save_markers.find_unmarked(target, [target]) is not None

    def is_at(self, path: str) -> bool:
        try:
            return self._target.samefile(path)
        except (OSError, ValueError):
            # The input is a URL, or a part of a Source that names no file.
            return False

    def publish(self, replaced: Sequence[str] = ()) -> list[Path]:
        """Add the save marker to the file, and rename it to its final name."""
        self._check_target()
        with self._translating_errors():
            [written] = self._written.values()
            # Preserve the existing file's marker too, because the rename can still fail.
            save_markers.mark(self._target, [written], [self._target])
            if self._target.exists():
                Permissions.of(self._target).apply(written)
            replace_file(written, self._target)
        return [self._shown]

    def _check_target(self) -> None:
        with self._translating_errors():
            if self._target.is_dir():
                raise path_is_folder_error(self)
            if not self._target.exists():
                return
            # Renaming a file over a device or a pipe would delete it, instead of writing to it.
            if not self._target.is_file():
                raise OutputError(f"{self} is not a regular file; choose another name")
            if not self._overwrites:
                raise file_exists_error(self)

    def _remove_folder(self) -> None:
        # This fails if another save has started using the folder.
        with contextlib.suppress(OSError):
            self._path.rmdir()


def path_is_folder_error(place: Destination) -> OutputError:
    return OutputError(
        f"{place} is a folder, but single_file=True needs the name of a file; delete the folder, "
        "or choose another name"
    )


def file_exists_error(place: Destination) -> OutputError:
    return OutputError(f"{place} already exists; pass mode='overwrite', or choose another name")


def check_not_input(place: SingleFile, inputs: FileArguments) -> None:
    """Raise OutputError if the file could be an input of the run, unless ``save`` wrote it."""
    if inputs == () or not place.is_foreign():
        return
    if inputs is None:
        reason = "could be an input of the attached job, whose files are unknown"
    else:
        try:
            if not any(map(place.is_at, list_input_paths(inputs))):
                return
            reason = "is an input of this run"
        except InputError as error:
            reason = f"could be an input of this run, whose files cannot be listed ({error})"
    raise OutputError(
        f"{place} was not overwritten because it {reason}, and {UNMARKED}. Save the results under "
        "another name, and rename that file afterwards"
    )
