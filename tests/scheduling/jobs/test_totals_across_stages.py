"""Progress, metrics and tallies are summed across stages, and separated again for the cache."""

import random

from msgspec.structs import replace

from map_reduce.messages import (
    BadRecord,
    BlockRef,
    Failure,
    Figures,
    Progress,
    Spread,
    StageProgress,
    Tally,
)
from map_reduce.messages.cache import CachedStage
from map_reduce.messages.tally import OTHER_STEPS, LevelCount, StepFigures
from map_reduce.scheduling.jobs import cached_stages, redaction
from map_reduce.scheduling.jobs.retries import MEMORY_WARNING_SUBJECT
from map_reduce.scheduling.jobs.stage_totals import InputSize, add_metrics, add_progress
from map_reduce.scheduling.jobs.step_totals import StepTotals, keep_slowest
from map_reduce.scheduling.jobs.stored_state import StageEnd
from map_reduce.scheduling.jobs.tally import JobTally


def make_tally(name, n):
    """Return a tally whose fields all differ, and depend on ``n``."""
    return Tally(
        counters=((name, n), ("shared", 2 * n)),
        records_skipped=3 * n,
        keys_skipped=n,
        skipped=tuple(BadRecord(f"{name} {number}", "", "error") for number in range(4 * n)),
        bad_blocks=(BlockRef(name, n, b""),),
        warnings=((name, "text"),),
        errors=(("ValueError", 4 * n),),
        further_items=2 * n,
        defaults=6 * n,
        unread_share=n / 8,
    )


def store(earlier, own):
    total = cached_stages.add_tally(earlier, own)
    progress = Progress(records=30, input_bytes_done=700)
    end = StageEnd((), (), StageProgress("stage"), progress, total, Figures())
    before = Progress(records=10, input_bytes_done=200)
    return cached_stages.to_stored_stage(CachedStage(1, "key", "edition"), end, before, earlier, ())


def test_cached_stage_excludes_totals_of_earlier_stages():
    earlier, own = replace(make_tally("a", 1), uncertain=1, total_loss="keys"), make_tally("b", 2)
    stored = store(earlier, own)
    assert (stored.tally, stored.records, stored.input_bytes) == (own, 20, 500)
    assert store(earlier, Tally(warnings=((MEMORY_WARNING_SUBJECT, "text"),))).tally == Tally()
    assert store(Tally(), Tally(total_loss="items")).tally.total_loss == "items"


def test_stage_with_uncertain_or_unlisted_skips_is_not_cached():
    own = make_tally("a", 1)
    assert store(Tally(), replace(own, uncertain=1)) is None
    assert store(Tally(), replace(own, skipped=own.skipped[1:])) is None


def test_subtracting_a_lost_tally_restores_every_sum():
    def make(name, n):
        sums = {"uncertain": 7 * n, "extra_failed": 9 * n, "unread_bytes": n}
        steps = (StepFigures("step", 0, "map", n, 2 * n, float(n)),)
        tally = replace(make_tally(name, n), steps=steps, **sums)
        tally = replace(tally, levels=(LevelCount("map", 1, 8 * n, n),))
        return replace(tally, warnings=(), defaults=0, unread_share=0.0)

    tally, first = JobTally(), make("a", 1)
    tally.add("map", (0, 0), first)
    tally.subtract("map", (1, 0), tally.add("map", (1, 0), make("b", 2)))
    assert tally.build_final_tally() == replace(first, unread_bytes=0, levels=())
    assert tally.unread_bytes == 1
    assert (tally.skipped, tally.failures.count) == (13, 13)
    assert tally.levels == first.levels


def test_job_progress_sums_stages_but_excludes_data_passed_between_them():
    earlier = Progress("done", 1, 2, 3, 4, 5, 6, 7, 8, 9.0)
    current = Progress("map", 10, 20, 30, 40, 50, 60, 70, 80, 90.0)
    expected = Progress("map", 11, 22, 33, 44, 35, 41, 100, 88, 99.0)
    assert add_progress(earlier, current, InputSize(20, 25), 100) == expected
    only_stored = add_progress(earlier, current, InputSize(99, 99), 100)
    assert (only_stored.records, only_stored.input_bytes_done) == (5, 6)
    assert add_progress(earlier, current, InputSize(), 40).input_bytes_done == 40


def test_job_metrics_sum_work_and_keep_peak_storage():
    peaks = {"stored_bytes": 90, "intermediate_bytes": 1, "partitions": 64}
    only_earlier, only_current = Spread(1, 2.0, 2.0, 2.0), Spread(1, 3.0, 3.0, 3.0)
    earlier = Figures(
        1.0, input_bytes=10, nodes=5, slots=9, map_s=Spread(2, 9.0, 1.0, 8.0), **peaks
    )
    current = Figures(2.0, input_bytes=50, nodes=2, slots=4, map_s=Spread(5, 20.0, 4.0, 6.0))
    current = replace(current, stored_bytes=80, intermediate_bytes=7, partitions=8)
    total = add_metrics(
        replace(earlier, reduce_s=only_earlier),
        replace(current, split_bytes=only_current),
        InputSize(1, 30),
    )
    spreads = {"reduce_s": only_earlier, "split_bytes": only_current}
    spreads["map_s"] = Spread(7, 29.0, 4.0, 8.0)
    assert total == Figures(3.0, input_bytes=30, nodes=2, slots=4, **spreads, **peaks)
    assert add_metrics(earlier, current, InputSize(1, 99)).input_bytes == 10


def test_step_totals_match_committed_tasks_and_store_each_name_at_most_once():
    rng, totals, stored = random.Random(0), StepTotals(), {}
    steps = [("read", 1, "read"), ("step", 0, "map"), ("step", 1, "filter"), ("write", 0, "save")]
    for _ in range(60):
        task = rng.randint(1, 4)
        if task in stored:
            totals.subtract(stored.pop(task))
        else:
            stored[task] = totals.add(StepFigures(*s, task, None, task / 2) for s in steps[::-1])
            assert sum(bool(compact[0].name) for compact in stored.values()) == 1
        items = sum(stored)
        assert totals.shown() == tuple(StepFigures(*step, items, None, items / 2) for step in steps)


def test_fastest_steps_are_merged_if_there_are_too_many():
    steps = [StepFigures("step", n, "map", seconds=s) for n, s in enumerate([4.0, 1.0, 8.0, 2.0])]
    assert keep_slowest(steps, 4) == tuple(steps)
    merged = keep_slowest(steps, 3)
    assert merged == (steps[0], steps[2], replace(OTHER_STEPS, seconds=3.0))
    slow_rest = [*merged[:2], replace(OTHER_STEPS, seconds=30.0)]
    assert keep_slowest(slow_rest, 2) == (steps[2], replace(OTHER_STEPS, seconds=34.0))


def test_secrets_are_removed_from_every_field_of_failure_and_tally():
    secret = "made-up-token-0123456789"
    secrets, data = (("API_TOKEN", secret.encode()),), secret.encode()
    failure = Failure("MapError", f"message {secret}", data, f"output {secret}", data)
    failure = redaction.redact_failure(failure, secrets)
    assert (failure.message, failure.output) == ("message …", "output …")
    tally = Tally(
        skipped=(BadRecord("", "", "", data),), warnings=((f"a {secret}", f"b {secret}"),)
    )
    tally = redaction.redact_tally(tally, secrets)
    assert tally.warnings == (("a …", "b …"),)
    assert secret not in repr((failure, tally))
