"""Opens the members of a zip or tar archive, one after another.

The libraries are imported when they are first needed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from typing import Any

from map_reduce.errors import InputUnreadableError

NAMES_SHOWN = 5

_ENCRYPTED = 1
"""The flag of an encrypted member in a zip archive."""


_OFFICE_MEMBERS = {"[Content_Types].xml", "META-INF/manifest.xml"}


def _zip_members(source: Any, path: str) -> Iterator[tuple[str, Any]]:
    import zipfile

    if not hasattr(source, "seek"):
        raise InputUnreadableError(
            f"{path!r} is a zip archive inside another archive or in a pipe, where it cannot be "
            "read; unpack it first"
        )
    archive = zipfile.ZipFile(source)
    if "xl/workbook.xml" in archive.namelist():
        raise InputUnreadableError(
            f"{path!r} is an Excel workbook, which has no lines; for its rows, pass Excel(…) or "
            "--input-format excel"
        )
    if _OFFICE_MEMBERS & set(archive.namelist()):
        raise InputUnreadableError(
            f"{path!r} is an Office document, which has no lines; save it as CSV or as text"
        )
    for member in archive.infolist():
        if not member.is_dir():
            yield member.filename, _ZipMember(archive, member, path)


class _ZipMember:
    """A file in a zip archive, opened by the first read. So if that fails, others can be read."""

    def __init__(self, archive: Any, member: Any, path: str) -> None:
        self._archive = archive
        self._member = member
        self._name = f"{path}/{member.filename}"
        self._file: Any = None

    def read(self, size: int = -1, /) -> bytes:
        self._file = self._file or self._open()
        data: bytes = self._file.read(size)
        return data

    def _open(self) -> Any:
        if self._member.flag_bits & _ENCRYPTED:
            raise InputUnreadableError(
                f"{self._name!r} needs a password; unpack the archive with 7z x, and pass its files"
            )
        try:
            return self._archive.open(self._member)
        except NotImplementedError as error:
            import zipfile

            names: Any = zipfile  # its type hints do not have them
            method = self._member.compress_type
            raise InputUnreadableError(
                f"{self._name!r} is compressed with {names.compressor_names.get(method, method)}, "
                "which Python cannot unpack; unpack the archive with 7z x, and pass its files"
            ) from error


def _tar_members(source: Any, path: str) -> Iterator[tuple[str, Any]]:
    import tarfile

    errors: Any = tarfile  # its type hints do not have all of them

    class _TarMember(tarfile.TarInfo):
        """Python's own takes a damaged header after the first file for the archive's end."""

        @classmethod
        def fromtarfile(cls, archive: tarfile.TarFile) -> Any:
            try:
                return super().fromtarfile(archive)
            except (errors.InvalidHeaderError, errors.TruncatedHeaderError) as error:
                raise tarfile.ReadError(str(error)) from error
            except errors.EmptyHeaderError:
                if archive.offset:  # some programs write no end, so it cannot be an error
                    import logging  # late: it is slow to import

                    logging.getLogger(__name__).warning(
                        "%s has no mark at its end: if it was cut off, files are missing", path
                    )
                raise

    with tarfile.open(fileobj=source, mode="r|", tarinfo=_TarMember) as archive:
        for member in archive:
            if member.isreg():
                yield member.name, archive.extractfile(member)


def choose_members(
    members: Iterator[tuple[str, Any]], pattern: str, path: str
) -> Iterator[tuple[str, Any]]:
    """Yield the members that match a pattern, or all if it is "". Hidden ones are left out, unless
    the pattern names them.

    Raises:
        InputUnreadableError: the archive has files, but none is chosen.
    """
    wanted = pattern.removeprefix("./").split("/")
    hidden_wanted = [*filter(_is_hidden, wanted)]
    left_out: list[str] = []
    is_any_chosen = False
    for name, member in members:
        parts = [part for part in name.split("/") if part not in ("", ".", "..")]
        is_hidden = any(
            _is_hidden(part) and not any(fnmatchcase(part, each) for each in hidden_wanted)
            for part in parts
        )
        if not is_hidden and (not pattern or _matches(parts, ["**", *wanted])):
            is_any_chosen = True
            yield name, member
        elif len(left_out) < NAMES_SHOWN and not name.startswith("__MACOSX/"):
            left_out.append(name)
    if left_out and not is_any_chosen:
        problem = f"no file that matches {pattern!r}" if pattern else "only hidden files"
        raise InputUnreadableError(
            f"{path!r} has {problem}; choose files with members= or --members. It has names such "
            f"as {', '.join(map(repr, left_out))}"
        )


def _is_hidden(name: str) -> bool:
    """Whether a file or folder is hidden, or one that macOS, Windows or Office adds."""
    return name.startswith((".", "~$")) or name in ("__MACOSX", "Thumbs.db", "desktop.ini")


def _matches(parts: list[str], wanted: list[str]) -> bool:
    if not wanted:
        return not parts
    if wanted[0] == "**":
        return any(_matches(parts[at:], wanted[1:]) for at in range(len(parts) + 1))
    return bool(parts) and fnmatchcase(parts[0], wanted[0]) and _matches(parts[1:], wanted[1:])


ARCHIVE_READERS: dict[str, Callable[[Any, str], Iterator[tuple[str, Any]]]] = {
    "zip": _zip_members,
    "tar": _tar_members,
}
