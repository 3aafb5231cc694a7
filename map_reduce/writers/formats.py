"""The table of the formats in which results can be saved.

An *encoder* converts one result, or one item of a pipeline, and raises OutputError if the format
cannot hold it. The *file kind* says what happens to the encoded values:

    text      They are the file: each is a str with its line end, or bytes without one.
    csv       They are rows. All files get the same columns and a header, if they are to have one.
    parquet   They are cells. A file is written when the types of its columns are known.
    pickle    There are none: the script pickles many results at once.

Tasks and the script use the same writer for a file kind. So a new format of text needs only its
encoders, its row, and its name in ``OutputPart``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple

from map_reduce.errors import ConfigError, did_you_mean, shortened, shown
from map_reduce.util import hints
from map_reduce.util.plurals import format_count
from map_reduce.writers import text
from map_reduce.writers.compressors import make_compressor

Header = bool | Sequence[str] | None
"""Whether CSV files begin with a row of names, or these names; None leaves it to the results."""

FileKind = Literal["text", "csv", "parquet", "pickle"]
ResultEncoder = Callable[[Any, Any], Any]
ItemEncoder = Callable[[Any], Any]


class FileFormat(NamedTuple):
    """A row of :data:`FORMATS`.

    Attributes:
        encoders: makes the encoders for a key with its value, and for an item. It imports what
            they need, since few runs need it. None if tasks cannot write the format.
        takes_only_lines: whether an item has to be a text or a number.
        package: a module that has to be installed.
    """

    suffix: str
    kind: FileKind
    encoders: Callable[[], tuple[ResultEncoder, ItemEncoder]] | None
    has_header: bool = False
    can_be_compressed: bool = True
    takes_only_lines: bool = False
    package: str = ""


def _csv_encoders(*, raw: bool) -> tuple[ResultEncoder, ItemEncoder]:
    from map_reduce.writers.csv_results import csv_item_encoder, csv_result_encoder

    return csv_result_encoder(raw=raw), csv_item_encoder(raw=raw)


def _table_encoders() -> tuple[ResultEncoder, ItemEncoder]:
    from map_reduce.writers.arrow_table import check_fits_table
    from map_reduce.writers.items import item_to_table_row

    return check_fits_table, item_to_table_row


FORMATS = {
    "jsonl": FileFormat("jsonl", "text", text.json_encoders),
    "text": FileFormat(
        "txt", "text", lambda: (text.result_to_text, text.item_to_line), takes_only_lines=True
    ),
    "csv": FileFormat("csv", "csv", partial(_csv_encoders, raw=False), has_header=True),
    "csv-raw": FileFormat("csv", "csv", partial(_csv_encoders, raw=True), has_header=True),
    "lines": FileFormat(
        "txt", "text", lambda: (text.result_to_lines, text.item_to_line), takes_only_lines=True
    ),
    "parquet": FileFormat(
        "parquet", "parquet", _table_encoders, can_be_compressed=False, package="pyarrow"
    ),
    "pickle": FileFormat("pickle", "pickle", None),
}

TASK_FORMATS = tuple(name for name, row in FORMATS.items() if row.encoders)
"""The formats that tasks can write, and so those of ``save_as`` and of pipelines."""

COMPRESSIONS = ("gz", "zst")
"""Suffixes for compressed formats, as in ``csv.gz``."""


def look_up_format(format: str) -> FileFormat:
    """Return the row of a format, compressed or not."""
    return FORMATS[split_format(format)[0]]


def can_join_exactly(format: str) -> bool:
    """Whether joining files in this format gives exactly the bytes that one task would write.

    The pages of Parquet and the output of isal depend on how many rows were written at a time.
    """
    return format != "parquet" and split_format(format)[1] != "gz"


def file_ending(format: str) -> str:
    """Return the ending of files in this format, such as ``txt.gz``."""
    return ".".join(filter(None, (look_up_format(format).suffix, split_format(format)[1])))


def format_by_ending(path: str | os.PathLike[str]) -> str:
    """Return the format that a name such as ``totals.csv.gz`` asks for, or ""."""
    endings = os.path.basename(os.fspath(path).rstrip("/")).lower().split(".")[1:]
    packing = f".{endings.pop()}" if endings and endings[-1] in COMPRESSIONS else ""
    ending = endings[-1] if endings else ""
    ending = "jsonl" if ending in ("json", "ndjson") else ending
    return next((form + packing for form in TASK_FORMATS if FORMATS[form].suffix == ending), "")


def result_encoder(format: str) -> ResultEncoder:
    """Return the encoder for a job's results, in one of :data:`TASK_FORMATS`."""
    return _make_encoders(format)[0]


def item_encoder(format: str) -> ItemEncoder:
    """Return the encoder for a pipeline's items, in one of :data:`TASK_FORMATS`.

    It returns copies, so later changes to an item do not reach the file.
    """
    return _make_encoders(format)[1]


def _make_encoders(format: str) -> tuple[ResultEncoder, ItemEncoder]:
    encoders = look_up_format(format).encoders
    assert encoders is not None
    return encoders()


def as_item_format(format: str) -> str:
    """Return the format under which files of items are stored: for them, "text" is "lines"."""
    return "lines" + format[4:] if split_format(format)[0] == "text" else format


def check_format(format: str, allowed: tuple[str, ...] = tuple(FORMATS)) -> None:
    """Raise ConfigError if this is not one of these formats, compressed or not."""
    base, dot, packing = str(format).partition(".")
    if base not in allowed or (dot and packing not in COMPRESSIONS):
        hint = did_you_mean(base, allowed) if base not in allowed else ""
        packed = " or ".join(f"{allowed[0]}.{packing}" for packing in COMPRESSIONS)
        raise ConfigError(
            f"results can be saved as {', '.join(allowed)}, or compressed, as {packed}, not as "
            f"{format!r}{hint}"
        )
    row = FORMATS[base]
    if packing:
        if not row.can_be_compressed:
            raise ConfigError(
                f"{base.title()} files are already compressed: save results as {base!r}"
            )
        make_compressor(packing)
    if row.package:
        from importlib.util import find_spec  # late: few jobs need it

        if find_spec(row.package) is None:
            raise ConfigError(f"to save {base.title()} files, {hints.install(row.package)}")


def check_header(header: Header, format: str) -> None:
    """Raise ConfigError if this is no header, or if files of this format cannot have one."""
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
            f"only CSV files have a header, but the format is {format}; use the csv format"
        )


def choose_header(header: Header, names: Sequence[str], *, has_rows: bool) -> Sequence[str] | None:
    """Return the first row of files whose columns have these names, or None if they get none.

    Raises:
        ConfigError: ``header`` has another number of names.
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
    """Return one of :data:`FORMATS`, and one of :data:`COMPRESSIONS` or ""."""
    base, _, packing = format.partition(".")
    return base, packing
