"""Messages that show people the tasks of a running job. Their size is limited."""

import msgspec

from map_reduce.messages.base import ClientRequest, Response
from map_reduce.messages.identifiers import Address

SPANS_MAX = 4_000
"""Bars of a timeline: more could not be distinguished."""

LANES_MAX = 200
"""Slots with their own line."""

MARKS_MAX = 200
"""Points in time at which a job's progress is noted."""

BRIEF_SPANS_MAX, BRIEF_LANES_MAX, BRIEF_MARKS_MAX = 100, 20, 24
"""The same for an ended job, which every node remembers: about 3 kB."""

SLOW_TASKS_MAX = 20

BARS_MAX = 256
"""Bars for the sizes of partitions; if there are more partitions, neighbours are added up."""


class GetTasks(ClientRequest, frozen=True):
    """Ask a job's master for its tasks. -> JobTasks, NoJob"""

    job_id: str


class Lane(msgspec.Struct, frozen=True, array_like=True):
    """A slot of a node."""

    node: Address
    slot: int


class Span(msgspec.Struct, frozen=True, array_like=True):
    """Attempts that ran one after another in a lane; only one if it is not short.

    Times are milliseconds since the job's master began. ``kind``: ``map`` or ``reduce`` if they
    counted, ``failed``, ``stopped`` if they were no longer needed, or ``running``.
    """

    lane: int
    from_ms: int
    upto_ms: int
    busy_ms: int  # time in which attempts ran
    attempts: int
    kind: str


class SlowTask(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that runs, or waits at a node, and the reason for its duration."""

    phase: str
    task: int
    first: int  # first record of its split
    node: Address
    for_s: float
    expected_s: float | None  # the time for others of its size
    done: float | None  # 0 … 1, if known
    why: str


class PaceMark(msgspec.Struct, frozen=True, array_like=True):
    """A job's progress at one time."""

    at_ms: int
    records: int
    input_bytes: int
    tasks: int  # done
    busy: int  # slots
    memory_bytes: int = 0  # of their processes


class Timeline(msgspec.Struct, frozen=True, array_like=True):
    """Where and when attempts ran, and the progress over time."""

    lanes: tuple[Lane, ...] = ()
    spans: tuple[Span, ...] = ()
    marks: tuple[PaceMark, ...] = ()
    hidden: int = 0  # attempts that ran on slots without a lane
    stages: tuple[tuple[int, int], ...] = ()  # of a pipeline: (number, when it began in ms)


class JobTasks(Response, frozen=True):
    """``partitions`` are their sizes, with ``per_bar`` neighbours added up; ``waiting`` tasks have
    not been given to a node, because of ``waits_for``."""

    job_id: str
    epoch: int
    now_ms: int
    timeline: Timeline
    slow: tuple[SlowTask, ...]
    waiting: int
    waits_for: str
    partitions: tuple[int, ...]
    per_bar: int
    reduced: float = 0.0  # 0 … 1, by bytes
