"""Job-local storage, for state that lives as long as one job, in a worker or in the script.

A worker process serves a single job, so its job-local state lives as long as the process. The
script can run the attempts of many jobs itself (``execution/inline.py``), so it has a separate
:class:`ScriptJob` for each job.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from contextvars import ContextVar
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class ScriptJob:
    """The state of a job whose attempts run in the script's own process.

    Attributes:
        values: this job's value for each :class:`JobLocal`.
        after_attempt: callbacks that undo the current attempt's changes to the process.
        after_job: callbacks that release the job's resources.
    """

    def __init__(self) -> None:
        self.values: dict[JobLocal[Any], Any] = {}
        self.after_attempt = ExitStack()
        self.after_job = ExitStack()


SCRIPT_JOB: ContextVar[ScriptJob | None] = ContextVar("the job in the script", default=None)


def is_in_script() -> bool:
    """Return whether the caller is part of an attempt that runs in the script's own process."""
    return SCRIPT_JOB.get() is not None


class JobLocal(Generic[T]):
    """Storage with a separate value for each job that runs in the script's process.

    All other code shares one process-wide value.

    Args:
        make: creates a new value.
        close: called with a job's value when that job finishes. Only for jobs run in the script.
    """

    def __init__(self, make: Callable[[], T], close: Callable[[T], object] | None = None) -> None:
        self._make = make
        self._close = close
        self._process_value = make()

    def reset(self) -> None:
        """Replace the process-wide value with a new one."""
        self._process_value = self._make()

    def get(self) -> T:
        if (job := SCRIPT_JOB.get()) is None:
            return self._process_value
        if self not in job.values:
            job.values[self] = made = self._make()
            if self._close is not None:
                job.after_job.callback(self._close, made)
        value: T = job.values[self]
        return value
