"""Protects the log files and memory maps that both the script and its workers write to."""

from __future__ import annotations

import builtins
import contextlib
import os
import stat
import weakref
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from map_reduce.pickling.working_folder import get_device_name
from map_reduce.system.machine import find_mapped_file
from map_reduce.system.processes import set_append_mode

if TYPE_CHECKING:
    import logging

FileIdentity = tuple[str, int, str]
"""A file's path, inode and device name. Identities from different machines never match."""

_mappings: weakref.WeakKeyDictionary[Any, FileIdentity | None] = weakref.WeakKeyDictionary()

_outer_logs: dict[str, str] = {}
"""The script's log files, as known to a worker, which protects them from nested workers too."""


def get_file_identity(path: str) -> FileIdentity:
    """Return a file's path, inode and device name. Raises OSError."""
    status = os.stat(path)
    return path, status.st_ino, get_device_name(status.st_dev)


def get_mapping_identity(mapping: Any, address: int, path: str) -> FileIdentity | None:
    """Return the identity of the file behind an ``mmap``, or None if the file was deleted.

    Args:
        address: a memory address inside the mapping.
        path: the path under which the file was opened. It might now refer to a different file.
    """
    if mapping not in _mappings:
        path = find_mapped_file(address) or path
        try:
            _mappings[mapping] = get_file_identity(os.path.realpath(path)) if path else None
        except OSError:
            _mappings[mapping] = None
    return _mappings[mapping]


def find_log_file(handler: logging.Handler) -> str:
    """Return the path of the file to which a log handler writes, or ""."""
    import logging

    if isinstance(handler, logging.FileHandler):
        # pytest's file handler writes to the null device, and displays the lines in a way that
        # works only in its own process.
        return "" if handler.baseFilename == os.path.abspath(os.devnull) else handler.baseFilename
    if type(handler) is logging.StreamHandler:
        with contextlib.suppress(AttributeError, OSError, TypeError, ValueError):
            path = os.path.abspath(handler.stream.name)
            status = os.fstat(handler.stream.fileno())
            if stat.S_ISREG(status.st_mode) and os.path.samestat(status, os.stat(path)):
                return os.fsdecode(path)
    return ""


def share_files(handlers: list[logging.Handler]) -> dict[str, str]:
    """Switch log handlers to append mode, and return the files for :func:`prevent_truncation`.

    Otherwise the handlers would overwrite the lines that workers write to the same files, for
    example on import.
    """
    files = {stamp[0]: "memmap" for stamp in [*_mappings.values()] if stamp} | _outer_logs
    for handler in handlers:
        if path := find_log_file(handler):
            files[os.path.realpath(path)] = "log"
            # Skip files that are closed or cannot be opened.
            with contextlib.suppress(OSError, ValueError):
                _switch_to_append_mode(handler)
    return files


def _switch_to_append_mode(handler: Any) -> None:
    with handler.lock or contextlib.nullcontext():
        if "w" in getattr(handler, "mode", "") and not getattr(handler, "_closed", False):
            # With ``delay=True``, the file is not open yet. Open it now, because the first record
            # would otherwise truncate it.
            if handler.stream is None:
                handler.stream = handler._open()
            handler.mode = handler.mode.replace("w", "a")
        if hasattr(handler.stream, "fileno"):
            handler.stream.flush()
            set_append_mode(handler.stream.fileno())


@contextlib.contextmanager
def prevent_truncation(files: Mapping[str, str]) -> Iterator[None]:
    """Prevent the user's modules from truncating ``files`` when a worker imports them.

    A log file is opened in append mode instead. A memory map gets a temporary file, which is used
    until the script's array is restored.
    """
    _outer_logs.update({path: use for path, use in files.items() if use == "log"})
    plain_open = builtins.open

    def open_without_truncating(file: Any, mode: str = "r", *rest: Any, **options: Any) -> Any:
        if "w" in mode and not isinstance(file, int):
            use = files.get(os.path.realpath(os.fsdecode(file)))
            if use == "memmap":
                import tempfile

                return tempfile.TemporaryFile(mode)
            if use == "log":
                mode = mode.replace("w", "a")
        return plain_open(file, mode, *rest, **options)

    builtins.open = open_without_truncating
    try:
        yield
    finally:
        if builtins.open is open_without_truncating:
            builtins.open = plain_open
