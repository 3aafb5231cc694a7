"""Tracks which files a run reads, so that a save does not replace the only copy of its input.

Handles keep only the user's file arguments. These are expanded when a save needs their paths, so
other runs list no file twice, and no handle keeps other items alive.
"""

from __future__ import annotations

import io
import os
import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from map_reduce.client.inputs.dataset import FileArguments
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputError
from map_reduce.files import Files
from map_reduce.source import Source
from map_reduce.util.user_warnings import no_warnings

_FILE_NAME = r"[^\n]{1,1000}\.\w{1,10}"
"""Matches a string that looks like a path with an extension."""


class _FileArgument(NamedTuple):
    """An input that names files, relative to ``folder``.

    Attributes:
        data: either files to list, or items and parts that a user's function presumably opens.
    """

    folder: str
    data: Any
    needs_listing: bool


def find_file_arguments(inputs: Iterable[Any]) -> FileArguments:
    """Return the inputs that can name files, including those behind datasets and pipelines."""
    return combine_file_arguments(map(_find_in_input, inputs))


def combine_file_arguments(groups: Iterable[FileArguments]) -> FileArguments:
    """Return the arguments of all groups without repetitions, or None if any are unknown."""
    found: dict[int, _FileArgument] = {}
    for group in groups:
        if group is None:
            return None
        found |= {id(argument): argument for argument in group}
    return tuple(found.values())


def are_paths(data: Any) -> bool:
    """Return whether an input is a list of files, and not a list of items."""
    return isinstance(data, list | tuple) and bool(data) and isinstance(data[0], os.PathLike)


def list_input_paths(arguments: Iterable[_FileArgument]) -> Iterator[str]:
    """Yield the paths and URLs that file arguments name. Raises InputError."""
    for folder, data, needs_listing in arguments:
        if folder != _get_folder():
            raise InputError("the working folder has changed")
        if not needs_listing:
            yield from (os.fsdecode(path) for item in data for path in _list_paths(item))
            continue
        # The run has its own warnings about its input.
        with no_warnings():
            files = describe_input(data, skip_unreadable=True)
        assert isinstance(files, FileInput)
        yield from files.paths
        yield from (file.path for file in files.unread)


def _find_in_input(data: Any) -> FileArguments:
    # Pipelines, datasets and job handles know the files behind them.
    if hasattr(type(data), "_file_arguments"):
        earlier: FileArguments = data._file_arguments
        return earlier
    if isinstance(data, str | os.PathLike | Files) or are_paths(data):
        return (_FileArgument(_get_folder(), data, needs_listing=True),)
    names = _find_file_names(data)
    return (_FileArgument(_get_folder(), names, needs_listing=False),) if names else ()


def _find_file_names(data: Any) -> Iterable[Any]:
    """Return an open file's name, or an input's items or parts if the first one names a file."""
    if isinstance(data, io.IOBase):
        return _list_paths(getattr(data, "name", None))
    items = data._parts if isinstance(data, Source) else data
    # Listing any other kind of input can consume it, or query a database.
    if not isinstance(items, list | tuple | set | frozenset):
        return ()
    for path in _list_paths(next(iter(items), None)):
        if isinstance(path, os.PathLike) or re.fullmatch(_FILE_NAME, path):
            return items
    return ()


def _list_paths(item: Any) -> list[Any]:
    """Return the values of an item that can be paths, such as the first in ``(path, sheet)``."""
    values = item if isinstance(item, tuple) else (item,)
    return [value for value in values if isinstance(value, str | os.PathLike)]


def _get_folder() -> str:
    try:
        return os.getcwd()
    except OSError:
        # The working folder has been deleted, so only absolute paths work.
        return ""
