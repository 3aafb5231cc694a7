"""Defines the error for a call that kills its worker.

It has its own module because its base class is slow to import.
"""

from __future__ import annotations

from concurrent.futures.process import BrokenProcessPool

from map_reduce.errors import WorkerDiedError


class CallWorkerDiedError(WorkerDiedError, BrokenProcessPool):
    """Code for the standard pool catches it too, although the executor keeps running."""


CallWorkerDiedError.__name__ = WorkerDiedError.__name__  # programs record errors by this name
