"""Configures Python's ``csv`` module consistently for all code that parses CSV."""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

FIELD_CHARACTERS_MAX = 1 << 30


BYTE_ORDER_MARK = "\ufeff"
"""A byte-order mark, which some programs write twice."""


NO_QUOTES_HINT = "If quotes are text in this file, pass Csv(…, quotes=False) or --no-quotes"


END_SENTINEL = "\x1eend"
"""A line appended to the input, which reveals whether the last real line completed a row."""


@contextmanager
def unlimited_field_size() -> Iterator[None]:
    """Temporarily lift the ``csv`` module's field size limit, then restore the user's setting."""
    before = csv.field_size_limit(FIELD_CHARACTERS_MAX)
    try:
        yield
    finally:
        csv.field_size_limit(before)


def csv_reader(
    lines: Iterable[str], separator: str, *, quoted: bool = True, strict: bool = False
) -> Any:
    """Return a ``csv.reader`` for the given dialect.

    Args:
        separator: the delimiter character, followed by a space if spaces after it should be
            skipped.
    """
    return csv.reader(
        lines,
        delimiter=separator[0],
        skipinitialspace=len(separator) > 1,
        quoting=csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE,
        strict=strict,
    )
