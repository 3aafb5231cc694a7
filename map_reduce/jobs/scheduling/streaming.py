"""Lists the parts of a last stage that a client can read while the stage runs.

This is rule 12 of ``scheduler.py``. A part is *ready* when it can no longer change. Usually that
is when the ledger in the ring has it, since every later master then uses it too.

The input of an *open* job comes from its client while it runs, and only that client gets the
results. So nothing is written to the ring, and a part is ready at once. A later master begins
without any splits, and the client sends it the items whose results it does not have.
"""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.jobs.scheduling.tasks import MapTask
from map_reduce.messages import Failure, OutputPart, PartSpan

OPEN_IDLE_S_MAX = 3600.0
"""An open job ends after so long without work: its client is probably gone."""


class PartStream:
    """The ready parts of one stage, under one master.

    Attributes:
        ready: in the order in which they became ready.
        takes_input: whether the client can still add splits.
        failure: ends the job as soon as all records before the failed one are mapped.
    """

    def __init__(self, *, is_open: bool) -> None:
        self.ready: list[OutputPart] = []
        self.takes_input = is_open
        self.failure: Failure | None = None
        self._gathered: list[OutputPart] = []
        self._being_written: list[OutputPart] = []

    def add(self, task: MapTask, *, is_ready: bool) -> None:
        """Add the part of a task that counts. Unless it is ready, the next batch has it."""
        (self.ready if is_ready else self._gathered).append(part_with_span(task))

    def begin_batch(self) -> None:
        self._being_written, self._gathered = self._gathered, []

    def end_batch(self) -> None:
        self.ready += self._being_written
        self._being_written = []


def part_with_span(task: MapTask) -> OutputPart:
    """Return the part of a committed task, with the place of its records in the input."""
    assert task.output is not None
    assert task.output.kept is not None
    end = 0 if task.following is None else task.following.first
    span = PartSpan(task.index, task.first, end, task.output.counts.wall_s)
    return replace(task.output.kept.part, span=span)
