"""Publishes files of results, on disks and in stores: either all of them count, or none.

While files are written they have no names, or hidden ones. The manifest ``.saving`` is the lock of
their folder, and always lists the files that must go if the save ends at that moment:

    step                                              the manifest lists     the rows that count
    lock, repair, and find the earlier files          nothing                the earlier ones
    give the new files names that are free            the new files          the earlier ones
    delete the files that they replace                the replaced files     the new ones
    unlock, by deleting the manifest                  nothing                the new ones

So one write of the manifest decides a save. To repair a folder is to delete the listed files. A
save does that when it ends, and the next one does it for a save that was killed. Only files with
the mark of a save (``save_markers.py``) are replaced.
"""

from __future__ import annotations

import contextlib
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
    from map_reduce.client.results.staged_files import ReachableFile

log = logging.getLogger(__name__)

WAIT_S_MAX = 600.0
"""How long an append waits for other saves into its folder."""

PART = re.compile(
    r"(?P<folder>([^/=]+=[^/]*/)*)part-(?P<number>\d{5,})"
    rf"(?P<ending>\.({'|'.join(row.suffix for row in FORMATS.values())})"
    rf"(\.({'|'.join(COMPRESSIONS)}))?)"
)
"""The names of the files of a save, below its folder. Other programs use such names too."""

UNMARKED = (
    "it lacks the mark that save leaves: a version before 0.4.0 or another program wrote it, or it "
    "was changed or copied since then"
)
"""Why a file is not replaced."""


class Destination(Protocol):
    """A place for files; ``str`` gives its name for people. The end of its ``with`` block deletes
    files that were not published.

    Its methods raise OutputError.
    """

    def check(self) -> None:
        """Check that files can be saved there; delete files of an interrupted save."""

    def __enter__(self) -> Destination: ...

    def __exit__(self, *error: object) -> None: ...

    def new(self, name: str) -> Path:
        """Return the path to write the file that will have this name."""

    def complete(
        self, name: str, *, has_header: bool = False, staged: ReachableFile | None = None
    ) -> None:
        """Note that this file is complete, and whether its first row has the names of columns.

        If it is ``staged``, only its outline was written at its path.
        """

    def publish(self) -> list[Any]:
        """Give all files their names, and return their paths or addresses, in order."""


class Manifest(Protocol):
    """The manifest of a folder. Only the save that has acquired it calls the other methods."""

    def acquire(self) -> bool:
        """Create it, or take it over from a dead save. Return False if another save holds it."""

    def read(self) -> Collection[str]:
        """Return the files that must go."""

    def write(self, names: Collection[str]) -> None:
        """Replace the list in one step."""

    def delete(self) -> None: ...

    def close(self) -> None:
        """Let another save take it over, unless it is deleted."""


class SavePlace(Destination):
    """A :class:`Destination` on a disk or in a store, which can have the files of an earlier save.

    Attributes:
        earlier: the names of these files, in order. They can change until :meth:`lock` is called.
    """

    def __init__(self, manifest: Manifest, mode: str) -> None:
        self.earlier: list[str] = []
        self._manifest = manifest
        self._mode = mode
        self._written: dict[str, Path] = {}
        self._scratch_files = 0
        self._is_locked = False
        self._cleanup = contextlib.ExitStack()

    def check(self) -> None:
        """Check what the place has, after deleting the files of an interrupted save."""
        with self._translating_errors(), self._cleanup:
            if MANIFEST in (names := self._list()):
                self.lock()
            else:
                self._find_earlier(names)

    def __enter__(self) -> SavePlace:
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
        """Create a local file that can be renamed to the path of ``new``, or else is deleted."""
        self._scratch_files += 1
        path = self._scratch_folder / f".scratch-{self._scratch_files}.unfinished"
        path.touch()
        return path

    def lock(self) -> None:
        """Keep other saves out until the ``with`` block ends, and find the earlier files again."""
        if self._is_locked:
            return
        until_s = time.monotonic() + WAIT_S_MAX
        with self._translating_errors():
            while not self._manifest.acquire():
                if self._mode != "append" or time.monotonic() > until_s:
                    raise OutputError(
                        f"results are already being saved in {self}; save again when that has ended"
                    )
                log.info("waiting for another save in %s", self)
                time.sleep(0.2)
            self._is_locked = True
            self._cleanup.callback(self._unlock)
            self._find_earlier(self._repair())

    def list_taken(self) -> list[str]:
        """Return the names that new files must avoid."""
        return self.earlier

    def publish(self, replaced: Sequence[str] = ()) -> list[Any]:
        """Publish the new files, delete these earlier ones, and return the paths or addresses."""
        with self._translating_errors():
            self._prepare(replaced)
            self.lock()
            self._check_marks(replaced)
            self._manifest.write(self._written)
            self._commit_all()
        # If this write gets no answer, it can still have arrived.
        with self._translating_errors("cannot tell whether the results are saved in {}"):
            self._manifest.write(replaced)
        if replaced:
            with self._translating_errors(
                "the results are saved in {}, but deleting the replaced files is left to the next "
                "save there"
            ):
                self._repair()
        with self._translating_errors():
            return self._finish(replaced)

    def _repair(self) -> set[str]:
        """Delete the listed and the unfinished files, and return the names of the others."""
        listed = self._manifest.read()
        names = {*self._list()} - {MANIFEST}
        leftovers = {name for name in names if name in listed or is_unfinished(name)}
        self._delete(leftovers)
        if listed:
            self._manifest.write(())
        return names - leftovers

    def _unlock(self) -> None:
        self._is_locked = False
        with self._cleaning_up(), contextlib.closing(self._manifest):
            self._repair()
            self._manifest.delete()

    def _find_earlier(self, names: Iterable[str]) -> None:
        """Raise OutputError if the mode does not allow these names."""
        found = sorted(names)
        others = [name for name in found if not PART.fullmatch(name)]
        if found and self._mode == "error":
            advice = "" if others else ", or pass mode='overwrite' or mode='append'"
            raise OutputError(
                f"{self} is not empty (it contains {found[0]}); choose an empty folder, or one "
                f"that does not exist yet{advice}"
            )
        if others:
            raise OutputError(
                f"{self} contains {others[0]}, which is not a numbered part of an earlier save, "
                f"so mode={self._mode!r} leaves the folder alone; move it away, or choose "
                "another folder"
            )
        self.earlier = found
        if self._mode == "overwrite":
            self._check_marks(self.earlier)

    def _check_marks(self, names: Sequence[str]) -> None:
        if names and (name := self._find_unmarked(names)):
            raise OutputError(
                f"{self} contains {name}, which was not replaced because {UNMARKED}. Nothing was "
                "deleted. If you do not need its files, delete the folder once: what save writes "
                "there afterwards can be overwritten. Or choose another folder"
            )

    @contextlib.contextmanager
    def _translating_errors(self, outcome: str = "cannot save results in {}") -> Iterator[None]:
        try:
            yield
        except (MapReduceError, MemoryError):
            raise
        except Exception as error:  # noqa: BLE001  each store has its own errors
            cause = None if "://" in str(self) else error  # that of a store can show credentials
            raise OutputError(f"{outcome.format(self)}: {self._describe(error)}") from cause

    @contextlib.contextmanager
    def _cleaning_up(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  it does not change which files count
            log.warning("the next save has to clean up in %s: %s", self, self._describe(error))

    @abstractmethod
    def fetch(self, name: str) -> Path:
        """Return a scratch file with the contents of an earlier file. It must not be changed."""

    @abstractmethod
    def _open(self) -> Path:
        """Begin a save, and return a local folder for its scratch files."""

    @abstractmethod
    def _list(self) -> Collection[str]:
        """Return the names in the folder and its partitions, without system and staged files."""

    @abstractmethod
    def _find_unmarked(self, names: Sequence[str]) -> str | None:
        """Return one of these listed files that no save has written as it is."""

    @abstractmethod
    def _prepare(self, replaced: Sequence[str]) -> None:
        """Do all that can be done before the new files get their names."""

    @abstractmethod
    def _commit_all(self) -> None:
        """Give the new files their names and marks."""

    @abstractmethod
    def _delete(self, names: Iterable[str]) -> None: ...

    @abstractmethod
    def _finish(self, replaced: Sequence[str]) -> list[Any]:
        """Return the final paths or addresses of the new files."""

    @abstractmethod
    def _describe(self, error: Exception) -> str: ...


def is_file_error(destination: Destination) -> OutputError:
    return OutputError(
        f"{destination} is a file, but results are saved in a folder; name a folder, or pass "
        "single_file=True"
    )
