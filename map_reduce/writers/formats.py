"""The registry of file formats in which results can be saved.

An *encoder* converts one job result or one pipeline item, and raises OutputError if the format
cannot represent it. The *file kind* determines what happens to the encoded values::

    text      They are written directly. Each is a str with a newline, or bytes without one.
    csv       They are rows. All files get the same columns, and a header if one is wanted.
    parquet   They are cells. A file is written once the types of its columns are known.
    pickle    There is no encoder. The script pickles many results together.

Tasks and the script use the same writer for each file kind. A new text format therefore needs only
its encoders, an entry in :data:`FORMATS`, and its name in ``OutputPart``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

from map_reduce.errors import ConfigError, did_you_mean, shortened, shown
from map_reduce.util import hints
from map_reduce.util.plurals import format_count
from map_reduce.writers import text
from map_reduce.writers.compressors import Compressor, make_compressor

Header = bool | Sequence[str] | None
"""A CSV ``header`` option: a bool, a list of column names, or None to decide from the results."""

FileKind = Literal["text", "csv", "parquet", "pickle"]
ResultEncoder = Callable[[Any, Any], Any]
ItemEncoder = Callable[[Any], Any]


class FileFormat(NamedTuple):
    """The properties of an output format, as an entry in :data:`FORMATS`.

    Attributes:
        encoders: creates the encoder for key-value results and the encoder for items. It imports
            their dependencies lazily, since most runs do not need them. None if tasks cannot write
            the format.
        takes_only_lines: whether every item must be a string or a number.
        package: the name of a module that must be installed.
        separator: the character between the cells of a row.
    """

    suffix: str
    kind: FileKind
    encoders: Callable[[], tuple[ResultEncoder, ItemEncoder]] | None
    has_header: bool = False
    can_be_compressed: bool = True
    takes_only_lines: bool = False
    package: str = ""
    separator: str = ","


def _csv_format(suffix: str, separator: str, *, raw: bool) -> FileFormat:
    def make_encoders() -> tuple[ResultEncoder, ItemEncoder]:
        from map_reduce.writers.csv_results import csv_item_encoder, csv_result_encoder

        return csv_result_encoder(raw=raw, separator=separator), csv_item_encoder(raw=raw)

    return FileFormat(suffix, "csv", make_encoders, has_header=True, separator=separator)


def _table_encoders() -> tuple[ResultEncoder, ItemEncoder]:
    from map_reduce.writers.arrow_table import check_fits_table
    from map_reduce.writers.items import item_to_table_row

    return check_fits_table, item_to_table_row


FORMATS = {
    "jsonl": FileFormat("jsonl", "text", text.json_encoders),
    "text": FileFormat(
        "txt", "text", lambda: (text.result_to_text, text.item_to_line), takes_only_lines=True
    ),
    "csv": _csv_format("csv", ",", raw=False),
    "csv-raw": _csv_format("csv", ",", raw=True),
    "tsv": _csv_format("tsv", "\t", raw=False),
    "tsv-raw": _csv_format("tsv", "\t", raw=True),
    "json": FileFormat("json", "text", text.json_encoders),
    "lines": FileFormat(
        "txt", "text", lambda: (text.result_to_lines, text.item_to_line), takes_only_lines=True
    ),
    "parquet": FileFormat(
        "parquet", "parquet", _table_encoders, can_be_compressed=False, package="pyarrow"
    ),
    "pickle": FileFormat("pickle", "pickle", None),
}

TASK_FORMATS = tuple(name for name, row in FORMATS.items() if row.encoders)
"""The formats that tasks can write, and that are thus available to ``save_as`` and pipelines."""

COMPRESSIONS = ("gz", "zst")
"""The suffixes of compressed formats, as in ``csv.gz``."""


def look_up_format(format: str) -> FileFormat:
    """Return the :data:`FORMATS` entry for a format name, ignoring any compression suffix."""
    return FORMATS[split_format(format)[0]]


def make_packer(format: str) -> Compressor | None:
    """Return the filter that turns a format's lines into a file's bytes, if they differ."""
    base, compression = split_format(format)
    compressor = make_compressor(compression) if compression else None
    if base != "json":
        return compressor
    # Imported lazily, because few runs need it.
    from map_reduce.writers.json_array import ArrayPacker

    return ArrayPacker(compressor)


def is_merge_byte_identical(format: str) -> bool:
    """Return whether merging files in this format gives the same bytes as writing a single file.

    Parquet pages and isal's gzip output depend on how many rows were written at a time.
    """
    return format != "parquet" and split_format(format)[1] != "gz"


def file_extension(format: str) -> str:
    """Return the file extension for a format, such as ``txt.gz``."""
    return ".".join(filter(None, (look_up_format(format).suffix, split_format(format)[1])))


def format_by_extension(path: str | os.PathLike[str]) -> str:
    """Return the format implied by a file name like ``totals.csv.gz``, or an empty string."""
    suffixes = os.path.basename(os.fspath(path).rstrip("/")).lower().split(".")[1:]
    compression = f".{suffixes.pop()}" if suffixes and suffixes[-1] in COMPRESSIONS else ""
    suffix = suffixes[-1] if suffixes else ""
    suffix = "jsonl" if suffix == "ndjson" else suffix
    return next((name + compression for name in TASK_FORMATS if FORMATS[name].suffix == suffix), "")


def result_encoder(format: str) -> ResultEncoder:
    """Return the encoder for a job's results. ``format`` must be one of :data:`TASK_FORMATS`."""
    return _make_encoders(format)[0]


def item_encoder(format: str) -> ItemEncoder:
    """Return the encoder for a pipeline's items. ``format`` must be one of :data:`TASK_FORMATS`.

    The encoder returns copies, so modifying an item afterwards does not affect the file.
    """
    return _make_encoders(format)[1]


def _make_encoders(format: str) -> tuple[ResultEncoder, ItemEncoder]:
    encoders = look_up_format(format).encoders
    assert encoders is not None
    return encoders()


def as_item_format(format: str) -> str:
    """Return the format name stored for files of pipeline items, for which "text" means "lines"."""
    return "lines" + format[4:] if split_format(format)[0] == "text" else format


def suggest_workbook(format: str) -> str:
    """Return a hint for a format or an extension of Excel, which cannot be saved, or else ""."""
    if format.lower() not in ("excel", "xls", "xlsx"):
        return ""
    return '. For a workbook, write to_pandas().to_excel("out.xlsx", index=False)'


def check_format(format: str, allowed: tuple[str, ...] = tuple(FORMATS)) -> None:
    """Raise ConfigError unless ``format`` is an allowed format or a compressed variant of one."""
    base, dot, compression = str(format).partition(".")
    if base not in allowed or (dot and compression not in COMPRESSIONS):
        hint = did_you_mean(base, allowed) if base not in allowed else ""
        hint = suggest_workbook(base) or hint
        examples = " or ".join(f"{allowed[0]}.{suffix}" for suffix in COMPRESSIONS)
        raise ConfigError(
            f"results can be saved as {', '.join(allowed)}, or compressed, as {examples}, not as "
            f"{format!r}{hint}"
        )
    row = FORMATS[base]
    if compression:
        if not row.can_be_compressed:
            raise ConfigError(
                f"{base.title()} files are already compressed: save results as {base!r}"
            )
        make_compressor(compression)
    if row.package:
        # Imported lazily, because few jobs need it.
        from importlib.util import find_spec

        if find_spec(row.package) is None:
            raise ConfigError(f"to save {base.title()} files, {hints.install(row.package)}")


def check_header(header: Header, format: str) -> None:
    """Raise ConfigError if ``header`` is invalid, or if the format does not support headers."""
    if header is None or header is False:
        return
    if header is not True:
        is_list = isinstance(header, Sequence) and not isinstance(header, str)
        if not (is_list and header and all(isinstance(name, str) for name in header)):
            raise ConfigError(
                "header must be True, False or a list of names such as ['city', 'total'], got "
                f"{shown(header)}"
            )
        if len(set(header)) < len(header):
            raise ConfigError(f"column names must be unique, got {header!r}")
    if not look_up_format(format).has_header:
        raise ConfigError(
            f"only CSV and TSV files have a header, but the format is {format}; use the csv format"
        )


def choose_header(header: Header, names: Sequence[str], *, has_rows: bool) -> Sequence[str] | None:
    """Return the header row for files with the columns ``names``, or None for no header.

    Raises:
        ConfigError: ``header`` has a different number of names.
    """
    if header is None or isinstance(header, bool):
        return None if header is False else names
    if has_rows and len(header) != len(names):
        raise ConfigError(
            f"the results have {format_count(len(names), 'column')} "
            f"({shortened(', '.join(names), 200)}), but the header has {len(header)}: {header!r}. "
            "Give a name for each column"
        )
    return header


def split_format(format: str) -> tuple[str, str]:
    """Split a name like ``csv.gz`` into its base format and its (possibly empty) compression."""
    base, _, compression = format.partition(".")
    return base, compression
