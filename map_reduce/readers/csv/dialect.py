"""Sets up Python's ``csv`` module in the same way for all code that parses CSV."""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

FIELD_CHARACTERS_MAX = 1 << 30


BYTE_ORDER_MARK = "\ufeff"
"""A byte-order mark, which some programs write twice."""


NO_QUOTES_ADVICE = "If quotes are text in this file, pass Csv(…, quotes=False) or --no-quotes"


END_SENTINEL = "\x1eend"
"""Added after the last line, so that csv shows whether a row has ended there."""


@contextmanager
def long_fields() -> Iterator[None]:
    """Allow fields of any length. The user's own setting is restored for user code."""
    before = csv.field_size_limit(FIELD_CHARACTERS_MAX)
    try:
        yield
    finally:
        csv.field_size_limit(before)


def csv_reader(
    lines: Iterable[str], separator: str, *, quoted: bool = True, strict: bool = False
) -> Any:
    """Return a reader of the csv module.

    Args:
        separator: one character, and a space if spaces after it do not belong to the column.
    """
    return csv.reader(
        lines,
        delimiter=separator[0],
        skipinitialspace=len(separator) > 1,
        quoting=csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE,
        strict=strict,
    )
