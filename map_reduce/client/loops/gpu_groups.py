"""Groups the GPU loops that one thread iterates over at the same time.

Such loops are chained, zipped or nested, so each one advances only if the others do. If they took
turns on a GPU, every turn would last for a few batches and reload a model. A node therefore lets
the loops of a group share a GPU if it has too few (``workers/pool/fair_shares.py``).
"""

from __future__ import annotations

import threading
import weakref
from typing import Protocol


class _Run(Protocol):
    id: str
    is_open: bool


class GpuGroup:
    """The GPU loops of one thread."""

    def __init__(self) -> None:
        self._name = ""
        self._runs: list[weakref.ref[_Run]] = []

    def join(self, run: _Run) -> str:
        """Add a run that is about to start, and return the name of its group.

        The name changes once all earlier runs have finished, so that the new run waits for their
        workers to exit.
        """
        self._runs = [ref for ref in self._runs if (other := ref()) and other.is_open]
        if not self._runs:
            self._name = run.id
        self._runs.append(weakref.ref(run))
        return self._name


class _CurrentThread(threading.local):
    def __init__(self) -> None:
        self.gpu_group = GpuGroup()


CURRENT_THREAD = _CurrentThread()
"""Holds each thread's group. A thread that reads a loop's input adopts the group of that loop."""
