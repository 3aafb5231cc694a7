"""Lets a user function exclude its set-up from the time that is measured for a record.

The attempt that owns the clock and the function that stops it do not know each other, so they meet
in a context variable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar

PauseClock = Callable[[], AbstractContextManager[None]]


_PAUSE: ContextVar[PauseClock] = ContextVar(
    "how the clock of records is stopped", default=nullcontext
)


def task_setup() -> AbstractContextManager[None]:
    """Wrap work that a function does for its task, not for its present record. Otherwise that
    record would seem heavy, and other records would be given to another worker, which would do the
    same work again."""
    return _PAUSE.get()()


@contextmanager
def using_clock_pause(pause: PauseClock) -> Iterator[None]:
    """Use ``pause`` to stop the clock in :func:`task_setup`."""
    token = _PAUSE.set(pause)
    try:
        yield
    finally:
        _PAUSE.reset(token)
