"""Keeps the state that lasts for one job, in a worker process or in the script.

A worker process serves one job, so there such state lasts as long as the process. The script can
run the attempts of many jobs itself (``execution/inline.py``), and has a :class:`ScriptJob` for
each of them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from contextvars import ContextVar
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class ScriptJob:
    """A job whose attempts run in the script.

    Attributes:
        values: those of each :class:`JobLocal`.
        after_attempt: undoes what the running attempt has changed in the process.
        after_job: releases what the job holds.
    """

    def __init__(self) -> None:
        self.values: dict[JobLocal[Any], Any] = {}
        self.after_attempt = ExitStack()
        self.after_job = ExitStack()


SCRIPT_JOB: ContextVar[ScriptJob | None] = ContextVar("the job in the script", default=None)


def is_in_script() -> bool:
    """Whether the calling code is part of an attempt that runs in the script's own process."""
    return SCRIPT_JOB.get() is not None


class JobLocal(Generic[T]):
    """A value for this process, and another for each job that runs in the script.

    Args:
        make: returns a new value.
        close: gets the value of a job in the script when that job has ended.
    """

    def __init__(self, make: Callable[[], T], close: Callable[[T], object] | None = None) -> None:
        self._make = make
        self._close = close
        self._of_process = make()

    def get(self) -> T:
        if (job := SCRIPT_JOB.get()) is None:
            return self._of_process
        if self not in job.values:
            job.values[self] = made = self._make()
            if self._close is not None:
                job.after_job.callback(self._close, made)
        value: T = job.values[self]
        return value
