"""Merges the tasks of many small parts of a ``Source`` into *runs*, which one attempt reads.

Each part keeps its split and its task. The first task of a run covers the following parts too,
whose own tasks are left out of the ledger's counts and queues::

    parts          │ a │ b │ c │ d │ e │ f │ g │ h │
    tasks          │ a   b   c   d │ e   f   g   h │
    b is slow      │ a   b │ c │ d │ e   f   g   h │

A part's cost is unknown in advance, so a run assumes that its parts are quick and succeed. If one
is slow (``execution/sources/part_run.py``), the later parts get their own tasks back. If one fails,
it does too, and its node keeps the earlier parts (``runner/failed_runs.py``). A run never grows.
``part_files.py`` hides these changes in saved files. See
docs/decisions/0076-a-part-is-read-once.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from map_reduce.messages import JobSpec
from map_reduce.messages.splits import SourcePart, Split
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.states import TaskState
from map_reduce.scheduling.jobs.tasks import MapTask, StageTasks

PARTS_MIN = 300
"""Number of parts in a stage up to which each part has its own task."""

RUNS_MIN = 32
RUNS_PER_SLOT = 4
"""Minimum numbers of runs in a stage and for each slot, so that the slots finish together."""

RUN_PARTS_MAX = 256
"""Maximum number of parts in a run, which limits the work that is lost with a node."""

RUN_BYTES_MAX = 256 << 10
"""Maximum total size of a run's pickled parts, and of the files that they name."""


def can_have_runs(spec: JobSpec, stage: StageTasks) -> bool:
    """Return whether a stage's results and bad records are independent of its parts' tasks."""
    # Bad records are identified by their numbers in a part, and each part has its cache entries.
    if spec.rules.skips or spec.cache is not None:
        return False
    # Calls with limits are slow, and have their own journals.
    if stage.calls is not None:
        return False
    hides_boundaries = stage.begins_small or stage.groups_parts
    # A stage with a limit cannot be divided. Such a stage and a stream must not read far ahead.
    return hides_boundaries and stage.records_at_a_time == 1 and not stage.streams


def create_runs(ledger: Ledger, slots: int) -> None:
    """Merge the tasks of small parts that have not been started, if the stage has many parts."""
    runs = find_fixed_runs(ledger) if ledger.stage.groups_parts else _find_free_runs(ledger, slots)
    for run in runs:
        if all(map(_is_new, ledger.maps[run.start : run.stop])):
            ledger.merge_run(ledger.maps[run.start], len(run))


def find_fixed_runs(ledger: Ledger) -> Iterator[range]:
    """Yield the split indices of runs that depend only on the parts, for ``part_files.py``."""
    return _find_runs(ledger, map(_measure, ledger.splits), RUN_PARTS_MAX)


def _find_free_runs(ledger: Ledger, slots: int) -> Iterable[range]:
    """Return the split indices of runs that suit the number of slots."""
    parts = sum(isinstance(split, SourcePart) for split in ledger.splits)
    if parts <= PARTS_MIN:
        return ()
    length_max = min(RUN_PARTS_MAX, parts // max(RUNS_MIN, RUNS_PER_SLOT * slots))
    return _find_runs(ledger, map(_measure, ledger.splits, map(_is_new, ledger.maps)), length_max)


def _find_runs(ledger: Ledger, sizes: Iterable[int], length_max: int) -> Iterator[range]:
    """Yield the split indices of each run of several parts. A run never spans two inputs."""
    input_ends = ledger.stage.input_ends
    start = total_bytes = 0
    for index, size_bytes in enumerate(sizes):
        total_bytes += size_bytes
        if total_bytes > RUN_BYTES_MAX or index - start >= length_max or index in input_ends:
            if index - start > 1:
                yield range(start, index)
            start = index
            total_bytes = size_bytes
    if len(ledger.splits) - start > 1:
        yield range(start, len(ledger.splits))


def _is_new(task: MapTask) -> bool:
    is_started = task.state is not TaskState.PENDING or task.settled or task.endings
    return task.parts == 1 and not is_started


def _measure(split: Split, can_merge: bool = True) -> int:
    """Return the bytes that a split adds to a run. They exceed the limit if it cannot be in one."""
    if can_merge and isinstance(split, SourcePart) and split.ref is None:
        return len(split.name) + len(split.data) + split.size_bytes
    return RUN_BYTES_MAX + 1
