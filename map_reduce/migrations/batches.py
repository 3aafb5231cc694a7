"""Keeps the batch boundaries of version 0.3 for functions whose results that version cached.

Version 0.3 split batches by position, and stored each call result under a digest of the whole
batch. Batches that are split by content would miss all of these results.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from map_reduce.messages.entry_names import ResultFileName
from map_reduce.plan.plan import Feed, PipelinePlan


def keep_positional_batches(
    pipeline: PipelinePlan, old_files: Mapping[int, Sequence[str]]
) -> PipelinePlan:
    """Disable content-based batching for functions that have cached results from version 0.3.

    Args:
        old_files: the names of the old files of call results, by the number of their stage.
    """
    stages = list(pipeline.stages)
    for number, names in old_files.items():
        # Stages are numbered from 1, and the stage before the calls forms their batches.
        before = number - 2
        if stages[before].rebatches and any(map(_is_of_0_3, names)):
            stages[before] = replace(stages[before], feeds=(Feed(stages[before].feeds[0].input),))
    return PipelinePlan(tuple(stages))


def _is_of_0_3(name: str) -> bool:
    """Return whether a file contains call results that version 0.3 stored.

    The names of that version's journals end in 12 digits, and those of later versions in 16.
    """
    if parsed := ResultFileName.parse(name):
        return parsed.is_of_0_3
    return len(name.rpartition("-")[2]) == 12
