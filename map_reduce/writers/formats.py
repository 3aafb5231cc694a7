"""Names the formats in which results can be saved."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from map_reduce.errors import ConfigError, OutputError, did_you_mean, shortened, shown
from map_reduce.writers.compressors import make_compressor

Header = bool | Sequence[str] | None
"""Whether CSV files begin with a row of names, or these names; None leaves it to the results."""


TEXT_FORMATS = ("jsonl", "text", "csv", "csv-raw", "lines")
"""The formats that are text."""


TASK_FORMATS = (*TEXT_FORMATS, "parquet")
"""The formats in which reduce tasks can write their results."""


FORMATS = (*TASK_FORMATS, "pickle")
"""All formats. Only the client writes pickles."""


COMPRESSIONS = ("gz", "zst")
"""Suffixes for compressed formats, as in ``csv.gz``."""


def check_format(format: str, allowed: tuple[str, ...] = FORMATS) -> None:
    """Raise ConfigError if this is not one of these formats, compressed or not."""
    base, dot, packing = str(format).partition(".")
    if base not in allowed or (dot and packing not in COMPRESSIONS):
        hint = did_you_mean(base, allowed) if base not in allowed else ""
        packed = " or ".join(f"{allowed[0]}.{packing}" for packing in COMPRESSIONS)
        raise ConfigError(
            f"results can be saved as {', '.join(allowed)}, or compressed, as {packed}, not as "
            f"{format!r}{hint}"
        )
    if packing:
        if base == "parquet":
            raise ConfigError("Parquet files are already compressed: save results as 'parquet'")
        make_compressor(packing)
    if base == "parquet":
        from importlib.util import find_spec  # late: few jobs need it

        if find_spec("pyarrow") is None:
            raise ConfigError("to save Parquet files, run pip install pyarrow")


def check_header(header: Header, format: str) -> None:
    """Raise ConfigError if this is no header, or if files of this format cannot have one."""
    if header is None or header is False:
        return
    if header is not True:
        is_list = isinstance(header, Sequence) and not isinstance(header, str)
        if not (is_list and header and all(isinstance(name, str) for name in header)):
            raise ConfigError(
                f"header is {shown(header)}; it is True, False, or a list of names such as "
                "['city', 'total']"
            )
        if len(set(header)) < len(header):
            raise ConfigError(f"the names of columns must differ, but they are {header!r}")
    if not is_csv(format):
        raise ConfigError(
            f"only CSV files have a header, but the format is {format}; choose the format csv"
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
            f"the results have {len(names)} columns ({shortened(', '.join(names), 200)}), but the "
            f"header has {len(header)}: {header!r}. Give a name for each column"
        )
    return header


def is_csv(format: str) -> bool:
    """Whether this is a format of CSV, compressed or not."""
    return split_format(format)[0] in ("csv", "csv-raw")


def split_format(format: str) -> tuple[str, str]:
    """Return one of :data:`FORMATS`, and one of :data:`COMPRESSIONS` or ""."""
    base, _, packing = format.partition(".")
    return base, packing


def unwritable_error(target: str, key: Any, value: Any, reason: str) -> OutputError:
    """Return the error for a result that cannot be written in a format."""
    result = shortened(f"{key!r}: {value!r}")
    return OutputError(
        f"a result cannot be written as {target}: {reason}. It is {result}. Return another type "
        'from reduce, or save the results in another format; "pickle" accepts nearly any type'
    )


def unwritable_item_error(target: str, item: Any, reason: str, advice: str) -> OutputError:
    """Return the error for an item of a pipeline that cannot be written in a format."""
    return OutputError(
        f"an item cannot be written as {target}: {reason}. It is {shown(item, 100)}. {advice}"
    )
