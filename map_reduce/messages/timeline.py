"""Size-limited messages that describe a running job's tasks for display."""

import msgspec

from map_reduce.messages.base import ClientRequest, Response
from map_reduce.messages.identifiers import Address

SPANS_MAX = 4_000
"""Maximum number of bars in a timeline. More would be too small to tell apart."""

TIMELINE_ROWS_MAX = 200
"""Maximum number of slots that get their own row in a timeline."""

MARKS_MAX = 200
"""Maximum number of progress samples in a timeline."""

BRIEF_SPANS_MAX, BRIEF_ROWS_MAX, BRIEF_MARKS_MAX = 100, 20, 24
"""Timeline limits for a finished job. Every node stores that timeline, at about 3 kB."""

SLOW_TASKS_MAX = 20

BARS_MAX = 256
"""Maximum number of bars in the partition size chart. Beyond it, neighbours are summed."""


class GetTasks(ClientRequest, frozen=True):
    """Request a job's tasks from its master. Response: JobTasks or NoJob."""

    job_id: str


class Lane(msgspec.Struct, frozen=True, array_like=True):
    """A row of a timeline, which represents one slot of a node."""

    node: Address
    slot: int


class Span(msgspec.Struct, frozen=True, array_like=True):
    """A bar in a timeline: one attempt, or several short attempts that ran back to back.

    Attributes:
        from_ms, upto_ms: milliseconds since the job's master started.
        busy_ms: the time during which the attempts were running.
        kind: "map" or "reduce" if the attempts counted, "failed", "stopped" if they were no longer
            needed, or "running".
    """

    lane: int
    from_ms: int
    upto_ms: int
    busy_ms: int
    attempts: int
    kind: str


class SlowTask(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that is running or queued on a node, with the reason why it takes so long.

    Attributes:
        first: the number of its first record in the split.
        expected_s: the time that other attempts of this size take.
        done: its progress from 0 to 1, if known.
    """

    phase: str
    task: int
    first: int
    node: Address
    for_s: float
    expected_s: float | None
    done: float | None
    why: str


class PaceMark(msgspec.Struct, frozen=True, array_like=True):
    """A sample of a job's progress at one point in time."""

    at_ms: int
    records: int
    input_bytes: int
    tasks: int  # number of completed tasks
    busy: int  # number of busy slots
    memory_bytes: int = 0  # memory used by the workers of the busy slots


class Timeline(msgspec.Struct, frozen=True, array_like=True):
    """Where and when attempts ran, and the progress over time."""

    lanes: tuple[Lane, ...] = ()
    spans: tuple[Span, ...] = ()
    marks: tuple[PaceMark, ...] = ()
    hidden: int = 0  # number of attempts on slots that have no row
    stages: tuple[tuple[int, int], ...] = ()  # (stage number, start in ms) for a pipeline


class JobTasks(Response, frozen=True):
    """The state of a job's tasks, for display.

    Attributes:
        waiting: the number of tasks that have not been assigned to a node.
        waits_for: the reason why they have not been assigned.
        partitions: the partition sizes, each summed over ``per_bar`` adjacent partitions.
        reduced: the fraction of the bytes that has been reduced.
        slots: the number of slots that the job can use, or 0 if unknown.
        idle_slots: the number of these slots for which the job has no task.
        idle_warning: the script's explanation of why the running map tasks are not divided.
        slow_nodes: the nodes on which most tasks take much longer than on the others.
        work_unit: the name of the work that a loop cannot divide, "item" or "chunk". "" for a job.
    """

    job_id: str
    epoch: int
    now_ms: int
    timeline: Timeline
    slow: tuple[SlowTask, ...]
    waiting: int = 0
    waits_for: str = ""
    partitions: tuple[int, ...] = ()
    per_bar: int = 1
    reduced: float = 0.0
    slots: int = 0
    idle_slots: int = 0
    idle_warning: str = ""
    slow_nodes: tuple[Address, ...] = ()
    work_unit: str = ""
