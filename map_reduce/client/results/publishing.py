"""The contract of a destination for results: either all files appear there, or none.

While files are written they have no names, or hidden ones. When all are complete, a manifest
lists their final names, and each file gets its own. So the next save can recognize the files of
an interrupted one, and deletes them.

    a folder    .saving, locked        .NAME.unfinished ──▶ NAME, and .saving is deleted
    a store     files of this machine ──▶ uploads that nobody sees ──▶ .saving ──▶ objects
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Protocol

from map_reduce.errors import OutputError

MANIFEST = ".saving"
"""The name of the manifest."""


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

    def complete(self, name: str) -> None:
        """Note that this file is complete."""

    def publish(self) -> list[Any]:
        """Give all files their names, and return their paths or addresses, in order."""


def not_empty_error(destination: Destination, name: str) -> OutputError:
    return OutputError(
        f"{destination} is not empty (there is {name}); name an empty folder, or one that does not "
        "exist yet"
    )


def is_file_error(destination: Destination) -> OutputError:
    return OutputError(f"{destination} is a file, but results are saved in a folder; name a folder")


def already_saving_error(destination: Destination) -> OutputError:
    return OutputError(f"results are already being saved in {destination}")


def parse_manifest(manifest: bytes) -> set[str]:
    """Return the file names in a manifest."""
    try:
        names = json.loads(manifest or b"[]")
    except ValueError:  # the manifest is incomplete, so no file has got its name
        return set()
    return {name for name in names if isinstance(name, str) and "/" not in name}
