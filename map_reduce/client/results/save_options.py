"""Validates the file layout arguments of ``save``, and infers the format from a file extension."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from numbers import Integral
from typing import Literal, NamedTuple, get_args

from map_reduce.errors import ConfigError, did_you_mean, shown
from map_reduce.util.user_warnings import warn
from map_reduce.writers.file_limits import FileLimits
from map_reduce.writers.formats import file_extension, format_by_extension, suggest_workbook

SaveMode = Literal["error", "overwrite", "append"]

_PARTITION_NAME = re.compile(r"[^\W_][\w .-]*")

_OTHER_EXTENSION = re.compile(
    r"\.(xlsx?|ods|tsv|orc|avro|feather|arrow|pq|zip)(\.gz|\.zst)?$", re.IGNORECASE
)
"""Matches the extensions of common formats that cannot be saved."""


class SaveOptions(NamedTuple):
    """The validated file layout arguments of :meth:`Pipeline.save`."""

    mode: SaveMode = "error"
    partition_by: tuple[str, ...] = ()
    single_file: bool = False
    rows_per_file: int | None = None
    bytes_per_file: int | None = None

    @property
    def limits(self) -> FileLimits:
        return FileLimits(self.rows_per_file, self.bytes_per_file)


def check_save_options(
    mode: SaveMode,
    partition_by: str | Sequence[str] | None,
    single_file: bool,
    rows_per_file: int | None = None,
    bytes_per_file: int | None = None,
) -> SaveOptions:
    """Validate the arguments, and return them as :class:`SaveOptions`. Raises ConfigError."""
    modes = get_args(SaveMode)
    if mode not in modes:
        raise ConfigError(
            f"mode must be 'error', 'overwrite' or 'append', got {shown(mode)}"
            f"{did_you_mean(str(mode), modes)}"
        )
    if not isinstance(single_file, bool):
        raise ConfigError(f"single_file must be True or False, got {shown(single_file)}")
    names = check_partition_by(partition_by)
    rows = _check_limit("rows_per_file", rows_per_file, "100_000")
    size_bytes = _check_limit("bytes_per_file", bytes_per_file, "500_000_000 for 500 MB")
    needs_folder = {
        "partition_by": names,
        "mode='append'": mode == "append",
        "rows_per_file": rows,
        "bytes_per_file": size_bytes,
    }
    for other, is_given in needs_folder.items():
        if single_file and is_given:
            raise ConfigError(f"{other} needs a folder with several files; remove single_file=True")
    return SaveOptions(mode, names, single_file, rows, size_bytes)


def _check_limit(name: str, limit: object, example: str) -> int | None:
    if limit is None:
        return None
    if isinstance(limit, bool) or not isinstance(limit, Integral) or int(limit) < 1:
        raise ConfigError(
            f"{name} must be an int of at least 1, such as {example}, got {shown(limit)}"
        )
    return int(limit)


def check_partition_by(partition_by: str | Sequence[str] | None) -> tuple[str, ...]:
    """Validate ``partition_by``, and return its column names as a tuple. Raises ConfigError."""
    names = (partition_by,) if isinstance(partition_by, str) else partition_by
    if names is None:
        return ()
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise ConfigError(
            f"partition_by must be a column name or a list of names, got {shown(partition_by)}. "
            "To compute a column, use assign(year=…) first"
        )
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(f"partition_by has the column {name!r} twice; name it once")
        if not _PARTITION_NAME.fullmatch(name):
            raise ConfigError(
                f"other programs cannot read the column {name!r} from the name of a folder. Rename "
                "it: begin with a letter, and use only letters, digits, spaces, '_', '-' and '.'"
            )
    return tuple(names)


def choose_format(
    path: str | os.PathLike[str], format: str, options: SaveOptions, *, has_header: bool
) -> str:
    """Return the explicit format, or else the format for the path's extension, or else the default.

    Warns if a folder with a misleading extension gets the default.

    Raises:
        ConfigError: a single file would get a misleading extension.
    """
    by_extension = format_by_extension(path)
    if options.single_file and not (format or by_extension) and os.path.splitext(path)[1]:
        hint = suggest_workbook(os.path.splitext(path)[1][1:]) or ", or pass format="
        raise ConfigError(
            f"no format matches the extension of {os.path.basename(path)!r}; use .csv, .jsonl, "
            f".parquet or .txt{hint}"
        )
    if options.single_file and format and by_extension:
        extension = file_extension(format)
        if extension != file_extension(by_extension):
            raise ConfigError(
                f"the format is {format}, but {os.path.basename(path)!r} has the extension of "
                f"{by_extension}; use a name that ends with .{extension}"
            )
    if chosen := format or by_extension:
        return chosen
    default = "csv" if has_header else "jsonl"
    warn_if_named_like_other_format(path, default)
    return default


def warn_if_named_like_other_format(folder: str | os.PathLike[str], default: str) -> None:
    """Warn if a folder gets the default format, but has the extension of an unsupported one."""
    name = os.path.basename(os.fspath(folder).rstrip("/"))
    if match := _OTHER_EXTENSION.search(name):
        warn(
            f"{name!r} will be a folder of .{default} files, because results cannot be saved as "
            f".{match[1]}. For one file that a spreadsheet opens, choose a name that ends with "
            f'.csv, and pass single_file=True. To keep this folder, pass format="{default}"'
            f"{suggest_workbook(match[1])}"
        )
