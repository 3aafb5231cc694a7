"""How a node lists loops as jobs, while their scripts come and go."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from scheduling_fakes import member

from map_reduce.messages import Figures, JobLine, JobStatus, PastJob, Progress, Tally
from map_reduce.messages.loops import ShowLoop
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT, cancelled
from map_reduce.scheduling.loops import job_listing
from map_reduce.scheduling.loops.job_listing import CANCELLED_S_MAX, COUNTERS_LISTED, LoopRegistry

ME = member(1)
LABELS = {"owner": "ann", "title": "a title", "epoch": 2}
TALLY = Tally(tuple((str(n), n) for n in range(COUNTERS_LISTED + 1)))
JOB = PastJob(
    "id",
    "words",
    1.0,
    0.0,
    progress=Progress("map", calls="calls"),
    skipped=7,
    tally=TALLY,
    figures=Figures(3.0),
    **LABELS,
)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=100.0, time=lambda: 50.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(job_listing, "time", clock)
    return clock


@pytest.fixture
def loops(clock):
    loops = LoopRegistry()
    loops.show("id", ShowLoop(replace(JOB, job_id=""), "tasks"))
    return loops


def ended_with(failure):
    return replace(JOB, ended_at_s=50.0, progress=Progress("cancelled"), failure=failure)


def test_running_loop_is_reported_like_a_job(loops):
    assert loops.lines() == (
        JobLine("id", "words", JOB.progress, TALLY.counters[:-1], 7, **LABELS),
    )
    assert loops.status("id", ME) == JobStatus(
        "id",
        "words",
        JOB.progress,
        (),
        0,
        None,
        ME,
        TALLY,
        figures=JOB.figures,
        is_loop=True,
        **LABELS,
    )
    loops.forget("id")
    assert loops.tasks("id") == "tasks"
    assert [loops.status("x", ME), loops.tasks("x"), loops.hide("x"), loops.end("x", "")] == [
        None
    ] * 4


def test_loop_of_absent_script_is_unlisted_but_known_until_forgotten(loops):
    assert loops.hide("id") == ended_with(SCRIPT_ABSENT)
    assert (loops.lines(), loops.status("id", ME).failure) == ((), SCRIPT_ABSENT)
    loops.forget("id")
    assert not loops.has("id")


def test_cancelled_loop_keeps_its_status_for_limited_time(loops, clock):
    for is_hidden in (False, True):
        loops.show("id", ShowLoop(JOB, "tasks"))
        if is_hidden:
            loops.hide("id")
        assert loops.end("id", "stop") == ended_with(cancelled("stop"))
        clock.now_s += CANCELLED_S_MAX - 1
        assert (loops.lines(), loops.status("id", ME).failure) == ((), cancelled("stop"))
        clock.now_s += 1
        assert not loops.has("id")


def test_loop_that_finishes_after_script_returns_keeps_its_outcome(loops):
    done = replace(JOB, progress=Progress("done"))
    loops.hide("id")
    loops.show("id", ShowLoop(done, "tasks"))
    assert loops.end("id", "stop") == replace(done, ended_at_s=50.0)
    assert not loops.has("id")
