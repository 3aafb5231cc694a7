"""Lets attempts that run in the script use the script's own objects instead of copies."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

ERRORS_MAX = 32
"""How many exceptions can wait for the script. Of older ones, it gets copies."""

TOKEN_BYTES = 16

_raised: ContextVar[list[BaseException] | None] = ContextVar(
    "the errors of an attempt", default=None
)
_errors: dict[bytes, BaseException] = {}


@contextmanager
def using_own_objects() -> Iterator[list[BaseException]]:
    """Surround an attempt in the script. Yields a list that gets the errors that it reports."""
    raised: list[BaseException] = []
    token = _raised.set(raised)
    try:
        yield raised
    finally:
        _raised.reset(token)


def link_error(error: BaseException, pickled: bytes) -> bytes:
    """Return the pickle of an exception. In an attempt in the script, it is followed by a token for
    :func:`take_error`, which unpickling never reaches."""
    if (raised := _raised.get()) is None:
        return pickled
    raised.append(error)
    if not isinstance(error, Exception):
        return pickled
    _errors[token := os.urandom(TOKEN_BYTES)] = error
    for old in [*_errors][:-ERRORS_MAX]:
        _errors.pop(old, None)
    return pickled + token


def take_error(pickled: bytes) -> BaseException | None:
    """Return the exception itself, with its frames, if it was raised in this process and has not
    been taken yet."""
    return _errors.pop(pickled[-TOKEN_BYTES:], None)
