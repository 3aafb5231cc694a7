"""The contract of a destination for results: either all files appear there, or none.

While files are written they have no names, or hidden ones. When all are complete, a manifest
lists their final names, and each file gets its own. So the next save can recognize the files of
an interrupted one, and deletes them.

    a folder    .saving, locked        .NAME.unfinished ──▶ NAME, and .saving is deleted
    a store     files of this machine ──▶ uploads that nobody sees ──▶ .saving ──▶ objects

The manifest always lists the files that must go if the save ends at that moment. So to replace
earlier files, a save publishes the new ones under other names, and then lists the earlier ones
instead. Until that one write the earlier data counts, and after it the new data. Only files with
the mark of a save (``marks.py``) are replaced.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from map_reduce.errors import OutputError
from map_reduce.writers.formats import COMPRESSIONS, FORMATS

if TYPE_CHECKING:
    from map_reduce.client.results.staged_files import ReachableFile

MANIFEST = ".saving"
"""The name of the manifest."""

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


class SavePlace(Destination, Protocol):
    """A destination on a disk or in a store, which can have the files of an earlier save.

    Attributes:
        earlier: the names of these files, in order, as ``check`` has found them.
    """

    earlier: list[str]

    def scratch(self) -> Path:
        """Return a local file that can be renamed to the path of ``new``, or else is deleted."""

    def fetch(self, name: str) -> Path:
        """Return a scratch file with the contents of an earlier file. It must not be changed."""

    def publish(self, replaced: Sequence[str] = ()) -> list[Any]:
        """Publish the new files, and then delete these earlier ones."""


def find_earlier(destination: Destination, names: Iterable[str], mode: str) -> list[str]:
    """Return the names in a place, in order. Raises OutputError if the mode does not allow them."""
    found = sorted(names)
    others = [name for name in found if not PART.fullmatch(name)]
    if found and mode == "error":
        advice = "" if others else ", or pass mode='overwrite' or mode='append'"
        raise OutputError(
            f"{destination} is not empty (it contains {found[0]}); choose an empty folder, or one "
            f"that does not exist yet{advice}"
        )
    if others:
        raise OutputError(
            f"{destination} contains {others[0]}, which is not a numbered part of an earlier save, "
            f"so mode={mode!r} leaves the folder alone; move it away, or choose another folder"
        )
    return found


def unmarked_error(destination: Destination, name: str) -> OutputError:
    return OutputError(
        f"{destination} contains {name}, which was not replaced because {UNMARKED}. Nothing was "
        "deleted. If you do not need its files, delete the folder once: what save writes there "
        "afterwards can be overwritten. Or choose another folder"
    )


def is_file_error(destination: Destination) -> OutputError:
    return OutputError(
        f"{destination} is a file, but results are saved in a folder; name a folder, or pass "
        "single_file=True"
    )


def already_saving_error(destination: Destination) -> OutputError:
    return OutputError(f"results are already being saved in {destination}")


def parse_manifest(manifest: bytes) -> set[str]:
    """Return the file names in a manifest. Its last complete line counts."""
    for line in reversed(manifest.splitlines()):
        try:
            names = json.loads(line)
        except ValueError:  # the save has not acted on an incomplete line
            continue
        return {
            name
            for name in names
            if isinstance(name, str) and ("/" not in name or PART.fullmatch(name))
        }
    return set()
