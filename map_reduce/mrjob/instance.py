"""Holds the state of an ``MRJob`` instance, such as the task for which it was created."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from map_reduce.util.running_task import RunningTask, running_task


class TaskIdentity(NamedTuple):
    """Identifies the task for which an ``MRJob`` instance is created.

    Attributes:
        role: ``mapper``, ``combiner`` or ``reducer``.
        step: the step's index.
        files: maps the client's path of each file option to its path in the task.
    """

    role: str
    step: int
    files: Mapping[str, str]


CURRENT_TASK: ContextVar[TaskIdentity | None] = ContextVar(
    "the task of the instance being made", default=None
)


@contextmanager
def task_scope(task: TaskIdentity) -> Iterator[None]:
    """Associate the ``MRJob`` instances created inside the ``with`` block with this task."""
    token = CURRENT_TASK.set(task)
    try:
        yield
    finally:
        CURRENT_TASK.reset(token)


@dataclass
class InstanceState:
    """An ``MRJob``'s internal state, held in one attribute to avoid name clashes with subclasses.

    Attributes:
        task: the instance's task, or None in the script.
        arguments: the command-line arguments.
        file_dests: the argparse destinations of the options that name files.
        foreign_options: the given options that apply only to Hadoop or other systems.
        streams: the standard streams that a test has substituted.
        running: the task that was running when the instance was created.
    """

    task: TaskIdentity | None
    arguments: list[str]
    file_dests: set[str] = field(default_factory=set)
    foreign_options: list[str] = field(default_factory=list)
    streams: dict[str, Any] = field(default_factory=dict)
    running: RunningTask = field(default_factory=running_task)
