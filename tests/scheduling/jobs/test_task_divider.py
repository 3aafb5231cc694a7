"""Map tasks are divided at batch boundaries, and every record stays in exactly one task."""

import math
import random
from itertools import pairwise

import pytest
from scheduling_fakes import job, lines

from map_reduce.messages import (
    CallLimits,
    Counts,
    Failed,
    Failure,
    InlineItems,
    KeptOutput,
    MapOutput,
    OutputPart,
    PartSpan,
    Rest,
)
from map_reduce.messages.work import HEAVY_S, SHARED_S_MIN
from map_reduce.scheduling.jobs import call_tasks
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.streaming import PartStream
from map_reduce.scheduling.jobs.task_divider import TaskDivider, count_parts
from map_reduce.scheduling.jobs.task_queue import TaskQueue
from map_reduce.scheduling.jobs.tasks import StageTasks


class Stage:
    """A stage with one split, whose record count is unknown if ``records`` is None."""

    def __init__(self, records=100, batch=1, is_journaled=False, **stage):
        self.ledger = Ledger(StageTasks(records_at_a_time=batch, **stage))
        split = lines(0) if records is None else InlineItems(bytes(1000), records, 0, False)
        self.ledger.create_map_tasks(job(split))
        self.divider = TaskDivider(self.ledger, is_journaled=is_journaled)
        self.queue = TaskQueue()
        self.task = self.ledger.maps[0]

    def starts(self):
        return [task.first for task in self.ledger.map_tasks()]

    def queued(self):
        return [task.first for task in self.queue]


def test_shortened_tasks_keep_whole_batches_and_cover_the_split():
    for seed in range(60):
        rng = random.Random(seed)
        batch = rng.randint(1, 7)
        stage = Stage(batch=batch, streams=bool(seed % 2))
        for _ in range(8):
            task, records = rng.choice([*stage.ledger.map_tasks()]), rng.randint(1, 40)
            length = task.end - task.first
            if rng.random() < 0.5:
                stage.divider.shorten(task, records, stage.queue)
                kept = math.ceil(records / batch) * batch
            else:
                stage.divider.shorten_retry(task, records, stage.queue)
                kept = records // batch * batch or length
            assert task.end - task.first == min(length, kept)
        tasks = [*stage.ledger.map_tasks()]
        assert [task.end for task in tasks] == [*stage.starts()[1:], 100]
        assert all(task.size_bytes == 10 * (task.end - task.first) for task in tasks)
        assert (stage.queued() if seed % 2 else sorted(stage.queued())) == stage.starts()[1:]


def test_tasks_stay_long_enough_to_fit_in_a_nearly_full_ledger():
    for capacity, expected in [(0, [0]), (1, [0]), (10, [0, 20])]:
        stage = Stage()
        stage.queue.add(Stage().task)
        stage.ledger.count_divisions_left = lambda task, capacity=capacity: capacity
        stage.divider.shorten(stage.task, 1, stage.queue)
        assert stage.starts() == expected
        assert stage.divider.cut_off(stage.task, 5) == bool(capacity)


def test_shortened_task_keeps_its_moved_records():
    for shorten in (
        lambda stage, task: stage.divider.shorten(task, 1, stage.queue),
        lambda stage, task: stage.divider.shorten_to_probe(task, stage.queue),
        lambda stage, task: stage.divider.cut_off_after_moved_records(task),
    ):
        for last_moved, end in [(15, 16), (16, 20)]:
            stage = Stage(batch=4)
            task = stage.ledger.part(stage.task, 8, 80)
            task.moved = frozenset([9, last_moved])
            shorten(stage, task)
            assert stage.starts() == [0, 8, end]


def test_settled_and_indivisible_tasks_are_not_divided():
    settled, running = Stage(), Stage()
    settled.task.settled = True
    settled.divider.shorten(settled.task, 10, settled.queue)
    running.task.attempts = (object(),)
    for stage in (settled, running, Stage(batch=0)):
        stage.divider.shorten_retry(stage.task, 10, stage.queue)
        assert stage.starts() == [0]
        assert stage.divider.patience_s(stage.task) == math.inf
    assert settled.divider.count_parts_of(settled.task, 8) == 0


def test_part_count_uses_fewest_waves_that_keep_slots_busy():
    cases = {(1, 1): 0, (1, 8): 8, (44, 64): 4, (30, 64): 2, (40, 64): 3, (60, 64): 0, (2, 3): 3}
    assert {case: count_parts(*case) for case in cases} == cases
    for calls, parts in [(CallLimits(), 8), (CallLimits(2), 0), (CallLimits(0, 2.0), 0)]:
        stage = Stage(calls=calls)
        assert stage.divider.count_parts_of(stage.task, 8) == parts


def test_only_first_attempts_with_journaled_calls_get_long_tasks():
    def trim(is_journaled=False, **fields):
        stage = Stage(1000, is_journaled=is_journaled)
        stage.divider.sizer.record_released_records(1 / 128, 0.0)
        for name, value in fields.items():
            setattr(stage.task, name, value)
        stage.divider.trim(stage.task, stage.queue, 2)
        return stage.task.end

    assert [trim(), trim(True), trim(True, is_repeat=True)] == [16, 128, 16]
    assert trim(patience_s=1.0) == trim(held=object()) == 1000


def test_records_released_for_idle_slots_form_equal_parts_of_whole_batches():
    for slots, record_s, expected in [
        (4, 1.0, [8, 32, 56, 80]),
        (1, 1.0, [8, 56]),
        (8, 0.005, [8, 40, 72]),
        (8, 0.0001, [8]),
    ]:
        stage = Stage(batch=4, streams=True)
        rest = Rest(8, 100, 80, record_s, 0.0, is_for_idle_slots=True)
        stage.divider.requeue_released(stage.task, rest, stage.queue, slots)
        assert stage.queued() == stage.starts()[1:] == expected
        assert all(task.size_bytes == 10 * (task.end - task.first) for task in stage.queue)
        assert {stage.divider.patience_s(task) for task in stage.queue} == {SHARED_S_MIN}
        assert not stage.divider.sizer.has_slow_records


def test_slow_records_released_from_a_file_are_divided_by_estimated_count():
    for rest, settings, expected in [
        (Rest(2, 10, 2, 0.5, 0.0, 90), {}, [2, 10, 30, 50, 70]),
        (Rest(2, 2, 2, 0.5, 0.0, 82), {}, [2, 22, 42, 62]),
        # The first record alone does not prove that records are slow.
        (Rest(1, 10, 1, 0.5, 0.0, 90), {}, [1, 10]),
        # A short remainder is left to the sizer, unless its records are paid calls.
        (Rest(4, 8, 4, 0.005, 0.0, 90), {"batch": 4}, [4, 88]),
        (Rest(2, 10, 2, 0.005, 0.0, 90), {"calls": CallLimits()}, [2, 10, 50]),
        # Only a write step gets parts that are shorter than a batch.
        (Rest(2, 2, 2, 0.5, 0.0, 82), {"batch": 50}, [2, 52]),
        (Rest(2, 2, 2, 0.5, 0.0, 82), {"batch": 50, "is_write": True}, [2, 22, 42, 62]),
    ]:
        stage = Stage(None, **settings)
        assert stage.divider.patience_s(stage.task) == HEAVY_S
        stage.divider.requeue_released(stage.task, rest, stage.queue, 2)
        assert sorted(stage.queued()) == stage.starts()[1:] == expected
        assert stage.divider.sizer.record_s == rest.record_s


def test_partial_output_divides_task_only_if_it_is_next_and_leaves_records():
    for first, end, attempts, expected in [
        (0, 99, 1, [0, 99]),
        (0, 100, 1, [0]),
        (1, 50, 1, [0]),
        (0, 50, 2, [0]),
    ]:
        stage = Stage(is_map_only=True)
        stage.task.attempts = (object(),) * attempts
        kept = KeptOutput(OutputPart(1, b"", None, span=PartSpan(0, first, end)))
        output = MapOutput("", (0,) * stage.ledger.partitions, Counts(), kept=kept)
        assert stage.divider.divide_after_partial_output(stage.task, output) is stage.task.following
        assert stage.starts() == expected


@pytest.mark.parametrize("batch", [0, 1, 7])
def test_call_stage_gets_one_task_of_whole_batches_per_lane(batch):
    for records, lanes, tasks in [
        (1000, 1, 1),
        (1000, 3, 3),
        (1000, 8, 8),
        (100, 8, 3),
        (40, 8, 1),
    ]:
        stage = Stage(records, batch)
        call_tasks.divide_among_attempts(stage.ledger, lanes)
        assert len(stage.starts()) == (tasks if batch else 1)
        for first, end in pairwise([*stage.starts(), records]) if batch else ():
            assert first % batch == 0
            assert abs(end - first - records / tasks) < batch


def test_streamed_call_task_is_sized_by_concurrency_duration_and_rate():
    for limits, record_s, expected in [
        (CallLimits(21), None, 11),
        (CallLimits(21), 10.0, 44),
        (CallLimits(4), 10.0, 4),
        (CallLimits(21), 0.03, 134),
        (CallLimits(21, 10.0), 0.03, 20),
    ]:
        assert call_tasks.count_streamed_records(limits, 2, record_s) == expected
    assert not call_tasks.can_prioritize_first_attempt(CallLimits(4), 3)
    assert call_tasks.can_prioritize_first_attempt(CallLimits(5), 3)


def test_partial_outputs_are_limited_to_tasks_fraction_of_remaining_records():
    stage = Stage()
    task = stage.ledger.part(stage.task, 80, 800)
    stage.ledger.count_divisions_left = lambda task: 400
    for stage.ledger.records, expected in [(0, 60), (60, 150), (100, 300)]:
        assert call_tasks.max_partial_outputs(stage.ledger, task) == expected


def test_streamed_task_with_unknown_bad_record_is_bisected():
    for record, retry, starts in [(40, False, [0, 20, 44]), (0, False, [0, 4]), (40, True, [0])]:
        stage = Stage(batch=4, streams=True)
        failed = Failed(Failure("MapError", ""), retry, record=record)
        stream = PartStream(stage.ledger, stage.divider)
        reruns = stream.truncate_at_failure(stage.task, failed, stage.queue)
        assert (stage.starts(), stage.queued()) == (starts, starts[1:-1])
        assert reruns == (len(starts) == 3)
        assert stage.task.is_repeat
