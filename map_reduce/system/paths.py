"""Normalizes local paths to forward slashes on all systems.

Paths are normalized where they enter the library, so that other code can treat them like URL paths.
On Windows, a path can start with a drive, such as ``C:/`` or ``//server/share/``.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from map_reduce.system import IS_MACOS, IS_WINDOWS

AnyPath = str | os.PathLike[str]

HAS_DEV_FOLDER = not IS_WINDOWS
"""Whether the operating system supports paths such as ``/dev/stdin``."""

SHORT_PATH_MAX = 247
"""Maximum length of a folder path that Windows accepts by default without a long-path prefix."""

_LONG = "\\\\?\\"
_LONG_SHARE = "\\\\?\\UNC\\"

_DEVICES = {"con", "prn", "aux", "nul", "conin$", "conout$"}
_DEVICES |= {port + digit for port in ("com", "lpt") for digit in "0123456789¹²³"}


def to_forward_slashes(path: str) -> str:
    """Convert a Windows path to forward slashes.

    On other systems the path is unchanged, because a backslash can be part of a file name.
    """
    if not IS_WINDOWS:
        return path
    return path.replace(_LONG_SHARE, "//", 1).removeprefix(_LONG).replace("\\", "/")


def absolute_path(path: AnyPath) -> str:
    """Return ``os.path.abspath`` with forward slashes."""
    return to_forward_slashes(os.path.abspath(path))


def real_path(path: AnyPath) -> str:
    """Return ``os.path.realpath`` with forward slashes."""
    try:
        return to_forward_slashes(os.path.realpath(to_extended_path(path)))
    except OSError:
        # Some Windows drives do not support resolving links.
        return absolute_path(path)


def relative_path(path: str, folder: str) -> str:
    """Return ``os.path.relpath`` with forward slashes, or an absolute path across drives."""
    try:
        return to_forward_slashes(os.path.relpath(path, folder))
    except ValueError:
        return absolute_path(path)


def join_path(folder: str, *names: str) -> str:
    """Return ``os.path.join`` with forward slashes."""
    return to_forward_slashes(os.path.join(folder, *names))


def split_root(path: str) -> tuple[str, str]:
    """Split a path into its root (the drive and leading slash, if present) and the remainder."""
    drive, rest = os.path.splitdrive(path)
    return (f"{drive}/", rest[1:]) if rest.startswith("/") else (drive, rest)


def path_from_file_url(path: str) -> str:
    """Convert the part of a URL after ``file://``, such as ``/C:/data``, to a local path.

    Returns "" if the path is not absolute.
    """
    if IS_WINDOWS and os.path.splitdrive(rest := path.removeprefix("/"))[0]:
        return to_forward_slashes(rest)
    return path if path.startswith("/") else ""


def to_extended_path(path: AnyPath) -> str:
    """Return a form of ``path`` that the operating system accepts regardless of its length.

    Do not show the result to users, and do not append anything to it.
    """
    if IS_WINDOWS and len(os.path.abspath(path)) > SHORT_PATH_MAX:
        return to_extended_folder_path(path)
    return os.fspath(path)


def to_extended_folder_path(folder: AnyPath) -> str:
    """Return a form of a folder's path under which paths of any length are accepted.

    Append names to the result only with ``Path`` or ``os.path.join``.
    """
    if not IS_WINDOWS:
        return os.fspath(folder)
    path = os.path.abspath(folder)
    if path.startswith((_LONG, "\\\\.\\")):
        return path
    return _LONG_SHARE + path[2:] if path.startswith("\\\\") else _LONG + path


def is_reserved_name(name: str) -> bool:
    """Return whether Windows forbids this file name, such as ``nul``, ``con.csv`` or ``Inc.``."""
    return IS_WINDOWS and (
        name.endswith((".", " ")) or name.partition(".")[0].rstrip(" ").lower() in _DEVICES
    )


def _normalize_nfc(name: str) -> str:
    # Imported lazily, because only glob patterns need it.
    import unicodedata

    return unicodedata.normalize("NFC", name)


def _choose_name_folding() -> Callable[[str], str]:
    if IS_WINDOWS:
        return str.lower
    return _normalize_nfc if IS_MACOS else str


FOLD_NAME = _choose_name_folding()
"""Normalizes a file name for matching against a glob pattern.

Windows ignores case. On macOS, programs can write an "ä" as either one code point or two.
"""
