"""How a cached run selects the duplicate jobs and runs to wait for."""

from __future__ import annotations

import itertools
from unittest import mock

import pytest

from map_reduce.client.jobs import duplicate_jobs
from map_reduce.client.jobs.duplicate_jobs import NO_TICKET, EarlierJobs, choose_predecessors
from map_reduce.client.jobs.reusable_work import SharedWork
from map_reduce.errors import BlockMissingError
from map_reduce.messages import BlockRef, JobLine, JobStatus, Progress, StageProgress, TimeLeft
from map_reduce.messages.jobs import ItemProgress

TICKET = 100


def line(phase, work_key="work"):
    return JobLine("job", "name", Progress(phase), work_key=work_key)


def status(progress, spec=None):
    return JobStatus("job", "name", progress, (), 0, None, None, spec=spec)


@pytest.mark.parametrize("phase", ["waiting", "map", "reduce", "watched"])
def test_rerun_waits_for_identical_job_that_has_no_client(phase):
    assert choose_predecessors("work", TICKET, [line(phase)], {}) == {"job"}


@pytest.mark.parametrize("work_key", ["other work", ""])
def test_rerun_ignores_job_with_different_work_key(work_key):
    assert not choose_predecessors("work", TICKET, [line("map", work_key)], {})


def test_rerun_ignores_job_claimed_by_another_client():
    assert not choose_predecessors("work", TICKET, [line("map")], {"job": NO_TICKET})


@pytest.mark.parametrize("phase", ["done", "failed", "cancelled"])
def test_rerun_ignores_finished_job_even_if_watcher_lists_it(phase):
    assert not choose_predecessors("work", TICKET, [line("watched"), line(phase)], {}, ["job"])


def test_rerun_waits_only_for_earlier_runs():
    claims = {"earlier": TICKET - 1, "own": TICKET, "later": TICKET + 1}
    assert choose_predecessors("work", TICKET, [], claims) == {"earlier"}


@pytest.mark.parametrize("lines", [[], [line("map")]])
def test_rerun_keeps_waiting_after_earlier_job_is_claimed(lines):
    assert choose_predecessors("work", TICKET, lines, {"job": NO_TICKET}, ["job"]) == {"job"}


@pytest.mark.parametrize(("items_per_poll", "polls_expected"), [(0, 3), (1, 20)])
def test_stall_timeout_ends_the_wait_only_without_progress(items_per_poll, polls_expected):
    polls = itertools.count()
    clock = mock.Mock(time_ns=lambda: TICKET)
    clock.monotonic = lambda: clock.sleep.call_count * duplicate_jobs.STALL_S_MAX * 0.4

    def find(*_, **__):
        poll = next(polls)
        progress = Progress("map", elapsed_s=poll, items=ItemProgress(poll * items_per_poll))
        return {"job": status(progress)} if poll < 20 else {}

    session = mock.MagicMock()
    with mock.patch.multiple(
        duplicate_jobs, time=clock, _find_predecessors=find, Claim=mock.Mock(), GRACE_POLLS=0
    ):
        assert duplicate_jobs.await_equal_jobs(
            session, "work", "own", EarlierJobs(session, (), None)
        )
    assert clock.sleep.call_count == polls_expected


@pytest.mark.parametrize(
    ("phases", "awaited"),
    [
        ("waiting waiting waiting", "maps output"),
        ("reduce waiting waiting", "maps output"),
        ("done map waiting", "maps output built-in"),
        ("done reduce waiting", "output built-in"),
        # The master is still storing the second stage.
        ("done done waiting", "maps output built-in"),
        ("done done map", ""),
    ],
)
def test_work_of_second_stage_is_awaited_until_it_is_cached(phases, awaited):
    stages = tuple(StageProgress("stage", phase) for phase in phases.split())
    progress = Progress("reduce" if "reduce" in phases else "map", stages=stages)
    work = {
        "maps": SharedWork(2, ends_with_map=True),
        "output": SharedWork(2, ends_with_map=False),
        "built-in": SharedWork(2, ends_with_map=False, has_user_code=False),
    }
    assert [name for name in work if work[name].is_worth_awaiting(progress)] == awaited.split()


def test_rerun_keeps_waiting_if_the_specification_is_unavailable():
    session = mock.Mock()
    session.blocks.get.side_effect = BlockMissingError("no node has the block")
    runs = {"job": status(Progress("map"), BlockRef("spec", 1, b""))}
    assert EarlierJobs(session, (), None).drop_obsolete(runs) == runs


def test_time_left_is_not_repeated_at_each_poll(capsys):
    earlier = EarlierJobs(mock.Mock(), (), None)
    for left in None, TimeLeft(500, 600, 700), TimeLeft(200, 300, 400):
        earlier.report_wait({"job": status(Progress("map", left=left))})
    _, estimate = capsys.readouterr().err.splitlines()
    assert "about 10 min left" in estimate
