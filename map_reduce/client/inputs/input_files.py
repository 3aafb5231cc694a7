"""Tracks which files a run reads, so that a save does not replace the only copy of its input.

Handles keep only the user's file arguments. These are expanded when a save needs their paths, so
other runs list no file twice, and no handle keeps a list of items alive.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Set
from typing import Any

from map_reduce.client.inputs.dataset import FileArguments, StoredInput
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.files import Files
from map_reduce.source import Source
from map_reduce.util.user_warnings import no_warnings


def find_file_arguments(inputs: Iterable[Any]) -> FileArguments:
    """Return the inputs that can name files, including those behind datasets and job results."""
    found: dict[int, Any] = {}
    for data in inputs:
        if isinstance(data, StoredInput):
            if data._file_arguments is None:
                return None
            found |= {id(earlier): earlier for earlier in data._file_arguments}
        elif isinstance(data, str | os.PathLike | Files) or are_paths(data) or _has_paths(data):
            found[id(data)] = data
    return tuple(found.values())


def are_paths(data: Any) -> bool:
    """Return whether an input is a list of files, and not a list of items."""
    return isinstance(data, list | tuple) and bool(data) and isinstance(data[0], os.PathLike)


def _has_paths(data: Any) -> bool:
    """Return whether an input is a ``Source`` whose parts can be paths."""
    # Listing any other kind of parts can be expensive, as it is for a database.
    if not (isinstance(data, Source) and isinstance(data._parts, list | tuple | Set)):
        return False
    return any(isinstance(part, str | os.PathLike) for part in data._parts)


def list_input_paths(arguments: Iterable[Any]) -> Iterator[str]:
    """Yield the paths and URLs that file arguments name. Raises InputError."""
    for data in arguments:
        if isinstance(data, Source):
            paths = (part for part in data._parts if isinstance(part, str | os.PathLike))
            yield from map(os.fsdecode, paths)
            continue
        # The run has its own warnings about its input.
        with no_warnings():
            files = describe_input(data, skip_unreadable=True)
        assert isinstance(files, FileInput)
        yield from files.paths
        yield from (file.path for file in files.unread)
