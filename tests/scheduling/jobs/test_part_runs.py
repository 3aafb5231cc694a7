"""Runs of a Source's parts cover each part exactly once, whatever fails."""

import random

import pytest
from msgspec.structs import replace
from scheduling_fakes import FakeCluster, died, job, member, scheduler_of, source_part

from map_reduce.messages import BlockRef
from map_reduce.messages.splits import SplitGroup
from map_reduce.messages.work import is_part_run
from map_reduce.scheduling.jobs import part_runs
from map_reduce.scheduling.jobs.tasks import StageTasks

STAGE = StageTasks(1, begins_small=True)
PARTS = 40


@pytest.fixture(autouse=True)
def _few_parts(monkeypatch):
    monkeypatch.setattr(part_runs, "PARTS_MIN", 4)
    monkeypatch.setattr(part_runs, "RUNS_MIN", 4)
    monkeypatch.setattr(part_runs, "RUNS_PER_SLOT", 1)


class RunCluster(FakeCluster):
    """Also simulates the attempts at runs, and records the parts that each output covers."""

    def __init__(self, splits, stage=STAGE, backups=False, **limits):
        super().__init__(scheduler_of(job(*splits), stage=stage, backups=backups, **limits))
        self.covered = {}
        self.kept_parts = {}
        self.join(member(0), member(1))

    def take(self, start):
        event = super().take(start)
        if is_part_run(start.work) and start.node in self.nodes:
            self.nodes[start.node].ends[start.attempt] = 1
        return event

    def release_parts(self, at, attempt, parts):
        self.kept_parts[attempt] = parts
        event = self.give_back(at, attempt, parts, parts)
        del self.nodes[at].rests[attempt]
        return event

    def fail_after(self, at, attempt, parts):
        if not parts:
            return self.feed(self.end(at, attempt, died()))
        self.kept_parts[attempt] = parts
        output = self._made(at, attempt, self.nodes[at].running[attempt])
        return self.feed(self.end(at, attempt, replace(output, next_failed=died())))

    def _made(self, at, attempt, work):
        outcome = super()._made(at, attempt, work)
        if attempt.phase != "map":
            return outcome
        parts = self.kept_parts.get(attempt, len(work.split.splits)) if is_part_run(work) else 1
        self.covered[outcome.name] = range(attempt.task, attempt.task + parts)
        return replace(outcome, parts=parts)

    def list_covered_parts(self):
        tasks = self.scheduler.ledger.map_tasks()
        return [part for task in tasks for part in self.covered[task.output.name]]

    def list_lengths(self):
        return [task.parts for task in self.scheduler.ledger.map_tasks()]


def test_runs_end_at_large_parts_and_at_inputs():
    splits = [*map(source_part, range(PARTS))]
    splits[3] = replace(splits[3], size_bytes=1 << 20)
    splits[6] = replace(splits[6], ref=BlockRef("part", 5000, b""))
    cluster = RunCluster(splits, STAGE._replace(input_ends=(20, PARTS)))
    assert cluster.list_lengths() == [3, 1, 2, 1, 10, 3, 10, 10]
    assert cluster.starts[0].work.split == SplitGroup(tuple(splits[:3]))


@pytest.mark.parametrize(
    "change",
    [{"begins_small": False}, {"records_at_a_time": 0}],
    ids=["visible boundaries", "limit"],
)
def test_each_part_keeps_its_task(change):
    cluster = RunCluster(map(source_part, range(PARTS)), STAGE._replace(**change))
    assert cluster.list_lengths() == [1] * PARTS


def test_each_part_keeps_its_task_if_it_can_get_a_backup():
    assert RunCluster(map(source_part, range(PARTS)), backups=True).list_lengths() == [1] * PARTS


def test_runs_before_a_save_have_a_fixed_length(monkeypatch):
    monkeypatch.setattr(part_runs, "RUN_PARTS_MAX", 16)
    stage = STAGE._replace(begins_small=False, groups_parts=True)
    assert RunCluster(map(source_part, range(PARTS)), stage).list_lengths() == [16, 16, 8]


@pytest.mark.parametrize("finished", [0, 1, 9])
def test_failure_counts_against_the_part_after_the_finished_ones(finished):
    cluster = RunCluster(map(source_part, range(PARTS)))
    cluster.take_all()
    at, attempt = next(pair for pair in cluster.running() if pair[1].task == 10)
    cluster.fail_after(at, attempt, finished)
    first = max(1, finished)
    assert cluster.list_lengths() == [10, first, *[1] * (10 - first), 10, 10]
    assert [task.index for task in cluster.scheduler.ledger.maps if task.endings] == [10 + finished]


def test_released_parts_wait_in_input_order():
    cluster = RunCluster(map(source_part, range(PARTS)))
    cluster.take_all()
    for at, attempt in sorted(cluster.running(), key=lambda pair: pair[1].task):
        cluster.feed(cluster.release_parts(at, attempt, 1))
    waiting = [task.index for task in cluster.scheduler.map_queue]
    assert len(waiting) > 20
    assert waiting == sorted(waiting)


@pytest.mark.parametrize("seed", range(60))
def test_random_faults_lose_and_repeat_no_part(seed):
    rng = random.Random(seed)
    cluster = RunCluster(map(source_part, range(PARTS)), attempts_max=100, losses_max=100)
    for step in range(30):
        cluster.take_all()
        running = [(at, attempt) for at, attempt in cluster.running() if attempt.phase == "map"]
        if cluster.scheduler.ledger.maps_missing < 2 or not running:
            break
        at, attempt = rng.choice(running)
        work = cluster.nodes[at].running[attempt]
        action = rng.choice(["end", "end", "end", "release", "fail", "tick", "crash", "master"])
        if action == "release" and is_part_run(work) and attempt not in cluster.kept_parts:
            event = cluster.release_parts(at, attempt, rng.randrange(1, len(work.split.splits)))
            # The report can be late or duplicated.
            cluster.events.append(event)
            if rng.random() < 0.5:
                cluster.feed(event)
        elif action == "fail" and is_part_run(work):
            length = cluster.kept_parts.get(attempt, len(work.split.splits))
            cluster.fail_after(at, attempt, rng.randrange(length))
        elif action in ("end", "fail"):
            cluster.feed(cluster.end(at, attempt, died() if action == "fail" else None))
        elif action == "crash":
            cluster.crash(at)
            cluster.join(member(2 + step))
        elif action == "master":
            cluster.take_over()
        else:
            cluster.tick()
    cluster.settle("reduce")
    assert cluster.list_covered_parts() == [*range(PARTS)]
