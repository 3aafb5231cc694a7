"""Lists, names and pickles the parts of a ``Source``."""

from __future__ import annotations

import os
import stat
from collections import Counter
from collections.abc import Sequence
from typing import Any

from map_reduce.client.inputs.kinds import SourceInput, new_converter_id
from map_reduce.errors import InputTypeError
from map_reduce.execution.diagnostics.error_text import sanitize_text
from map_reduce.messages.splits import SourcePart
from map_reduce.shipping.items import pickle_items
from map_reduce.source import Source
from map_reduce.util.redaction import redact_links

REPR_CHARACTERS_MAX = 120
PATH_CHARACTERS_MAX = 1000


def describe_source(source: Source[Any]) -> SourceInput:
    """Return a source as a job input, with one split per part.

    Raises:
        InputTypeError: a part cannot be pickled.
    """
    parts = tuple(source._parts)
    function = new_converter_id()
    splits = tuple(
        SourcePart(name, function, _pickle_part(part, index), size_bytes=find_file_size(part) or 0)
        for index, (name, part) in enumerate(zip(_name_parts(parts), parts, strict=True))
    )
    return SourceInput(
        splits, converters={function: source._read}, parts=parts, version=source._version
    )


def measure_source(source: Source[Any]) -> int | None:
    """Return the total size of a source whose parts are a list of files, and otherwise None."""
    # Listing any other kind of parts can be expensive, as it is for a database.
    if not isinstance(source._parts, list | tuple):
        return None
    sizes = [*map(find_file_size, source._parts)]
    return None if None in sizes else sum(filter(None, sizes))


def find_file_size(part: object) -> int | None:
    """Return the size of the regular file that a part names, or None if it names none."""
    if not isinstance(part, str | os.PathLike):
        return None
    try:
        status = os.stat(part)
    except (OSError, ValueError):
        # A null character in the string causes ValueError.
        return None
    return status.st_size if stat.S_ISREG(status.st_mode) else None


def _name_parts(parts: Sequence[Any]) -> list[str]:
    """Return a unique name for each part, for errors, origins and seeds."""
    names = [sanitize_text(redact_links(name)) for name in map(_describe_part, parts)]
    counts = Counter(names)
    return [
        name if name and counts[name] == 1 else f"{name or 'part'} #{index}"
        for index, name in enumerate(names)
    ]


def _describe_part(part: object) -> str:
    """Return a short description that is the same in every run, or "" if the part has none."""
    if isinstance(part, str | os.PathLike):
        path = os.fsdecode(part)
        return path if len(path) <= PATH_CHARACTERS_MAX and "\n" not in path else ""
    text = repr(part)
    is_usable = len(text) <= REPR_CHARACTERS_MAX and "\n" not in text and " at 0x" not in text
    return f"part {text}" if is_usable else ""


def _pickle_part(part: object, index: int) -> bytes:
    try:
        return pickle_items([part], index)
    except InputTypeError as error:
        raise InputTypeError(
            f"in the parts of the Source, {error}. Open files and connections in read()"
        ) from error.__cause__
