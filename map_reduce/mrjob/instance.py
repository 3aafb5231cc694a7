"""Holds the state of an ``MRJob`` instance, such as the task for which it was created."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from map_reduce.util.running_task import RunningTask, running_task


class TaskIdentity(NamedTuple):
    """The task for which an instance is created.

    Attributes:
        role: ``mapper``, ``combiner`` or ``reducer``.
        step: the number of the step.
        files: the places of files that options name, by their paths on the client.
    """

    role: str
    step: int
    files: Mapping[str, str]


CURRENT_TASK: ContextVar[TaskIdentity | None] = ContextVar(
    "the task of the instance being made", default=None
)


@contextmanager
def task_scope(task: TaskIdentity) -> Iterator[None]:
    """Instances that are created inside the ``with`` block belong to this task."""
    token = CURRENT_TASK.set(task)
    try:
        yield
    finally:
        CURRENT_TASK.reset(token)


@dataclass
class InstanceState:
    """The state of an instance, in a single attribute: all other names are free for the program.

    Attributes:
        task: the instance's task, or None in the script.
        arguments: its command line.
        file_dests: the options that name files, by their names in ``options``.
        foreign_options: given options that are for Hadoop and others.
        streams: the streams that a test has set.
        running: the task that was running when the instance was created.
    """

    task: TaskIdentity | None
    arguments: list[str]
    file_dests: set[str] = field(default_factory=set)
    foreign_options: list[str] = field(default_factory=list)
    streams: dict[str, Any] = field(default_factory=dict)
    running: RunningTask = field(default_factory=running_task)
