"""Converts stage results to and from the form in which they are cached.

A ``StageEnd`` includes the totals of all earlier stages, but its cached form does not. A stage can
therefore be reused even if an earlier, unrelated stage has changed.
"""

from __future__ import annotations

from collections import Counter

from map_reduce.messages import (
    BAD_RECORDS_KEPT_MAX,
    OutputPart,
    Progress,
    Stage,
    StageProgress,
    Tally,
    parts_to_splits,
)
from map_reduce.messages.cache import CachedStage, ObjectTokens, StoredStage
from map_reduce.messages.tally import rank_errors
from map_reduce.scheduling.jobs.retries import MEMORY_WARNING_SUBJECT
from map_reduce.scheduling.jobs.stored_state import StageEnd
from map_reduce.scheduling.jobs.tally import JobTally

OutputParts = tuple[OutputPart, ...]


def to_stored_stage(
    cached: CachedStage, end: StageEnd, before: Progress, earlier: Tally, tokens: ObjectTokens
) -> StoredStage | None:
    """Convert a stage's result to its cached form. Return None if a rerun could give another
    result.

    Args:
        before, earlier: the job's progress and tally when the stage started.
    """
    tally = _subtract_tally(end.tally, earlier)
    skips = tally.records_skipped + tally.keys_skipped
    if tally.uncertain or len(tally.skipped) < min(skips, BAD_RECORDS_KEPT_MAX):
        return None
    return StoredStage(
        cached.edition,
        cached.place,
        tuple(split.count for split in parts_to_splits(end.parts)),
        bool(end.samples),
        end.summary,
        tally.without_frames(),
        end.progress.records - before.records,
        end.progress.input_bytes_done - before.input_bytes_done,
        tokens,
        end.batched_items,
    )


def _subtract_tally(total: Tally, earlier: Tally) -> Tally:
    before = dict(earlier.counters)
    changed = ((name, count) for name, count in total.counters if count != before.get(name))
    warnings = dict(total.warnings[len(earlier.warnings) :])
    # This warning is about one run, so a run that reuses the stage must not repeat it.
    warnings.pop(MEMORY_WARNING_SUBJECT, None)
    return Tally(
        tuple((name, count - before.get(name, 0)) for name, count in changed),
        total.records_skipped - earlier.records_skipped,
        total.keys_skipped - earlier.keys_skipped,
        total.skipped[len(earlier.skipped) :],
        uncertain=total.uncertain - earlier.uncertain,
        bad_blocks=total.bad_blocks[len(earlier.bad_blocks) :],
        warnings=tuple(warnings.items()),
        errors=rank_errors(Counter(dict(total.errors)) - Counter(dict(earlier.errors))),
        total_loss="" if earlier.total_loss else total.total_loss,
        further_items=total.further_items - earlier.further_items,
        file_notes=total.file_notes,
        defaults=total.defaults - earlier.defaults,
        extra_failed=total.extra_failed - earlier.extra_failed,
        unread_share=total.unread_share if total.unread_share > earlier.unread_share else 0.0,
        unread_records=total.unread_records - earlier.unread_records,
    )


def add_tally(earlier: Tally, own: Tally) -> Tally:
    """Return the sum of the earlier stages' tally and a cached stage's own tally."""
    total = JobTally(earlier)
    total.add("map", (0, 0), own)
    return total.build_final_tally()


def list_reused_parts(cached: CachedStage, stored: StoredStage) -> tuple[OutputParts, OutputParts]:
    """Return a cached stage's output parts and samples. Each is empty if no stage needs it."""
    parts = map(OutputPart, stored.counts, [b""] * len(stored.counts), cached.blocks)
    return tuple(parts), () if cached.sample is None else (OutputPart(0, b"", cached.sample),)


def summarize_reused(stage: Stage, stored: StoredStage) -> StageProgress:
    """Return the progress summary of a cached stage, which ran no tasks and took no time."""
    summary = stored.summary
    return StageProgress(
        stage.name,
        summary.phase,
        summary.fraction,
        records=summary.records,
        items=summary.items,
        is_broadcast=summary.is_broadcast,
        is_reused=summary.phase == "done",
    )
