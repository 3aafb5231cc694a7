"""The choice of the jobs and waiting runs that a cached run waits for."""

from __future__ import annotations

import itertools
from unittest import mock

import pytest

from map_reduce.client.jobs import duplicate_jobs
from map_reduce.client.jobs.duplicate_jobs import NO_TICKET, choose_predecessors
from map_reduce.messages import JobLine, Progress

TICKET = 100


def line(phase, work_key="work"):
    return JobLine("job", "name", Progress(phase), work_key=work_key)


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
        return {"job": (0.0, 0, poll * items_per_poll)} if poll < 20 else {}

    with mock.patch.multiple(
        duplicate_jobs, time=clock, _find_predecessors=find, Claim=mock.Mock(), GRACE_POLLS=0
    ):
        assert duplicate_jobs.await_equal_jobs(mock.MagicMock(), "work", "own")
    assert clock.sleep.call_count == polls_expected
