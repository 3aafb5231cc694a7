"""The status that a master reports at each point of a job's life."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from scheduling_fakes import member

from map_reduce.messages import (
    BlockRef,
    Busy,
    Failure,
    Figures,
    GetJob,
    JobLine,
    JobStatus,
    NoJob,
    OutputPart,
    Progress,
    StreamPosition,
    Tally,
)
from map_reduce.scheduling.jobs.stored_state import JobEnd
from map_reduce.scheduling.master import state as state_module
from map_reduce.scheduling.master.state import COUNTERS_IN_LINE_MAX, MasterState

ME, SPEC = member(1), BlockRef("job", 1, b"")
PARTS = tuple(OutputPart(number, b"", None) for number in range(3))
TALLY = Tally(tuple((str(n), n) for n in range(COUNTERS_IN_LINE_MAX + 1)), 2, 5)
FIGURES, FAILURE = Figures(cpu_s=3.0), Failure("MapError", "failed")
LABELS = {"owner": "ann", "title": "a title", "epoch": 2, "waiting_for": (ME.address,)}
STAGES = SimpleNamespace(progress=lambda own: own, figures=lambda own: own, elapsed_s=10.0)


def starting(is_takeover=False):
    context = SimpleNamespace(me=SimpleNamespace(member=ME), clock=SimpleNamespace(now_s=float))
    return MasterState(context, "job", SPEC, is_takeover=is_takeover)


@pytest.fixture
def state():
    state = starting()
    state.name, state.owner, state.title, state.work_key = "words", "ann", "a title", "key"
    state.waiting_for, state.stages = (ME.address,), STAGES
    state.journal = SimpleNamespace(
        epoch=2, unwritten_on=("replica",), state=SimpleNamespace(ending=None)
    )
    state.scheduler = SimpleNamespace(
        stream=SimpleNamespace(read=lambda first: PARTS[first:]),
        ledger=SimpleNamespace(tally=SimpleNamespace(shown=lambda: TALLY)),
        figures=lambda: FIGURES,
        progress=lambda now_s: Progress("map"),
        ending=None,
        awaits_gpus=True,
    )
    return state


def test_only_new_master_of_old_job_is_busy_until_specification_is_loaded():
    assert starting(is_takeover=True).status(GetJob("job")) == Busy()
    status = starting().status(GetJob("job", tally=True, position=StreamPosition()))
    assert status == JobStatus("job", "", Progress("waiting"), (), 0, None, ME, spec=SPEC)
    assert starting().tasks() == NoJob("job")


def test_elapsed_time_under_earlier_masters_is_counted_once_and_never_negative(monkeypatch):
    monkeypatch.setattr(state_module, "time", SimpleNamespace(time=lambda: 100.0))
    for is_takeover, submitted_at_s, stages, expected_s in [
        (True, 70.0, None, 30.0),
        (True, 70.0, STAGES, 20.0),
        (True, 95.0, STAGES, 0.0),
        (True, 170.0, None, 0.0),
        (True, 0.0, None, 0.0),
        (False, 70.0, None, 0.0),
    ]:
        state = starting(is_takeover)
        state.submitted_at_s, state.stages = submitted_at_s, stages
        assert state.progress() == Progress("waiting", elapsed_s=expected_s)


def test_running_job_reports_details_only_on_request(state):
    status = JobStatus(
        "job", "words", Progress("map"), (), 0, None, ME, spec=SPEC, awaits_gpus=True, **LABELS
    )
    assert state.status(GetJob("job")) == status
    assert state.status(GetJob("job", tally=True)) == replace(status, tally=TALLY, figures=FIGURES)
    line = JobLine(
        "job", "words", Progress("map"), (), 7, unwritten_on=("replica",), work_key="key", **LABELS
    )
    assert state.line(counters=False) == line
    assert state.line() == replace(line, counters=TALLY.counters[:-1])


def test_finished_job_reports_details_with_first_page_and_prefers_written_tally(state):
    ending = JobEnd(Progress("failed"), PARTS, FAILURE, tally=Tally((), 1), figures=Figures(9.0))
    state.ending = ending
    first, later = (state.status(GetJob("job", first_part)) for first_part in (0, 1))
    assert (first.parts, first.tally, first.figures) == (PARTS, ending.tally, ending.figures)
    assert later == replace(first, parts=PARTS[1:], tally=Tally(), figures=Figures())
    assert (later.progress, later.parts_total, later.failure) == (ending.progress, 3, FAILURE)
    state.journal.state.ending = replace(ending, tally=Tally((), 4))
    line = state.line()
    assert (line.skipped, line.figures, line.unwritten_on) == (4, ending.figures, ())


def test_stream_restarts_in_new_epoch_and_stops_at_failure(state):
    def read(epoch, parts):
        position = StreamPosition(epoch, parts)
        return state.status(GetJob("job", position=position)).ready, state.is_ahead_of(position)

    for state.scheduler.ending in (None, JobEnd(Progress("done"))):
        assert [read(2, 1), read(2, 3), read(1, 3)] == [
            (PARTS[1:], True),
            ((), False),
            (PARTS, True),
        ]
    state.scheduler.ending = JobEnd(Progress("failed"), failure=FAILURE)
    assert [read(2, 1), read(1, 3)] == [((), False), ((), True)]


def test_details_are_empty_until_scheduler_exists(state):
    state.scheduler = None
    status = state.status(GetJob("job", tally=True))
    assert (status.tally, status.figures, status.awaits_gpus) == (Tally(), Figures(), False)
