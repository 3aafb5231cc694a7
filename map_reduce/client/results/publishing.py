"""Publishes result files atomically, on disks and in remote stores.

While files are being written, they are invisible or have hidden names. The manifest file
``.saving`` locks their folder, and always lists the files to delete if the save stops right then:

    step                                              the manifest lists     the valid rows
    lock, repair, and list the existing files         nothing                the old rows
    give the new files unused names                   the new files          the old rows
    delete the files that they replace                the replaced files     the new rows
    unlock, by deleting the manifest                  nothing                the new rows

So a single write to the manifest commits a save. *Repairing* a folder means deleting the listed
files. Every save repairs the folder when it finishes, and the next save does so for one that was
killed. In a folder, only files that have a save marker (``save_markers.py``) are ever replaced.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import re
import time
from abc import abstractmethod
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from map_reduce.client.inputs.discovery.saved_folders import MANIFEST, is_unfinished
from map_reduce.errors import MapReduceError, OutputError
from map_reduce.writers.formats import COMPRESSIONS, FORMATS

if TYPE_CHECKING:
    from map_reduce.client.results.staged_files import StagedFileHandle

log = logging.getLogger(__name__)

WAIT_S_MAX = 600.0
"""Maximum time that an append waits for other saves to release the folder."""

PART = re.compile(
    r"(?P<folder>([^/=]+=[^/]*/)*)part-(?P<number>\d{5,})"
    rf"(?P<ending>\.({'|'.join(row.suffix for row in FORMATS.values())})"
    rf"(\.({'|'.join(COMPRESSIONS)}))?)"
)
"""Matches the relative path of a saved part file. Other programs use such names too."""

UNMARKED = (
    "it is not marked as the output of save(): another program wrote it, or it was changed or "
    "copied since then"
)
"""Explanation, for error messages, of why a file without a save marker is not replaced."""


class Destination(Protocol):
    """A target for result files. ``str()`` returns its display name.

    Leaving its ``with`` block deletes any unpublished files. All methods can raise OutputError.
    """

    def check(self) -> None:
        """Check that files can be saved here, and delete the leftovers of an interrupted save."""

    def __enter__(self) -> Destination: ...

    def __exit__(self, *error: object) -> None: ...

    def new(self, name: str) -> Path:
        """Return the path at which to write the file that will be published as ``name``."""

    def complete(
        self, name: str, *, has_header: bool = False, staged: StagedFileHandle | None = None
    ) -> None:
        """Mark a file as complete, and record whether its first row is a header.

        If ``staged`` is given, the local path contains only an outline of the staged file.
        """

    def publish(self) -> list[Any]:
        """Give all files their final names, and return their paths or URLs in order."""


class Manifest(Protocol):
    """A file that locks an output folder and lists the files to delete from the folder.

    Call :meth:`acquire` before any other method.
    """

    def acquire(self) -> bool:
        """Create the manifest, or take it over from a dead save.

        Returns False if another save holds it.
        """

    def read(self) -> Collection[str]:
        """Return the names of the files that must be deleted."""

    def write(self, names: Collection[str]) -> None:
        """Atomically replace the list of files to delete."""

    def delete(self) -> None: ...

    def close(self) -> None:
        """Release the manifest, so that another save can take it over unless it was deleted."""


class SaveLocation(Destination):
    """A :class:`Destination` on a disk or in a store, which might contain an earlier save's files.

    Attributes:
        earlier: the sorted names of the existing files. They can change until :meth:`lock` is
            called.
    """

    def __init__(self, manifest: Manifest, mode: str) -> None:
        self.earlier: list[str] = []
        self._manifest = manifest
        self._mode = mode
        self._written: dict[str, Path] = {}
        self._scratch_numbers = itertools.count(1)
        self._is_locked = False
        self._cleanup = contextlib.ExitStack()

    def check(self) -> None:
        """Delete the leftovers of an interrupted save, and validate the folder's contents."""
        with self._translating_errors(), self._cleanup:
            if MANIFEST in (names := self._list()):
                self.lock()
            else:
                self._find_existing_files(names)

    def __enter__(self) -> SaveLocation:
        self.check()
        self.start()
        return self

    def start(self) -> None:
        """Start a save after :meth:`check`. The caller must call ``__exit__`` afterwards."""
        with self._translating_errors(), self._cleanup as cleanup:
            self._scratch_folder = self._open()
            self._cleanup = cleanup.pop_all()

    def __exit__(self, *error: object) -> None:
        self._cleanup.close()

    def scratch(self) -> Path:
        """Create a temporary local file, which is deleted unless renamed to a path from ``new``."""
        path = self._scratch_folder / f".scratch-{next(self._scratch_numbers)}.unfinished"
        path.touch()
        return path

    def lock(self) -> None:
        """Lock the folder until the ``with`` block exits, and list the existing files again."""
        if self._is_locked:
            return
        until_s = time.monotonic() + WAIT_S_MAX
        with self._translating_errors():
            while not self._manifest.acquire():
                if self._mode != "append" or time.monotonic() > until_s:
                    raise OutputError(
                        f"results are already being saved in {self}; try again when that save has "
                        "finished"
                    )
                log.info("waiting for another save in %s", self)
                time.sleep(0.2)
            self._is_locked = True
            self._cleanup.callback(self._unlock)
            self._find_existing_files(self._clean_up_interrupted_save())

    def list_reserved_names(self) -> list[str]:
        """Return the names that new files must avoid."""
        return self.earlier

    def publish(self, replaced: Sequence[str] = ()) -> list[Any]:
        """Publish the new files, delete the ``replaced`` ones, and return the paths or URLs."""
        with self._translating_errors():
            self._prepare(replaced)
            self.lock()
            self._check_save_markers(replaced)
            self._manifest.write(self._written)
            self._commit_all()
        # Writing the manifest commits the save. After an error the outcome is unknown, because the
        # write can succeed even if its response is lost.
        with self._translating_errors("cannot tell whether the results are saved in {}"):
            self._manifest.write(replaced)
        if replaced:
            with self._translating_errors(
                "the results are saved in {}, but deleting the replaced files is left to the next "
                "save there"
            ):
                self._clean_up_interrupted_save()
        with self._translating_errors():
            return self._finish(replaced)

    def _clean_up_interrupted_save(self) -> set[str]:
        """Delete unfinished files and the files in the manifest, and return the remaining names."""
        listed = self._manifest.read()
        names = {*self._list()} - {MANIFEST}
        leftovers = {name for name in names if name in listed or is_unfinished(name)}
        self._delete(leftovers)
        if listed:
            self._manifest.write(())
        return names - leftovers

    def _unlock(self) -> None:
        self._is_locked = False
        with self._guard_cleanup(), contextlib.closing(self._manifest):
            self._clean_up_interrupted_save()
            self._manifest.delete()

    def _find_existing_files(self, names: Iterable[str]) -> None:
        """Record the existing files. Raises OutputError if the save mode does not allow them."""
        found = sorted(names)
        others = [name for name in found if not PART.fullmatch(name)]
        if found and self._mode == "error":
            hint = "" if others else ", or pass mode='overwrite' or mode='append'"
            raise OutputError(
                f"{self} is not empty (it contains {found[0]}); choose an empty folder, or one "
                f"that does not exist yet{hint}"
            )
        if others:
            raise OutputError(
                f"{self} contains {others[0]}, which is not a numbered part of an earlier save, "
                f"so mode={self._mode!r} leaves the folder alone; move it away, or choose "
                "another folder"
            )
        self.earlier = found
        if self._mode == "overwrite":
            self._check_save_markers(self.earlier)

    def _check_save_markers(self, names: Sequence[str]) -> None:
        if names and (name := self._find_unmarked(names)):
            raise OutputError(
                f"{self} contains {name}, which was not replaced because {UNMARKED}. Nothing was "
                "deleted. If you do not need its files, delete the folder once: files that are "
                "saved there afterwards can be overwritten. Or choose another folder"
            )

    @contextlib.contextmanager
    def _translating_errors(self, outcome: str = "cannot save results in {}") -> Iterator[None]:
        try:
            yield
        except (MapReduceError, MemoryError):
            raise
        except Exception as error:  # noqa: BLE001  each store has its own exception types
            # Do not chain a remote store's exception, because it can contain credentials.
            cause = None if "://" in str(self) else error
            raise OutputError(f"{outcome.format(self)}: {self._describe(error)}") from cause

    @contextlib.contextmanager
    def _guard_cleanup(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001
            # A failed cleanup does not affect which files are valid.
            log.warning("the next save has to clean up in %s: %s", self, self._describe(error))

    @abstractmethod
    def fetch(self, name: str) -> Path:
        """Return a temporary file with an existing file's contents. Callers must not modify it."""

    @abstractmethod
    def _open(self) -> Path:
        """Start a save, and return a local folder for its temporary files."""

    @abstractmethod
    def _list(self) -> Collection[str]:
        """List the folder and its partitions, omitting system files and staged files."""

    @abstractmethod
    def _find_unmarked(self, names: Sequence[str]) -> str | None:
        """Return one of the files in ``names`` that has no valid save marker, or None."""

    @abstractmethod
    def _prepare(self, replaced: Sequence[str]) -> None:
        """Do all the work that can be done before the new files are renamed to their final
        names."""

    @abstractmethod
    def _commit_all(self) -> None:
        """Give the new files their final names and save markers."""

    @abstractmethod
    def _delete(self, names: Iterable[str]) -> None: ...

    @abstractmethod
    def _finish(self, replaced: Sequence[str]) -> list[Any]:
        """Return the final paths or URLs of the new files."""

    @abstractmethod
    def _describe(self, error: Exception) -> str: ...


def path_is_file_error(destination: Destination) -> OutputError:
    return OutputError(
        f"{destination} is a file, but results are saved in a folder; name a folder, or pass "
        "single_file=True"
    )
