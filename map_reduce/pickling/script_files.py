"""Protects the files that the script and its workers both write to: logs and memory maps."""

from __future__ import annotations

import builtins
import contextlib
import os
import stat
import weakref
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from map_reduce.pickling.working_folder import name_device
from map_reduce.system.machine import find_mapped_file
from map_reduce.system.processes import make_appending

if TYPE_CHECKING:
    import logging

FileIdentity = tuple[str, int, str]
"""The path of a file, its inode, and its device. It is equal only on one machine."""

_mappings: weakref.WeakKeyDictionary[Any, FileIdentity | None] = weakref.WeakKeyDictionary()

_outer_logs: dict[str, str] = {}
"""In a worker, the log files of its script. Workers that it starts must not empty them either."""


def stamp_file(path: str) -> FileIdentity:
    """Describe a file. Raises OSError."""
    status = os.stat(path)
    return path, status.st_ino, name_device(status.st_dev)


def stamp_mapping(mapping: Any, address: int, path: str) -> FileIdentity | None:
    """Describe the file of an ``mmap`` that contains this address; None if it was deleted.

    Args:
        path: the name under which it was opened. Another file can have taken that name.
    """
    if mapping not in _mappings:
        path = find_mapped_file(address) or path
        try:
            _mappings[mapping] = stamp_file(os.path.realpath(path)) if path else None
        except OSError:
            _mappings[mapping] = None
    return _mappings[mapping]


def find_log_file(handler: logging.Handler) -> str:
    """Return the path of the file to which a handler writes; "" if there is none."""
    import logging

    if isinstance(handler, logging.FileHandler):
        # pytest's writes to the null device, and shows the lines in a way that needs its process.
        return "" if handler.baseFilename == os.path.abspath(os.devnull) else handler.baseFilename
    if type(handler) is logging.StreamHandler:
        with contextlib.suppress(AttributeError, OSError, TypeError, ValueError):
            path, status = os.path.abspath(handler.stream.name), os.fstat(handler.stream.fileno())
            if stat.S_ISREG(status.st_mode) and os.path.samestat(status, os.stat(path)):
                return os.fsdecode(path)
    return ""


def share_files(handlers: list[logging.Handler]) -> dict[str, str]:
    """Make these handlers append, so that they do not write over the lines that workers write to
    the same files, as on import. Return the argument for :func:`keeping_contents`."""
    files = {stamp[0]: "memmap" for stamp in [*_mappings.values()] if stamp} | _outer_logs
    for handler in handlers:
        if path := find_log_file(handler):
            files[os.path.realpath(path)] = "log"
            with contextlib.suppress(OSError, ValueError):  # it is closed, or cannot be opened
                _make_appending(handler)
    return files


def _make_appending(handler: Any) -> None:
    with handler.lock or contextlib.nullcontext():
        if "w" in getattr(handler, "mode", "") and not getattr(handler, "_closed", False):
            if handler.stream is None:  # with ``delay``, its first line would empty the file
                handler.stream = handler._open()
            handler.mode = handler.mode.replace("w", "a")
        if hasattr(handler.stream, "fileno"):
            handler.stream.flush()
            make_appending(handler.stream.fileno())


@contextlib.contextmanager
def keeping_contents(files: Mapping[str, str]) -> Iterator[None]:
    """Keep the user's modules from emptying these files when a worker imports them again. A log is
    opened for appending. A memory map gets a temporary file, until the script's array arrives."""
    _outer_logs.update({path: use for path, use in files.items() if use == "log"})
    plain_open = builtins.open

    def open_without_emptying(file: Any, mode: str = "r", *rest: Any, **options: Any) -> Any:
        if "w" in mode and not isinstance(file, int):
            use = files.get(os.path.realpath(os.fsdecode(file)))
            if use == "memmap":
                import tempfile

                return tempfile.TemporaryFile(mode)
            if use == "log":
                mode = mode.replace("w", "a")
        return plain_open(file, mode, *rest, **options)

    builtins.open = open_without_emptying
    try:
        yield
    finally:
        if builtins.open is open_without_emptying:
            builtins.open = plain_open
