"""Each stage's tasks are derived from the job's plan and the results of earlier stages."""

from msgspec.structs import replace
from scheduling_fakes import items, job, member

from map_reduce.messages import (
    AttemptId,
    BlockRef,
    CallLimits,
    Counts,
    Failure,
    Figures,
    KeptOutput,
    MapOutput,
    OutputPart,
    PartItems,
    Progress,
    SideInput,
    Stage,
    StageInput,
    StageProgress,
    Tally,
    TaskRules,
)
from map_reduce.messages.cache import CachedStage, CachePlan
from map_reduce.messages.stages import StagePlan
from map_reduce.scheduling.jobs import stages
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.states import TaskStep
from map_reduce.scheduling.jobs.stored_state import JobEnd
from map_reduce.scheduling.jobs.tasks import StageTasks

DONE = Progress("done", 1, 1, elapsed_s=2.0)
INPUT_LOST = JobEnd(Progress("failed"), failure=Failure("BlockMissingError", ""))


def ref(name, size_bytes=100):
    return BlockRef(str(name), size_bytes, b"")


def part(records, **fields):
    return OutputPart(records, b"", ref(records), **fields)


def stage(*inputs, **fields):
    """Return a stage that reads these inputs. A number stands for an earlier stage's output."""
    reads = (StageInput(read) if isinstance(read, int) else read for read in inputs)
    return Stage("stage", tuple(reads), **fields)


def make_sequence(*planned, is_on_engine=False, cache=None, **plan):
    """Return the sequence of a job with two sources, which have one and two splits."""
    spec = replace(job(*map(items, range(3))), uploaded_bytes=7, cache=cache)
    spec = replace(spec, plan=StagePlan(planned, (1, 3), 4, **plan))
    return stages.StageSequence(spec, is_on_engine=is_on_engine)


def finish(sequence, *parts, ledger=None, progress=DONE, **fields):
    """Run the current stage, advance to the next one, and return the stage's result."""
    sequence.start_stage()
    end = sequence.stage_end(JobEnd(progress, parts, **fields), ledger or Ledger())
    sequence.advance(end, ref(sequence.number))
    return end


def make_ledger(outputs, memory_bytes=0, samples=None, **fields):
    """Return a ledger in which one map task has committed each of these output parts."""
    ledger = Ledger(StageTasks(is_map_only=True, **fields))
    ledger.create_map_tasks(replace(job(*map(items, range(len(outputs)))), partitions=1))
    for task, output in zip(ledger.maps, outputs, strict=True):
        task.step(TaskStep.STARTED)
        kept = KeptOutput(output, samples and samples[task.index])
        made = MapOutput("", (0,), Counts(memory_bytes_max=memory_bytes), kept=kept)
        ledger.commit(task, AttemptId("job", "map", task.index, 0), member(1), made)
    return ledger


def test_stage_reads_its_sources_and_the_output_of_earlier_stages():
    calls = CallLimits(items_stage=1, has_batches=True)
    second = stage(1, StageInput(source=1), calls=calls, has_default=True, samples=(1,))
    sequence = make_sequence(stage(0, reverses=True), second)
    spec, tasks = sequence.start_stage()
    assert (spec.splits, spec.uploaded_bytes, spec.partitions) == ((items(0),), 7, 1)
    assert (tasks.number, tasks.is_intermediate, spec.rules.skips) == (1, True, False)
    finish(
        sequence, part(2, batched_items=20), part(3, batched_items=1), tally=Tally(keys_skipped=4)
    )
    spec, tasks = sequence.start_stage()
    assert [(split.count, split.first_index) for split in spec.splits[:2]] == [(3, 0), (2, 3)]
    assert (spec.splits[2:], tasks.input_ends) == ((items(1), items(2)), (2, 4))
    assert (spec.input_bytes, spec.uploaded_bytes, spec.rules.skips) == (200, 0, True)
    assert (tasks.step_items, tasks.batched_items, tasks.earlier.keys_skipped) == (5, 21, 4)
    assert tasks.side_inputs == (SideInput(1, ref(1), is_sample=True),)
    assert (tasks.number, tasks.is_intermediate, sequence.elapsed_s) == (2, False, 2.0)
    assert sequence.stage_end(JobEnd(DONE), Ledger()) is None


def test_stored_parts_are_joined_unless_the_cache_identifies_them():
    cache = CachePlan(())
    for fields, settings, splits in [
        ({}, {}, 4),
        ({"joined_bytes": 200}, {}, 2),
        ({"joined_bytes": 200}, {"cache": cache}, 4),
        ({"joined_bytes": 200, "records_at_a_time": 0}, {"cache": cache}, 2),
        ({"calls": CallLimits(2)}, {"cache": cache}, 1),
        ({"calls": CallLimits()}, {}, 4),
        ({"is_map_only": False}, {"splits_max": 1}, 1),
        ({"is_map_only": False}, {"splits_max": 4}, 4),
        ({"is_map_only": False}, {"splits_max": 1, "cache": cache}, 4),
        ({}, {"splits_max": 1}, 4),
    ]:
        sequence = make_sequence(stage(0), stage(1, **fields), **settings)
        finish(sequence, *map(part, range(1, 5)))
        assert len(sequence.start_stage()[0].splits) == splits, (fields, settings)


def test_only_last_stage_streams_and_only_if_it_keeps_input_order():
    for fields, wanted, streams in [
        ({}, True, True),
        ({}, False, False),
        ({"reverses": True}, True, False),
        ({"is_map_only": False}, True, False),
    ]:
        sequence = make_sequence(stage(0), stage(1, **fields), streams=wanted)
        assert not sequence.start_stage()[1].streams
        finish(sequence)
        assert sequence.start_stage()[1].streams == streams


def test_job_on_engine_restarts_once_after_its_last_stage_with_calls():
    planned = stage(0), stage(1), stage(2, calls=CallLimits()), stage(3), stage(4), stage(5)
    sequence = make_sequence(*planned, is_on_engine=True)
    states = []
    for _ in range(5):
        states.append(
            (sequence.start_stage()[1].is_intermediate, sequence.needs_restart(INPUT_LOST))
        )
        finish(sequence)
    assert states == [(True, True), (False, True), (False, False), (True, True), (True, True)]
    assert not sequence.needs_restart(replace(INPUT_LOST, failure=Failure("MapError", "")))
    assert sequence.obsolete_data().outputs == (1, 2, 4)
    assert sequence.obsolete_data(has_ended=True).outputs == (1, 2, 3, 4, 5)
    sequence.restart()
    assert (sequence.number, sequence.needs_restart(INPUT_LOST)) == (4, False)
    assert not sequence.start_stage()[1].is_intermediate
    assert not make_sequence(*planned).needs_restart(INPUT_LOST)


def test_output_is_deleted_once_no_stage_reads_broadcasts_or_samples_it():
    last = stage(StageInput(4, broadcasts=(1,)), samples=(2,))
    sequence = make_sequence(stage(0), stage(0), stage(0), stage(3), last)
    assert sequence.obsolete_data() is None
    for done, outputs in [(1, ()), (2, ()), (3, ()), (4, (3,))]:
        finish(sequence)
        message = sequence.obsolete_data()
        assert (message.shuffles, message.outputs) == (tuple(range(1, done + 1)), outputs)


def test_join_uses_broadcast_only_if_the_table_fits_in_a_fraction_of_memory():
    table_bytes = 100 * stages.TABLE_BYTES_PER_BYTE + 2 * stages.TABLE_BYTES_PER_ITEM
    for memory_bytes, step, is_broadcast, could_broadcast in [
        (4 * table_bytes, "", True, False),
        (4 * table_bytes - 1, "", False, True),
        (table_bytes, "", False, True),
        (table_bytes - 1, "", False, False),
        (table_bytes, "join", True, False),
    ]:
        join = stage(StageInput(broadcasts=(1,)), StageInput(source=1, unless_broadcast=1))
        sequence = make_sequence(stage(0, broadcast_step=step), stage(0), join)
        summary = finish(sequence, part(2), ledger=make_ledger([part(2)], memory_bytes)).summary
        assert (summary.is_broadcast, summary.could_broadcast) == (is_broadcast, could_broadcast)
        assert not finish(sequence).summary.is_broadcast
        tasks = sequence.start_stage()[1]
        assert tasks.input_ends == ((1, 1) if is_broadcast else (0, 2))
        assert tasks.side_inputs == (SideInput(1, ref(1)),) * is_broadcast


def test_required_broadcast_fails_if_it_exceeds_a_workers_memory():
    large = OutputPart(1, b"", ref("array", 1 << 20))
    needed = (1 << 20) + stages.TABLE_BYTES_PER_ITEM
    for memory_bytes, step, fails in [
        (needed, "join", 0),
        (needed - 1, "join", 1),
        (0, "join", 0),
        (1, "", 0),
    ]:
        ledger = make_ledger([large], memory_bytes, broadcast_step=step)
        failure = stages.check_partial_broadcast(ledger, Counts(memory_bytes_max=memory_bytes))
        ending = make_sequence(stage(0), stage(1)).check_broadcast(JobEnd(DONE, (large,)), ledger)
        assert (failure is not None, ending.failure) == (fails, failure)
        assert (ending.progress.phase, ending.parts) == (
            ("failed", ()) if fails else ("done", (large,))
        )


def test_samples_are_thinned_but_keep_every_column(monkeypatch):
    monkeypatch.setattr(stages, "SAMPLES_MAX", 3)
    samples = [part(n, columns=(("b" if n in (4, 5) else "a", "int"),)) for n in range(7)]
    end = finish(make_sequence(stage(0), stage(1)), ledger=make_ledger(samples, samples=samples))
    assert [sample.records for sample in end.samples] == [0, 3, 4, 6]


def test_job_progress_lists_all_stages_and_labels_omit_skipped_ones():
    sequence = make_sequence(stage(0), stage(0), stage(2), stage(3))
    assert sequence.progress(Progress()).phase == "waiting"
    finish(sequence, progress=Progress("done"))
    assert sequence.progress(Progress()).phase == sequence.progress(DONE).phase == "map"
    finish(sequence, part(5), progress=replace(DONE, records=9), figures=Figures(shuffled_bytes=8))
    assert sequence.start_stage()[1].label == 2
    progress = sequence.progress(Progress("map", 1, 4, records=3))
    assert [one.phase for one in progress.stages] == ["skipped", "done", "map", "waiting"]
    assert (progress.records, progress.map_tasks_done, progress.map_tasks_total) == (9, 2, 5)
    assert progress.stages[1] == StageProgress("stage", "done", 1.0, 1, 1, 9, 5, 8, 2.0)


def test_result_includes_files_that_were_saved_early():
    sequence = make_sequence(stage(0), stage(1))
    saved = part(2, form="csv")
    finish(sequence, part(1), saved, part(3))
    spec, tasks = sequence.start_stage()
    assert ([split.first_index for split in spec.splits], tasks.saved_items) == ([0, 3], 2)
    ending = sequence.job_end(JobEnd(DONE, (part(7), part(8))))
    assert (ending.parts, ending.progress.phase) == ((part(7), saved, part(8)), "done")


def test_cached_stage_has_no_splits_and_restores_its_output_and_totals():
    planned, entry = (stage(0), stage(1)), CachedStage(1, "key", "edition")
    first_run = make_sequence(*planned, cache=CachePlan((), stages=(entry,)))
    progress = replace(DONE, records=9, input_bytes_done=50)
    end = JobEnd(progress, (part(5),), tally=Tally((("counter", 3),)))
    _, stored = first_run.build_cache_entry(first_run.stage_end(end, Ledger()))
    entry = replace(entry, stored=stored, blocks=(ref(5),))
    rerun = make_sequence(*planned, cache=CachePlan((), stages=(entry,)))
    spec, tasks = rerun.start_stage()
    assert (spec.splits, tasks.label, tasks.earlier.counters) == ((), 1, (("counter", 3),))
    reused = rerun.stage_end(JobEnd(Progress("done")), Ledger())
    assert (reused.parts, reused.summary.is_reused, reused.summary.items) == (end.parts, True, 5)
    assert (reused.progress.records, reused.progress.input_bytes_done) == (9, 50)
    assert (reused.figures.records_reused, reused.figures.input_bytes) == (9, 50)
    assert rerun.build_cache_entry(reused) is None


def test_source_splits_are_joined_only_if_they_are_parts_of_a_small_or_divisible_job():
    parts = (PartItems(b"data", None, 1),) * 4
    for splits, begins_small, divide_by_time, cache, expected in [
        (parts, False, False, None, 4),
        (parts, True, False, CachePlan(()), 2),
        (parts, False, True, None, 2),
        (parts, False, True, CachePlan(()), 4),
        ((*parts[1:], items(0)), True, True, None, 4),
    ]:
        plan = StagePlan((stage(0, joined_bytes=999),), (4,), 4, begins_small=begins_small)
        spec = replace(job(*splits), plan=plan, cache=cache)
        spec = replace(spec, rules=TaskRules(divide_by_time=divide_by_time))
        assert len(stages.StageSequence(spec).start_stage()[0].splits) == expected


def test_metrics_report_how_many_cached_calls_were_needed_and_reused():
    for cache_key, expected in [("key", (5, 2)), ("", (0, 0))]:
        sequence = make_sequence(stage(0), stage(1, calls=CallLimits(cache_key=cache_key)))
        finish(sequence, part(5), figures=Figures(records_reused=30))
        sequence.start_stage()
        figures = sequence.figures(Figures(records_reused=2))
        assert (figures.calls_needed, figures.calls_reused) == expected
