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
    "skip_last",
    "pad_rows",
    "escape",
    "quotes",
    "decimal",
    "sheet",
    "array",
    "members",
    "types",
    "missing",
    "empty_rows",
)

_ESCAPED = {"\\n": "\n", "\\t": "\t", "\\0": "\0"}


def files_from_flags(
    format: str, paths: Iterable[str], encoding: str | None, flags: Mapping[str, str | int | None]
) -> Files:
    """Build the input of ``map-reduce run`` for the given ``--input-format``.

    Args:
        flags: the values of :data:`INPUT_FLAGS`, with None for flags that were not given.

    Raises:
        ConfigError: a flag does not apply to the format.
    """
    # This is imported lazily, because only commands need it.
    import inspect

    arguments: dict[str, Any] = {name: value for name, value in flags.items() if value is not None}
    if format == "lines" and arguments.keys() & {"sheet", "array"}:
        format = "excel" if "sheet" in arguments else "json"
    if "separator" in arguments:
        # A shell passes an escape such as \n as two characters.
        arguments["separator"] = re.sub(
            r"\\[nt0]", lambda escape: _ESCAPED[escape[0]], arguments["separator"]
        )
    for flag in arguments.keys() & {"header", "missing"}:
        arguments[flag] = [text.strip() for text in arguments[flag].split(",")]
    if arguments.get("types", "infer") != "infer":
        arguments["types"] = _parse_types(arguments["types"])
    if unknown := arguments.keys() - inspect.signature(INPUT_FORMATS[format]).parameters.keys():
        flag = min(unknown).replace("_", "-")
        raise ConfigError(f"--{flag} cannot be used with --input-format {format}")
    if "missing" in arguments and "types" not in arguments:
        raise ConfigError("--missing is for columns with a type; add --types infer")
    if format == "bytes":
        arguments["binary"] = True
    if format not in ("parquet", "excel") and encoding is not None:
        arguments["encoding"] = encoding
    return INPUT_FORMATS[format](*paths, **arguments)


def _parse_types(text: str) -> dict[str, type | str]:
    # These modules are imported lazily, because few commands specify types.
    from datetime import date, datetime
    from decimal import Decimal

    known = {one.__name__.lower(): one for one in (int, float, Decimal, bool, date, datetime, str)}
    types: dict[str, type | str] = {}
    for part in text.split(","):
        if part.strip() == "infer":
            types["*"] = "infer"
            continue
        name, _, kind = (word.strip() for word in part.rpartition("="))
        if not name or kind.lower() not in known:
            raise ConfigError(
                f"--types has the invalid entry {part!r}; write infer, or NAME=TYPE pairs, as in "
                f"amount=float,day=date. The types are {', '.join(known)}"
            )
        types[name] = known[kind.lower()]
    return types
