"""Task sizing spreads slow records over all slots, and keeps fast records in large tasks.

Workers are simulated in virtual time. Each processes its records in order, and releases unstarted
records like a real worker (see ``messages/work.py``).
"""

import heapq
import itertools
import math
from bisect import bisect_right
from dataclasses import dataclass

import pytest
from scheduling_fakes import job, member, scheduler_of

from map_reduce.execution.tracking.work_stealing import (
    FIRST_CHECK_S,
    is_worth_sharing,
    should_release,
)
from map_reduce.messages import (
    AttemptEnded,
    AttemptsRunning,
    BlockRef,
    BlockText,
    Counts,
    FileText,
    InlineItems,
    MapOutput,
    OutputPart,
    RecordsReturned,
    ReduceOutput,
    ReduceWork,
    Rest,
    Running,
    TextFormat,
    WholeWork,
)
from map_reduce.scheduling.jobs.effects import Commit, Finish, Share, Start, Stop
from map_reduce.scheduling.jobs.events import AttemptTaken, Committed, NodesKnown, NodeSlots, Tick
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.task_divider import TaskDivider, count_parts
from map_reduce.scheduling.jobs.task_queue import TaskQueue
from map_reduce.scheduling.jobs.task_sizer import TaskSizer
from simulation.jobs.checks import SchedulerCheck

LATENCY_S = 0.002
"""The network delay of an order or a report."""

LOOKS_S = 0.05
BATCH = 2000
"""The number of lines that a simulated worker reads at a time."""


@dataclass(eq=False)
class Run:
    """A simulated attempt that occupies a slot."""

    start: Start
    began_s: float
    # The finish time of each record.
    ends_s: list[float]
    first: int
    stopped: bool = False
    rest: Rest | None = None


class Cluster:
    """Simulates a job. Each split is a list of record durations, in seconds."""

    def __init__(self, splits, slots, nodes=1, text=False, batch=BATCH, estimate=1.0):
        self.splits = splits
        self.batch = batch
        self.text = text
        # The ratio of the estimated number of remaining lines to the true number.
        self.estimate = estimate
        # The attempts that have been notified of idle slots.
        self._told = set()
        self.now_s = 0.0
        self.tasks = 0
        self.mapped = [[0] * len(split) for split in splits]
        self.done_s = None
        self._order = itertools.count()
        self._heap = []
        self._free = {member(port): slots for port in range(nodes)}
        self._waiting = {at: [] for at in self._free}
        self._runs = {}
        # Each node's accepted but unfinished attempts.
        self._here = {at: {} for at in self._free}
        kind = self._lines if text else self._items
        self.scheduler = scheduler_of(job(*(kind(n) for n in range(len(splits)))), backups=False)
        self.watch = SchedulerCheck(self.scheduler)
        self.feed(NodesKnown(tuple(NodeSlots(at, slots) for at in self._free)))

    def _items(self, number):
        return InlineItems(b"x" * len(self.splits[number]), len(self.splits[number]), 0, False)

    def _lines(self, number):
        return BlockText(BlockRef("", len(self.splits[number]), b""), "", 0, 0, TextFormat())

    def later(self, seconds, call, *args):
        heapq.heappush(self._heap, (self.now_s + seconds, next(self._order), call, args))

    def run(self):
        """Run the job, and return its duration in simulated seconds."""
        self.later(0.25, self._tick)
        while self.done_s is None:
            self.now_s, _, call, args = heapq.heappop(self._heap)
            call(*args)
        assert self.mapped == [[1] * len(split) for split in self.splits]
        return self.done_s

    def _tick(self):
        for at, here in self._here.items():
            self.feed(AttemptsRunning("job", at, tuple(Running(id_, 0, 0) for id_ in here)))
        self.feed(Tick())
        self.later(0.25, self._tick)

    def feed(self, event):
        effects = self.scheduler.handle(event, self.now_s)
        self.watch.step(effects, self.now_s)
        for effect in effects:
            if isinstance(effect, Start):
                self.later(LATENCY_S, self._take, effect)
            elif isinstance(effect, Commit):
                self.later(LATENCY_S, self._write, effect)
            elif isinstance(effect, Share):
                self.later(LATENCY_S, self._told.add, effect.attempt)
            elif isinstance(effect, Stop):
                self._stop(effect)
            else:
                assert isinstance(effect, Finish), effect
                self.done_s = self.now_s

    def _stop(self, stop):
        self._here[stop.node].pop(stop.attempt, None)
        waiting = self._waiting[stop.node]
        waiting[:] = [start for start in waiting if start.attempt != stop.attempt]
        if (run := self._runs.get(stop.attempt)) is not None and not run.stopped:
            run.stopped = True
            self._free[stop.node] += 1
            self._fill(stop.node)

    def _write(self, batch):
        self.watch.written(batch)
        self.feed(Committed(batch.number))

    def _take(self, start):
        self.later(LATENCY_S, self.feed, AttemptTaken(start.attempt, start.node))
        self._waiting[start.node].append(start)
        self._here[start.node][start.attempt] = None
        self._fill(start.node)

    def _fill(self, at):
        while self._free[at] and self._waiting[at]:
            self._free[at] -= 1
            self._begin(self._waiting[at].pop(0))

    def _begin(self, start):
        self.tasks += 1
        work = start.work
        if isinstance(work, ReduceWork):
            output = ReduceOutput(OutputPart(1, b"", None), Counts())
            self.later(LATENCY_S, self._end, Run(start, self.now_s, [], 0), output)
            return
        records = self.splits[start.attempt.task]
        first = start.attempt.first
        last = len(records) if getattr(work, "last", None) is None else work.last
        ends_s = [*itertools.accumulate(records[first:last], initial=self.now_s)][1:]
        run = self._runs[start.attempt] = Run(start, self.now_s, ends_s, first)
        self.later(sum(records[first:last]), self._finish, run)
        self.later(FIRST_CHECK_S + 0.001, self._look, run)

    def _look(self, run):
        if run.rest is not None or not run.ends_s or self.now_s >= run.ends_s[-1]:
            return
        begun = bisect_right(run.ends_s, self.now_s) + 1
        left = len(run.ends_s) - begun
        spent_s = self.now_s - run.began_s
        at_hand_s = self.now_s - [run.began_s, *run.ends_s][begun - 1]
        is_slow = should_release(spent_s, begun, left, run.start.work.patience_s, at_hand_s)
        has_idle_slots = run.start.work.has_idle_slots or run.start.attempt in self._told
        if not (is_slow or (has_idle_slots and is_worth_sharing(spent_s, begun, left, 0.0))):
            self.later(LOOKS_S, self._look, run)
            return
        del run.ends_s[begun:]
        at = run.first + begun
        read = -(-at // self.batch) * self.batch
        known = min(at + left, read) if self.text else at + left
        expected = at + round(left * self.estimate)
        run.rest = Rest(at, known, begun, spent_s / begun, 0.0, expected, not is_slow)
        returned = RecordsReturned(
            run.start.attempt, run.start.attempt.epoch, run.start.node, run.rest
        )
        self.later(LATENCY_S, self.feed, returned)
        self.later(run.ends_s[-1] - self.now_s, self._finish, run)

    def _finish(self, run):
        """Finish an attempt, unless it was stopped or its end time has changed."""
        if run.stopped or (run.ends_s and self.now_s < run.ends_s[-1] - 1e-9):
            return
        if run.rest is not None and self.now_s > run.ends_s[-1] + 1e-9:
            return
        for number in range(run.first, run.first + len(run.ends_s)):
            self.mapped[run.start.attempt.task][number] += 1
        work, records = run.start.work, len(run.ends_s)
        counts = Counts(records, records, wall_s=self.now_s - run.began_s)
        if isinstance(work, WholeWork) and run.rest is None:
            output = ReduceOutput(OutputPart(1, b"", None), counts)
        else:
            sizes = (10,) * work.partitions
            output = MapOutput(str(run.start.attempt), sizes, counts, rest=run.rest)
        self._end(run, output)

    def _end(self, run, output):
        at = run.start.node
        run.stopped = True
        del self._here[at][run.start.attempt]
        self._free[at] += 1
        self._fill(at)
        self.later(
            LATENCY_S,
            self.feed,
            AttemptEnded(run.start.attempt, run.start.attempt.epoch, at, output),
        )


def by_pool(records, slots):
    """Return the duration on an ideal process pool that assigns records one at a time."""
    free_s = [0.0] * slots
    for seconds in records:
        heapq.heapreplace(free_s, free_s[0] + seconds)
    return max(free_s)


def cut(records, slots):
    """Split records as the client does: up to four chunks per slot, of about 16 or more items."""
    chunks = max(1, min(4 * slots, len(records) // 16))
    size = -(-len(records) // chunks)
    return [records[start : start + size] for start in range(0, len(records), size)]


HEAVY = {
    "a dozen": [0.5] * 12,
    "a hundred": [0.2] * 100,
    "a thousand": [0.1] * 1000,
    "heavier and heavier": [0.02 * n for n in range(1, 101)],
    "lighter and lighter": [0.02 * n for n in range(100, 0, -1)],
    "one among a thousand": [0.0001] * 500 + [3.0] + [0.0001] * 499,
    "first they load a model": [2.0] + [0.01] * 999,
    "few": [1.0] * 5,
}


@pytest.mark.slow
@pytest.mark.parametrize("text", [False, True], ids=["items", "lines"])
@pytest.mark.parametrize("records", HEAVY.values(), ids=HEAVY)
def test_slow_records_finish_about_as_fast_as_in_process_pool(records, text):
    splits = [records] if text else cut(records, 4)
    assert Cluster(splits, 4, text=text).run() <= 1.1 * by_pool(records, 4)


@pytest.mark.parametrize("text", [False, True], ids=["items", "lines"])
@pytest.mark.parametrize("between", [80, 900])
def test_slow_records_among_fast_records_are_parallelized(between, text):
    records = ([0.0001] * between + [1.0]) * 12
    splits = [records] if text else cut(records, 4)
    assert Cluster(splits, 4, text=text).run() <= 1.15 * by_pool(records, 4)


@pytest.mark.long
@pytest.mark.parametrize("nodes", [2, 4])
def test_slow_records_are_parallelized_across_nodes(nodes):
    for records in (HEAVY["a dozen"], HEAVY["a hundred"], HEAVY["a thousand"]):
        cluster = Cluster(cut(records, 4), 4 // nodes, nodes)
        assert cluster.run() <= 1.1 * by_pool(records, 4)


@pytest.mark.long
def test_many_slow_records_are_batched_into_fewer_tasks():
    cluster = Cluster(cut([0.05] * 10_000, 4), 4)
    assert cluster.run() <= 1.05 * 0.05 * 10_000 / 4
    assert cluster.tasks <= 1500


@pytest.mark.parametrize("records", [[0.0001] * 12, [0.00001] * 10_000, [0.0005] * 200])
def test_splits_of_fast_records_are_not_divided(records):
    splits = cut(records, 4)
    cluster = Cluster(splits, 4)
    cluster.run()
    assert cluster.tasks == len(splits) + len(cluster.scheduler.ledger.finals)


@pytest.mark.parametrize("text", [False, True], ids=["items", "lines"])
@pytest.mark.parametrize(("splits", "nodes"), [(1, 1), (2, 4)])
def test_long_task_is_divided_once_to_use_all_slots(text, splits, nodes):
    cluster = Cluster([[0.0005] * (32_000 // splits)] * splits, 16 // nodes, nodes, text)
    assert cluster.run() <= 1.2
    assert cluster.scheduler.ledger.maps_total == splits + 16


@pytest.mark.parametrize(("splits", "slots"), [(11, 16), (3, 4), (6, 16)])
def test_tasks_are_divided_if_only_some_slots_are_idle(splits, slots):
    cluster = Cluster([[0.0005] * 6000] * splits, slots, text=True)
    assert cluster.run() <= 1.2 * 3 * splits / slots


def test_short_round_is_shared_at_the_first_check():
    cluster = Cluster([[0.0005] * 4000] * 3, 64)
    assert cluster.run() <= 0.2


def test_division_never_adds_more_waves_than_it_saves():
    for slots, tasks in itertools.product(range(1, 70), repeat=2):
        parts = count_parts(tasks, slots)
        if parts:
            assert math.ceil(parts * tasks / slots) / parts <= 0.8
        else:
            assert slots < 4 / 3 * tasks


@pytest.mark.parametrize("estimate", [0.5, 3.0])
def test_job_stays_parallel_despite_wrong_length_estimate(estimate):
    assert Cluster([[0.0005] * 64_000], 8, text=True, estimate=estimate).run() <= 2 * 4


def test_long_task_is_divided_after_other_tasks_finish():
    assert Cluster([[0.0005] * 16_000, *[[0.0005] * 100] * 20], 8).run() <= 1.5


@pytest.mark.parametrize(("splits", "records"), [(4, 4000), (1, 1000)], ids=["busy", "short"])
def test_fast_tasks_are_not_divided_if_short_or_if_all_slots_are_busy(splits, records):
    cluster = Cluster([[0.0005] * records] * splits, 4)
    cluster.run()
    assert not cluster.scheduler.ledger.is_divided


def test_read_dominated_work_is_not_divided():
    assert is_worth_sharing(1.0, 10_000, 100_000, reading_s=0.5)
    assert not is_worth_sharing(1.0, 10_000, 100_000, reading_s=1.5)
    assert not is_worth_sharing(1.0, 10_000, 10_000, reading_s=0.5)


@pytest.mark.long
def test_slow_lines_are_parallelized_without_too_many_tasks():
    cluster = Cluster([[0.008] * 3000], 4, text=True, batch=4)
    assert cluster.run() <= 1.2 * 6
    assert cluster.tasks < 3000 / 4 / 2


def test_remote_archive_is_divided_into_few_tasks():
    class WithArchive(Cluster):
        def _lines(self, number):
            return FileText("s3://lake/a.tar", 0, 500, 0, 500, 0, TextFormat())

    cluster = WithArchive([[0.02] * 500], 4, text=True, batch=1)
    assert cluster.run() <= 1.2 * 2.5
    assert len([*cluster.scheduler.ledger.map_tasks()]) <= 6


def test_one_slow_line_does_not_fragment_the_remaining_input():
    cluster = Cluster([[0.1] + [0.00001] * 10_000], 1, text=True)
    cluster.run()
    assert max(task.first for task in cluster.scheduler.ledger.map_tasks()) == BATCH


def test_slow_records_on_single_slot_have_little_overhead():
    assert Cluster([[0.5] * 12], 1).run() <= 1.05 * 6


def test_all_lines_are_mapped_if_split_length_is_unknown():
    for length in (1, 9, 10, 11, 30):
        cluster = Cluster([[0.1] * length], 4, text=True, batch=10)
        assert cluster.run() < math.inf


@pytest.mark.parametrize("estimate", [0.7, 1.0, 1.5])
def test_short_remainder_of_a_file_is_not_released_again_and_again(estimate):
    cluster = Cluster([[0.005] * 90] * 16, 2, text=True, batch=1, estimate=estimate)
    cluster.run()
    # An attempt that releases its remainder maps five records.
    assert cluster.tasks < 0.85 * 16 * 90 / 5


@pytest.mark.parametrize(
    ("record_s", "record_bytes", "slots", "records"),
    [(0.002, 100, 2, 100), (0.002, 10_000, 2, 52), (0.002, 100, 8, 25), (0.02, 100, 2, 7)],
    ids=["cheap", "large output", "many slots", "costly"],
)
def test_tasks_of_cheap_records_grow_within_limits(record_s, record_bytes, slots, records):
    sizer = TaskSizer()
    sizer.record_released_records(record_s, read_s=0.0)
    sizer.record_finished_task(10, 10 * record_s + 0.011, 0.011, 10 * record_bytes)
    assert sizer.records(400, 400, slots, can_grow=True) == pytest.approx(records, abs=1)


@pytest.mark.parametrize(("remaining", "records"), [(400, 12), (60, 5), (6, 1)])
def test_cached_tasks_are_longer_while_all_slots_stay_busy(remaining, records):
    sizer = TaskSizer()
    sizer.record_released_records(0.02, read_s=0.0)
    assert sizer.records(remaining, remaining, 6, is_cached=True) == records


def test_tasks_grow_if_seeking_to_first_record_is_slow():
    sizer = TaskSizer()
    sizer.record_released_records(record_s=0.005, read_s=0.0)
    sizer.record_finished_task(records=6, seconds=0.13, seek_s=0.1)
    assert sizer.record_s == pytest.approx(0.005)
    # Seeking takes a quarter of a task that maps 80 records.
    assert sizer.records(100, remaining=100, slots=2) == pytest.approx(80, abs=1)


def test_one_very_slow_seek_does_not_make_tasks_long():
    sizer = TaskSizer()
    sizer.record_released_records(record_s=0.005, read_s=0.0)
    sizer.record_finished_task(records=6, seconds=5.03, seek_s=5.0)
    assert sizer.records(1000, remaining=1000, slots=2) == pytest.approx(120, abs=1)


@pytest.mark.parametrize(
    ("record_s", "length", "slots", "streams", "expected"),
    [
        pytest.param(0.01, 1280, 2, False, 100, id="one-second"),
        pytest.param(0.01, 1280, 32, False, 20, id="all-slots-get-work"),
        pytest.param(0.01, 1280, 2, True, 20, id="streamed"),
        pytest.param(0.1, 60, 2, False, 1, id="single-record"),
        pytest.param(0.05, 1280, 1, False, 20, id="slow-calls-by-count"),
        pytest.param(0.02, 1280, 1, False, 20, id="same-count-at-another-speed"),
    ],
)
def test_length_of_journaled_tasks(record_s, length, slots, streams, expected):
    sizer = TaskSizer()
    sizer.record_released_records(record_s, 0.0)

    assert sizer.records(length, length, slots, streams=streams, can_be_long=True) == expected


@pytest.mark.parametrize(
    ("length", "others", "expected"),
    [
        pytest.param(1260, 1, 21, id="long-task-among-tiny-ones"),
        pytest.param(2, 1000, 2, id="tiny-task-among-long-ones"),
        pytest.param(64, 60, 22, id="similar-tasks"),
    ],
)
def test_task_length_follows_the_total_of_waiting_records(length, others, expected):
    ledger = Ledger()
    splits = [InlineItems(b"", count, 0, False) for count in (length, *[others] * 21)]
    ledger.create_map_tasks(job(*splits))
    divider = TaskDivider(ledger)
    divider.sizer.record_released_records(record_s=1.0, read_s=0.0)
    task, *waiting = ledger.maps

    divider.trim(task, TaskQueue(waiting), slots=8)

    assert task.end == expected
