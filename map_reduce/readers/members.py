"""Chooses the members of an archive that are read.

With a pattern, they are its matches. Without one, they are all that can have records
(``file_choice.py``), hidden ones too. Only what macOS and Windows add is left out without a
warning.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from typing import Any

from map_reduce.errors import InputUnreadableError
from map_reduce.messages.splits import TextFormat
from map_reduce.readers.file_choice import HEAD_BYTES, NAMES_SHOWN, OTHER_KIND, FileChoice
from map_reduce.readers.storage.streams import Stream
from map_reduce.readers.storage.unpacking import open_members

_METADATA = ("__MACOSX", ".DS_Store", "Thumbs.db", "desktop.ini")

_TOOL_FOLDERS = (".git", ".hg", ".svn", ".ipynb_checkpoints")
"""They have copies and older versions of the files beside them."""

_LINK = "links or devices, which have no content"

_Members = Iterable[tuple[str, Stream | None]]


class ArchiveMember:
    """A file in an archive, whose beginning can be looked at before it is read. If that is all of
    it, it can still be read after later members."""

    def __init__(self, name: str, stream: Stream) -> None:
        self.name = name
        self._stream: Stream | None = stream
        self._head: bytes | None = None
        self._error: InputUnreadableError | None = None

    def head(self) -> bytes:
        """Return its first bytes; none if it is damaged there, which :meth:`read` reports."""
        if self._head is None:
            assert self._stream is not None
            self._head = b""
            try:
                self._head = self._stream.read(HEAD_BYTES)
                if len(self._head) < HEAD_BYTES:
                    self._stream.read(1)  # raises if damage was the reason
                    self._stream = None
            except InputUnreadableError as error:
                self._error = error
        return b"" if self._error else self._head

    def read(self, size: int = -1, /) -> bytes:
        head = self._head or b""
        data, self._head = (head, b"") if size < 0 else (head[:size], head[size:])
        if self._error and not data:
            raise self._error
        if self._error or self._stream is None or len(data) == size:
            return data
        return data + self._stream.read(size - len(data) if size >= 0 else -1)


def choose_members(
    source: Any, packing: str, path: str, format: TextFormat, pattern: str
) -> Iterator[ArchiveMember]:
    """Yield the members to read, and then warn of the others. Read each before the next one.

    Raises:
        InputUnreadableError: the archive is damaged, or none of its files matches the pattern.
    """
    members = open_members(source, packing, path)
    choice = FileChoice(format)
    if pattern:
        yield from _matching(members, pattern, path, choice)
    else:
        yield from choice.of_kind(_with_data(members, choice))
    choice.warn(repr(path), "To choose the files yourself, pass members='PATTERN' or --members")


def _with_data(members: _Members, choice: FileChoice) -> Iterator[ArchiveMember]:
    for name, stream in members:
        parts = _split(name)
        if any(part in _METADATA for part in parts) or name.rpartition("/")[2].startswith("._"):
            continue
        if stream is None:
            choice.leave_out(name, _LINK)
            continue
        member = ArchiveMember(name, stream)
        if not any(map(_is_hidden, parts)):
            yield member
        elif any(part in _TOOL_FOLDERS for part in parts):
            choice.leave_out(name, "in the folder of a tool")
        elif choice.is_binary(member) or name.rpartition("/")[2].startswith("~$"):
            choice.leave_out(name, "hidden, and no text")
        elif choice.is_setting(member):
            choice.leave_out(name, OTHER_KIND)
        else:
            yield member


def _matching(
    members: _Members, pattern: str, path: str, choice: FileChoice
) -> Iterator[ArchiveMember]:
    """As on a disk, wildcards do not match hidden names."""
    wanted = pattern.removeprefix("./").split("/")
    hidden_wanted = [*filter(_is_hidden, wanted)]
    others: list[str] = []
    has_match = False
    for name, stream in members:
        parts = _split(name)
        is_hidden = any(
            _is_hidden(part) and not any(fnmatchcase(part, each) for each in hidden_wanted)
            for part in parts
        )
        if not is_hidden and _matches(parts, ["**", *wanted]):
            has_match = True
            if stream is None:
                choice.leave_out(name, _LINK)
            else:
                yield ArchiveMember(name, stream)
        elif len(others) < NAMES_SHOWN and not name.startswith("__MACOSX/"):
            others.append(name)
    if others and not has_match:
        raise InputUnreadableError(
            f"{path!r} has no file that matches {pattern!r}; choose files with members= or "
            f"--members. It has names such as {', '.join(map(repr, others))}"
        )


def _split(name: str) -> list[str]:
    return [part for part in name.split("/") if part not in ("", ".", "..")]


def _is_hidden(name: str) -> bool:
    """Whether a file or folder is hidden, or one that macOS, Windows or Office adds."""
    return name.startswith((".", "~$")) or name in _METADATA


def _matches(parts: list[str], wanted: list[str]) -> bool:
    if not wanted:
        return not parts
    if wanted[0] == "**":
        return any(_matches(parts[at:], wanted[1:]) for at in range(len(parts) + 1))
    return bool(parts) and fnmatchcase(parts[0], wanted[0]) and _matches(parts[1:], wanted[1:])
