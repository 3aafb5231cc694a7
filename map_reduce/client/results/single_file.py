"""Publishes a single local file, with a marker for later saves (see ``save_markers.py``)."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from map_reduce.client.results import save_markers
from map_reduce.client.results.folder import FolderDestination
from map_reduce.client.results.publishing import UNMARKED, Destination
from map_reduce.errors import OutputError
from map_reduce.system.files import replace_file
from map_reduce.system.paths import real_path, to_extended_folder_path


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

    def publish(self, replaced: Sequence[str] = ()) -> list[Path]:
        """Add the save marker to the file, and rename it to its final name."""
        self._check_target()
        with self._translating_errors():
            [written] = self._written.values()
            if self._target.exists():
                written.chmod(self._target.stat().st_mode)
            # Preserve the existing file's marker too, because the rename can still fail.
            save_markers.mark(self._target, [written], [self._target])
            replace_file(written, self._target)
        return [self._shown]

    def _check_target(self) -> None:
        with self._translating_errors():
            if self._target.is_dir():
                raise path_is_folder_error(self)
            if self._target.exists():
                is_ours = not save_markers.find_unmarked(self._target, [self._target])
                check_replaceable(self, overwrites=self._overwrites, is_ours=is_ours)

    def _remove_folder(self) -> None:
        # This fails if another save has started using the folder.
        with contextlib.suppress(OSError):
            self._path.rmdir()


def path_is_folder_error(place: Destination) -> OutputError:
    return OutputError(
        f"{place} is a folder, but single_file=True needs the name of a file; delete the folder, "
        "or choose another name"
    )


def check_replaceable(place: Destination, *, overwrites: bool, is_ours: bool) -> None:
    """Raise OutputError unless the existing file can be overwritten."""
    if not overwrites:
        hint = "pass mode='overwrite'" if is_ours else "delete it"
        raise OutputError(f"{place} already exists; {hint}, or choose another name")
    if not is_ours:
        raise OutputError(
            f"{place} was not overwritten because {UNMARKED}; delete it, or choose another name"
        )
