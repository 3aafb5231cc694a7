"""Gives local paths one form on all systems: names between forward slashes.

Paths get that form where they enter, so other code can treat them like the paths in addresses. On
Windows, they can begin with a drive, such as ``C:/`` or ``//server/share/``.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from map_reduce.system import IS_MACOS, IS_WINDOWS

AnyPath = str | os.PathLike[str]

HAS_DEV_FOLDER = not IS_WINDOWS
"""Whether the system itself knows paths such as ``/dev/stdin``."""

SHORT_PATH_MAX = 247
"""By default, Windows refuses longer paths of folders, unless they have the prefix below."""

_LONG = "\\\\?\\"
_LONG_SHARE = "\\\\?\\UNC\\"

_DEVICES = {"con", "prn", "aux", "nul", "conin$", "conout$"}
_DEVICES |= {port + digit for port in ("com", "lpt") for digit in "0123456789¹²³"}


def with_slashes(path: str) -> str:
    """Return a local path with forward slashes. Elsewhere than on Windows, a backslash is a
    character of a name."""
    if not IS_WINDOWS:
        return path
    return path.replace(_LONG_SHARE, "//", 1).removeprefix(_LONG).replace("\\", "/")


def absolute_path(path: AnyPath) -> str:
    """Return ``os.path.abspath`` with forward slashes."""
    return with_slashes(os.path.abspath(path))


def real_path(path: AnyPath) -> str:
    """Return ``os.path.realpath`` with forward slashes."""
    try:
        return with_slashes(os.path.realpath(long_form(path)))
    except OSError:  # some drives of Windows cannot follow links
        return absolute_path(path)


def relative_path(path: str, folder: str) -> str:
    """Return ``os.path.relpath`` with forward slashes; on another drive, the whole path."""
    try:
        return with_slashes(os.path.relpath(path, folder))
    except ValueError:
        return absolute_path(path)


def join_path(folder: str, *names: str) -> str:
    """Return ``os.path.join`` with forward slashes."""
    return with_slashes(os.path.join(folder, *names))


def split_root(path: str) -> tuple[str, str]:
    """Return the drive and the first slash of a path, as far as it has them, and the rest."""
    drive, rest = os.path.splitdrive(path)
    return (f"{drive}/", rest[1:]) if rest.startswith("/") else (drive, rest)


def path_in_address(path: str) -> str:
    """Return the local path for what follows ``file://``, such as ``/C:/data``; "" if it is not
    absolute."""
    if IS_WINDOWS and os.path.splitdrive(rest := path.removeprefix("/"))[0]:
        return with_slashes(rest)
    return path if path.startswith("/") else ""


def long_form(path: AnyPath) -> str:
    """Return a path in a form that the system accepts, however long it is. It is not for people,
    and nothing can be appended to it."""
    if IS_WINDOWS and len(os.path.abspath(path)) > SHORT_PATH_MAX:
        return long_folder(path)
    return os.fspath(path)


def long_folder(folder: AnyPath) -> str:
    """Return a form of a folder's path below which paths can have any length. Names must be joined
    to it with ``Path`` or ``os.path.join``."""
    if not IS_WINDOWS:
        return os.fspath(folder)
    path = os.path.abspath(folder)
    if path.startswith((_LONG, "\\\\.\\")):
        return path
    return _LONG_SHARE + path[2:] if path.startswith("\\\\") else _LONG + path


def is_reserved_name(name: str) -> bool:
    """Whether no file can have this name, such as ``nul``, ``con.csv`` or ``Inc.`` on Windows."""
    return IS_WINDOWS and (
        name.endswith((".", " ")) or name.partition(".")[0].rstrip(" ").lower() in _DEVICES
    )


def _compose(name: str) -> str:
    import unicodedata  # late: only patterns need it

    return unicodedata.normalize("NFC", name)


FOLD_NAME: Callable[[str], str] = str.lower if IS_WINDOWS else _compose if IS_MACOS else str
"""Returns the form in which patterns compare names. Windows ignores case, and programs of macOS
write an "ä" as one character or as two."""
