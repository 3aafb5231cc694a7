"""Saves results as files: one for each task that has results, or one for each key.

If a job was started with ``save_as``, its tasks have already written the contents of the files
(``execution/shuffle/segments.py``), and each file is fetched unchanged. On the same machine the
copy is a hard link, if the file system allows it. Otherwise this process uses the writers of the
tasks. Either way the files go through :class:`NewFiles`, as those of pipelines do.
:class:`Destination` makes them appear, and deletes them after an error.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from map_reduce.client.results.fetch import ResultPairs, fetch_result
from map_reduce.client.results.folder import replace_with_copy
from map_reduce.client.results.publishing import Destination
from map_reduce.errors import OutputError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.reduce.file_writers import CsvWriter, open_file_writer
from map_reduce.execution.reduce.output_writer import ResultWriter
from map_reduce.messages import OutputPart
from map_reduce.messages.identifiers import blake2b
from map_reduce.pickling import dumps
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle_next
from map_reduce.system.files import delete_file, write_file
from map_reduce.system.paths import is_reserved_name
from map_reduce.util.schema import UNKNOWN, Schema
from map_reduce.writers.columns import JOB, ColumnRule
from map_reduce.writers.formats import (
    Header,
    file_ending,
    look_up_format,
    result_encoder,
    split_format,
)
from map_reduce.writers.unwritable import unwritable_error

if TYPE_CHECKING:
    from map_reduce.client.results.staged_files import Outlines
    from map_reduce.writers.csv_results import FileColumns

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
    files, add_pairs = NewFiles(destination, format, header, JOB), _pair_adder(format)
    kind = look_up_format(format).kind

    def write(name: str, batches: Iterable[ResultPairs]) -> None:
        with files.writing(name) as writer:
            for pairs in batches:
                add_pairs(writer, pairs)

    with files.saving():
        if by is None:  # readers need a file with the columns
            for part in _at_least_one(parts, ()) if header or kind == "parquet" else parts:
                write(files.new_part(), part)
        else:
            for name, path in _divide_by_key(parts, files, by).items():
                write(name, _read_and_delete(path))
        return files.publish()


def save_task_files(
    parts: Iterable[OutputPart],
    destination: Destination,
    format: str,
    session: Session,
    header: Header = None,
) -> list[Any]:
    """Fetch each part, which is in this format, into its own file. All get the same columns.

    Raises:
        OutputError: a file cannot be written, or the files can have no common columns.
        ConfigError: ``header`` has a wrong number of names.
        ClusterError: no node that answers has a part.
        Exception: any exception that ``parts`` raises.
    """
    files = NewFiles(destination, format, header, JOB)
    with files.saving():
        for part in parts:
            files.add_fetched(part, session)
        return files.publish()


class NewFiles:
    """The files of one save, in order. Its methods are for the block of :meth:`saving`, and raise
    as :func:`save_task_files`.

    Attributes:
        paths: where the file of each name is written.
        outlines: those that stand for staged files.
        on_add: gets the name and the part of each file.
    """

    def __init__(
        self, destination: Destination, format: str, header: Header, rule: ColumnRule
    ) -> None:
        self.format = format
        self.paths: dict[str, Path] = {}
        self.outlines: Outlines | None = None
        self.on_add: Callable[[str, OutputPart], None] = lambda name, part: None
        self._destination = destination
        self._header = header
        self._rule = rule
        self._kind = look_up_format(format).kind
        self._waiting: dict[str, OutputPart] = {}
        self._columns: dict[Path, FileColumns] = {}

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Delete the files at the end of the block, unless they are published."""
        with self._destination:
            try:
                yield
            except OSError as error:
                reason = error.strerror or error
                raise OutputError(
                    f"cannot save results in {self._destination}: {reason}"
                ) from error

    def new(self, name: str) -> Path:
        """Begin a file, and return its path."""
        self.paths[name] = self._destination.new(name)
        return self.paths[name]

    def new_part(self, folder: str = "") -> str:
        """Begin the next numbered file, and return its name."""
        name = f"{folder}part-{len(self.paths):05}.{file_ending(self.format)}"
        self.new(name)
        return name

    def add(self, name: str, part: OutputPart) -> None:
        """Note that a file is written. If it has columns, it waits for the others."""
        self.on_add(name, part)
        if self._kind in ("csv", "parquet"):
            self._waiting[name] = replace(part, inline=b"")
        else:
            self._complete(name, has_header=False)

    @contextmanager
    def writing(self, name: str, schema: Schema = UNKNOWN) -> Iterator[ResultWriter]:
        """Yield the writer of a file, and add that file at the end of the block."""
        path = self.paths[name]
        rule = self._rule
        writer = open_file_writer(self.format, rule, path, digests=False, schema=schema)
        with closing(writer):
            yield writer
            self.add(name, finish_file(writer, path))
        if isinstance(writer, CsvWriter) and not rule.has_header:
            self._columns[path] = writer.columns  # a part has no room for rows of different forms

    def add_fetched(self, part: OutputPart, session: Session) -> None:
        """Add the file that a task has written."""
        name = self.new_part()
        fetch_part(part, self.paths[name], session)
        self.add(name, part)

    def publish(self) -> list[Any]:
        """Give all files the same columns and their header, and then their names."""
        parts = {self.paths[name]: part for name, part in self._waiting.items()}
        has_names = any(part.ends_with_columns for part in parts.values())
        header = self._header
        rule = self._rule
        if self._kind != "csv":
            needs_alignment = len(parts) > 1
        elif rule.has_header:
            needs_alignment = len(parts) > 1 or header not in (None, True) or bool(self.outlines)
        else:
            needs_alignment = bool(header) or has_names
        if needs_alignment:
            from map_reduce.client.results.alignment import align_parts  # late: it imports csv

            align_parts(parts, self.format, header, rule, self.outlines, self._columns)
        by_default = self._kind == "csv" and (rule.has_header or has_names)
        for name in self._waiting:
            self._complete(name, has_header=by_default if header is None else bool(header))
        return self._destination.publish()

    def _complete(self, name: str, *, has_header: bool) -> None:
        staged = self.outlines.get(self.paths[name]) if self.outlines else None
        self._destination.complete(name, has_header=has_header, staged=staged)


def finish_file(writer: ResultWriter, path: Path) -> OutputPart:
    """Finish a writer, and put even a small output at its path. Raises OutputError, OSError."""
    try:
        part = writer.finish()
    except UserCodeFailure as failure:
        if isinstance(failure.original, OutputError):
            raise failure.original from failure.original.__cause__
        raise
    if part.ref is None:
        write_file(path, part.inline)
    return part


def _pair_adder(format: str) -> Callable[[Any, ResultPairs], None]:
    """Return the function that gives some results to the writer of this format."""
    kind = look_up_format(format).kind
    if kind == "pickle":
        return lambda writer, pairs: writer.add_pickled([(_pickle(pairs, pairs), len(pairs))])
    encode = result_encoder(split_format(format)[0])

    def add(writer: ResultWriter, pairs: ResultPairs) -> None:
        keys = [key for key, _ in pairs]
        if kind == "parquet":  # its encoder only checks, and the table does that too
            lists = keys, [value for _, value in pairs]
            writer.add_pickled([(_pickle(lists, pairs), len(pairs))])
        else:
            writer.keys += keys
            writer.values += [encode(key, value) for key, value in pairs]
            writer.flush()

    return add


def _at_least_one(items: Iterable[T], default: T) -> Iterator[T]:
    remaining = iter(items)
    yield next(remaining, default)
    yield from remaining


def _divide_by_key(
    parts: Iterable[Iterable[ResultPairs]], files: NewFiles, by: Callable[[Any], Any]
) -> dict[str, Path]:
    """Begin the files, and return where the pairs of each wait. So only one file is open."""
    waiting: dict[str, Path] = {}
    for part in parts:
        for pairs in part:
            groups: dict[str, ResultPairs] = {}
            for pair in pairs:
                groups.setdefault(str(by(pair[0])), []).append(pair)
            for text, group in groups.items():
                name = f"{file_name(text)}.{file_ending(files.format)}"
                if name not in waiting:
                    path = files.new(name)
                    waiting[name] = path.with_name(f".{path.name}.pairs.unfinished")
                with open(waiting[name], "ab") as file:
                    file.write(_pickle(group, group))
    return waiting


def _read_and_delete(path: Path) -> Iterator[ResultPairs]:
    with open(path, "rb") as file:
        while file.peek(1):
            yield unpickle_next(file)
    delete_file(path)


def fetch_part(part: OutputPart, path: Path, session: Session) -> None:
    """Put the contents of a part at this path. Raises as :func:`save_task_files`, and OSError."""
    if part.ref is None:
        write_file(path, part.inline)
    elif fetch_result(part.ref, path, session).stat().st_nlink > 1:
        replace_with_copy(path)  # it is a hard link to a file that the node keeps for later reads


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


def _pickle(value: Any, pairs: ResultPairs) -> bytes:
    """Pickle a value that consists of these pairs. The error names one of them."""
    try:
        return dumps(value)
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
