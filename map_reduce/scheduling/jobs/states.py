"""Defines the state machines of a job and its tasks.

    job      waiting ──planned──▶ map ──all_mapped──▶ reduce ──all_committed──▶ done
                │                  └────────────────all_committed────────────────▲
                └───────────────────────────────────all_committed────────────────┘
             waiting, map, reduce ──failed──▶ failed      ──cancelled──▶ cancelled

    task     pending ──started──▶ running ──committed──▶ committed
                ▲                    │                       │
                ├──all_attempts_gone─┘                       │
                └────────────────output_lost (map only)──────┘

A job goes directly from map to done if its only task both maps and reduces, or if the map tasks
emitted no pairs. It goes from waiting to done if it has no input. It never moves backwards: if a
map output is lost, the map task reruns while the job stays in its reduce phase.

A running task can be started again, which gives it a second, concurrent attempt.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import TypeVar

State = TypeVar("State", bound=Enum)

Step = TypeVar("Step", bound=Enum)


class JobPhase(Enum):
    """The phases of a job. The values match ``Progress.phase``."""

    WAITING = "waiting"
    MAP = "map"
    REDUCE = "reduce"
    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def ended(self) -> bool:
        return not JOB_TRANSITIONS[self]


class JobStep(Enum):
    PLANNED = "planned"
    ALL_MAPPED = "all_mapped"
    ALL_COMMITTED = "all_committed"
    FAILED = "failed"
    CANCELLED = "cancelled"


class TaskState(Enum):
    PENDING = "pending"
    RUNNING = "running"
    COMMITTED = "committed"


class TaskStep(Enum):
    STARTED = "started"
    ALL_ATTEMPTS_GONE = "all_attempts_gone"
    COMMITTED = "committed"
    OUTPUT_LOST = "output_lost"


_ENDINGS = {JobStep.FAILED: JobPhase.FAILED, JobStep.CANCELLED: JobPhase.CANCELLED}


JOB_TRANSITIONS: Mapping[JobPhase, Mapping[JobStep, JobPhase]] = {
    JobPhase.WAITING: {
        JobStep.PLANNED: JobPhase.MAP,
        JobStep.ALL_COMMITTED: JobPhase.DONE,
        **_ENDINGS,
    },
    JobPhase.MAP: {
        JobStep.ALL_MAPPED: JobPhase.REDUCE,
        JobStep.ALL_COMMITTED: JobPhase.DONE,
        **_ENDINGS,
    },
    JobPhase.REDUCE: {JobStep.ALL_COMMITTED: JobPhase.DONE, **_ENDINGS},
    JobPhase.DONE: {},
    JobPhase.FAILED: {},
    JobPhase.CANCELLED: {},
}


LAST_STEP: Mapping[JobPhase, JobStep] = {
    JobPhase.DONE: JobStep.ALL_COMMITTED,
    JobPhase.FAILED: JobStep.FAILED,
    JobPhase.CANCELLED: JobStep.CANCELLED,
}
"""The transition that leads to each terminal phase."""


FINAL_TASK_TRANSITIONS: Mapping[TaskState, Mapping[TaskStep, TaskState]] = {
    TaskState.PENDING: {TaskStep.STARTED: TaskState.RUNNING},
    TaskState.RUNNING: {
        TaskStep.STARTED: TaskState.RUNNING,
        TaskStep.ALL_ATTEMPTS_GONE: TaskState.PENDING,
        TaskStep.COMMITTED: TaskState.COMMITTED,
    },
    TaskState.COMMITTED: {},
}
"""Transitions of tasks whose output is durable: reduce tasks, and a small job's only task."""


MAP_TASK_TRANSITIONS: Mapping[TaskState, Mapping[TaskStep, TaskState]] = {
    **FINAL_TASK_TRANSITIONS,
    TaskState.COMMITTED: {TaskStep.OUTPUT_LOST: TaskState.PENDING},
}
"""Transitions of map tasks, whose output is stored on a single node and can be lost with it."""


def next_state(table: Mapping[State, Mapping[Step, State]], state: State, step: Step) -> State:
    """Return the state that follows ``state`` after the transition ``step``.

    Raises:
        AssertionError: the transition is illegal, which indicates a bug in the scheduler.
    """
    try:
        return table[state][step]
    except KeyError:
        raise AssertionError(
            f"illegal transition: {step.value} of something that is {state.value}"
        ) from None
