"""Saves results as files, either one per task that has results, or one per key.

If a job was started with ``save_as``, its tasks have already written the files' contents
(``execution/shuffle/segments.py``), and each file is fetched unchanged. On the same machine, it is
hard-linked if the file system allows that. Without ``save_as``, the script writes the files with
the same writers that tasks use. In both cases, and for pipelines too, :class:`NewFiles` collects
the files. A :class:`Destination` publishes them, or deletes them after an error.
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
from map_reduce.execution.outputs.file_writers import CsvWriter, open_file_writer
from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.messages import OutputPart
from map_reduce.messages.identifiers import blake2b
from map_reduce.pickling import dumps
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle_next
from map_reduce.system.files import delete_file, write_file
from map_reduce.system.paths import is_reserved_name
from map_reduce.util.schema import UNKNOWN, Schema
from map_reduce.util.user_warnings import warning_scope
from map_reduce.writers.columns import JOB, ColumnRule
from map_reduce.writers.formats import (
    Header,
    file_extension,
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
_UNSAFE_IN_FILE_NAME = re.compile(r'^[.~-]|[\x00-\x1f\x7f%/\\:*?"<>|\ud800-\udfff]|[ .]$')


def save(
    parts: Iterable[Iterable[ResultPairs]],
    destination: Destination,
    format: str,
    by: Callable[[Any], Any] | None = None,
    header: Header = None,
) -> list[Any]:
    """Write each part of the results to its own file.

    A part is an iterable of batches of (key, value) pairs.

    Args:
        by: if given, write one file for each distinct value of ``by(key)`` instead.
        header: see :meth:`JobHandle.save`.

    Raises:
        OutputError: a file cannot be written, or a key or value cannot be represented in this
            format. The message names the key or value.
        Exception: any exception that ``parts`` or ``by`` raises.
    """
    files = NewFiles(destination, format, header, JOB)
    add_pairs = _pair_adder(format)
    kind = look_up_format(format).kind

    def write(name: str, batches: Iterable[ResultPairs]) -> None:
        with files.open_part_writer(name) as writer:
            for pairs in batches:
                add_pairs(writer, pairs)

    with warning_scope(), files.saving():
        if by is None:
            # Even without results, readers need one file from which to get the columns.
            for part in _ensure_one_part(parts, ()) if header or kind == "parquet" else parts:
                write(files.new_part(), part)
        else:
            for name, path in _spill_by_output_file(parts, files, by).items():
                write(name, _read_and_delete(path))
        return files.publish()


def save_task_files(
    parts: Iterable[OutputPart],
    destination: Destination,
    format: str,
    session: Session,
    header: Header = None,
) -> list[Any]:
    """Download the files that the tasks have written, and give them all the same columns.

    Each part is already in ``format``, and becomes one file.

    Raises:
        OutputError: a file cannot be written, or the files' columns cannot be unified.
        ConfigError: ``header`` has the wrong number of names.
        ClusterError: a part is not available from any reachable node.
        Exception: any exception that ``parts`` raises.
    """
    files = NewFiles(destination, format, header, JOB)
    with files.saving():
        for part in parts:
            files.add_fetched(part, session)
        return files.publish()


class NewFiles:
    """The files that one save writes, in order.

    Call its methods inside the :meth:`saving` block. They raise the same errors as
    :func:`save_task_files`.

    Attributes:
        paths: the path at which each file is written, by name.
        outlines: the local files that are only outlines of staged files.
        on_add: called with the name and output part of each added file.
        on_aligned: called once the CSV or Parquet files have their final columns.
        split: the split whose files are being added, if they have fixed chunks or are joined.
    """

    def __init__(
        self, destination: Destination, format: str, header: Header, rule: ColumnRule
    ) -> None:
        self.format = format
        self.paths: dict[str, Path] = {}
        self.outlines: Outlines | None = None
        self.on_add: Callable[[str, OutputPart], None] = lambda name, part: None
        self.on_aligned: Callable[[], None] = lambda: None
        self.split: int | None = None
        self._destination = destination
        self._header = header
        self._rule = rule
        self._kind = look_up_format(format).kind
        self._waiting: dict[str, OutputPart] = {}
        # The order and the types of the columns must not depend on where tasks end. So the files
        # of a split are grouped by partition folder. Every other file is its own group.
        self._groups: dict[object, list[str]] = {}
        self._columns: dict[Path, FileColumns] = {}

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Open the destination, and delete any unpublished files when the block exits."""
        with self._destination:
            try:
                yield
            except OSError as error:
                reason = error.strerror or error
                raise OutputError(
                    f"cannot save results in {self._destination}: {reason}"
                ) from error

    def new(self, name: str) -> Path:
        """Create the file that will be published as ``name``, and return its temporary path."""
        self.paths[name] = self._destination.new(name)
        return self.paths[name]

    def new_part(self, folder: str = "") -> str:
        """Create the next numbered part file, and return its name."""
        name = f"{folder}part-{len(self.paths):05}.{file_extension(self.format)}"
        self.new(name)
        return name

    def add(self, name: str, part: OutputPart) -> None:
        """Record that a file is written. CSV and Parquet files wait for column alignment."""
        self.on_add(name, part)
        if self._kind in ("csv", "parquet"):
            self._waiting[name] = replace(part, inline=b"")
            source = name if self.split is None else (self.split, name.rpartition("/")[0])
            self._groups.setdefault(source, []).append(name)
        else:
            self._complete(name, has_header=False)

    @contextmanager
    def open_part_writer(self, name: str, schema: Schema = UNKNOWN) -> Iterator[ResultWriter]:
        """Yield a writer for the file ``name``, and add the file when the block exits."""
        path = self.paths[name]
        rule = self._rule
        writer = open_file_writer(self.format, rule, path, digests=False, schema=schema)
        with closing(writer):
            yield writer
            self.add(name, finish_file(writer, path))
        if isinstance(writer, CsvWriter) and not rule.has_header:
            # Store the columns here, because an OutputPart cannot describe rows of different
            # shapes.
            self._columns[path] = writer.columns

    def add_fetched(self, part: OutputPart, session: Session) -> None:
        """Fetch a file that a task has written, and add it as the next numbered part."""
        name = self.new_part()
        fetch_part(part, self.paths[name], session)
        self.add(name, part)

    def publish(self) -> list[Any]:
        """Align the columns and headers of all files, and then publish them."""
        groups = self._groups.values()
        parts = {self.paths[name]: self._waiting[name] for group in groups for name in group}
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
            # Imported lazily, because the module imports csv.
            from map_reduce.client.results.alignment import align_parts

            splits = [[self.paths[name] for name in group] for group in groups if len(group) > 1]
            align_parts(parts, self.format, header, rule, self.outlines, self._columns, splits)
        if parts:
            self.on_aligned()
        by_default = self._kind == "csv" and (rule.has_header or has_names)
        for name in self._waiting:
            self._complete(name, has_header=by_default if header is None else bool(header))
        return self._destination.publish()

    def _complete(self, name: str, *, has_header: bool) -> None:
        staged = self.outlines.get(self.paths[name]) if self.outlines else None
        self._destination.complete(name, has_header=has_header, staged=staged)


def finish_file(writer: ResultWriter, path: Path) -> OutputPart:
    """Finish a writer, and write any inlined output to ``path``. Raises OutputError, OSError."""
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
    """Return a function that passes a batch of pairs to a writer for ``format``."""
    kind = look_up_format(format).kind
    if kind == "pickle":
        return lambda writer, pairs: writer.add_pickled([(_pickle(pairs, pairs), len(pairs))])
    encode = result_encoder(split_format(format)[0])

    def add(writer: ResultWriter, pairs: ResultPairs) -> None:
        keys = [key for key, _ in pairs]
        # Parquet needs no encoder. The encoder would only validate the pairs, and they are
        # validated anyway when the table is built.
        if kind == "parquet":
            lists = keys, [value for _, value in pairs]
            writer.add_pickled([(_pickle(lists, pairs), len(pairs))])
        else:
            writer.keys += keys
            writer.values += [encode(key, value) for key, value in pairs]
            writer.flush()

    return add


def _ensure_one_part(items: Iterable[T], default: T) -> Iterator[T]:
    remaining = iter(items)
    yield next(remaining, default)
    yield from remaining


def _spill_by_output_file(
    parts: Iterable[Iterable[ResultPairs]], files: NewFiles, by: Callable[[Any], Any]
) -> dict[str, Path]:
    """Spill the pairs into one temporary file per output file, and return those paths by name.

    This way, only one file is open at a time.
    """
    waiting: dict[str, Path] = {}
    for part in parts:
        for pairs in part:
            groups: dict[str, ResultPairs] = {}
            for pair in pairs:
                groups.setdefault(str(by(pair[0])), []).append(pair)
            for text, group in groups.items():
                name = f"{file_name(text)}.{file_extension(files.format)}"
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
    """Write a part's contents to ``path``. Raises OSError, or as :func:`save_task_files` does."""
    if part.ref is None:
        write_file(path, part.inline)
    elif fetch_result(part.ref, path, session).stat().st_nlink > 1:
        # The file is a hard link to the node's own copy, which the node keeps for later reads.
        replace_with_copy(path)


def file_name(text: str) -> str:
    """Convert any string to a file name. Different strings get different names.

    Characters that some file systems or shells reject are percent-encoded as in URLs, such as
    ``%2F``.
    """
    if len(text) > NAME_BYTES_MAX // 4 or _UNSAFE_IN_FILE_NAME.search(text) or not text:
        text = _UNSAFE_IN_FILE_NAME.sub(_escape, text) or "%"
        data = text.encode()
        if len(data) > NAME_BYTES_MAX:
            digest = blake2b(data, digest_size=8).hexdigest()
            return f"{data[:NAME_BYTES_MAX].decode(errors='ignore')}%{digest}"
    return f"%{ord(text[0]):02X}{text[1:]}" if is_reserved_name(text) else text


def _escape(match: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in match[0].encode("utf-8", "surrogatepass"))


def _pickle(value: Any, pairs: ResultPairs) -> bytes:
    """Pickle ``value``, which holds ``pairs``. On failure, the error names an offending pair."""
    try:
        return dumps(value)
    except MemoryError:
        raise
    except Exception as error:
        # A user's __reduce__ method can raise any exception.
        key, value = next((pair for pair in pairs if not _can_pickle(pair)), pairs[0])
        raise unwritable_error(
            "a pickle", key, value, f"{type(error).__name__}: {error}"
        ) from error


def _can_pickle(pair: Any) -> bool:
    try:
        dumps(pair)
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise any exception
        return False
    return True
