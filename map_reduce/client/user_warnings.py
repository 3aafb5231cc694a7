"""Issues warnings that point to the user's own line of code."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from map_reduce.util.environment import PACKAGE_FOLDER

_is_muted = ContextVar("warnings are muted", default=False)


@contextmanager
def no_warnings() -> Iterator[None]:
    """Leave out the warnings of this thread, for work that is repeated later."""
    token = _is_muted.set(True)
    try:
        yield
    finally:
        _is_muted.reset(token)


def warn(text: str) -> None:
    """Warn at the line of the user's code that called the library."""
    if _is_muted.get():
        return
    depth, frame = 1, sys._getframe()
    while frame.f_back is not None and frame.f_code.co_filename.startswith(PACKAGE_FOLDER):
        depth, frame = depth + 1, frame.f_back
    warnings.warn(text, stacklevel=depth)
