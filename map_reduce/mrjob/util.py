"""Provides the helper functions that programs import from ``mrjob.util``."""

from __future__ import annotations

import logging
import os
import shlex
import shutil
import sys
import uuid
import zipfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import IO, Any

NullHandler = logging.NullHandler

_HANDLER = "of a program"


def to_lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Reassemble chunks of bytes into lines, keeping the line terminators.

    An empty chunk marks the end of a file, and therefore also ends the current line.
    """
    rest = b""
    for chunk in chunks:
        if rest and not chunk:
            yield rest
            rest = b""
        *lines, rest = (rest + chunk).split(b"\n")
        yield from (line + b"\n" for line in lines)
    if rest:
        yield rest


def cmd_line(args: Iterable[Any]) -> str:
    """Quote arguments and join them into a shell command line."""
    return shlex.join(map(str, args))


def shlex_split(text: str = "", *, s: str | None = None) -> list[str]:
    """Split a command line into arguments. ``s`` is mrjob's name for the ``text`` argument."""
    return shlex.split(text if s is None else s)


def file_ext(filename: str) -> str:
    """Return a file name's full extension, starting at its first dot. Leading dots are ignored."""
    _, dot, extension = os.path.basename(filename).lstrip(".").partition(".")
    return dot + extension


def expand_path(path: str) -> str:
    """Expand ``~`` and environment variables in a path."""
    return os.path.expanduser(os.path.expandvars(path))


def unarchive(archive_path: str, dest: str) -> None:
    """Extract a tar or zip archive into a folder."""
    shutil.unpack_archive(archive_path, dest)


def random_identifier() -> str:
    """Return a random string of 16 hexadecimal digits."""
    return uuid.uuid4().hex[:16]


def safeeval(expr: str | bytes, globals: Any = None, locals: Any = None) -> Any:
    """Evaluate an expression with no built-ins other than ``set`` and ``range``.

    This does not make it safe to evaluate untrusted input.
    """
    names = {"__builtins__": {}, "set": set, "range": range, **(globals or {})}
    return eval(expr, names, locals)


def strip_microseconds(delta: timedelta) -> timedelta:
    """Round a duration down to whole seconds."""
    return delta - timedelta(microseconds=delta.microseconds)


def which(cmd: str, path: str | None = None) -> str | None:
    """Return the path of an executable, or None if it is not found."""
    return shutil.which(cmd, path=path)


def zip_dir(
    dir: str, out_path: str, filter: Callable[[str], Any] | None = None, prefix: str = ""
) -> None:
    """Write a folder's files to a zip file. ``filter`` selects files by their relative paths."""
    if not os.path.isdir(dir):
        raise NotADirectoryError(f"{dir!r} is not a folder")
    paths = [os.path.join(at, n) for at, _, names in os.walk(dir, followlinks=True) for n in names]
    with zipfile.ZipFile(out_path, "w", zipfile.ZIP_DEFLATED) as archive:
        for path in paths:
            relative_path = os.path.relpath(path, dir)
            if filter is None or filter(relative_path):
                archive.write(path, os.path.join(prefix, relative_path))


@contextmanager
def save_current_environment() -> Iterator[None]:
    """Restore the environment variables when the ``with`` block exits."""
    before = dict(os.environ)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


@contextmanager
def save_cwd() -> Iterator[None]:
    """Restore the working directory when the ``with`` block exits."""
    before = os.getcwd()
    try:
        yield
    finally:
        os.chdir(before)


@contextmanager
def save_sys_path() -> Iterator[None]:
    """Restore ``sys.path`` when the ``with`` block exits."""
    before = [*sys.path]
    try:
        yield
    finally:
        sys.path = before


@contextmanager
def save_sys_std() -> Iterator[None]:
    """Restore the standard streams when the ``with`` block exits, flushing on entry and exit."""
    before = sys.stdin, sys.stdout, sys.stderr
    _flush_output()
    try:
        yield
    finally:
        _flush_output()
        sys.stdin, sys.stdout, sys.stderr = before


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        if not getattr(stream, "closed", False):
            stream.flush()


def unique(items: Iterable[Any]) -> Iterator[Any]:
    """Iterate over the items in their original order, skipping duplicates."""
    return iter(dict.fromkeys(items))


def log_to_null(name: str | None = None) -> None:
    """Attach a ``NullHandler`` to a logger, so that it prints nothing on its own."""
    logging.getLogger(name).addHandler(logging.NullHandler())


def log_to_stream(
    name: str | None = None,
    stream: IO[str] | None = None,
    format: str | None = None,
    level: int | None = None,
    debug: bool = False,
) -> None:
    """Send a logger's messages to a stream, by default standard error.

    This replaces the handler that an earlier call installed.
    """
    logger = logging.getLogger(name)
    for former in [handler for handler in logger.handlers if handler.name == _HANDLER]:
        logger.removeHandler(former)
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.name = _HANDLER
    handler.setFormatter(logging.Formatter(format or "%(message)s"))
    handler.setLevel(level := level or (logging.DEBUG if debug else logging.INFO))
    logger.addHandler(handler)
    logger.setLevel(min(level, logger.level or level))
