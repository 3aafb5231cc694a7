"""The ledger's counters and lookups always agree with its tasks."""

import random

import pytest
from msgspec.structs import replace
from scheduling_fakes import failed_at, job, member

from map_reduce.messages import (
    AttemptId,
    AttemptsBegun,
    Counts,
    InlineItems,
    KeptOutput,
    MapOutput,
    OutputPart,
    ReduceOutput,
    Source,
    Tally,
)
from map_reduce.messages.tally import Handover, StepFigures
from map_reduce.scheduling.jobs.attempt_counts import AttemptCounts
from map_reduce.scheduling.jobs.commits import BATCH_RESULTS_MAX, GATHER_S, CommitBatcher
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.losses import FETCHES_FAILED_MAX, LossTracker
from map_reduce.scheduling.jobs.partitioning import DIVIDED_CELLS_MAX
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.progress import ProgressCounter
from map_reduce.scheduling.jobs.states import JobPhase, TaskStep
from map_reduce.scheduling.jobs.stored_state import SHARD_BYTES_MAX, WIN_BYTES
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, StageTasks, StoredOutput
from map_reduce.scheduling.jobs.time_left import reduced_fraction

A, B = member(1), member(2)
PARTITIONS = 8


def make_ledger(splits=3, **stage):
    ledger = Ledger(StageTasks(**stage))
    spec = job(*[InlineItems(bytes(1000), 100, 0, False)] * splits)
    ledger.create_map_tasks(replace(spec, partitions=PARTITIONS))
    return ledger


def commit(ledger, task, output):
    task.step(TaskStep.STARTED)
    winner = AttemptId("job", task.phase, task.index, 0, first=task.place[1])
    return ledger.commit(task, winner, A, output)


def map_output(sizes=(10,) * PARTITIONS, records=100, **fields):
    return MapOutput("name", sizes, Counts(records), **fields)


def reduce_output(keys=1):
    return ReduceOutput(OutputPart(keys, bytes(5), None), Counts(100))


def test_counters_match_tasks_after_random_divisions_commits_and_losses():
    for seed in range(15):
        rng, ledger, outputs = random.Random(seed), make_ledger(is_map_only=True), {}
        capacity = ledger.count_divisions_left(ledger.maps[0])
        for _ in range(30):
            task = rng.choice([*ledger.map_tasks()])
            length = (task.end or 100) - task.first
            if task in outputs:
                ledger.lose_output(task)
                assert task.lost.tally.records_skipped == outputs.pop(task).tally.records_skipped
                if not task.first and rng.random() < 0.5:
                    ledger.rejoin(task)
                    outputs = {t: made for t, made in outputs.items() if t.index != task.index}
                    assert (task.lost, task.following, task.end) == (None, None, None)
            elif length > 1 and rng.random() < 0.5:
                records = rng.randrange(1, length)
                ledger.part(task, task.first + records, 10 * records)
            else:
                sizes = tuple(rng.choices(range(9), k=PARTITIONS))
                kept = KeptOutput(OutputPart(rng.randrange(9), bytes(length), None))
                tally = Tally(records_skipped=rng.randrange(3))
                outputs[task] = map_output(sizes, length, kept=kept, tally=tally)
                commit(ledger, task, outputs[task])
                assert (task.settled, task.lost) == (True, None)
            tasks = [*ledger.map_tasks()]
            done = [outputs[task] for task in tasks if task in outputs]
            assert (ledger.maps_total, ledger.maps_missing) == (len(tasks), len(tasks) - len(done))
            assert ledger.is_divided == (len(tasks) > 3)
            assert ledger.count_divisions_left(task) == capacity - (len(tasks) - 3)
            assert sum(task.size_bytes for task in tasks) == 3000
            assert all(ledger.task_at("map", *task.place) is task for task in tasks)
            assert ledger.records == ledger.output_bytes == sum(o.counts.records_in for o in done)
            assert ledger.output_items == sum(o.kept.part.records for o in done)
            assert ledger.tally.skipped == sum(o.tally.records_skipped for o in done)
            assert ledger.parts() == tuple(o.kept.part for o in done)
            assert ledger.partition_bytes == [
                sum(o.sizes[p] for o in done) for p in range(PARTITIONS)
            ]


def test_range_lookup_divides_only_a_pending_task_that_contains_the_range():
    ledger = make_ledger()
    middle = ledger.task_for_range(1, 20, 50)
    assert [(t.first, t.last, t.size_bytes) for t in ledger.map_tasks(1, 2)] == [
        (0, 20, 200),
        (20, 50, 300),
        (50, None, 500),
    ]
    assert ledger.task_for_range(1, 50, 100) is middle.following
    middle.step(TaskStep.STARTED)
    ledger.maps[0].settled = True
    assert ledger.task_for_range(1, 20, 50) is middle
    for span in [(1, 20, 49), (1, 19, 50), (1, 20, 51), (0, 0, 5), (3, 0, None), (-1, 0, None)]:
        assert ledger.task_for_range(*span) is None
    assert ledger.maps_total == 5


def test_attempts_of_other_stages_phases_and_ranges_have_no_task():
    ledger = make_ledger()
    winner = commit(ledger, ledger.maps[2], map_output()).winner
    assert ledger.is_winner(winner)
    assert not ledger.is_winner(replace(winner, number=1))
    for change in [{"stage": 1}, {"phase": "reduce"}, {"task": 3}, {"task": -1}, {"first": 1}]:
        assert ledger.task_of(replace(winner, **change)) is None


def test_outcome_of_wrong_type_or_shape_is_invalid():
    ledger = make_ledger()
    assert ledger.is_valid_outcome(ledger.maps[0], map_output((0,) * PARTITIONS))
    for outcome in [
        map_output((1,) * (PARTITIONS + 1)),
        map_output((1,) * (PARTITIONS - 1) + (-1,)),
        map_output(stored_sizes=(1,)),
        map_output(kept=KeptOutput(OutputPart(0, b"", None))),
        reduce_output(),
    ]:
        assert not ledger.is_valid_outcome(ledger.maps[0], outcome)


def test_divided_reduce_tasks_cover_all_partitions_and_can_be_restored_from_cuts():
    for at in range(1, PARTITIONS):
        ledger = make_ledger(1, begins_small=True)
        ledger.reduces_per_slot = 2
        commit(ledger, ledger.maps[0], map_output())
        ledger.plan_reduce(2)
        [task] = ledger.finals
        assert ledger.work(task).is_divisible
        ledger.divide_reduce(task, at)
        ranges = [(task.first, task.last) for task in ledger.finals]
        assert [p for first, last in ranges for p in range(first, last)] == [*range(PARTITIONS)]
        assert [last for _, last in ranges[1:]] == [end for end in (2, 4, 6, 8) if end > at]
        assert not any(ledger.work(task).is_divisible for task in ledger.finals[1:])
        assert ledger.finals_missing == len(ranges)
        ledger.create_reduce_tasks(ledger.cuts)
        assert [(task.first, task.last) for task in ledger.finals] == ranges


def test_map_output_is_needed_until_its_nonempty_partitions_are_reduced():
    ledger = make_ledger(2)
    full = commit(ledger, ledger.maps[0], map_output((0, 0, 0, 1, 0, 0, 0, 0)))
    empty = commit(ledger, ledger.maps[1], map_output((0,) * PARTITIONS))
    assert (ledger.needs(full), ledger.needs(empty)) == (True, False)
    ledger.create_reduce_tasks((8, 3, 4))
    assert ledger.order_final_tasks()[0].index == 2
    commit(ledger, ledger.finals[0], reduce_output(5))
    assert ledger.needs(full)
    commit(ledger, ledger.finals[2], reduce_output(7))
    assert not ledger.needs(full)
    assert (ledger.keys, ledger.finals_missing, ledger.records) == (12, 1, 200)
    assert [part.records for part in ledger.parts()] == [7, 5]


def test_total_loss_names_what_was_skipped_if_stage_has_no_output():
    writes = (StepFigures("step", 0, "map_batches(f)", 5, 0),)
    for own, parts, expected in [
        (Tally(), (), ""),
        (Tally(records_skipped=100), (), "records"),
        (Tally(records_skipped=99), (), "items"),
        (Tally(records_skipped=99, steps=writes), (), ""),
        (Tally(keys_skipped=1), (), "keys"),
        (Tally(records_skipped=100), None, ""),
        (Tally(records_skipped=100), (OutputPart(1, b"", None),), ""),
    ]:
        earlier = Tally(records_skipped=7, keys_skipped=3, defaults=2)
        ledger = make_ledger(1, earlier=earlier)
        commit(ledger, ledger.maps[0], map_output(tally=replace(own, defaults=own.records_skipped)))
        tally = ledger.final_tally(parts)
        assert (tally.total_loss, tally.defaults) == (expected, 2 + own.records_skipped)


def test_remainder_of_divided_task_inherits_only_what_concerns_its_records():
    for at in (4, 5, 6):
        task = MapTask(3, size_bytes=10, records=10, unreported_bad=1, held=object(), block="b")
        task.unfit, task.readers_only, task.is_repeat = frozenset([A]), True, True
        task.move_records([2, 5], frozenset([B]))
        task.move_records([3], frozenset([B]))
        task.first_failed = replace(failed_at("map", 5), record=5)
        task.known_bad = (task.first_failed.suspect,)
        task.hand_over(Handover(5), Handover(-1))
        task.hand_over(Handover(5, calls=2))
        rest = task.divide(at, 11)
        assert (task.size_bytes, rest.size_bytes, task.unreported_bad, task.held) == (
            10,
            0,
            0,
            None,
        )
        assert (rest.block, rest.readers_only, rest.is_repeat) == ("b", True, True)
        assert (rest.moved, rest.unfit, rest.known_bad) == ({3, 5}, {A}, task.known_bad)
        assert rest.avoid == ({A, B} if at <= 5 else {A})
        assert (rest.first_failed is not None) == (at <= 5)
        owner, other = (rest, task) if at <= 5 else (task, rest)
        assert owner.list_handovers() == (Handover(5, calls=2), Handover(-1))
        assert other.list_handovers() == (Handover(-1),)


@pytest.mark.parametrize(("stored", "offset", "length"), [((), 10, 20), ((1, 0, 2), 1, 2)])
def test_sources_locate_partitions_by_their_stored_sizes(stored, offset, length):
    output = StoredOutput(A, map_output((10, 0, 20), stored_sizes=stored), Tally())
    assert (output.sizes(), output.stored_sizes()) == ([10, 0, 20], stored)
    assert output.source(1, 2) is None
    assert (output.source(1, 3).offset, output.source(1, 3).length_bytes) == (offset, length)


def test_attempts_of_earlier_masters_are_counted_once_and_survive_another_takeover():
    head, unstarted = MapTask(0, size_bytes=1), MapTask(1, size_bytes=1)
    tasks = [head, head.divide(5, 0), unstarted]
    head.attempts_begun, head.withdrawn = 3, 1
    head.winner = AttemptId("job", "map", 0, 2, epoch=3)
    counts = AttemptCounts(3)
    counts.add([AttemptsBegun("map", 0, 0, 1, 4), AttemptsBegun("map", 0, 5, 2, 1)])
    counts.add_attempts([AttemptId("job", "map", 0, 1), AttemptId("job", "map", 0, 1, 2, 5)])
    counts.add_attempts([head.winner, AttemptId("job", "reduce", 0, 0)])
    assert counts.total(tasks) == (8, 6)
    stored = (AttemptsBegun("map", 0, 0, 1, 4), AttemptsBegun("map", 0, 5, 2, 2))
    assert counts.counts_for_shard(tasks) == stored
    head.winner = None
    assert counts.counts_for_shard(tasks) == (AttemptsBegun("map", 0, 0, 3, 3), *stored)


def test_shown_progress_never_decreases_and_its_clock_stops_at_the_end():
    ledger, progress = make_ledger(2), ProgressCounter(2000, 10.0)

    def show(now_s):
        shown = progress.show(JobPhase("map"), ledger, now_s)
        return shown.map_tasks_done, shown.records, shown.input_bytes_done, shown.elapsed_s

    commit(ledger, ledger.maps[0], map_output())
    progress.add(Counts(100, 900, extra_items=4))
    assert show(12) == (1, 100, 900, 2)
    ledger.lose_output(ledger.maps[0])
    progress.subtract(Counts(100, 900, extra_items=4))
    assert (progress.records, progress.input_bytes, progress.extra_items) == (0, 0, 0)
    assert show(11) == (1, 100, 900, 2)
    for task in ledger.maps:
        commit(ledger, task, map_output())
    progress.close(15)
    assert show(99) == (2, 100, 2000, 5)


def test_progress_in_bytes_is_capped_and_follows_records_if_their_total_is_known():
    for total, records_total, expected in [
        (400, 0, 400),
        (0, 0, 500),
        (400, 40, 100),
        (400, 5, 400),
    ]:
        progress = ProgressCounter(total, 0.0, records_total)
        progress.add(Counts(10, 500))
        assert progress.show(JobPhase("map"), make_ledger(), 0).input_bytes_done == expected


def test_reduce_progress_ignores_replaced_tasks_and_counts_furthest_attempt():
    ledger = make_ledger(1)
    commit(ledger, ledger.maps[0], map_output())
    ledger.create_reduce_tasks((0, 2, 4, 8))
    commit(ledger, ledger.finals[1], reduce_output())
    for task, bytes_done in zip(ledger.finals[2:], ([99], [4, 10]), strict=True):
        task.attempts = tuple(Attempt(None, task, None, 0, bytes_done=n) for n in bytes_done)
    shown = ProgressCounter(0, 0.0).show(JobPhase("reduce"), ledger, 0)
    assert (shown.reduce_tasks_done, shown.reduce_tasks_total) == (1, 3)
    assert reduced_fraction(ledger) == 50 / 80


def test_batch_is_due_when_its_oldest_entry_has_waited_or_it_is_full():
    ledger, commits = make_ledger(BATCH_RESULTS_MAX + 1), CommitBatcher()
    assert not commits.is_due(ledger, None, 10)
    commits.failed(ledger.maps[0], 10)
    for task in ledger.maps[:BATCH_RESULTS_MAX]:
        assert not commits.is_due(ledger, None, 10.25)
        commits.add_committed_task(task, 10.25)
        assert commits.is_due(ledger, None, 10 + GATHER_S)
    assert commits.is_due(ledger, None, 10.25)
    commits.remove_lost_task(ledger.maps[0])
    assert not commits.is_due(ledger, None, 10.25)
    commits.reserve(50)
    assert commits.is_due(ledger, None, 10.25)
    batch = commits.batch(ledger)
    assert (batch.calls_reserved, commits.maps_written) == (50, False)
    commits.written(batch.number)
    assert commits.maps_written
    assert not commits.is_due(ledger, None, 99)


def test_reduce_results_are_written_only_after_new_boundaries():
    ledger, commits = make_ledger(1), CommitBatcher()
    commit(ledger, ledger.maps[0], map_output())
    ledger.create_reduce_tasks((4, 8))
    commits.add_boundaries()
    commits.add_committed_task(commit(ledger, ledger.finals[1], reduce_output()), 0)
    assert commits.is_due(ledger, None, 0)
    first = commits.batch(ledger)
    assert (first.cuts, first.shards, commits.maps_written) == ((4, 8), (), False)
    commits.written(first.number)
    second = commits.batch(ledger)
    assert second.cuts is None
    assert [win.task for _, shard in second.shards for win in shard.finals] == [1]


def track_losses():
    """Return a loss tracker, its ledger and progress, and the node that holds all three outputs."""
    ledger, nodes, progress = make_ledger(), NodeTable(1), ProgressCounter(0, 0.0)
    nodes.update([NodeSlots(A, 1), NodeSlots(B, 1)], 0.0)
    for task in ledger.maps:
        output = replace(map_output(tally=Tally(records_skipped=1)), name=str(task.index))
        nodes.get(A).outputs[commit(ledger, task, output)] = None
        progress.add(output.counts)
    return LossTracker(ledger, nodes, CommitBatcher(), progress, 2), ledger, progress, nodes.get(A)


def test_all_outputs_of_a_node_are_lost_after_repeated_failed_fetches():
    losses, ledger, _, node = track_losses()
    expected = [ledger.maps[1:2]] * (FETCHES_FAILED_MAX - 1) + [ledger.maps]
    for lost in expected * 2:
        assert not [*losses.find_unusable_sources([Source(A.address, "abandoned", 0, 1)])]
        assert [*losses.find_unusable_sources([Source(A.address, "1", 0, 1)])] == [(node, lost)]


def test_task_avoids_its_node_from_second_loss_and_fails_beyond_the_limit():
    losses, ledger, _, node = track_losses()
    task, states = ledger.maps[0], []
    for _ in range(3):
        losses.record_lost_sources(Attempt(None, task, node, 0), [Source(B.address, "0", 0, 1)])
        states.append((task.avoid, losses.count(task, "reason") is None))
    assert states == [(set(), True), ({A}, True), ({A}, False)]


def test_recovered_output_is_reclaimed_only_once():
    losses, ledger, progress, node = track_losses()
    task = ledger.maps[1]
    node.restored["1"] = True
    assert [*losses.abandon_outputs(node, [task, task])] == [task]
    assert (progress.records, len(node.outputs), task.avoid) == (200, 2, {A})
    assert losses.find_recovered_outputs() == [(task, node)]
    losses.reclaim(task, node, 0.0)
    assert (progress.records, len(node.outputs), ledger.tally.skipped) == (300, 3, 3)
    assert [*losses.abandon_outputs(node, [task])] == [task]
    assert losses.find_recovered_outputs() == []


def test_divisions_are_limited_by_shard_size_and_by_memory():
    ledger = make_ledger(is_map_only=True)
    task = ledger.maps[0]
    capacity = ledger.count_divisions_left(task)
    assert 0 < capacity < ledger.count_divisions_left(task, with_samples=False)
    assert capacity < make_ledger().count_divisions_left(task) < SHARD_BYTES_MAX // WIN_BYTES
    ledger.tally.add("map", (0, 0), Tally((("a long name" * 10, 1),)))
    assert ledger.count_divisions_left(task) < capacity
    for spare, expected in [(2, 2), (-1, 0)]:
        ledger.maps_total = DIVIDED_CELLS_MAX // PARTITIONS - spare
        assert ledger.count_divisions_left(task) == expected
