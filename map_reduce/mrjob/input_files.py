"""Expands a program's arguments to input files, and determines which files are empty."""

from __future__ import annotations

import glob
import os
import stat
import zlib
from typing import NamedTuple

from map_reduce.client.inputs.discovery.listing import local_path
from map_reduce.client.inputs.discovery.local_search import find_local_files
from map_reduce.client.inputs.discovery.symlinks import find_aliases
from map_reduce.errors import InputMissingError, InputUnreadableError
from map_reduce.messages.splits import Storage
from map_reduce.mrjob.cat import is_compressed
from map_reduce.mrjob.filesystem import Filesystem
from map_reduce.readers.detection.names import is_accidental_match
from map_reduce.readers.storage.local import is_address
from map_reduce.readers.storage.pipes import STANDARD_INPUT
from map_reduce.system.files import is_pipe_empty
from map_reduce.util.user_warnings import warn

EMPTY_COMPRESSED_BYTES_MAX = 320
"""Maximum size of a compressed empty file, including the file name in its header."""


class NamedFile(NamedTuple):
    """An input file. An empty file yields no records, but a mapper must still run for it."""

    path: str
    is_empty: bool


def find_input_files(argument: str) -> list[NamedFile]:
    """Return the files for a path, URL or glob pattern. Folders are expanded recursively.

    Raises:
        InputError: there is no such file, or the remote storage cannot be read.
    """
    if argument == STANDARD_INPUT:
        return [NamedFile(argument, _is_standard_input_empty())]
    path = os.path.expandvars(local_path(argument))
    sizes = _remote_sizes(path) if is_address(path) else _local_sizes(os.path.expanduser(path))
    return [NamedFile(file, _is_empty(file, size)) for file, size in sizes.items()]


def _local_sizes(path: str) -> dict[str, int | None]:
    matches = [path] if os.path.lexists(path) else sorted(glob.glob(path))
    if "**" in path or not any(map(os.path.isdir, matches)):
        return _measure(find_local_files(path))
    files: list[str] = []
    for match in matches:
        try:
            if os.path.isdir(match):
                files += find_local_files(os.path.join(glob.escape(match), "**"))
            elif not is_accidental_match(os.path.basename(match), os.path.basename(path)):
                files.append(match)
        except InputMissingError:
            # An empty folder is an error only if it is the only match.
            if len(matches) == 1:
                raise
    if not files:
        raise InputMissingError(f"the pattern {path!r} matches only folders without files")
    return _measure(sorted(files))


def _measure(files: list[str]) -> dict[str, int | None]:
    aliases = find_aliases(files)
    return {file: _local_size(file) for file in files if file not in aliases}


def _local_size(path: str) -> int | None:
    try:
        status = os.stat(path)
    except OSError:  # The job reports the error when it reads the file.
        return None
    return status.st_size if stat.S_ISREG(status.st_mode) and path[:6] != "/proc/" else None


def _remote_sizes(address: str) -> dict[str, int | None]:
    # Imported lazily because few programs read remote files.
    from map_reduce.client.inputs.discovery.urls import find_files
    from map_reduce.readers.storage.store_errors import FolderError

    recursive_pattern = f"{address.rstrip('/')}/**"
    is_folder = address.endswith("/") and not address.lower().startswith("http")
    try:
        found = find_files(recursive_pattern if is_folder else address, Storage())
    except InputUnreadableError as error:
        if not isinstance(error.__context__, FolderError):
            raise
        found = find_files(recursive_pattern, Storage())
    except InputMissingError as error:
        if is_folder or address.lower().startswith("http"):
            raise
        try:
            # The pattern might match folders instead of files.
            found = find_files(recursive_pattern, Storage())
        except InputMissingError:
            raise error from None
    for text in found.warnings:
        warn(text)
    # Sort by name as Hadoop does, even for a folder that ``save`` wrote.
    return dict(sorted((file.address, None if file.error else file.size) for file in found.files))


def _is_empty(path: str, size: int | None) -> bool:
    if size and size <= EMPTY_COMPRESSED_BYTES_MAX and is_compressed(path):
        try:
            return Filesystem().exists(path) and not any(Filesystem().cat(path))
        except (OSError, EOFError, zlib.error):  # The job reports the error when it reads the file.
            return False
    return size == 0


def _is_standard_input_empty() -> bool:
    """Return whether standard input is empty. Waits for data or EOF, but consumes nothing."""
    try:
        status = os.fstat(0)
        if stat.S_ISCHR(status.st_mode) and not os.isatty(0):
            return os.path.samestat(status, os.stat(os.devnull))
        if stat.S_ISREG(status.st_mode):
            return not status.st_size
        return is_pipe_empty(0)
    except OSError:  # The job reports the error when it reads the input.
        return False
