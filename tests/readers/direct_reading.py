"""Helpers that call the readers directly, without planning a job."""

from __future__ import annotations

import io
import re
import tarfile
import zipfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from map_reduce.errors import InputUnreadableError
from map_reduce.messages.splits import FileText, Rows, TextFormat
from map_reduce.readers.kinds import detect_format, get_record_kind
from map_reduce.readers.split_reader import Text, read_text_streams
from map_reduce.readers.text.lines import Lines
from map_reduce.util.user_warnings import logged_warnings


def format_of(kind: str = "", encoding: str = "utf-8", **options: Any) -> TextFormat:
    checks = {"confirmed": ()} if kind in ("csv", "workbook") else {}
    return TextFormat(encoding, rows=Rows(kind, **(checks | options)))


def chunked(data: bytes, size: int = 1 << 20) -> list[tuple[bytes, int]]:
    """Return chunks of ``size`` bytes, each with its end offset."""
    return [(data[at : at + size], min(at + size, len(data))) for at in range(0, len(data), size)]


def numbered(batches: Any) -> list[tuple[int, Any]]:
    return [pair for numbers, values, _ in batches for pair in zip(numbers, values, strict=True)]


def parse(
    data: bytes | str, format: TextFormat, size: int = 1 << 20, path: str = "f", **options: Any
) -> list[tuple[int, Any]]:
    """Return the numbered records of a file's contents. ``options`` are passed to ``Lines``."""
    data = data.encode(format.encoding) if isinstance(data, str) else data
    format, start, line = detect_format(data, format, path)
    outer = Lines(path, format, start)
    format, chunks = get_record_kind(format).unwrap_container(outer, chunked(data[start:], size))
    lines = Lines(path, format, start, **options)
    return numbered(get_record_kind(format).read(lines, chunks, line))


def parse_values(*arguments: Any, **options: Any) -> list[Any]:
    return [value for _, value in parse(*arguments, **options)]


def write_split(
    path: Path, data: bytes, format: TextFormat | None = None, **fields: Any
) -> FileText:
    """Write a file, and return a split that covers it unless ``fields`` say otherwise."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    state = len(data), path.stat().st_mtime_ns
    split = FileText(path.as_posix(), 0, len(data), 0, *state, format or TextFormat())
    return replace(split, **fields)


def read_stream(text: Text, keep_bad: bool = False) -> list[tuple[int, Any]]:
    kind = get_record_kind(text.format)
    return numbered(kind.read(text.lines(keep_bad=keep_bad), text.pieces, text.first_line))


def read_split(split: FileText, size: int = 0, keep_bad: bool = False) -> list[tuple[int, Any]]:
    return [pair for text in read_text_streams(split, size) for pair in read_stream(text, keep_bad)]


def raises(*parts: str, kind: type[BaseException] = InputUnreadableError) -> Any:
    """Expect an error whose message contains the given strings, in this order."""
    return pytest.raises(kind, match=_pattern(parts))


@contextmanager
def warns_once(*parts: str) -> Iterator[None]:
    """Expect exactly one warning, which contains the given strings in this order."""
    with pytest.warns(match=_pattern(parts)) as caught:
        yield
    assert len(caught) == 1


def with_warnings(call: Callable[[], Any]) -> tuple[Any, dict[str, str]]:
    """Return a call's result, and its warnings by subject."""
    with logged_warnings(raises=False) as log:
        return call(), dict(log.as_tuple())


def _pattern(parts: tuple[str, ...]) -> str:
    return "(?s)" + ".*".join(map(re.escape, parts))


NO_WARNINGS = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")


def make_zip(members: Mapping[Any, bytes | str], method: int = zipfile.ZIP_STORED) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", method) as archive:
        for name, data in members.items():
            archive.writestr(name, data)
    return buffer.getvalue()


def make_tar(members: Mapping[str, bytes | None]) -> bytes:
    """Return a tar archive. A member without data is a link, or a folder if it ends in a slash."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, data in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(data or b"")
            if data is None:
                member.type = tarfile.DIRTYPE if name.endswith("/") else tarfile.SYMTYPE
            archive.addfile(member, io.BytesIO(data or b""))
    return buffer.getvalue()
