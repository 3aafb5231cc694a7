"""Builds the input of ``map-reduce run`` from its flags."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from map_reduce.errors import (
    ConfigError,
)
from map_reduce.files import INPUT_FORMATS, Files

INPUT_FLAGS = (
    "begin",
    "separator",
    "header",
    "skip_lines",
    "escape",
    "quotes",
    "decimal",
    "sheet",
    "array",
    "members",
)

_ESCAPED = {"\\n": "\n", "\\t": "\t", "\\0": "\0"}


def files_from_flags(
    format: str, paths: Iterable[str], encoding: str | None, flags: Mapping[str, str | int | None]
) -> Files:
    """Return the input of ``map-reduce run``, by the name of its ``--input-format``.

    Args:
        flags: the flags in :data:`INPUT_FLAGS`, None for those that were not given.

    Raises:
        ConfigError: a flag does not belong to the format.
    """
    import inspect  # late: only commands need it

    arguments: dict[str, Any] = {name: value for name, value in flags.items() if value is not None}
    if format == "lines" and arguments.keys() & {"sheet", "array"}:
        format = "excel" if "sheet" in arguments else "json"
    if "separator" in arguments:  # a shell passes \\n as two characters
        arguments["separator"] = re.sub(
            r"\\[nt0]", lambda escape: _ESCAPED[escape[0]], arguments["separator"]
        )
    if "header" in arguments:
        arguments["header"] = [name.strip() for name in arguments["header"].split(",")]
    if unknown := arguments.keys() - inspect.signature(INPUT_FORMATS[format]).parameters.keys():
        flag = min(unknown).replace("_", "-")
        raise ConfigError(f"--{flag} is not for --input-format {format}")
    if format == "bytes":
        arguments["binary"] = True
    if format not in ("parquet", "excel") and encoding is not None:
        arguments["encoding"] = encoding
    return INPUT_FORMATS[format](*paths, **arguments)
