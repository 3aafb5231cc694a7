"""Lets a user function exclude its setup work from the time measured for a record.

The attempt that owns the clock and the function that pauses it have no reference to each other, so
they communicate through a context variable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar

PauseClock = Callable[[], AbstractContextManager[None]]


_PAUSE: ContextVar[PauseClock] = ContextVar(
    "how the clock of records is stopped", default=nullcontext
)


_PAUSE_TIMEOUT: ContextVar[PauseClock] = ContextVar(
    "how the timeout of a call is stopped", default=nullcontext
)


def outside_call_timeout() -> AbstractContextManager[None]:
    """Return a context manager whose time does not count for a call that has its own timeout.

    Unlike with :func:`task_setup`, it still counts as the record's work.
    """
    return _PAUSE_TIMEOUT.get()()


def task_setup() -> AbstractContextManager[None]:
    """Return a context manager that pauses the per-record clock during a task's one-time setup.

    Otherwise the current record would appear slow, and the remaining records would be moved to
    another worker, which would repeat the setup.
    """
    return _PAUSE.get()()


@contextmanager
def using_clock_pause(pause: PauseClock, *, is_timeout: bool = False) -> Iterator[None]:
    """Make :func:`task_setup` pause the clock with ``pause`` for the duration of a block.

    If the clock measures a call's timeout, :func:`outside_call_timeout` pauses it too.
    """
    token = _PAUSE.set(pause)
    timeout_token = _PAUSE_TIMEOUT.set(pause if is_timeout else nullcontext)
    try:
        yield
    finally:
        _PAUSE_TIMEOUT.reset(timeout_token)
        _PAUSE.reset(token)
