"""Builds the input of ``map-reduce run`` from its flags."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from map_reduce.errors import (
    ConfigError,
)
from map_reduce.files import INPUT_FORMATS, Files

FLAGS_OF_INPUTS = ("begin", "separator", "header", "skip_lines", "escape", "quotes")


def files_of(
    format: str, paths: Iterable[str], encoding: str, given: Mapping[str, str | int | None]
) -> Files:
    """Return the input of ``map-reduce run``, by the name of its ``--input-format``.

    Args:
        given: the flags in :data:`FLAGS_OF_INPUTS`, None for those that were not given.

    Raises:
        ConfigError: a flag does not belong to the format.
    """
    import inspect  # late: only commands need it

    how: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    if "separator" in how:  # a shell passes \\n as two characters
        how["separator"] = re.sub(r"\\[nt0]", lambda sign: _ESCAPED[sign[0]], how["separator"])
    if "header" in how:
        how["header"] = [name.strip() for name in how["header"].split(",")]
    if wrong := how.keys() - inspect.signature(INPUT_FORMATS[format]).parameters.keys():
        flag = min(wrong).replace("_", "-")
        raise ConfigError(f"--{flag} is not for --input-format {format}")
    if format == "bytes":
        how["binary"] = True
    if format != "parquet":
        how["encoding"] = encoding
    return INPUT_FORMATS[format](*paths, **how)


_ESCAPED = {"\\n": "\n", "\\t": "\t", "\\0": "\0"}
