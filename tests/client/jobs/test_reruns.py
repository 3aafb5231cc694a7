"""The choice of the jobs and waiting runs that a cached run waits for."""

from __future__ import annotations

import pytest

from map_reduce.client.jobs.duplicate_jobs import NO_TICKET, choose_predecessors
from map_reduce.messages import JobLine, Progress

TICKET = 100


def line(phase, work_key="work"):
    return JobLine("job", "name", Progress(phase), work_key=work_key)


@pytest.mark.parametrize("phase", ["waiting", "map", "reduce", "watched"])
def test_equal_job_without_claim_is_awaited(phase):
    assert choose_predecessors("work", TICKET, [line(phase)], {}) == {"job"}


@pytest.mark.parametrize("work_key", ["other work", ""])
def test_job_with_other_work_key_is_ignored(work_key):
    assert not choose_predecessors("work", TICKET, [line("map", work_key)], {})


def test_claimed_job_is_ignored():
    assert not choose_predecessors("work", TICKET, [line("map")], {"job": NO_TICKET})


@pytest.mark.parametrize("phase", ["done", "failed", "cancelled"])
def test_ended_job_is_ignored_even_if_a_watcher_lists_it(phase):
    assert not choose_predecessors("work", TICKET, [line("watched"), line(phase)], {}, ["job"])


def test_only_earlier_waiting_runs_are_awaited():
    claims = {"earlier": TICKET - 1, "own": TICKET, "later": TICKET + 1}
    assert choose_predecessors("work", TICKET, [], claims) == {"earlier"}


@pytest.mark.parametrize("lines", [[], [line("map")]])
def test_predecessor_stays_awaited_after_it_is_submitted_and_claimed(lines):
    assert choose_predecessors("work", TICKET, lines, {"job": NO_TICKET}, ["job"]) == {"job"}
