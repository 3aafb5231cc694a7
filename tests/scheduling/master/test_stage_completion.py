"""How a master turns a scheduler's outcome into the end of a stage or of the job."""

from types import SimpleNamespace

from msgspec.structs import replace
from scheduling_fakes import items, job

from map_reduce.scheduling.jobs.effects import Commit
from map_reduce.scheduling.master.context import EndedStage
from map_reduce.scheduling.master.stage_completion import StageFinisher

SPEC = job(items(0))


def finisher(context=None, **stages):
    return StageFinisher(context, SPEC, SimpleNamespace(**stages), bool)


def test_checked_outcome_ends_either_the_stage_or_the_job():
    stage_ends = {"checked first": "stage end", "checked last": None}
    stages = finisher(
        check_broadcast=lambda ending, ledger: f"checked {ending}",
        stage_end=lambda ending, ledger: stage_ends[ending],
        job_end=lambda ending: f"job end, {ending}",
    )
    batch = Commit(1, (), None, None, ())
    for ending, job_end, stage_end in [
        (None, None, None),
        ("first", None, "stage end"),
        ("last", "job end, checked last", None),
    ]:
        written = stages.decide(replace(batch, ending=ending), None)
        assert written == replace(batch, ending=job_end, stage_end=stage_end)
        assert (stages.job_end, stages.stage_end) == (job_end, stage_end)


def test_only_cached_stage_gets_entry_and_storage_error_is_only_logged(caplog):
    cached, stored = SimpleNamespace(number=2), []

    def fail(stage):
        stored.append(stage)
        raise ValueError

    stages = finisher(
        SimpleNamespace(store_stage=fail), build_cache_entry={"end": (cached, "data")}.get
    )
    assert stages.build_cache_entry("end of an uncached stage") is None
    stages.store(stages.build_cache_entry("end"))
    assert stored == [EndedStage("job", "a job", cached, "data", "end", bool)]
    assert "stage 2 cannot be cached" in caplog.text


def test_deletion_is_broadcast_only_if_data_is_obsolete():
    sent = []
    stages = finisher(
        SimpleNamespace(broadcast=sent.append),
        obsolete_data=lambda has_ended: "delete" if has_ended else None,
    )
    stages.delete_obsolete_data()
    assert sent == []
    stages.delete_obsolete_data(has_ended=True)
    assert sent == ["delete"]
