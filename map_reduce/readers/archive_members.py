"""Selects which members of an archive to read.

With a pattern, the matching members are read. Without a pattern, every member that can contain
records is read (``detection/file_choice.py``), even if it is hidden. Skipped members cause a
warning, except for the system files that macOS and Windows add.
"""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from typing import Any

from map_reduce.errors import InputError, InputUnreadableError
from map_reduce.messages.splits import TextFormat
from map_reduce.readers.detection.file_choice import NAMES_SHOWN, FileSelectionTracker
from map_reduce.readers.detection.names import (
    is_accidental_match,
    is_hidden_name,
    is_readme,
    is_system_file,
)
from map_reduce.readers.storage.compressed_files import detect_compression, open_members
from map_reduce.readers.storage.streams import PushbackStream, Stream
from map_reduce.readers.text.encoding import DETECTION_BYTES, detect_encoding

_MACOS_FOLDER = "__MACOSX"
"""Folder in which the macOS Finder puts the ``._*`` files of a zip archive."""

_TOOL_FOLDERS = (".git", ".hg", ".svn", ".ipynb_checkpoints")
"""Folders in which tools store copies and older versions of the user's files."""

_LINK = "links or devices, which have no content"

_HINT = "To choose the files yourself, pass members='PATTERN' or --members; '*' reads all of them"

_Members = Iterable[tuple[str, Stream | None]]


def choose_members(
    source: Any, packing: str, path: str, format: TextFormat, pattern: str
) -> Iterator[tuple[str, Stream]]:
    """Yield the name and stream of each selected member, then warn about the skipped members.

    The caller must finish reading each stream before it requests the next member.

    Raises:
        InputUnreadableError: the archive is corrupt, or none of its files is selected.
    """
    members = open_members(source, packing, path)
    choice = FileSelectionTracker(format.rows.kind)
    if pattern:
        yield from _matching_members(members, pattern, path, choice)
    else:
        yield from _members_with_data(members, format, path, choice)
    choice.check(repr(path), _HINT)


def _members_with_data(
    members: _Members, format: TextFormat, path: str, choice: FileSelectionTracker
) -> Iterator[tuple[str, Stream]]:
    """Yield the archive members that might contain data. Report skipped members to ``choice``."""
    has_data = False
    for name, stream in members:
        parts = _split(name)
        own_name = name.rpartition("/")[2]
        is_hidden = any(map(_is_hidden, parts))
        if _MACOS_FOLDER in parts or is_system_file(own_name):
            continue
        if stream is None:
            choice.record_skipped(name, _LINK, can_be_table=not is_hidden)
        elif any(part in _TOOL_FOLDERS for part in parts):
            choice.record_skipped(name, "in a tool's folder")
        elif (head := _read_head(stream)) == b"":
            yield name, stream
        elif is_hidden and (own_name.startswith("~$") or not _is_text(head, format, name)):
            choice.record_skipped(name, "hidden and not text")
        elif choice.accepts(name, is_hidden=is_hidden):
            has_data = True
            yield name, PushbackStream(head, stream) if isinstance(head, bytes) else head
    if not has_data and (left_out := choice.describe_skipped()):
        raise InputUnreadableError(f"all files in {path!r} are skipped: {left_out}. {_HINT}")


def _read_head(stream: Stream) -> bytes | _CorruptMember:
    try:
        return stream.read(DETECTION_BYTES)
    except InputUnreadableError as error:
        return _CorruptMember(error)


class _CorruptMember:
    """A stand-in for a corrupt archive member, which raises the error when it is read.

    Deferring the error allows the archive's other members to be read.
    """

    def __init__(self, error: InputUnreadableError) -> None:
        self._error = error

    def read(self, size: int = -1, /) -> bytes:
        raise self._error


def _is_text(head: bytes | _CorruptMember, format: TextFormat, name: str) -> bool:
    """Return whether a file that starts with the bytes ``head`` can be decoded as text."""
    if not isinstance(head, bytes):
        return False
    try:
        if packing := detect_compression(head, name):
            return packing != "zip"
        found, start = detect_encoding(head, format, name)
        text = codecs.getincrementaldecoder(found.encoding)(found.errors).decode(head[start:])
    except UnicodeError:
        return format.rows.guesses_encoding and b"\0" not in head
    except InputError:
        return False
    return "\0" not in text or format.rows.separator == "\0"


def _matching_members(
    members: _Members, pattern: str, path: str, choice: FileSelectionTracker
) -> Iterator[tuple[str, Stream]]:
    """Yield the members whose names match a glob pattern.

    As on a file system, wildcards do not match hidden names. All system files count as hidden here.
    """
    wanted = pattern.removeprefix("./").split("/")
    hidden_wanted = [*filter(_is_hidden, wanted)]
    others: list[str] = []
    has_match = False
    for name, stream in members:
        parts = _split(name)
        hidden = [
            part
            for part in parts
            if _is_hidden(part) and not any(fnmatchcase(part, each) for each in hidden_wanted)
        ]
        is_match = _matches(parts, ["**", *wanted])
        is_match = is_match and not is_accidental_match(parts[-1], wanted[-1])
        if is_match and hidden and all(map(_is_visible_system_file, hidden)):
            choice.record_skipped(name, "a system file, which is read only by its full name")
        if is_match and not hidden:
            has_match = True
            if stream is None:
                choice.record_skipped(name, _LINK)
            else:
                if pattern != "*" and not is_readme(pattern):
                    choice.record_read(name)
                yield name, stream
        elif len(others) < NAMES_SHOWN and not name.startswith(f"{_MACOS_FOLDER}/"):
            others.append(name)
    if others and not has_match:
        raise InputUnreadableError(
            f"{path!r} has no file that matches {pattern!r}; choose files with members= or "
            f"--members. It has names such as {', '.join(map(repr, others))}"
        )


def _split(name: str) -> list[str]:
    return [part for part in name.split("/") if part not in ("", ".", "..")]


def _is_hidden(name: str) -> bool:
    """Return whether a file or folder is hidden, or was added by macOS or Windows."""
    return is_hidden_name(name) or is_system_file(name) or name == _MACOS_FOLDER


def _is_visible_system_file(name: str) -> bool:
    return is_system_file(name) and not is_hidden_name(name)


def _matches(parts: list[str], wanted: list[str]) -> bool:
    if not wanted:
        return not parts
    if wanted[0] == "**":
        return any(_matches(parts[at:], wanted[1:]) for at in range(len(parts) + 1))
    return bool(parts) and fnmatchcase(parts[0], wanted[0]) and _matches(parts[1:], wanted[1:])
