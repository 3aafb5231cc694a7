"""Tracking of result ids, which detects that several items used the same cached result."""

from map_reduce.execution.calls import shared_results
from map_reduce.messages.tally import AnswerIds, Tally
from map_reduce.scheduling.jobs.tally import JobTally


def using(*ids):
    return Tally(answers=AnswerIds("map(ask)", ids))


def test_only_smallest_result_ids_are_tracked_above_the_limit(monkeypatch):
    monkeypatch.setattr(shared_results, "IDS_MAX", 10)
    used = shared_results.UsedResultIds()
    assert not used.add("map(ask)", range(1000, 0, -1))
    assert len(used.get_attempt_ids().ids) <= 10
    assert used.add("map(ask)", [1])


def test_rerun_task_does_not_trigger_shared_result_warning():
    job = JobTally()
    job.subtract("map", (0, 0), job.add("map", (0, 0), using(1, 2)))
    # The ids are dropped to keep the job's stored state small.
    assert job.add("map", (0, 0), using(1, 2)).answers is None
    assert not job.shown().warnings
    job.add("map", (1, 0), using(3, 2))
    assert job.shown().warnings
