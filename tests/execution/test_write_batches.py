"""The search for a ``write``'s bad items, with a scripted cursor, policy and worker health."""

import random
from collections import Counter
from itertools import repeat
from types import SimpleNamespace

import pytest

from map_reduce.execution.diagnostics.error_causes import Fault
from map_reduce.execution.diagnostics.worker_health import Verdict
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.skipping import write_batches
from map_reduce.execution.skipping.policy import CheckLevel
from map_reduce.execution.step_failures import StepFailure
from map_reduce.execution.tracking.progress import BATCH_PHASE
from map_reduce.plan.labels import StepLabel


class Failure(Exception):
    original = location = None
    fault = Fault.RECORD
    items = ("batch",)
    affects_whole_job = is_out_of_memory = is_final = False
    is_skippable = UserCodeFailure.is_skippable


class Write:
    """A task that writes the numbers from 0 on. It stands in for all of the writer's partners."""

    number = first = failures = bytes_max = 0
    note = caution = released = None
    unbatched_from = 99
    is_keyed = has_ended = is_retired = needs_confirmation = is_broken = is_declared = False
    is_divisible = is_conclusive = keeps_output = are_confirmed = True

    def __init__(self, size, bad, known=(), **failure):
        self.size, self.bad, self.known, self.failure = size, bad, known, failure
        self.calls, self.skipped, self.receipts = [], [], []
        self.counters = Counter()

    def write(self, count):
        bad_records = SimpleNamespace(
            caution=self.caution,
            unbatched_from=self.unbatched_from,
            doubts=self,
            snapshot_counters=lambda: self.counters.copy(),
            restore_counters=lambda counters: setattr(self, "counters", counters),
            is_conclusive=lambda failure, can_move: self.is_conclusive,
            failed=self.failed,
        )
        health = SimpleNamespace(
            failures=0,
            judge=self.judge,
            record_success=lambda failures: None,
            describe_handover=lambda number: f"handover of {number}",
            retire=lambda: setattr(self, "is_retired", True),
        )
        context = SimpleNamespace(
            bad_records=bad_records,
            tracker=SimpleNamespace(window=self),
            note=None,
            new_rereader=lambda: Rereader(self),
        )
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(write_batches, "HEALTH", health)
            patch.setattr(write_batches, "GoodRecords", self.open_good_records)
            patch.setattr(write_batches, "identify_record", lambda cursor: cursor.number)
            steps = SimpleNamespace(batchers=[self], is_keyed=False)
            _, finish, write = write_batches.skip_bad_items(steps, self, context)
            self.receipts += write(repeat(None), iter(range(count)))
            self.receipts += finish()
        return [item for receipt in self.receipts for item in receipt]

    def judge(self, error, *, is_fatal, **circumstances):
        if self.is_declared:
            return Verdict.HAND_OVER
        if is_fatal:
            return Verdict.FAIL
        return Verdict.REPEAT_ELSEWHERE if self.is_broken else Verdict.BLAME_RECORD

    def open_good_records(self, steps, context, deliver):
        def inputs(cursor, keys, records):
            for self.number in records:
                if self.has_ended:
                    return
                if self.number in self.known:
                    deliver(lambda number=self.number: self.skipped.append(number))
                else:
                    yield self.number

        return SimpleNamespace(inputs=inputs)

    def run(self, batch):
        self.calls.append(batch)
        self.counters["items"] += len(batch)
        if not {*self.bad}.isdisjoint(batch):
            raise StepFailure(StepLabel(1, "write"), batch, ValueError())
        return [batch]

    def step_failure(self, error):
        self.last_failure = Failure()
        vars(self.last_failure).update(self.failure)
        return self.last_failure

    def failed(self, phase, number, failure, task_input):
        assert (failure.items, self.keeps_output) == ((), False)
        self.skipped.append(number)
        self.are_confirmed = not self.needs_confirmation or failure.is_final

    def needs_other_process(self, fault):
        return self.needs_confirmation

    def can_release_from(self, number):
        return self.is_divisible and number > self.first

    def end_early(self):
        self.has_ended = True

    def release_after_end(self, number, handover):
        self.released = number, handover

    def task_input(self):
        return None


class Rereader:
    def __init__(self, task):
        self.number = -1
        self.step_failure, self.task_input = task.step_failure, task.task_input

    def read(self, start, stop):
        assert start > self.number
        self.number = stop - 1
        return self, iter([(repeat(None), iter(range(start, stop)))])


def test_each_good_item_is_written_once_and_bad_items_are_reported_in_order():
    rng = random.Random(0)
    for _ in range(100):
        bad, known = (rng.sample(range(20), rng.randrange(4)) for _ in range(2))
        task = Write(rng.randint(1, 9), bad, known)
        good = [item for item in range(20) if item not in bad + known]
        assert task.write(20) == good
        assert task.skipped == sorted({*bad, *known})
        assert (task.counters["items"], task.released) == (len(good), None)
        assert all(0 < len(batch) <= task.size for batch in task.calls)


def test_failed_batch_is_halved_and_suspect_batches_are_written_singly():
    halved = [[0, 1, 2, 3], [0, 1], [0], [1], [2, 3], [4, 5]]
    for size, settings, expected in [
        (4, {}, halved),
        (4, {"unbatched_from": 4}, [*halved[:-1], [4], [5]]),
        (4, {"caution": CheckLevel.ALL}, [[item] for item in range(6)]),
        (1, {}, [[item] for item in range(6)]),
    ]:
        task = Write(size, [1])
        vars(task).update(settings)
        task.write(6)
        assert task.calls == expected


def test_attempt_with_receipts_releases_its_remaining_records_instead_of_failing():
    for settings, failure, released in [
        ({"needs_confirmation": True}, {}, (5, None)),
        ({"is_conclusive": False}, {}, (5, None)),
        ({}, {"is_out_of_memory": True}, (5, None)),
        ({"is_broken": True}, {}, (4, None)),
        ({}, {"affects_whole_job": True, "fault": Fault.NODE}, (4, None)),
        ({"is_declared": True}, {"affects_whole_job": True}, (4, "handover of 4")),
    ]:
        task = Write(4, [5], known=[7], **failure)
        vars(task).update(settings)
        assert task.write(12) == [*range(released[0])]
        assert (task.released, task.skipped, task.has_ended) == (released, [], True)
        assert task.is_retired == task.is_declared


def test_failure_that_no_other_task_can_resolve_blames_the_batch_instead_of_an_item():
    for settings, failure, is_final in [
        ({}, {"affects_whole_job": True}, True),
        ({"is_divisible": False}, {"affects_whole_job": True, "fault": Fault.NODE}, False),
        ({"is_divisible": False, "is_broken": True}, {}, False),
    ]:
        task = Write(4, [5], **failure)
        vars(task).update(settings)
        with pytest.raises(Failure) as caught:
            task.write(12)
        error = caught.value
        assert (error.record_number, error.is_final, len(task.calls)) == (4, is_final, 2)
        assert error.location.phase == BATCH_PHASE


def test_indivisible_task_requests_a_confirmation_only_before_its_first_receipt():
    for bad, written in (0, []), (1, [0, 2, 3, 4]):
        task = Write(4, [bad])
        task.is_divisible, task.needs_confirmation = False, True
        assert (task.write(5), task.skipped, task.released) == (written, [bad], None)
