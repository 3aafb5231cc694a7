"""Lets a reduce task also write the files of ``save``, so that its items never leave its node.

The stage that saves would have one map task for each large part of the shuffle before it. The
reduce task runs that very task on its own output, so the files are the same. The master then takes
them as results (``scheduling/jobs/saved_parts.py``).

A part is stored as usual, and left to the last stage,

- if it is small, since it can share a file with its neighbours;
- if steps have yet to run on it, since only map tasks can share slow items;
- if writing fails. The last stage knows the numbers of the items, and reports or skips the bad one.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from map_reduce.execution.pipeline import plan
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.work import (
    MapOutput,
    MapWork,
    Outcome,
    ReduceOutput,
    StartAttempt,
    parts_to_splits,
)
from map_reduce.system.files import delete_file, replace_file
from map_reduce.util.user_warnings import join_warnings

RunAttempt = Callable[[StartAttempt, LocalInput, Path], tuple[Outcome, Path | None]]


def find_saving_input(pipeline: plan.PipelinePlan, stage: int) -> tuple[int, int] | None:
    """Return the last stage, which saves, and its input for this stage's output. Returns None if
    steps come between them, or if anything else reads that output."""
    last = pipeline.stages[-1]
    later = pipeline.stages[stage - 1].later
    readers = sum(feed.input.stage == stage for one in pipeline.stages for feed in one.feeds)
    if readers == 1:
        done = len(later.operations) if later else 0
        for number, feed in enumerate(last.feeds):
            if feed.input.stage == stage and len(feed.operations) == done:
                return len(pipeline.stages), number
    return None


def save_part(
    reduced: ReduceOutput,
    path: Path,
    saving_input: tuple[int, int],
    order: StartAttempt,
    local: LocalInput,
    run: RunAttempt,
) -> tuple[ReduceOutput, Path | None]:
    """Replace the items at this path by their files, if possible. Returns as ``run_attempt``."""
    if reduced.part.size_bytes <= plan.JOINED_BYTES:
        return reduced, path
    stage, number = saving_input
    [split] = parts_to_splits([reduced.part], as_items=True)
    work = MapWork(split, partitions=1, patience_s=math.inf, input=number)
    attempt = replace(order.attempt, stage=stage)
    saved, written = run(
        replace(order, attempt=attempt, work=work, skipping=None, side_inputs=()),
        LocalInput(split=path, digests=local.digests),
        path.with_name(f"{path.name}.saved"),
    )
    if not isinstance(saved, MapOutput) or saved.kept is None:
        return reduced, path
    delete_file(path)
    if written:
        replace_file(written, path)
    counters = Counter(dict(reduced.tally.counters))
    counters.update(dict(saved.tally.counters))
    tally = replace(
        reduced.tally,
        counters=tuple(sorted(counters.items())),
        warnings=join_warnings(reduced.tally.warnings, saved.tally.warnings),
        steps=reduced.tally.steps + saved.tally.steps,
    )
    return replace(reduced, part=saved.kept.part, tally=tally), path if written else None
