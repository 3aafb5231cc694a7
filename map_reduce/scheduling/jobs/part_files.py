"""Decides which small parts of a ``Source`` share a saved file, however their tasks have run.

The parts form fixed groups, each of which starts as one run (``part_runs.py``). A group's file ends
after its first large part, and so does its run. If timing or a failure has shortened the run
further, the script merges the tasks' files, like those of a task that idle slots have shared::

    parts          │ a │ b │ c │ D │ e │ f │      D is large
    tasks          │ a   b │ c │ D │ e │ f │      b was slow
    files          │ a   b   c   D │ e │ f │

So the script merges at most one large part in each group.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from map_reduce.messages import OutputPart, PartSpan
from map_reduce.messages.work import SMALL_PART_BYTES_MAX
from map_reduce.scheduling.jobs.ledger import Ledger, part_with_span
from map_reduce.scheduling.jobs.part_runs import find_fixed_runs
from map_reduce.scheduling.jobs.tasks import MapTask


def list_grouped_outputs(ledger: Ledger) -> tuple[OutputPart, ...]:
    """Return a finished stage's output, in which the parts of a file count as one shared split."""
    outputs = {task.place: part_with_span(task) for task in ledger.map_tasks()}
    for group in find_fixed_runs(ledger):
        first = 0
        for task in _iter_tasks_of_first_file(ledger, group):
            end = first + ledger.counts_of(task).records_in
            span = PartSpan(group.start, first, end)
            outputs[task.place] = replace(outputs[task.place], span=span, is_shared=True)
            first = end
    return tuple(outputs.values())


def _iter_tasks_of_first_file(ledger: Ledger, group: range) -> Iterator[MapTask]:
    for index in group:
        size_bytes = 0
        # A spooled part has several tasks, and a part inside a run has none.
        for task in ledger.map_tasks(index, index + 1):
            assert task.output is not None
            assert task.output.kept is not None
            size_bytes += task.output.kept.last_part_bytes
            yield task
        if size_bytes > SMALL_PART_BYTES_MAX:
            return
