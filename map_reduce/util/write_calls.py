"""Determines whether code runs on behalf of the function of a ``write``.

The function's own threads do not inherit its context, so a call covers all threads of its job. The
exception are the steps with call limits, which continue in the background during the call.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from map_reduce.util.job_local import JobLocal

_is_background_step: ContextVar[bool] = ContextVar("in a step with call limits", default=False)

_running_calls: JobLocal[list[None]] = JobLocal(list)


@contextmanager
def writing() -> Iterator[None]:
    """Attribute the enclosed code, and the threads that it uses, to the function of a ``write``."""
    calls = _running_calls.get()
    calls.append(None)
    try:
        yield
    finally:
        calls.pop()


def mark_background_step() -> None:
    """Mark the current context as that of a step with call limits."""
    _is_background_step.set(True)


def is_writing() -> bool:
    """Return whether the caller runs on behalf of the function of a ``write``."""
    return bool(_running_calls.get()) and not _is_background_step.get()
