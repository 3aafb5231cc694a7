"""Iterates over the members of a zip or tar archive.

Each member is a pair of a name and a stream. The stream is None for a link or a device, and folders
are omitted. ``zipfile`` and ``tarfile`` are imported on first use.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterator
from typing import Any

from map_reduce.errors import InputUnreadableError

_ENCRYPTED = 1
"""The zip flag bit that marks an encrypted member."""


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
        if stat.S_ISLNK(member.external_attr >> 16):
            yield member.filename, None
        elif not member.is_dir():
            yield member.filename, _ZipMember(archive, member, path)


class _ZipMember:
    """A zip member that is opened on the first read, so that a failure does not affect the rest."""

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

            # The type stubs do not declare compressor_names.
            names: Any = zipfile
            method = self._member.compress_type
            raise InputUnreadableError(
                f"{self._name!r} is compressed with {names.compressor_names.get(method, method)}, "
                "which Python cannot unpack; unpack the archive with 7z x, and pass its files"
            ) from error


def _tar_members(source: Any, path: str) -> Iterator[tuple[str, Any]]:
    import tarfile

    # The type stubs do not declare all of tarfile's exception classes.
    errors: Any = tarfile

    class _TarMember(tarfile.TarInfo):
        """Raises on a corrupt header, which ``tarfile`` would treat as the end of the archive."""

        @classmethod
        def fromtarfile(cls, archive: tarfile.TarFile) -> Any:
            try:
                return super().fromtarfile(archive)
            except (errors.InvalidHeaderError, errors.TruncatedHeaderError) as error:
                raise tarfile.ReadError(str(error)) from error
            except errors.EmptyHeaderError:
                if archive.offset:
                    raise InputUnreadableError(
                        f"{path!r} has no end-of-archive marker, so it was probably cut off, and "
                        "files are missing. To read the files that it has, unpack it, or pass "
                        'Options(on_bad_record="skip") or --on-bad-record skip'
                    ) from None
                raise

    with tarfile.open(fileobj=source, mode="r|", tarinfo=_TarMember) as archive:
        for member in archive:
            if not member.isdir():
                yield member.name, archive.extractfile(member) if member.isreg() else None


ARCHIVE_READERS: dict[str, Callable[[Any, str], Iterator[tuple[str, Any]]]] = {
    "zip": _zip_members,
    "tar": _tar_members,
}
