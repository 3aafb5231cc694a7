"""Saves results as files: one for each task that has results, or one for each key.

If a job was started with ``save_as``, its tasks have already written the contents of the files
(``execution/shuffle/segments.py``), and each file is fetched unchanged. On the same machine the
copy is a hard link, if the file system allows it. :class:`Destination` makes the files appear,
and deletes them after an error.
"""

from __future__ import annotations

import re
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from map_reduce.client.results.fetch import ResultPairs, fetch_result
from map_reduce.client.results.publishing import Destination
from map_reduce.errors import OutputError
from map_reduce.messages import OutputPart
from map_reduce.messages.identifiers import blake2b
from map_reduce.pickling import dumps
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle_next
from map_reduce.system.files import delete_file, replace_file
from map_reduce.system.paths import is_reserved_name
from map_reduce.writers.columns import JOB, ColumnRule
from map_reduce.writers.compressors import make_compressor
from map_reduce.writers.formats import (
    FileKind,
    Header,
    file_ending,
    look_up_format,
    result_encoder,
    split_format,
)
from map_reduce.writers.text import encode_lines
from map_reduce.writers.unwritable import unwritable_error

if TYPE_CHECKING:
    from map_reduce.client.results.staged_files import Outlines

NamedFiles = Iterable[tuple[str, Path]]
"""The final names of files, and where they are written."""

Encoder = Callable[[Path, ResultPairs], bytes]
"""Returns the bytes that add these pairs to this file."""

T = TypeVar("T")

NAME_BYTES_MAX = 180
_UNNAMABLE = re.compile(r'^[.~-]|[\x00-\x1f\x7f%/\\:*?"<>|\ud800-\udfff]|[ .]$')


def save(
    parts: Iterable[Iterable[ResultPairs]],
    destination: Destination,
    format: str,
    by: Callable[[Any], Any] | None = None,
    header: Header = None,
) -> list[Any]:
    """Write each part, which comes as some pairs at a time, to its own file.

    ``by``: instead, write one file for each different result of ``by(key)``.
    ``header``: see :meth:`JobHandle.save`.

    Raises:
        OutputError: a key or a value cannot be written in this format; the message names it. Or a
            file cannot be written.
        Exception: any exception that ``parts`` or ``by`` raises.
    """
    form, packing = split_format(format)
    files = _SCRIPT_WRITERS[look_up_format(form).kind](form)
    if (header or form == "parquet") and by is None:  # readers need a file with the columns
        parts = _at_least_one(parts, ())
    with destination:
        try:
            written: NamedFiles
            if by is None:
                written = _write_by_part(parts, destination, format, files.encode)
            else:
                written = _write_by_key(parts, destination, format, files.encode, by).items()
            for name, path in files.finish(written, header):
                _compress(path, packing)
                destination.complete(name, has_header=files.has_header)
        except OSError as error:
            raise save_error(destination, error) from error
        return destination.publish()


class _PlainFiles:
    """Encodes results as text, or else as pickles. The files then need no change."""

    has_header = False

    def __init__(self, form: str) -> None:
        self._line = result_encoder(form) if look_up_format(form).encoders else None

    def encode(self, path: Path, pairs: ResultPairs) -> bytes:
        line = self._line
        if line is None:
            return _pickle_pairs(pairs)
        return encode_lines([line(key, value) for key, value in pairs])

    def finish(self, written: NamedFiles, header: Header) -> NamedFiles:
        return written


class _CsvFiles:
    """Keeps the columns of the rows, for the header."""

    def __init__(self, form: str) -> None:
        from map_reduce.writers.csv_results import RowShapes  # late: few jobs write CSV

        self.has_header = False
        self._form = form
        self._line = result_encoder(form)
        self._shapes: defaultdict[Path, RowShapes] = defaultdict(RowShapes)

    def encode(self, path: Path, pairs: ResultPairs) -> bytes:
        lines = [self._line(key, value) for key, value in pairs]
        self._shapes[path].add(lines)
        return encode_lines(lines)

    def finish(self, written: NamedFiles, header: Header) -> NamedFiles:
        written = [*written]
        if header or any(shapes.has_names for shapes in self._shapes.values()):
            from map_reduce.client.results.alignment import align_csv  # late: it imports csv

            files = {path: self._shapes[path].summarize() for _, path in written}
            align_csv(files, self._form, header, JOB)
            self.has_header = header is not False
        return written


class _ParquetFiles:
    """Writes pickles, and converts them when the types of all columns can be known."""

    has_header = False

    def __init__(self, form: str) -> None:
        self.encode = _PlainFiles("pickle").encode

    def finish(self, written: NamedFiles, header: Header) -> NamedFiles:
        from map_reduce.writers.arrow_table import build_table  # late: few jobs save Parquet
        from map_reduce.writers.parquet import align_schemas, write_parquet

        def tables(path: Path) -> Iterator[Any]:
            with open(path, "rb") as file:
                while file.peek(1):
                    pairs = unpickle_next(file)
                    yield build_table([key for key, _ in pairs], [value for _, value in pairs])

        written = [*written]
        for _, path in written:
            converted = path.with_name(f".{path.name}.parquet.unfinished")
            try:
                write_parquet(converted, partial(tables, path))
                replace_file(converted, path)
            finally:
                delete_file(converted)
        align_schemas([path for _, path in written])
        return written


_SCRIPT_WRITERS: dict[FileKind, type[_PlainFiles | _CsvFiles | _ParquetFiles]] = {
    "text": _PlainFiles,
    "csv": _CsvFiles,
    "parquet": _ParquetFiles,
    "pickle": _PlainFiles,
}


def _at_least_one(items: Iterable[T], default: T) -> Iterator[T]:
    remaining = iter(items)
    yield next(remaining, default)
    yield from remaining


def _write_by_part(
    parts: Iterable[Iterable[ResultPairs]],
    destination: Destination,
    format: str,
    encode: Encoder,
) -> Iterator[tuple[str, Path]]:
    """Yield the names and files. Each file is written when it is asked for."""
    for number, part in enumerate(parts):
        name = part_name(number, format)
        path = destination.new(name)
        with open(path, "wb") as file:
            for pairs in part:
                file.write(encode(path, pairs))
        yield name, path


def _write_by_key(
    parts: Iterable[Iterable[ResultPairs]],
    destination: Destination,
    format: str,
    encode: Encoder,
    by: Callable[[Any], Any],
) -> dict[str, Path]:
    """Return the written files. Each is open only while pairs are added to it."""
    paths: dict[str, Path] = {}
    for part in parts:
        for pairs in part:
            groups: dict[str, ResultPairs] = {}
            for pair in pairs:
                groups.setdefault(str(by(pair[0])), []).append(pair)
            for text, group in groups.items():
                name = f"{file_name(text)}.{file_ending(format)}"
                if name not in paths:
                    paths[name] = destination.new(name)
                with open(paths[name], "ab") as file:
                    file.write(encode(paths[name], group))
    return paths


def save_task_files(
    parts: Iterable[OutputPart],
    destination: Destination,
    format: str,
    session: Session,
    header: Header = None,
    rule: ColumnRule = JOB,
) -> list[Any]:
    """Fetch each part, which is in this format, into its own file. All get the same columns.

    Raises:
        OutputError: a file cannot be written, or the files can have no common columns.
        ConfigError: ``header`` has a wrong number of names.
        ClusterError: no node that answers has a part.
        Exception: any exception that ``parts`` raises.
    """
    listed: list[OutputPart] = []
    if look_up_format(format).kind != "text":
        parts = listed = [*parts]
    with destination:
        try:
            written: NamedFiles = _fetch_parts(parts, destination, format, session)
            if listed:
                written = align_if_needed(written, listed, format, header, rule)
            has_header = gets_header(listed, format, header, rule)
            for name, _ in written:
                destination.complete(name, has_header=has_header)
        except OSError as error:
            raise save_error(destination, error) from error
        return destination.publish()


def gets_header(parts: list[OutputPart], format: str, header: Header, rule: ColumnRule) -> bool:
    """Whether the aligned files of these parts begin with the names of their columns."""
    if header is not None or not look_up_format(format).has_header:
        return bool(header)
    return rule.has_header or any(part.ends_with_columns for part in parts)


def align_if_needed(
    written: NamedFiles,
    parts: list[OutputPart],
    format: str,
    header: Header,
    rule: ColumnRule,
    outlines: Outlines | None = None,
) -> NamedFiles:
    """Give the files of these parts the same columns and their header. Raises as
    :func:`save_task_files`."""
    kind = look_up_format(format).kind
    if kind == "csv" and not rule.has_header:
        is_needed = bool(header) or any(part.ends_with_columns for part in parts)
    else:
        is_needed = (kind != "text" and len(parts) > 1) or (
            kind == "csv" and (header not in (None, True) or bool(outlines))
        )
    if is_needed:
        from map_reduce.client.results.alignment import align_parts  # late: it imports csv

        written = [*written]
        files = {path: part for (_, path), part in zip(written, parts, strict=True)}
        align_parts(files, format, header, rule, outlines)
    return written


def _fetch_parts(
    parts: Iterable[OutputPart], destination: Destination, format: str, session: Session
) -> Iterator[tuple[str, Path]]:
    """Yield the names and files. Each file is fetched when it is asked for."""
    for number, part in enumerate(parts):
        name = part_name(number, format)
        path = destination.new(name)
        fetch_part(part, path, session)
        yield name, path


def fetch_part(part: OutputPart, path: Path, session: Session) -> None:
    """Put the contents of a part at this path. Raises as :func:`save_task_files`, and OSError."""
    path.write_bytes(part.inline)
    if part.ref is not None:
        own = path.stat()
        fetch_result(part.ref, path, session)
        fetched = path.stat()  # it can be a hard link to a file of the node
        if fetched.st_nlink > 1 or (fetched.st_uid, fetched.st_gid) != (own.st_uid, own.st_gid):
            _take_ownership(path)
        path.chmod(own.st_mode)


def _take_ownership(path: Path) -> None:
    """Replace the file with a copy that belongs to this process's user. The node keeps its file for
    later reads, and its workers can run as another user."""
    copy = path.with_name(f".{path.name}.copy.unfinished")
    try:
        shutil.copyfile(path, copy)
        replace_file(copy, path)
    finally:
        delete_file(copy)


def save_error(destination: Destination, error: OSError) -> OutputError:
    return OutputError(f"cannot save results in {destination}: {error.strerror or error}")


def file_name(text: str) -> str:
    """Turn any text into a file name; different texts get different names.

    Characters that some file systems or shells refuse are written as in addresses: ``%2F``.
    """
    if len(text) > NAME_BYTES_MAX // 4 or _UNNAMABLE.search(text) or not text:
        text = _UNNAMABLE.sub(_escape, text) or "%"
        data = text.encode()
        if len(data) > NAME_BYTES_MAX:
            digest = blake2b(data, digest_size=8).hexdigest()
            return f"{data[:NAME_BYTES_MAX].decode(errors='ignore')}%{digest}"
    return f"%{ord(text[0]):02X}{text[1:]}" if is_reserved_name(text) else text


def _escape(match: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in match[0].encode("utf-8", "surrogatepass"))


def part_name(number: int, format: str) -> str:
    return f"part-{number:05}.{file_ending(format)}"


def _compress(path: Path, packing: str) -> None:
    """Replace the file with a compressed one."""
    if not packing:
        return
    packed = path.with_name(f".{path.name}.packed.unfinished")
    pack = make_compressor(packing)
    try:
        with open(path, "rb") as source, open(packed, "wb") as file:
            while data := source.read(1 << 20):
                file.write(pack.compress(data))
            file.write(pack.flush())
        replace_file(packed, path)
    finally:
        delete_file(packed)


def _pickle_pairs(pairs: ResultPairs) -> bytes:
    try:
        return dumps(pairs)
    except MemoryError:
        raise
    except Exception as error:  # a user's __reduce__ can raise anything
        key, value = next((pair for pair in pairs if not _can_pickle(pair)), pairs[0])
        raise unwritable_error(
            "a pickle", key, value, f"{type(error).__name__}: {error}"
        ) from error


def _can_pickle(pair: Any) -> bool:
    try:
        dumps(pair)
    except Exception:  # noqa: BLE001  as above
        return False
    return True
