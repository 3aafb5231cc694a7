"""How a loop is described as a job, and how its end is reported."""

import logging
import math
from unittest.mock import Mock, call

import pytest
from loop_fakes import JOB_ID, Clock, ManualScheduler, make_member
from msgspec.structs import replace

from map_reduce import Options
from map_reduce.client import explain
from map_reduce.client.loops import context, job_status
from map_reduce.client.loops.job_status import (
    LoopIdentity,
    SubmittedItems,
    describe_loop,
    describe_progress,
)
from map_reduce.client.reporting import job_warnings
from map_reduce.messages.jobs import ItemProgress, Progress
from map_reduce.messages.loops import LoopCapacity
from map_reduce.messages.stages import StageProgress
from map_reduce.messages.tally import Failures, StepFigures, Tally
from map_reduce.messages.work import Counts, Failure

MEMBER = make_member(1)
IDENTITY = LoopIdentity(JOB_ID, "map(f)", "title", "ada", 7.0, 2000, "map(look at) at job.py:12")
FAILURES = Failures(2, "secret")


@pytest.fixture
def scheduler(monkeypatch):
    """A scheduler that has finished one of three batches in 8 seconds, and skipped two items."""
    clock = Clock(monkeypatch, job_status)
    monkeypatch.setattr(ManualScheduler, "failures", FAILURES)
    scheduler = ManualScheduler(clock)
    scheduler.record_capacity(MEMBER, LoopCapacity(4))
    for first in (0, 500, 1000):
        scheduler.add_items(first, 500)
    scheduler.complete_next(left_out=[3, 4])
    scheduler.ledger.count(Tally(records_skipped=2))
    for wall_s in (1, 2.5):
        scheduler.metrics.add(Counts(wall_s=wall_s))
    clock.advance(8)
    return scheduler


def describe(scheduler, **changes):
    return describe_loop(IDENTITY._replace(**changes), scheduler, 0, "map", None).job


def test_progress_has_live_details_only_while_the_loop_runs(scheduler):
    scheduler.calls = "calls"
    scheduler.metrics.failed = 5
    scheduler.metrics.time_left = Mock(estimate=lambda: "left")
    for phase, fraction, items in [("map", 0.25, 0), ("failed", 0.25, 0), ("done", 1, 498)]:
        stage = StageProgress(
            "map(f)", phase, fraction, 1, 3, 500, items, elapsed_s=8, has_calls=True
        )
        expected = Progress(
            phase, 1, 3, records=500, attempts_failed=5, elapsed_s=8, stages=(stage,)
        )
        if phase == "map":
            expected = replace(
                expected, calls="calls", left="left", items=ItemProgress(500, 2000, FAILURES)
            )
        assert describe_progress(IDENTITY, scheduler, phase, FAILURES) == expected


def test_stage_of_unknown_length_is_open_until_done(scheduler):
    for phase, expected in [("done", (False, 1, False)), ("map", (True, 0, False))]:
        progress = describe_progress(IDENTITY._replace(length=None), scheduler, phase, FAILURES)
        [stage] = progress.stages
        assert (stage.is_open, stage.fraction, stage.has_calls) == expected
    assert progress.items.total == 0


def test_job_has_identity_and_counts_but_no_error_messages(scheduler):
    job = describe(scheduler)
    assert (job.job_id, job.name, job.title, job.owner, job.submitted_at_s) == IDENTITY[:5]
    assert (job.epoch, job.skipped, job.ended_at_s) == (1, 2, 0)
    assert (job.figures.nodes, job.figures.slots, job.figures.calls_needed) == (1, 4, 0)
    assert job.progress.items.failures == Failures(2)
    assert job.tally.steps == (
        StepFigures("read", 0, "read 2,000 items", None, 500),
        StepFigures("step", 1, IDENTITY.step, 500, 498, 3.5),
        StepFigures("write", 0, "iteration at job.py:12", 498, None),
    )
    for length, source in [(None, "read items"), (0, "read 0 items"), (1, "read 1 item")]:
        steps = describe(scheduler, length=length, step="map").tally.steps
        assert [step.name for step in steps] == [source, "map", "iteration"]


def test_failed_job_counts_the_failed_task_and_keeps_a_timeline(scheduler):
    scheduler.metrics.timeline.condensed_snapshot = lambda now_s: now_s
    assert describe(scheduler).timeline != 108
    failure = Failure("MapError", "bad")
    scheduler.ledger.fail(failure)
    job = describe_loop(IDENTITY, scheduler, 1, "map", failure).job
    assert (job.progress.phase, job.progress.map_tasks_total) == ("failed", 2)
    assert (job.failure, job.timeline) == (failure, 108)


def test_duplicates_do_not_count_as_needed_calls(scheduler):
    scheduler.has_cache = True
    scheduler.ledger.record_reused(30, {})
    scheduler.ledger.record_copies(7, [])
    figures = describe(scheduler).figures
    assert (figures.calls_needed, figures.calls_reused, figures.items_reused) == (530, 30, 30)


def test_tally_reports_defaults_and_total_loss(scheduler, monkeypatch):
    tally = describe(scheduler).tally
    assert (tally.defaults, tally.total_loss) == (0, "")
    assert describe(scheduler, has_default=True).tally.defaults == 2
    scheduler.ledger.results = 0
    assert describe(scheduler).tally.total_loss == "records"
    assert describe(ManualScheduler(Clock(monkeypatch))).tally.total_loss == ""


def test_pool_is_described_by_its_functions_and_items_instead_of_its_chunks(scheduler):
    submitted = SubmittedItems()
    identity = IDENTITY._replace(name="Pool", length=None, submitted=submitted)
    for function in ("a", "b", "main.<locals>.c", "b", "d"):
        submitted.add(function, 2, 90)
    for done, open_inputs, total, is_open in [(230, 0, 900, 0), (230, 1, 0, 1), (900, 0, 900, 1)]:
        submitted.done, submitted.open_inputs = done, open_inputs
        state = describe_loop(identity, scheduler, 1, "map", None)
        [stage] = state.job.progress.stages
        assert state.job.progress.items == ItemProgress(done, total, Failures(2))
        assert (stage.name, stage.is_open) == ("Pool(b, c, d)", is_open)
        assert state.job.title.startswith(stage.name)
        assert state.tasks.work_unit == "chunk"


def test_end_of_loop_issues_only_new_warnings(scheduler, monkeypatch):
    monkeypatch.setattr(job_warnings, "list_warnings", lambda *_: [("old", "a"), ("new", "b")])
    skipped = describe(scheduler)
    for job in (skipped, replace(skipped, skipped=0, tally=Tally(warnings=(("new", "b"),)))):
        warn = Mock()
        context.LoopContext(Mock(), False, None, logging.NOTSET).report_end(job, {"old"}, warn)
        warn.assert_called_once_with("b", subject="new")


def test_report_is_logged_only_if_no_bar_was_shown(scheduler, monkeypatch, caplog):
    bar = Mock()
    monkeypatch.setattr(context, "ProgressBar", lambda name, shown: bar)
    monkeypatch.setattr(explain.JobReport, "of", lambda job, replicas: "report")
    job = replace(describe(scheduler), skipped=0)
    session = Mock()
    for is_due, expected in [(True, []), (False, [f"job {JOB_ID}: report"])]:
        bar.is_due.return_value = is_due
        context.LoopContext(session, True, None, logging.ERROR).report_end(job, set())
        assert caplog.messages == expected
    assert bar.summarize.mock_calls == [call(job, 8, "item")] * 2


def test_timeout_is_disabled_unless_explicit():
    assert context.without_time_limit(None) == Options(timeout_s=math.inf)
    assert context.without_time_limit(Options(seed=1)) == Options(seed=1, timeout_s=math.inf)
    assert context.without_time_limit(Options(timeout_s=5)) == Options(timeout_s=5)
