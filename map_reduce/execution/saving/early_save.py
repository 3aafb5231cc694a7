"""Lets a reduce task write the files for ``save`` itself, so that its items stay on its node.

The saving stage would have one map task for each large part of the preceding shuffle's output. The
reduce task runs exactly that map task on its own output, so the files are identical. The master
then accepts the files as results (``scheduling/jobs/saved_parts.py``).

A part is stored as usual, and saved by the last stage, in these cases:

- It is small, so it can share a file with its neighbours.
- Steps still have to run on it. Only map tasks can redistribute slow items.
- Writing fails. The last stage knows the item numbers, so it can report or skip the bad item.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.work import (
    MapOutput,
    MapWork,
    Outcome,
    ReduceOutput,
    StartAttempt,
    parts_to_splits,
)
from map_reduce.plan import plan
from map_reduce.system.files import delete_file, replace_file
from map_reduce.util.user_warnings import join_warnings

RunAttempt = Callable[[StartAttempt, LocalInput, Path], tuple[Outcome, Path | None]]


def find_save_stage_input(pipeline: plan.PipelinePlan, stage: int) -> tuple[int, int] | None:
    """Find the input through which the final stage saves the output of ``stage``.

    Returns the final stage's number and the input's index.

    Returns None if other steps run in between, or if another feed also reads the output of
    ``stage``.
    """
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
    """Replace the reduce output at ``path`` with the files for ``save``, if possible.

    Returns the outcome and the path of the output file, like ``run_attempt``.
    """
    if reduced.part.size_bytes <= plan.MERGED_BYTES:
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
