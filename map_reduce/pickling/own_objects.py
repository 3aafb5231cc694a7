"""Passes the original exceptions, instead of copies, from inline attempts to the script."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

ERRORS_MAX = 32
"""Maximum number of original exceptions to retain. The script gets copies of older ones."""

TOKEN_BYTES = 16

_raised: ContextVar[list[BaseException] | None] = ContextVar(
    "the errors of an attempt", default=None
)
_errors: dict[bytes, BaseException] = {}


@contextmanager
def tracking_original_errors() -> Iterator[list[BaseException]]:
    """Wrap an attempt that runs in the script, and yield a list that collects its errors."""
    raised: list[BaseException] = []
    token = _raised.set(raised)
    try:
        yield raised
    finally:
        _raised.reset(token)


def link_error(error: BaseException, pickled: bytes) -> bytes:
    """Return an exception's pickle, followed in an inline attempt by a token for
    :func:`pop_original_error`.

    Unpickling ignores the token, because it comes after the end of the pickle.
    """
    if (raised := _raised.get()) is None:
        return pickled
    raised.append(error)
    if not isinstance(error, Exception):
        return pickled
    _errors[token := os.urandom(TOKEN_BYTES)] = error
    for old in [*_errors][:-ERRORS_MAX]:
        _errors.pop(old, None)
    return pickled + token


def pop_original_error(pickled: bytes) -> BaseException | None:
    """Return the original exception for a pickle, including its traceback.

    Returns None if the exception was raised in another process, or has already been taken.
    """
    return _errors.pop(pickled[-TOKEN_BYTES:], None)
