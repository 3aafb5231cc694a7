"""Selects whether the bytes of a saved file can depend on how many rows were written at a time.

The output of isal and the pages of Parquet depend on the sizes of the writes. With *fixed chunks*,
these sizes depend only on the rows. So the script can merge the files of a divided task into
exactly the file that an undivided task writes (docs/decisions/0064-work-stealing.md).

The setting is a context variable, because it applies to every function that writes or rewrites a
file during a task or a save.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_has_fixed_chunks = ContextVar("has_fixed_chunks", default=False)


def has_fixed_chunks() -> bool:
    """Return whether files are being written in fixed chunks."""
    return _has_fixed_chunks.get()


@contextmanager
def fixed_chunks(is_enabled: bool = True) -> Iterator[None]:
    """Write all files in fixed chunks during the ``with`` block, if ``is_enabled``."""
    token = _has_fixed_chunks.set(is_enabled)
    try:
        yield
    finally:
        _has_fixed_chunks.reset(token)
