"""Helper functions that programs import."""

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
    """Join pieces of bytes of any length, and yield complete lines with their ends. An empty
    piece is the end of a file, and so of a line."""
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
    """Join arguments to a shell command."""
    return shlex.join(map(str, args))


def shlex_split(text: str = "", *, s: str | None = None) -> list[str]:
    """Split a command into its words. ``s`` is mrjob's name for ``text``."""
    return shlex.split(text if s is None else s)


def file_ext(filename: str) -> str:
    """The part of a file's name from its first dot on. A dot at the beginning does not count."""
    _, dot, ending = os.path.basename(filename).lstrip(".").partition(".")
    return dot + ending


def expand_path(path: str) -> str:
    """The path with its ``~`` and variables replaced."""
    return os.path.expanduser(os.path.expandvars(path))


def unarchive(archive_path: str, dest: str) -> None:
    """Unpack a tar or zip archive into a folder."""
    shutil.unpack_archive(archive_path, dest)


def random_identifier() -> str:
    """Sixteen hexadecimal digits."""
    return uuid.uuid4().hex[:16]


def safeeval(expr: str | bytes, globals: Any = None, locals: Any = None) -> Any:
    """Evaluate an expression without built-in functions but ``set`` and ``range``. That does not
    make it safe for text from strangers."""
    names = {"__builtins__": {}, "set": set, "range": range, **(globals or {})}
    return eval(expr, names, locals)


def strip_microseconds(delta: timedelta) -> timedelta:
    """The duration in whole seconds."""
    return delta - timedelta(microseconds=delta.microseconds)


def which(cmd: str, path: str | None = None) -> str | None:
    """The path of a command, or None."""
    return shutil.which(cmd, path=path)


def zip_dir(
    dir: str, out_path: str, filter: Callable[[str], Any] | None = None, prefix: str = ""
) -> None:
    """Pack a folder's files, or those whose paths inside it ``filter`` accepts, in a zip file."""
    if not os.path.isdir(dir):
        raise NotADirectoryError(f"{dir!r} is not a folder")
    paths = [os.path.join(at, n) for at, _, names in os.walk(dir, followlinks=True) for n in names]
    with zipfile.ZipFile(out_path, "w", zipfile.ZIP_DEFLATED) as archive:
        for path in paths:
            inside = os.path.relpath(path, dir)
            if filter is None or filter(inside):
                archive.write(path, os.path.join(prefix, inside))


@contextmanager
def save_current_environment() -> Iterator[None]:
    """Restore the environment variables after the block."""
    before = dict(os.environ)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


@contextmanager
def save_cwd() -> Iterator[None]:
    """Return to the current folder after the block."""
    before = os.getcwd()
    try:
        yield
    finally:
        os.chdir(before)


@contextmanager
def save_sys_path() -> Iterator[None]:
    """Restore ``sys.path`` after the block."""
    before = [*sys.path]
    try:
        yield
    finally:
        sys.path = before


@contextmanager
def save_sys_std() -> Iterator[None]:
    """Restore the standard streams after the block, and flush them before and after it."""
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
    """Each item once, in order."""
    return iter(dict.fromkeys(items))


def log_to_null(name: str | None = None) -> None:
    """Stop a logger from writing messages itself."""
    logging.getLogger(name).addHandler(logging.NullHandler())


def log_to_stream(
    name: str | None = None,
    stream: IO[str] | None = None,
    format: str | None = None,
    level: int | None = None,
    debug: bool = False,
) -> None:
    """Make a logger write to a stream, by default standard error. Replaces the stream of an earlier
    call."""
    logger = logging.getLogger(name)
    for former in [handler for handler in logger.handlers if handler.name == _HANDLER]:
        logger.removeHandler(former)
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.name = _HANDLER
    handler.setFormatter(logging.Formatter(format or "%(message)s"))
    handler.setLevel(level := level or (logging.DEBUG if debug else logging.INFO))
    logger.addHandler(handler)
    logger.setLevel(min(level, logger.level or level))
