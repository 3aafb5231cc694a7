"""Lets a function for whole tasks ask about its task, and tell that it is still at work."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from types import MappingProxyType


class RunningTask:
    """A task as its functions see it. This class itself serves outside of tasks.

    Attributes:
        number: differs between the map tasks of a job, and between its reduce tasks.
        input: the number of the input that it maps, in a stage or in a job with a seed.
        shared_files: the files of the blocks that its split shares with others, by their names.
        has_fallback_node: whether its loop has another node to try if this one cannot run it.
    """

    number = 0
    input = 0
    has_fallback_node = False
    shared_files: Mapping[str, Path] = MappingProxyType({})

    def keep_alive(self) -> None:
        """Start the time limit of the present record or key again. Any thread can call this."""

    def byte_range(self, path: str, line: int) -> tuple[int, int]:
        """Return where a line of an input file begins, and how many bytes of that file the task
        has from there on."""
        return 0, 0


_TASK: ContextVar[RunningTask | None] = ContextVar("the running task", default=None)

DOWNLOADS: ContextVar[Path | None] = ContextVar("the folder for downloads", default=None)
"""Where the running task shares downloads with the other tasks of its job on this node."""


def running_task() -> RunningTask:
    """Return the task that this thread runs."""
    return _TASK.get() or RunningTask()


@contextmanager
def running(task: RunningTask) -> Iterator[None]:
    """Let :func:`running_task` return this task."""
    token = _TASK.set(task)
    try:
        yield
    finally:
        _TASK.reset(token)
