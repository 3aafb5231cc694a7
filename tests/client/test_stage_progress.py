"""How pipeline stages appear in progress reports, the progress bar, the stage table and hints."""

from __future__ import annotations

import pickle

import pytest

from map_reduce.client.explain import explain_from_metrics
from map_reduce.client.progress import JobProgress, format_position, list_stages
from map_reduce.client.reporting.progress_bar import bar_html
from map_reduce.client.reporting.stage_table import format_stage_lines
from map_reduce.messages import Figures, Progress, Spread, Stage, StageProgress, TimeLeft
from map_reduce.scheduling.jobs.stage_totals import summarize

SMALL_SIDE = StageProgress("right side", "done", 1.0, 1, 1, 50, 50, 0, 0.1, is_broadcast=True)
SKIPPED = StageProgress("join", "skipped", 1.0)
SHUFFLED = StageProgress("count", "done", 1.0, 12, 12, 8000, 7, 43_200, 2.0)


def joining(done, *later):
    """Return the progress of a broadcast join that has probed the fraction ``done`` in 100 s."""
    probe = StageProgress("probe", "map", done, 1, 10, 1000, elapsed_s=100.0)
    return Progress(
        "map",
        input_bytes_done=round(1000 * done),
        input_bytes_total=1000,
        elapsed_s=100.1,
        stages=(SMALL_SIDE, SKIPPED, SKIPPED, probe, *later),
        left=TimeLeft(300, 400, 500),
    )


def test_pipeline_progress_is_still_a_tuple_of_nine_fields():
    progress = JobProgress.of(joining(0.5))
    assert len(progress) == 9
    assert JobProgress(*progress) == progress
    assert (JobProgress(*progress).stages, JobProgress(*progress).stage) == ((), None)
    assert [stage.state for stage in progress.stages] == ["done", "skipped", "skipped", "map"]
    assert pickle.loads(pickle.dumps(progress)).stage.name == "probe"
    assert repr(progress).startswith("JobProgress(phase='map'")


def test_small_and_skipped_stages_add_little_to_progress():
    fractions = [joining(done).fraction for done in (0.0, 0.5, 1.0)]
    assert fractions == pytest.approx([0.25, 0.625, 1.0])


def test_map_only_stage_reserves_no_progress_for_reduce():
    half = Progress("map", 1, 2, input_bytes_done=50, input_bytes_total=100)
    assert summarize(Stage("map", ()), half, None).fraction == 0.5
    assert summarize(Stage("count", (), is_map_only=False), half, None).fraction == 0.375


def test_remaining_time_estimate_covers_only_current_stage():
    last, earlier = joining(0.2), joining(0.2, StageProgress("sort"))
    assert JobProgress.of(last).remaining_s == pytest.approx(400)
    assert JobProgress.of(earlier).remaining_s is None
    assert "7 min left" in bar_html("", earlier)


def test_job_without_master_shows_no_current_stage():
    stages = list_stages(Progress(stages=(StageProgress("a"), StageProgress("b"))))
    assert format_position(stages) == "2 stages"


def test_stage_table_of_failed_pipeline_shows_each_stage_state():
    failed = StageProgress("map(\x1b)", "failed", 0.1, 1, 4, 3, elapsed_s=0.5)
    stages = (SMALL_SIDE, SKIPPED, SHUFFLED, failed, StageProgress("sort"))
    assert format_stage_lines(list_stages(Progress("failed", stages=stages))) == [
        "stage  state       tasks  records in  items out  shuffled    time  steps",
        "    1  broadcast       1          50         50            100 ms  right side",
        "    2  done           12       8,000          7   43.2 kB     2 s  count",
        "    3  failed     1 of 4           3                       500 ms  map(?)",
        "    4  not run                                                     sort",
    ]


def test_hints_do_not_compare_tasks_of_different_stages():
    figures = Figures(map_s=Spread(10, 20.0, 0.1, 15.0), partition_bytes=Spread(16, 1e8, 1e3, 9e7))

    def advice(*stages):
        return explain_from_metrics(figures, Progress("done", stages=stages), combines=None).advice

    assert len(advice()) == len(advice(SHUFFLED)) == 2
    assert advice(SHUFFLED, SHUFFLED) == ()
    (skew,) = advice(SMALL_SIDE, SKIPPED, SHUFFLED)
    assert skew.startswith("in stage 2, one partition has 90%")
    assert "combiner" not in skew


def test_few_splits_are_not_blamed_on_compression():
    figures = Figures(input_bytes=2 << 20, split_bytes=Spread(1, 2e6, 2e6, 2e6), slots=8)
    assert explain_from_metrics(figures, Progress("done"), combines=None).advice == ()


def test_explanation_sums_uploaded_copied_and_shuffled_bytes():
    figures = Figures(uploaded_bytes=1000, copied_bytes=4000, shuffle_moved_bytes=500)
    text = " ".join(str(explain_from_metrics(figures, Progress("done"), combines=None)).split())
    assert "traffic 5.5 kB uploaded 1 kB, replicated 4 kB, shuffled 500 B" in text
