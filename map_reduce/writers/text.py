"""Write results as text: one line or several for each result.

Two places use these formats: reduce tasks, if a job was started with ``save_as``
(``execution/shuffle/segments.py``), and the client, for results that it fetches (``client/results/save.py``).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from map_reduce.errors import ConfigError, did_you_mean
from map_reduce.writers.values import unfit

LineFormat = Callable[[Any, Any], str]
"""Returns the text for a key and its result, with its line end. Raises OutputError."""

TEXTS = ("jsonl", "text", "csv", "csv-raw", "lines")
"""The formats that are text."""

BY_TASKS = (*TEXTS, "parquet")
"""The formats in which reduce tasks can write their results."""

FORMATS = (*BY_TASKS, "pickle")

PACKINGS = ("gz", "zst")
"""Suffixes for compressed formats, as in ``csv.gz``."""


def check_format(format: str, among: tuple[str, ...] = FORMATS) -> None:
    """Raise ConfigError if this is not one of these formats, compressed or not."""
    form, dot, packing = str(format).partition(".")
    if form not in among or (dot and packing not in PACKINGS):
        hint = did_you_mean(form, among) if form not in among else ""
        packed = " or ".join(f"{among[0]}.{packing}" for packing in PACKINGS)
        raise ConfigError(
            f"results can be saved as {', '.join(among)}, or compressed, as {packed}, not as "
            f"{format!r}{hint}"
        )
    if packing:
        if form == "parquet":
            raise ConfigError("Parquet files are already compressed: save results as 'parquet'")
        packer(packing)
    if form == "parquet":
        from importlib.util import find_spec  # late: few jobs need it

        if find_spec("pyarrow") is None:
            raise ConfigError("to save Parquet files, run pip install 'map-reduce[parquet]'")


def split_format(format: str) -> tuple[str, str]:
    """Return one of :data:`FORMATS`, and one of :data:`PACKINGS` or ""."""
    form, _, packing = format.partition(".")
    return form, packing


class Compressor(Protocol):
    """Compresses data piece by piece."""

    def compress(self, data: bytes, /) -> bytes: ...

    def flush(self) -> bytes: ...


def packer(packing: str) -> Compressor:
    """Return a compressor for one of :data:`PACKINGS`. Raises ConfigError if it is not
    installed."""
    if packing == "gz":
        import zlib

        return zlib.compressobj(wbits=16 + zlib.MAX_WBITS)
    try:
        made: Compressor = zstd().ZstdCompressor()
    except ImportError:
        raise ConfigError(
            "to save results compressed with Zstandard, run pip install 'map-reduce[zstd]' here "
            "and on every node; gz needs nothing"
        ) from None
    return made


def zstd() -> Any:
    """Return the module for Zstandard. Raises ImportError if there is none."""
    try:
        from compression import zstd  # type: ignore[import-not-found]  # since Python 3.14
    except ImportError:
        from backports import zstd
    return zstd


def line_of(format: str) -> LineFormat:
    """Return the function that writes a line, for one of :data:`TEXTS`."""
    return _LINES[format]()


def _jsonl() -> LineFormat:
    from map_reduce.writers.values import json_encoder  # few jobs write JSON

    encode = json_encoder()

    def line(key: Any, value: Any) -> str:
        try:
            return encode([key, value]) + "\n"
        except (TypeError, ValueError, RecursionError) as error:
            raise unfit("JSON", key, value, str(error)) from error

    return line


def _text() -> LineFormat:
    def line(key: Any, value: Any) -> str:
        named = str(key)
        text = f"{named}\t{value!s}"
        if "\n" in text or "\r" in text:
            raise unfit("a line of text", key, value, "it contains a line end")
        if "\t" in named:
            raise unfit(
                "a line of text",
                key,
                value,
                "the key contains a tab, which separates keys from values",
            )
        return text + "\n"

    return line


class _Given:
    """A file for the csv module that returns the text instead of writing it."""

    @staticmethod
    def write(text: str) -> str:
        return text


_LIVE = frozenset("=+-@\uff1d\uff0b\uff0d\uff20")
_HARMLESS = r"[+-]|-[\d.,]+(?:[eE][+-]?\d+)?%?"
_ENDS_OF_ROWS = "\r\n;\t"


def _is_live(text: str) -> bool:
    """Whether a spreadsheet could take the text for a formula."""
    return text.lstrip()[:1] in _LIVE and not re.fullmatch(_HARMLESS, text)


def _csv(*, raw: bool = False) -> LineFormat:
    import csv  # both late: few jobs write CSV

    from map_reduce.writers.values import UNKNOWN, scalar_of

    # The csv module quotes text with these characters. They include semicolons and tabs, because in
    # some countries spreadsheets take them for the ends of columns.
    write = csv.writer(_Given(), lineterminator=_ENDS_OF_ROWS).writerow

    def line(key: Any, value: Any) -> str:
        row = [*_columns(key), *_columns(value)]
        for at, column in enumerate(row):
            if type(column) in (int, float) or column is None:
                continue
            if not isinstance(column, str | int | float):
                row[at] = plain = scalar_of(column)
                if plain is UNKNOWN:
                    kind = type(column).__name__
                    raise unfit("a row of CSV", key, value, f"a column cannot be a {kind}")
                column = plain
            if not raw and isinstance(column, str) and _is_live(column):
                row[at] = f"'{column}"
        written: Any = write(row)
        return str(written).removesuffix(_ENDS_OF_ROWS) + "\n"

    return line


def _columns(given: Any) -> Iterator[Any]:
    if isinstance(given, tuple | list):
        yield from given
    else:
        yield given


def _lines() -> LineFormat:
    def line(key: Any, value: Any) -> str:
        lines = (value,) if isinstance(value, str) else value
        try:
            if not isinstance(lines, list | tuple):
                raise TypeError(f"it is of type {type(value).__name__}")
            text = "\n".join([*lines, ""])
        except TypeError as error:
            what = f"neither a str nor a list of them: {error}"
            raise unfit("lines", key, value, what) from error
        if text.count("\n") != len(lines) or "\r" in text:
            raise unfit("lines", key, value, "it contains a line end")
        return text

    return line


_LINES: dict[str, Callable[[], LineFormat]] = {
    "jsonl": _jsonl,
    "text": _text,
    "csv": _csv,
    "csv-raw": lambda: _csv(raw=True),
    "lines": _lines,
}
