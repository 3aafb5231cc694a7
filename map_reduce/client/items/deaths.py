"""Defines the error of a call that ends its worker. Its base class is slow to import."""

from __future__ import annotations

from concurrent.futures.process import BrokenProcessPool

from map_reduce.errors import WorkerDiedError


class CallWorkerDiedError(WorkerDiedError, BrokenProcessPool):
    """Code for the standard pool catches it too, although the executor goes on."""


CallWorkerDiedError.__name__ = WorkerDiedError.__name__  # programs record errors by this name
