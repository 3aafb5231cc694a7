"""Marks several jobs as one run, in which a result that is cached by item serves only one item."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_series: ContextVar[str] = ContextVar("the run of the jobs that are being submitted", default="")


class JobSeries:
    """A run that consists of several jobs, such as the windows of a loop."""

    def __init__(self) -> None:
        self._run = os.urandom(16).hex()

    @contextmanager
    def submitting(self) -> Iterator[None]:
        """Make the jobs that the block submits part of this run."""
        token = _series.set(self._run)
        try:
            yield
        finally:
            _series.reset(token)


def find_series() -> str:
    """Return the key of the current series, or "" if a job is a run of its own."""
    return _series.get()
