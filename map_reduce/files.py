"""Classes that describe input files.

A script may import this module before its workers start, so the module imports as little as
possible.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, overload

from map_reduce.errors import ConfigError, InputTypeError
from map_reduce.util.redaction import redact_argument

__all__ = [
    "Csv",
    "Excel",
    "Files",
    "JsonArray",
    "JsonLines",
    "Parquet",
    "TextRecords",
    "WholeFiles",
]

if TYPE_CHECKING:
    import typing_extensions
    from typing_extensions import TypedDict, Unpack

    # The types of map's two arguments. They default to Any, so that an unparameterized ``Files``
    # matches every file class.
    _Key = typing_extensions.TypeVar("_Key", default=Any)
    _Record = typing_extensions.TypeVar("_Record", default=Any)

    _Types = Mapping[str, Callable[..., Any] | Literal["infer"]] | Literal["infer"]

    class _FileKeywords(TypedDict, total=False):
        encoding: str
        errors: str
        members: str | None
        storage_options: Mapping[str, Any] | None

    class _CsvKeywords(TypedDict, total=False):
        encoding: str | None
        errors: str
        members: str | None
        storage_options: Mapping[str, Any] | None
        decimal: str | None
        separator: str | None
        skip_lines: int | None
        skip_last: int | None
        pad_rows: bool
        escape: str | None
        quotes: bool | None
        types: _Types | None
        partitions: Mapping[str, type] | None
        missing: Sequence[str] | None
        empty_rows: Literal["skip", "keep"] | None
        columns: Sequence[str] | None
else:
    _Key = TypeVar("_Key")
    _Record = TypeVar("_Record")

_SEPARATOR = r"[\0-\x09\x0b\x0c\x0e-\x7f]|\n([^\r\n]*\n)"


class _RedactedPaths(tuple[str, ...]):
    """A tuple of paths whose ``repr`` hides passwords and URL signatures."""

    def __repr__(self) -> str:
        return repr(tuple(redact_argument(os.fsdecode(path)) for path in self))


@dataclass(frozen=True, init=False, repr=False)
class Files(Generic[_Key, _Record]):
    """Text files as input. Each item is a line, without its line ending.

    Pass this or any other file class to :meth:`ServerInterface.read`, as in
    ``server.read(Files("logs/*.gz", encoding="cp1252"))``. ``startup`` calls
    ``map(line_number, line)``, with lines numbered from 0 in each file.

    Args:
        paths: paths, glob patterns (including ``**``), or URLs such as ``s3://bucket/*.csv`` and
            ``https://host/a.csv``. Files compressed with gzip, bz2, xz, zstd or lz4, and zip and
            tar archives, are decompressed regardless of their names.
        encoding: the text encoding. A byte-order mark at the start of a file takes precedence.
        errors: how to handle bytes that are invalid in that encoding, as for :func:`open`.
        members: a pattern for the files to read in archives, such as ``"*.csv"``. By default, all
            members that can contain records are read, with a warning about the others.
        storage_options: fsspec options for the URLs, such as credentials. They are sent to the
            nodes with the job.

    A line ends at ``\\n`` or ``\\r\\n``. In a file without any ``\\n``, it ends at ``\\r``.
    """

    paths: tuple[str, ...] = field()
    encoding: str = "utf-8"
    errors: str = "strict"
    storage_options: Mapping[str, Any] | None = field(default=None, repr=False, hash=False)
    members: str | None = field(default=None, repr=False)
    partitions: tuple[tuple[str, type], ...] | None = field(default=None, repr=False)
    # The name of the detected format, if the library chose this class instead of the user.
    _found_format = ""

    def __init__(
        self: Files[int, str],
        *paths: str | os.PathLike[str],
        encoding: str = "utf-8",
        errors: str = "strict",
        members: str | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        for path in paths:
            if not isinstance(path, str | os.PathLike):
                raise InputTypeError(
                    f"a path must be a str or a Path, not {type(path).__name__}; for a list of "
                    f"paths, pass {type(self).__name__}(*paths)"
                )
        object.__setattr__(self, "paths", _RedactedPaths(os.fspath(path) for path in paths))
        object.__setattr__(self, "encoding", encoding)
        object.__setattr__(self, "errors", errors)
        if storage_options is not None and not isinstance(storage_options, Mapping):
            raise ConfigError(
                "storage_options must be a dict such as {'anon': True}, got "
                f"{type(storage_options).__name__}"
            )
        object.__setattr__(self, "storage_options", storage_options)
        if members is not None and not (isinstance(members, str) and members):
            raise ConfigError(f"members must be a pattern such as '*.csv', got {members!r}")
        object.__setattr__(self, "members", members)

    def __repr__(self) -> str:
        """Include ``repr=False`` fields only if they are set, and never include credentials."""
        values = {
            attribute.name: getattr(self, attribute.name)
            for attribute in fields(self)
            if (attribute.repr or getattr(self, attribute.name) != attribute.default)
            and not attribute.name.startswith(("_", "storage_options"))
        }
        for name in ("types", "partitions"):
            if isinstance(values.get(name), tuple):
                values[name] = dict(values[name])
        arguments = ", ".join(f"{name}={value!r}" for name, value in values.items())
        return f"{type(self).__qualname__}({arguments})"

    def _rows(self) -> dict[str, Any]:
        """Return the record format, as keyword arguments for ``Rows`` (``messages/splits.py``)."""
        return {}

    def _set_partitions(self, partitions: Mapping[str, type] | None) -> None:
        """Validate ``partitions``, and store it only if it was given.

        Instance attributes are part of cache keys, so a default must not become an attribute.
        """
        if partitions is None:
            return
        if not isinstance(partitions, Mapping) or not all(
            type(name) is str and _is_cell_type(kind) for name, kind in partitions.items()
        ):
            raise ConfigError(
                "partitions must map column names to types, as in {'year': int}, got "
                f"{partitions!r}. The types can be int, float, Decimal, bool, date, datetime or "
                "str"
            )
        object.__setattr__(self, "partitions", tuple(partitions.items()))

    def _set_skip_last(self, skip_last: int | None) -> None:
        """Validate ``skip_last``, and store it only if it was given, like ``partitions``."""
        if skip_last is None:
            return
        if type(skip_last) is not int or skip_last < 0:
            raise ConfigError(f"skip_last must be a number of rows, got {skip_last!r}")
        object.__setattr__(self, "skip_last", skip_last)

    def _partition_rows(self) -> dict[str, Any]:
        if self.partitions is None:
            return {}
        return {"partitions": tuple((name, kind.__name__) for name, kind in self.partitions)}


def _is_cell_type(kind: object) -> bool:
    name = f"{kind.__module__}.{kind.__name__}" if isinstance(kind, type) else ""
    others = ("decimal.Decimal", "datetime.date", "datetime.datetime")
    return name in others or any(kind is known for known in (int, float, bool, str))


@dataclass(frozen=True, init=False, repr=False)
class Csv(Files[int, _Record]):
    """CSV and TSV files as input. Each item is a row, by default a dict of strings.

    For example: ``server.read(Csv("orders.csv", types={"amount": float}))``. ``startup`` calls
    ``map(line_number, row)``.

    Args:
        paths, errors, members, storage_options: as for :class:`Files`.
        encoding: by default UTF-8, or the code page of Windows that a file is clearly in.
        header: if True (the default), the first row names the columns and each row is a dict. For
            files without such a row, pass a list of names to get dicts, or False to get lists.
        types: the types of some columns, as in ``{"amount": Decimal, "day": date}``: ``int``,
            ``float``, ``Decimal``, ``bool``, ``date``, ``datetime``, ``str`` or any function that
            takes the cell's text. Other cells remain strings. ``"infer"`` infers all types from a
            sample, and ``{"zip": str, "*": "infer"}`` infers all but the named ones. A missing
            value becomes ``None``, and a cell that cannot be converted makes its row a bad record.
        missing: additional strings that mean a missing value in the typed columns, such as
            ``["N/A"]``.
        empty_rows: whether to ``"skip"`` or ``"keep"`` lines that contain only separators, such as
            ``,,,``. By default, they are skipped. With ``types``, they are rows of missing
            values, except at the end of a file.
        columns: names of the columns to read; by default all.
        partitions: the columns that are encoded in folder names such as ``year=2026``, with their
            types, as in ``{"year": int}``. They are added to each row. By default, the columns and
            their types are inferred from the paths. ``{}`` adds none.
        separator: the text between columns. By default, a comma, semicolon, vertical bar or tab is
            detected from the first rows.
        skip_lines: the number of lines to skip before the first row. By default, a title or
            comments above the header are skipped.
        skip_last: the number of rows to skip at the end of each file. By default, a last row that
            seems to be a total is an error. Pass 1 to skip it, or 0 to keep it.
        pad_rows: whether to fill short rows with empty cells. By default, they are bad records.
        decimal: "." or ",": the decimal mark for ``types`` and ``maps.fields(…, number=…)``. By
            default, it is detected from the numbers.
        escape: the character that escapes quotes within quoted fields, such as ``"\\"`` in files
            written by Spark. By default, quotes are escaped by doubling them.
        quotes: False to treat quotes as ordinary characters, as in many TSV files. By default,
            quotes that seem to join several rows into one cell are an error. True accepts them.

    Quoted fields can contain line breaks. Blank lines and repeated header rows are skipped.
    """

    header: bool | tuple[str, ...] = True
    separator: str | None = None
    skip_lines: int = 0
    escape: str | None = None
    quotes: bool = True
    decimal: str | None = None
    _guessed: tuple[str, ...] = field(default=(), repr=False)
    types: tuple[tuple[str, Any], ...] | str = field(default=(), repr=False, hash=False)
    missing: tuple[str, ...] = field(default=(), repr=False)
    empty_rows: str = field(default="", repr=False)
    columns: tuple[str, ...] = field(default=(), repr=False)
    skip_last: int | None = field(default=None, repr=False)
    pad_rows: bool = field(default=False, repr=False)
    _trusts_quotes: bool = field(default=False, repr=False)

    @overload
    def __init__(
        self: Csv[dict[str, Any]],
        *paths: str | os.PathLike[str],
        header: Literal[True] | Sequence[str] = True,
        **keywords: Unpack[_CsvKeywords],
    ) -> None: ...

    @overload
    def __init__(
        self: Csv[list[str]],
        *paths: str | os.PathLike[str],
        header: Literal[False],
        **keywords: Unpack[_CsvKeywords],
    ) -> None: ...

    @overload
    def __init__(
        self: Csv[Any],
        *paths: str | os.PathLike[str],
        header: bool | Sequence[str],
        **keywords: Unpack[_CsvKeywords],
    ) -> None: ...

    def __init__(
        self,
        *paths: str | os.PathLike[str],
        header: bool | Sequence[str] = True,
        types: _Types | None = None,
        missing: Sequence[str] | None = None,
        empty_rows: Literal["skip", "keep"] | None = None,
        columns: Sequence[str] | None = None,
        partitions: Mapping[str, type] | None = None,
        separator: str | None = None,
        skip_lines: int | None = None,
        skip_last: int | None = None,
        pad_rows: bool = False,
        escape: str | None = None,
        quotes: bool | None = None,
        decimal: str | None = None,
        encoding: str | None = None,
        errors: str = "strict",
        members: str | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        given = {"skip_lines": skip_lines, "encoding": encoding}
        object.__setattr__(self, "_guessed", tuple(name for name in given if given[name] is None))
        skip_lines = 0 if skip_lines is None else skip_lines
        encoding = "utf-8" if encoding is None else encoding
        super().__init__(  # type: ignore[misc]
            *paths,
            encoding=encoding,
            errors=errors,
            members=members,
            storage_options=storage_options,
        )
        names = _as_names(header)
        if not isinstance(header, bool) and not (
            names and all(type(name) is str for name in names)
        ):
            raise ConfigError(
                "header must be True, False or a list of names such as ['city', 'amount'], got "
                f"{header!r}"
            )
        if separator is not None and not (
            isinstance(separator, str) and re.fullmatch('[^\r\n"\0] ?', separator)
        ):
            raise ConfigError(
                f"separator must be one character such as ';' or '\\t', got {separator!r}"
            )
        if type(skip_lines) is not int or skip_lines < 0:
            raise ConfigError(f"skip_lines must be a number of lines, got {skip_lines!r}")
        if escape is not None and not (
            isinstance(escape, str) and re.fullmatch(r"[!#-/:-@[-`{-~]", escape)
        ):
            raise ConfigError(f"escape must be one character, usually '\\\\', got {escape!r}")
        if decimal not in (None, ".", ","):
            raise ConfigError(f"decimal must be '.' or ',', got {decimal!r}")
        object.__setattr__(self, "decimal", decimal)
        object.__setattr__(self, "header", names or header)
        object.__setattr__(self, "separator", separator)
        object.__setattr__(self, "skip_lines", skip_lines)
        object.__setattr__(self, "escape", escape)
        object.__setattr__(self, "quotes", quotes is None or bool(quotes))
        self._set_skip_last(skip_last)
        cells: dict[str, Any] = {
            "types": _check_types(types),
            "missing": _check_missing(missing, has_types=bool(types)),
            "empty_rows": _check_empty_rows(empty_rows, has_types=bool(types)),
            "columns": _check_columns(columns),
            "pad_rows": bool(pad_rows),
            "_trusts_quotes": bool(quotes),
        }
        self._set_partitions(partitions)
        if partitions and (header is False or (columns and {*cells["columns"]} <= {*partitions})):
            raise ConfigError(
                "partitions= adds columns to those of the files, so the files' columns need "
                "names, and columns= must keep at least one of them"
            )
        # Set only the options that were given, because instance attributes are part of the cache
        # key of any code that uses this object.
        for name in filter(cells.get, cells):
            if header is False and name in ("types", "missing", "columns"):
                raise ConfigError(
                    f"{name}= needs column names; pass them instead of header=False, as in "
                    "header=['city', 'amount']"
                )
            object.__setattr__(self, name, cells[name])

    @property
    def _is_inferred(self) -> bool:
        return isinstance(self.types, str) or ("*", "infer") in self.types

    def _rows(self) -> dict[str, Any]:
        names = self.header if isinstance(self.header, tuple) else ()
        form = {"named": self.header is not False, "columns": names, "skip": self.skip_lines}
        marks = {"separator": self.separator or "", "escape": self.escape or ""}
        guesses = {
            "guesses_title": "skip_lines" in self._guessed and self.header is True,
            "guesses_encoding": "encoding" in self._guessed and self.errors == "strict",
            "has_given_names": bool(names),
            "decimal": self.decimal or "",
        }
        given = {
            "skip_lines": "skip_lines" not in self._guessed,
            "quotes": self._trusts_quotes,
            "pad_rows": self.pad_rows,
        }
        form |= {"skip_last": self.skip_last, "confirmed": tuple(filter(given.get, given))}
        form |= self._partition_rows()
        return {"kind": "csv", "quoted": self.quotes, **form, **marks, **guesses}


def _check_types(types: Any) -> tuple[tuple[str, Any], ...] | str:
    if types is None or (isinstance(types, str) and types == "infer"):
        return types or ()
    if not (isinstance(types, Mapping) and all(type(name) is str for name in types)):
        raise ConfigError(
            "types must be 'infer' or map column names to types, as in {'amount': float}, got "
            f"{types!r}"
        )
    for name, kind in types.items():
        if isinstance(kind, str) and kind == "infer":
            if name != "*":
                raise ConfigError(
                    f"the type of {name!r} cannot be 'infer', which applies only to all remaining "
                    "columns, as in {'zip': str, '*': 'infer'}"
                )
        # Generic aliases such as Optional[int] have an __origin__, and cannot parse a cell.
        elif not callable(kind) or hasattr(kind, "__origin__"):
            raise ConfigError(
                f"the type of {name!r} must be int, float, Decimal, bool, date, datetime or str "
                f"(without quotes), or a parsing function, got {kind!r}"
            )
    return tuple(types.items())


def _check_empty_rows(empty_rows: Any, *, has_types: bool) -> str:
    if empty_rows not in (None, "skip", "keep"):
        raise ConfigError(f"empty_rows must be 'skip' or 'keep', got {empty_rows!r}")
    return empty_rows if empty_rows == "keep" or (empty_rows and has_types) else ""


def _check_missing(missing: Any, *, has_types: bool) -> tuple[str, ...]:
    if missing is None:
        return ()
    if not (isinstance(missing, list | tuple | set | frozenset) and {*map(type, missing)} <= {str}):
        raise ConfigError(
            f"missing must be a list of strings such as ['N/A', '-999'], got {missing!r}"
        )
    if missing and not has_types:
        raise ConfigError(
            "missing= is for columns with a type; also pass types='infer', or types such as "
            "{'amount': float, 'city': str}"
        )
    return tuple(sorted({text.strip() for text in missing}))


def _as_names(value: Any) -> tuple[str, ...]:
    """Return a collection of column names as a tuple, or () for a string, a number or None."""
    return () if isinstance(value, str | int | None) else tuple(value)


def _check_columns(columns: Sequence[str] | None) -> tuple[str, ...]:
    names = _as_names(columns)
    if columns is not None and not (names and all(type(name) is str for name in names)):
        raise ConfigError(f"columns must be a list such as ['city', 'amount'], got {columns!r}")
    return names


@dataclass(frozen=True, init=False, repr=False)
class JsonLines(Files[int, Any]):
    """JSON Lines files as input. Each item is the JSON value of one line.

    For example: ``server.read(JsonLines("events/*.jsonl"))``. ``startup`` calls
    ``map(line_number, value)``.

    Args:
        paths, encoding, errors, members, storage_options: as for :class:`Files`.
        partitions: as for :class:`Csv`. Each value that is an object gets these columns.

    Empty lines are skipped. If values span several lines, or have no line breaks between them, they
    are numbered by item rather than by line.
    """

    def __init__(
        self,
        *paths: str | os.PathLike[str],
        partitions: Mapping[str, type] | None = None,
        encoding: str = "utf-8",
        errors: str = "strict",
        members: str | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(
            *paths,
            encoding=encoding,
            errors=errors,
            members=members,
            storage_options=storage_options,
        )
        self._set_partitions(partitions)

    def _rows(self) -> dict[str, Any]:
        return {"kind": "json", **self._partition_rows()}


@dataclass(frozen=True, init=False, repr=False)
class JsonArray(Files[int, Any]):
    """Files that each contain a JSON array as input. Each item is an element of an array.

    For example: ``server.read(JsonArray("answer.json", array="results"))``. ``startup`` calls
    ``map(index, item)``.

    Args:
        paths, encoding, errors, members, storage_options: as for :class:`Files`.
        array: the key of the array, if it is inside an object: ``"results"``, or ``"data.items"``
            for a nested object. It is needed only if there are several arrays.
        partitions: as for :class:`JsonLines`.

    An array need not fit in memory. Consecutive objects that are not in an array are also read as
    items.
    """

    array: str | None = field(default=None, repr=False)

    def __init__(
        self,
        *paths: str | os.PathLike[str],
        array: str | None = None,
        partitions: Mapping[str, type] | None = None,
        encoding: str = "utf-8",
        errors: str = "strict",
        members: str | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(
            *paths,
            encoding=encoding,
            errors=errors,
            members=members,
            storage_options=storage_options,
        )
        if array is not None and not (isinstance(array, str) and array):
            raise ConfigError(
                f"array must be a key such as 'results' or 'data.items', got {array!r}"
            )
        object.__setattr__(self, "array", array)
        self._set_partitions(partitions)

    def _rows(self) -> dict[str, Any]:
        return {"kind": "array", "part": self.array or "", **self._partition_rows()}


@dataclass(frozen=True, init=False, repr=False)
class Excel(Files[int, dict[str, Any]]):
    """A sheet of Excel workbooks (``.xlsx``) as input. Each item is a row, which is a dict.

    For example: ``server.read(Excel("sales.xlsx", sheet="May"))``. ``startup`` calls
    ``map(row_number, row)``.

    Args:
        paths, storage_options: as for :class:`Files`.
        sheet: the sheet's name, or its position counted from 0. It is required if several visible
            sheets have data.
        header: names for the columns, if the sheet has no header row.
        skip_lines: the number of rows to skip before the header. By default, title rows are
            detected.
        skip_last: as for :class:`Csv`. The total row of an Excel table is skipped unless this is 0.

    This requires openpyxl (``pip install openpyxl``). Cells keep their types, empty cells are
    ``None``, and formulas give their saved values.
    """

    sheet: str | int | None = None
    header: tuple[str, ...] = ()
    skip_lines: int | None = None
    skip_last: int | None = field(default=None, repr=False)

    def __init__(
        self,
        *paths: str | os.PathLike[str],
        sheet: str | int | None = None,
        header: Sequence[str] | None = None,
        skip_lines: int | None = None,
        skip_last: int | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(*paths, storage_options=storage_options)  # type: ignore[misc]
        if not (
            sheet is None or (type(sheet) is int and sheet >= 0) or (type(sheet) is str and sheet)
        ):
            raise ConfigError(f"sheet must be a name or a position counted from 0, got {sheet!r}")
        names = _as_names(header)
        if header is not None and not (
            names and all(type(name) is str for name in names) and len({*names}) == len(names)
        ):
            raise ConfigError(
                f"header must be a list of unique names such as ['city', 'amount'], got {header!r}"
            )
        if skip_lines is not None and (type(skip_lines) is not int or skip_lines < 0):
            raise ConfigError(f"skip_lines must be a number of rows, got {skip_lines!r}")
        object.__setattr__(self, "sheet", sheet)
        object.__setattr__(self, "header", names)
        self._set_skip_last(skip_last)
        object.__setattr__(self, "skip_lines", skip_lines)

    def _rows(self) -> dict[str, Any]:
        # Sheet names cannot contain a slash, so a leading slash marks a sheet index.
        part = f"/{self.sheet}" if isinstance(self.sheet, int) else self.sheet or ""
        skip = -1 if self.skip_lines is None else self.skip_lines
        form = {"columns": self.header, "skip": skip, "skip_last": self.skip_last}
        confirmed = () if self.skip_lines is None else ("skip_lines",)
        return {"kind": "workbook", "part": part, "confirmed": confirmed, **form}


@dataclass(frozen=True, init=False, repr=False)
class TableOfAnyKind(Files[int, Any]):
    """CSV or JSON input from a pipe, whose format is detected while it is being read."""

    def _rows(self) -> dict[str, Any]:
        return {"kind": "detected"}


@dataclass(frozen=True, init=False, repr=False)
class TextRecords(Files[int, str]):
    """Text files with multi-line records as input. Each item is the text of a record.

    For example: ``server.read(TextRecords("genes.fasta", begin=">"))``. ``startup`` calls
    ``map(line_number, record)``.

    Args:
        paths, encoding, errors, members, storage_options: as for :class:`Files`.
        begin: a regular expression that matches the first line of a record, such as ``">"`` for
            FASTA, ``"From "`` for mailboxes, or ``r"\\d{4}-\\d\\d-\\d\\d "`` for logs. Lines before
            the first match also form a record.
        separator: the text between records, as an alternative to ``begin``. It is either a whole
            line with its line breaks, such as ``"\\n\\n"`` (an empty line) or ``"\\n//\\n"``, or
            one character, such as ``"\\0"``.

    Each record has the number of its first line. If the separator is a single character, records
    are numbered consecutively instead. Empty records are skipped. A record has to fit in memory.
    """

    begin: str = ""
    separator: str = ""

    def __init__(
        self,
        *paths: str | os.PathLike[str],
        begin: str | re.Pattern[str] | None = None,
        separator: str | None = None,
        encoding: str = "utf-8",
        errors: str = "strict",
        members: str | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(
            *paths,
            encoding=encoding,
            errors=errors,
            members=members,
            storage_options=storage_options,
        )
        if (begin is None) == (separator is None):
            raise ConfigError(
                "TextRecords(…) needs either the text that records begin with, as in begin='>', or "
                r"the text between them, as in separator='\n\n'"
            )
        if begin is not None:
            object.__setattr__(self, "begin", _pattern(begin))
        elif not (isinstance(separator, str) and re.fullmatch(_SEPARATOR, separator)):
            raise ConfigError(
                "separator must be one character such as '\\0', or a whole line with its line "
                r"breaks such as '\n\n' or '\n//\n', "
                f"got {separator!r}. For the text that records begin with, use begin="
            )
        else:
            object.__setattr__(self, "separator", separator)

    def _rows(self) -> dict[str, Any]:
        if self.begin:
            return {"kind": "grouped", "begin": self.begin}
        if self.separator.startswith("\n"):
            return {"kind": "grouped", "separator": self.separator[1:-1]}
        return {"kind": "separated", "separator": self.separator}


def _pattern(begin: object) -> str:
    """Validate the ``begin`` pattern, and return it as a string with inline flags."""
    try:
        compiled = re.compile(begin)  # type: ignore[call-overload]
        if not isinstance(compiled.pattern, str):
            raise TypeError("it is a bytes pattern")
        if compiled.match("") and compiled.match("\1"):
            raise ValueError("it matches every line")
    except (re.error, TypeError, ValueError) as error:
        raise ConfigError(
            f"begin must be a valid pattern for lines, got {begin!r}: {error}. "
            r"Characters such as ( and [ need a \ before them"
        ) from None
    flags = "".join(
        letter
        for letter, flag in (("a", re.A), ("i", re.I), ("m", re.M), ("s", re.S), ("x", re.X))
        if compiled.flags & flag and isinstance(begin, re.Pattern)
    )
    return f"(?{flags}){compiled.pattern}" if flags else str(compiled.pattern)


@dataclass(frozen=True, init=False, repr=False)
class WholeFiles(Files[str, _Record]):
    """Whole files as input. Each item is the text of a file, or its bytes with ``binary=True``.

    For example: ``server.read(WholeFiles("letters/*.txt"))``. ``startup`` calls
    ``map(path, text)``.

    Args:
        paths, encoding, errors, members, storage_options: as for :class:`Files`.
        binary: if true, give the file's raw bytes. Otherwise the file is decompressed and decoded,
            and its line endings become ``\\n``.
        unpack: with ``binary=True``, open tar and zip archives and give the bytes of each member,
            or of those that match ``members``. In text mode, archives are always opened.

    Each worker holds one file at a time, which takes up to four times the file's size in memory.
    """

    binary: bool = False
    unpack: bool = field(default=False, repr=False)

    @overload
    def __init__(
        self: WholeFiles[str],
        *paths: str | os.PathLike[str],
        binary: Literal[False] = False,
        **keywords: Unpack[_FileKeywords],
    ) -> None: ...

    @overload
    def __init__(
        self: WholeFiles[bytes],
        *paths: str | os.PathLike[str],
        binary: Literal[True],
        unpack: bool = False,
        **keywords: Unpack[_FileKeywords],
    ) -> None: ...

    @overload
    def __init__(
        self: WholeFiles[Any],
        *paths: str | os.PathLike[str],
        binary: bool,
        unpack: bool = False,
        **keywords: Unpack[_FileKeywords],
    ) -> None: ...

    def __init__(
        self,
        *paths: str | os.PathLike[str],
        binary: bool = False,
        unpack: bool = False,
        encoding: str = "utf-8",
        errors: str = "strict",
        members: str | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(  # type: ignore[misc]
            *paths,
            encoding=encoding,
            errors=errors,
            members=members,
            storage_options=storage_options,
        )
        object.__setattr__(self, "binary", bool(binary))
        # Set the attribute only if it is needed, because instance attributes are part of cache
        # keys.
        if binary and unpack:
            object.__setattr__(self, "unpack", True)

    def _rows(self) -> dict[str, Any]:
        if self.unpack:
            return {"kind": "members"}
        return {"kind": "bytes" if self.binary else "whole"}


@dataclass(frozen=True, init=False, repr=False)
class Parquet(Files[int, Any]):
    """Parquet, Arrow and Feather files as input. Each item is a row, which is a dict.

    For example: ``server.read(Parquet("orders/", columns=["city", "amount"]))``. ``startup`` calls
    ``map(row_number, row)``.

    Args:
        paths, storage_options: as for :class:`Files`. A path can also be the folder of a table.
        columns: names of the columns to read; by default all. Reading only a few is much faster.
        batches: if true, each item is a :class:`pyarrow.RecordBatch` of many rows. Calculations on
            whole columns are many times faster this way. ``startup`` passes the number of the
            batch's first row as the key.
        partitions: the types of columns that appear only in folder names, as in ``{"paid": bool}``.
            By default, the types are inferred. With ``{}``, they are ints or strings, unless
            ``save`` wrote the folders.

    This requires pyarrow (``pip install pyarrow``). Missing values are ``None``. Timestamps with
    nanoseconds are ``pandas.Timestamp``.
    """

    columns: tuple[str, ...] = ()
    batches: bool = False

    def __init__(
        self,
        *paths: str | os.PathLike[str],
        columns: Sequence[str] | None = None,
        batches: bool = False,
        partitions: Mapping[str, type] | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(*paths, storage_options=storage_options)
        object.__setattr__(self, "columns", _check_columns(columns))
        object.__setattr__(self, "batches", bool(batches))
        self._set_partitions(partitions)

    def _rows(self) -> dict[str, Any]:
        kind = "batches" if self.batches else "table"
        return {"kind": kind, "columns": self.columns, **self._partition_rows()}


INPUT_FORMATS: dict[str, Callable[..., Files]] = {
    "lines": Files,
    "csv": Csv,
    "jsonl": JsonLines,
    "json": JsonArray,
    "excel": Excel,
    "parquet": Parquet,
    "records": TextRecords,
    "text": WholeFiles,
    "bytes": WholeFiles,
}
"""The file class for each input format name that ``map-reduce run`` accepts."""
