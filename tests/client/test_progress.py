"""Progress statistics and the progress bar."""

from __future__ import annotations

import pytest

from map_reduce.client.progress import POLL_GAP_S_MAX, JobProgress, JobTimer, merge_progress
from map_reduce.messages import Progress, TimeLeft


def of(**fields):
    return JobProgress.of(Progress(**fields))


def test_initial_progress_is_waiting_without_time_estimate():
    progress = of()
    assert (progress.phase, progress.fraction, progress.remaining_s) == ("waiting", 0.0, None)


def test_map_progress_is_based_on_input_bytes():
    progress = of(
        phase="map", map_tasks_total=4, input_bytes_done=50, input_bytes_total=100, elapsed_s=3.0
    )
    assert progress.fraction == pytest.approx(0.375)


def test_reduce_tasks_account_for_remaining_progress():
    progress = of(
        phase="reduce",
        map_tasks_done=4,
        map_tasks_total=4,
        reduce_tasks_done=1,
        reduce_tasks_total=2,
        left=TimeLeft(0.5, 1.0, 2.0),
    )
    assert progress.fraction == pytest.approx(0.875)
    assert progress.remaining_s == pytest.approx(1.0)
    assert (progress.tasks_done, progress.tasks_total) == (5, 6)


def test_counts_do_not_decrease_during_master_takeover():
    before = Progress("map", 2, 8, records=90, left=TimeLeft(1, 2, 3))
    during = merge_progress(before, Progress())
    assert during == Progress("waiting", 2, 8, records=90)
    assert merge_progress(during, Progress("map", 2, 8, records=40)).records == 90


def test_a_finished_job_is_complete():
    assert of(phase="done").fraction == 1.0
    assert of(phase="failed", elapsed_s=1.0).remaining_s is None


TOLD = Progress(phase="done", elapsed_s=7.0)
"""The final master's report. After a takeover, it omits the time under earlier masters."""


def test_waiting_client_measures_job_duration_locally():
    time = JobTimer(100.0)
    time.record_reply(False, 100.5, 100.5)
    # This long poll returns at 190 s.
    time.record_reply(True, 100.6, 190.0)
    assert time.duration_s(TOLD) == 90.0


def test_client_that_stopped_polling_uses_duration_reported_by_master():
    time = JobTimer(100.0)
    time.record_reply(False, 100.5, 100.5)
    time.record_reply(True, 101.0 + POLL_GAP_S_MAX, 190.0)
    assert time.duration_s(TOLD) == 7.0
    assert JobTimer(None).duration_s(TOLD) == 7.0
