"""Groups the GPU loops that one thread iterates over at the same time.

A loop is a ``server.map`` or the iteration over a pipeline. Such loops are chained, zipped or
nested, so each one advances only if the others do. If they took turns on a GPU, every turn would
last for a few batches and reload a model. A node therefore lets the loops of a group share a GPU if
it has too few (``workers/pool/fair_shares.py``).
"""

from __future__ import annotations

import os
import threading
import weakref
from typing import Protocol


class _Run(Protocol):
    @property
    def is_running(self) -> bool: ...


class GpuGroup:
    """The GPU loops of one thread."""

    def __init__(self) -> None:
        self._name = ""
        self._runs: list[weakref.ref[_Run]] = []

    def choose_name(self) -> str:
        """Return the group's name for a run that is about to start.

        The name changes once all earlier runs have finished, so that the new run waits for their
        workers to exit.
        """
        self._runs = [ref for ref in self._runs if (other := ref()) and other.is_running]
        if not self._runs:
            self._name = os.urandom(8).hex()
        return self._name

    def add(self, run: _Run) -> None:
        self._runs.append(weakref.ref(run))


class _CurrentThread(threading.local):
    def __init__(self) -> None:
        self.gpu_group = GpuGroup()


CURRENT_THREAD = _CurrentThread()
"""Holds each thread's group. A thread that reads a loop's input adopts the group of that loop."""
