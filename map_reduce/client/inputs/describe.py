"""Classifies the data that a user passes as a job's input, without reading it.

=====================================  =======================================================
a str or a Path                        a file, or a pattern for several: ``map(line_number, line)``
a list or tuple of Paths               these files
:class:`map_reduce.Files`              files, with an encoding
:class:`map_reduce.Csv`                tables: ``map(line_number, row)``
:class:`map_reduce.JsonLines`          JSON: ``map(line_number, value)``
:class:`map_reduce.JsonArray`          JSON: ``map(index, item)``
:class:`map_reduce.Excel`              a sheet of a workbook: ``map(row_number, row)``
:class:`map_reduce.Parquet`            Parquet and Arrow files: ``map(row_number, row)``
:class:`map_reduce.TextRecords`        longer records: ``map(line_number, record)``
:class:`map_reduce.WholeFiles`         files as records: ``map(path, text)``
:class:`map_reduce.Source`             your own format: ``map(record_number, record)``
a data frame or an Arrow stream        ``map(row_number, row)``
a mapping                              ``map(key, value)``
a job's handle                         ``map(key, result)`` of its results
a :class:`Dataset`                     like the data that it was created from
a list or tuple with one of these two  several inputs, one after another
any other iterable                     ``map(index, item)``, indices from 0
=====================================  =======================================================

Files are read in the order given. The matches of a pattern are sorted by name.
"""

from __future__ import annotations

import codecs
import contextlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any

from msgspec.structs import replace

from map_reduce.client.inputs.dataset import StoredInput
from map_reduce.client.inputs.items.chunking import find_length
from map_reduce.client.inputs.kinds import AnyInput, Converters, FileInput, ItemInput, SourceInput
from map_reduce.errors import (
    ConfigError,
    InputEncodingError,
    InputMissingError,
    InputTypeError,
    with_article,
)
from map_reduce.files import Csv, Files
from map_reduce.messages import Rows, TextFormat
from map_reduce.readers.frames import DataFrameRows, is_frame, lazy_frame_method, open_if_stream
from map_reduce.source import Source


def list_inputs(data: Any) -> Sequence[Any]:
    """Return the separate inputs that ``data`` consists of.

    A list or tuple counts as several inputs if it contains a file input such as ``Csv(…)``, another
    job's results, or a dataset. Each element then means the same as if it were passed alone.
    Anything else is a single input.
    """
    if isinstance(data, list | tuple) and any(
        issubclass(kind, StoredInput | Files | Source) for kind in set(map(type, data))
    ):
        return data
    return (data,)


def pin_inputs(data: Any) -> list[StoredInput]:
    """Pin and return the inputs that are stored in the DHT. The caller must unpin them."""
    pinned = [part for part in list_inputs(data) if isinstance(part, StoredInput)]
    for part in pinned:
        part.hold()
    return pinned


@contextlib.contextmanager
def explain_missing_local_files(*, has_cluster: bool) -> Iterator[None]:
    """Extend the error for a missing local file to say that the nodes were not searched."""
    try:
        yield
    except InputMissingError as error:
        # A URL refers to the same file on every machine, so the hint does not apply to it.
        if not has_cluster or "://" in str(error):
            raise
        raise InputMissingError(
            f"{error}. Only this script's machine was searched. If only the nodes have the files, "
            "run the script on a node, or pass their names to a function that opens them"
        ) from None


def describe_inputs(data: Any, *, skip_unreadable: bool = False) -> list[AnyInput]:
    """Return a description of each input that :func:`list_inputs` finds in ``data``.

    Raises the same errors as :func:`describe_input` and :meth:`StoredInput.as_source`.
    """
    names: dict[str, str] = {}
    return [
        part.as_source()
        if isinstance(part, StoredInput)
        else describe_input(part, skip_unreadable, names)
        for part in list_inputs(data)
    ]


_listings: ContextVar[dict[int, tuple[Any, FileInput]] | None] = ContextVar(
    "listings", default=None
)
"""The results of :func:`list_for_planning` by the id of their input, which they keep alive."""


@contextlib.contextmanager
def shared_listings() -> Iterator[None]:
    """List each input only once for planning, because a pattern can match thousands of files."""
    outer = _listings.get()
    token = _listings.set({} if outer is None else outer)
    try:
        yield
    finally:
        _listings.reset(token)


def list_for_planning(data: Files[Any, Any]) -> FileInput:
    """Return the readable files of an input. Raises the same errors as :func:`describe_input`.

    The result can be reused, so the caller must ignore warnings. A job lists its files again.
    """
    known = _listings.get()
    if known is None:
        known = {}
    if id(data) not in known:
        files = describe_input(data, skip_unreadable=True)
        assert isinstance(files, FileInput)
        known[id(data)] = data, files
    return known[id(data)][1]


def describe_input(
    data: Any, skip_unreadable: bool = False, names: dict[str, str] | None = None
) -> ItemInput | FileInput | SourceInput:
    """Return the description of a single input.

    This looks up URLs, but does not open files or consume iterators.

    Args:
        skip_unreadable: whether to tolerate unreadable files, as long as some files are readable.
        names: maps display names to the URLs of the files in the job's other inputs.

    Raises:
        InputTypeError: the data is neither files, nor a mapping, nor an iterable.
        InputMissingError: a file does not exist, or a pattern matches none.
        InputUnreadableError: a path is a directory or something else that is not a file.
        InputEncodingError: there is no such encoding, or no such error handler.
    """
    names = {} if names is None else names
    if isinstance(data, ItemInput):
        return data
    if isinstance(data, Source):
        # Imported lazily, because few jobs need it.
        from map_reduce.client.inputs.source_parts import describe_source

        return describe_source(data)
    if isinstance(data, Files):
        if not data.paths:
            raise InputTypeError("Files() names no file; pass paths, as in Files('a.txt', 'b.txt')")
        _check_encoding(data.encoding, data.errors)
        rows = Rows(**data._rows(), members=data.members or "")
        converters: Converters = {}
        if isinstance(data, Csv) and (data.types or data.columns or data.empty_rows):
            # Imported lazily, because few jobs need it.
            from map_reduce.client.inputs.cell_rules import describe_cells

            cells, converters = describe_cells(data)
            rows = replace(rows, cells=cells)
        if rows.kind == "bytes" and rows.members:
            raise ConfigError(
                "members= and --members cannot select from the bytes of whole files. For the "
                "members of an archive, pass WholeFiles(…, binary=True, unpack=True)"
            )
        text_format = TextFormat(data.encoding, data.errors, rows=rows)
        listed = _list_files(data.paths, text_format, skip_unreadable, names, data.storage_options)
        return replace(listed, found_format=data._found_format, converters=converters)
    if isinstance(data, os.PathLike):
        return _list_files((data,), TextFormat(), skip_unreadable, names)
    if isinstance(data, str):
        try:
            return _list_files((data,), TextFormat(), skip_unreadable, names)
        except InputMissingError as error:
            if not re.search(r"\s", data) or os.path.lexists(data):
                raise
            raise InputMissingError(
                f"{error}; to map the text itself, pass a list: [text]"
            ) from None
    if isinstance(data, bytes | bytearray | memoryview):
        raise InputTypeError(
            f"the input is {type(data).__name__}, which is ambiguous; pass "
            "data.decode().splitlines() for its lines, [data] for one item, or the path of a file "
            "as a str"
        )
    data = open_if_stream(data)
    if is_frame(data):
        frame = DataFrameRows.of(data)
        return ItemInput(frame, keyed=False, length=len(frame))
    if method := lazy_frame_method(data):
        raise InputTypeError(
            f"the input is {with_article(type(data).__name__)}, whose rows have not been computed "
            f"yet; pass the result of its {method}()"
        )
    if isinstance(data, Mapping):
        return ItemInput(data.items(), keyed=True, length=find_length(data))
    if isinstance(data, list | tuple):
        paths = _as_paths(data)
        if paths:
            return _list_files(paths, TextFormat(), skip_unreadable, names)
        return ItemInput(data, keyed=False, length=len(data))
    try:
        iter(data)
    except TypeError:
        raise InputTypeError(
            f"the input is of type {type(data).__name__}; pass a list or another iterable of "
            "items, a mapping, the path of a file, or map_reduce.Files(...)"
        ) from None
    return ItemInput(data, keyed=False, length=find_length(data))


def _list_files(
    paths: Iterable[str | os.PathLike[str]],
    text_format: TextFormat,
    skip_unreadable: bool,
    names: dict[str, str],
    storage_options: Mapping[str, Any] | None = None,
) -> FileInput:
    # Imported lazily, because it loads the readers.
    from map_reduce.client.inputs.discovery import listing

    options = listing.encode_storage_options(storage_options)
    return listing.list_files(paths, text_format, skip_unreadable, names, options)


def _as_paths(data: list[Any] | tuple[Any, ...]) -> list[os.PathLike[str]]:
    """Return ``data`` if all items are Paths, or an empty list if none is.

    Raises:
        InputTypeError: only some items are Paths.
    """
    kinds = set(map(type, data))
    if any(issubclass(kind, Files) for kind in kinds):
        raise InputTypeError(
            "the input has Files(...) among its items; pass all files in one call: Files('a', 'b')"
        )
    path_types = {kind for kind in kinds if issubclass(kind, os.PathLike)}
    if not path_types:
        return []
    if path_types != kinds:
        index = next(i for i, item in enumerate(data) if type(item) not in path_types)
        raise InputTypeError(
            f"some items of the input are paths, but item {index} is of type "
            f"{type(data[index]).__name__}; to read files, pass only Path objects; to map the "
            "paths themselves, pass str(path)"
        )
    return list(data)


def _check_encoding(encoding: str, errors: str) -> None:
    try:
        "".encode(encoding)
        b"".decode(encoding)
    except (LookupError, ValueError):
        # ValueError covers UnicodeError, and a name that contains a null character.
        raise InputEncodingError(
            f"{encoding!r} is not a text encoding that Python knows; try 'utf-8' or 'latin-1'"
        ) from None
    try:
        codecs.lookup_error(errors)
    except (LookupError, ValueError):
        raise InputEncodingError(
            f"errors={errors!r} is not a known error handler; it must be 'strict', 'replace', "
            "'ignore', 'backslashreplace' or 'surrogateescape'"
        ) from None
