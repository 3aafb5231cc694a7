"""Validates the file layout arguments of ``save``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from numbers import Integral
from typing import Literal, NamedTuple, get_args

from map_reduce.errors import ConfigError, did_you_mean, shown
from map_reduce.writers.file_limits import FileLimits

SaveMode = Literal["error", "overwrite", "append"]

_PARTITION_NAME = re.compile(r"[^\W_][\w .-]*")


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
