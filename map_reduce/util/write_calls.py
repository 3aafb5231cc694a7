"""Determines whether code runs on behalf of the function of a ``write``.

The function's own threads do not inherit its context, so a call covers all threads of its job. No
other step runs in the process at the same time, because a step with call limits ends its stage.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from map_reduce.util.job_local import JobLocal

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


def is_writing() -> bool:
    """Return whether the caller runs on behalf of the function of a ``write``."""
    return bool(_running_calls.get())
