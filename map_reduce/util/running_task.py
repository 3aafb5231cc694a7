"""Gives functions access to the current task, for example to reset its timeout."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from types import MappingProxyType


class RunningTask:
    """The current task, as seen by the functions that it calls.

    This base class provides the defaults that apply outside any task.

    Attributes:
        number: unique among a job's map tasks, and among its reduce tasks.
        input: the index of the input that the task maps, in a stage or in a seeded job.
        shared_files: the files of the blocks that the task's split shares with other splits, by
            name.
        has_fallback_node: whether the task's loop can try another node if this node cannot run it.
    """

    number = 0
    input = 0
    has_fallback_node = False
    shared_files: Mapping[str, Path] = MappingProxyType({})

    def keep_alive(self) -> None:
        """Restart the timeout for the current record or key. Any thread can call this method."""

    def hand_over_record(self, error: BaseException) -> bool:
        """End the task before its current record, if that has raised ``WorkerBrokenError``.

        Return whether it has ended. The record must not have produced any output.
        """
        return False

    def trace_reading(self, describe: Callable[[], str]) -> None:
        """Name the record that is being read in the crash trace, if the task has one."""

    def byte_range(self, path: str, line: int) -> tuple[int, int]:
        """Return a line's byte offset in an input file, and the task's byte count from there."""
        return 0, 0


_TASK: ContextVar[RunningTask | None] = ContextVar("the running task", default=None)

DOWNLOADS: ContextVar[Path | None] = ContextVar("the folder for downloads", default=None)
"""The folder for downloads, shared by all tasks of the current job on this node."""


def running_task() -> RunningTask:
    """Return the task that the current thread is running."""
    return _TASK.get() or RunningTask()


@contextmanager
def running(task: RunningTask) -> Iterator[None]:
    """Make :func:`running_task` return ``task`` for the duration of a block."""
    token = _TASK.set(task)
    try:
        yield
    finally:
        _TASK.reset(token)
