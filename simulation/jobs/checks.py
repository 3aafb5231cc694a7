"""Checks a job scheduler's invariants after every event, independently of its own bookkeeping.

:func:`check` inspects a single state and recounts everything, so its cost is proportional to the
number of tasks. :class:`SchedulerCheck` inspects the transitions between states. Both raise an
AssertionError that names the problem and the affected task or node.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import chain, pairwise
from operator import add
from typing import Any

from msgspec.structs import replace

from map_reduce.messages import AttemptId, JobSpec, MapWork, OutputPart, Progress, ReduceWork
from map_reduce.messages.identifiers import Member
from map_reduce.messages.splits import SourcePart
from map_reduce.scheduling.jobs.effects import Commit, Finish, SchedulerEffect, Share, Start, Stop
from map_reduce.scheduling.jobs.events import Committed, Event, TakenOver
from map_reduce.scheduling.jobs.scheduler import JobScheduler
from map_reduce.scheduling.jobs.speculation import backups_max
from map_reduce.scheduling.jobs.states import JobPhase, TaskState
from map_reduce.scheduling.jobs.stored_state import FailureHistory, FinalWin, JobEnd, MapWin
from map_reduce.scheduling.jobs.streaming import PartStream
from map_reduce.scheduling.jobs.task_queue import NodeConstraints
from map_reduce.scheduling.jobs.tasks import Attempt, FinalTask, MapTask, ReduceTask, Task
from map_reduce.testing.virtual_cluster.cluster import ObservedScheduler, SimulatedCluster
from simulation.jobs.calls import CallLimitedPool

PROGRESS_OF_PHASE = {
    JobPhase.WAITING.value: 0,
    JobPhase.MAP.value: 1,
    JobPhase.REDUCE.value: 2,
    JobPhase.DONE.value: 3,
    JobPhase.FAILED.value: 3,
    JobPhase.CANCELLED.value: 3,
}


def check(scheduler: JobScheduler) -> None:
    """Check all invariants that must hold between two events.

    Raises:
        AssertionError: an invariant is violated. The message describes the violation.
    """
    _check_tasks(scheduler)
    _check_attempts(scheduler)
    _check_outputs(scheduler)
    _check_tally(scheduler)
    if scheduler.ending is not None:
        assert not scheduler.attempts, "attempts are in flight after the end"
    else:
        _check_slots_used(scheduler)
    if scheduler.phase is JobPhase.DONE:
        missing = [task for task in _tasks(scheduler) if task.state is not TaskState.COMMITTED]
        assert not missing, f"the job is done without {missing[0].phase} task {missing[0].index}"


def _tasks(scheduler: JobScheduler) -> list[Task]:
    return [*scheduler.ledger.map_tasks(), *scheduler.ledger.finals]


def _parts_of_tasks(scheduler: JobScheduler) -> tuple[OutputPart | None, ...]:
    ledger = scheduler.ledger
    if not ledger.stage.is_map_only:
        tasks = sorted(ledger.finals[ledger.replaced :], key=lambda task: getattr(task, "last", 0))
        return tuple(task.part for task in tasks)
    outputs = (task.output for task in ledger.map_tasks())
    kept = (output.kept if output else None for output in outputs)
    return tuple(replace(each.part, span=None) if each else None for each in kept)


def _check_tasks(scheduler: JobScheduler) -> None:
    ledger = scheduler.ledger
    queued = list(chain(scheduler.map_queue, scheduler.final_queue))
    waiting = set(queued)
    assert len(queued) == len(waiting), "a task waits twice"
    assert len(queued) == len(scheduler.map_queue) + len(scheduler.final_queue)
    in_flight: dict[Task, list[Attempt]] = {}
    for attempt in scheduler.attempts.values():
        in_flight.setdefault(attempt.task, []).append(attempt)
    is_failing = scheduler.stream is not None and scheduler.stream.failure is not None
    # When a streaming stage fails, the failed task and all later tasks are abandoned.
    is_given_up = False
    for task in _tasks(scheduler):
        name = f"{task.phase} task {task.index}"
        running = in_flight.get(task, [])
        assert tuple(running) == task.attempts, f"{name} has other attempts than are in flight"
        nodes = [attempt.node for attempt in running]
        assert len(set(nodes)) == len(nodes) <= 2, (
            f"{name} has more than a backup, or on its own node"
        )
        is_active = bool(running) or task in waiting
        is_given_up = is_given_up or (is_failing and not is_active and task.winner is None)
        if is_given_up:
            assert scheduler.ending or not is_active, f"{name} goes on after an earlier failure"
            continue
        if task.state is TaskState.RUNNING:
            assert scheduler.ending or running, f"{name} runs without an attempt"
        else:
            assert not running, f"{name} is {task.state.value} and has attempts"
        if scheduler.ending is None:
            assert (task in waiting) == (task.state is TaskState.PENDING), f"{name} is misplaced"
        failed = [ending.attempt for ending in task.endings]
        assert len(set(failed)) == len(failed), f"a failure of {name} counts twice"
        committed = task.state is TaskState.COMMITTED
        task_output = task.output if isinstance(task, MapTask) else getattr(task, "part", None)
        assert committed == (task.winner is not None) == (task_output is not None), (
            f"{name}: no output"
        )
        assert len(task.endings) <= scheduler.limits.attempts_max, f"{name} was tried too often"
        assert task.losses <= scheduler.limits.losses_max or scheduler.ending, f"{name}: livelock"
    maps = [*ledger.map_tasks()]
    assert ledger.maps_total == len(maps), "maps_total is miscounted"
    assert ledger.maps_missing == _missing(maps), "maps_missing is miscounted"
    _check_parts(maps)
    assert ledger.finals_missing == _missing(ledger.finals), "finals_missing is miscounted"
    reduces = [task for task in ledger.finals if isinstance(task, ReduceTask)]
    if reduces:
        reduces.sort(key=lambda task: task.last)
        bounds = [0, *(task.last for task in reduces)]
        assert [task.first for task in reduces] == bounds[:-1], "partitions are left out"
        assert bounds[-1] == ledger.partitions, "the last partitions are left out"


def _check_parts(maps: list[MapTask]) -> None:
    """Check that the tasks of each split cover all of its records exactly once, in order."""
    for task, after in pairwise([None, *maps, None]):
        if after is not None and (task is None or task.index != after.index):
            assert after.first == 0, f"the first records of split {after.index} are in no task"
        if task is not None and (after is None or after.index != task.index):
            assert task.last is None, f"the last records of split {task.index} are in no task"
        elif task is not None and after is not None:
            assert task.first < after.first == task.last, f"split {task.index} is parted wrongly"


def _missing(tasks: list[MapTask] | list[FinalTask]) -> int:
    return sum(task.state is not TaskState.COMMITTED for task in tasks)


def _check_attempts(scheduler: JobScheduler) -> None:
    on_nodes = [attempt for node in scheduler.nodes for attempt in node.attempts.values()]
    assert len(on_nodes) == len(scheduler.attempts), "an attempt is in flight on no known node"
    for attempt in on_nodes:
        assert scheduler.attempts.get(attempt.id) is attempt, f"{attempt.id} is not in flight"


def _check_outputs(scheduler: JobScheduler) -> None:
    ledger = scheduler.ledger
    ends = [0] * (ledger.partitions + 1)
    for task in ledger.map_tasks():
        output = task.output
        if output is None:
            continue
        assert len(output.offsets) == len(ends), f"map task {task.index} has other partitions"
        ends = [*map(add, ends, output.offsets)]
        node = scheduler.nodes.get(output.node)
        if node is not None:
            assert task in node.outputs, f"the output of map task {task.index} is on no node"
        elif scheduler.ending is None:
            assert not ledger.needs(task), f"the output of map task {task.index} is gone"
    if ledger.maps:
        sizes = [end - start for start, end in pairwise(ends)]
        assert sizes == ledger.partition_bytes, "the partitions' sizes are miscounted"
    for node in scheduler.nodes:
        for task in node.outputs:
            assert task.output is not None, f"{node.member} holds no output of task {task.index}"
            assert task.output.node == node.member


def _check_tally(scheduler: JobScheduler) -> None:
    ledger = scheduler.ledger
    tallies = [task.output.tally for task in ledger.map_tasks() if task.output is not None]
    tallies += [task.tally for task in ledger.finals]
    tallies.append(ledger.stage.earlier)
    counters: Counter[str] = Counter()
    for tally in tallies:
        for name, count in tally.counters:
            counters[name] += count
    assert counters == ledger.tally.counters, "the counters are not those of what is committed"
    assert sum(tally.records_skipped for tally in tallies) == ledger.tally.records_skipped
    assert sum(tally.keys_skipped for tally in tallies) == ledger.tally.keys_skipped


def _check_slots_used(scheduler: JobScheduler) -> None:
    """Check that no slot is idle while a task that could run in it is waiting."""
    ledger = scheduler.ledger
    queue = scheduler.map_queue if ledger.maps_missing else scheduler.final_queue
    commits = scheduler.commits
    if not (ledger.maps_missing or commits.maps_written):
        assert commits.in_flight, "tasks wait for a batch that nobody writes"
        return
    if ledger.maps_total * scheduler.nodes.slots_total >= scheduler.limits.sources_per_event_max:
        return
    if scheduler.calls is not None and scheduler.calls.shares.is_limited:
        # With call limits, a task can also be waiting for a quota.
        return
    for node in scheduler.nodes.list_active_nodes():
        if node.queued < 0:
            for task in queue:
                needs = NodeConstraints.of(task)
                assert not needs.is_satisfied_by(node, scheduler.nodes), (
                    f"{node.member} has a free slot and {task.phase} task {task.index} waits"
                )


class ListedParts:
    """The output parts that any of a job's masters has listed for a client.

    The client might already have yielded these parts to the user, so they must never change.
    """

    def __init__(self) -> None:
        self.parts: dict[tuple[int, int], OutputPart] = {}
        # The earliest epoch in which each part was listed.
        self._epochs: dict[tuple[int, int], int] = {}

    def check(self, stream: PartStream, epoch: int) -> None:
        """Check that a master lists all earlier masters' parts, unchanged and disjoint."""
        ready = {part.span.place: part for part in stream.ready if part.span is not None}
        assert len(ready) == len(stream.ready), "a part is listed twice, or without its place"
        for position, part in ready.items():
            assert self.parts.setdefault(position, part) == part, (
                f"the part at {position} has changed"
            )
            self._epochs[position] = min(epoch, self._epochs.get(position, epoch))
        for position, earliest in self._epochs.items():
            assert position in ready or earliest >= epoch, f"the part at {position} is gone"
        for position, later in pairwise(sorted(self.parts)):
            span = self.parts[position].span
            assert span is not None
            assert span.next_position <= later, f"the part at {position} overlaps the next one"


class WrittenLedger:
    """A model of a job's persisted ledger, from which another master could resume the job."""

    def __init__(self) -> None:
        self.numbers: set[int] = set()
        self.maps: dict[tuple[int, int], MapWin] = {}  # (split, first record) -> committed output
        self._maps_in_shard: dict[str, tuple[MapWin, ...]] = {}
        self.finals: dict[int, FinalWin] = {}
        self.troubles: dict[str, tuple[FailureHistory, ...]] = {}  # shard label -> failures
        self.cuts: tuple[int, ...] | None = None
        self.ending: JobEnd | None = None

    def write(self, batch: Commit) -> None:
        """Apply a commit batch. As in the DHT, each shard replaces its previous version."""
        assert self.ending is None, "a batch is written after the end"
        self.numbers.add(batch.number)
        for label, shard in batch.shards:
            self.troubles[label] = shard.troubles
            wins = shard.maps + shard.runs
            self._check_ranges_are_kept(self._maps_in_shard.get(label, ()), wins)
            for win in self._maps_in_shard.get(label, ()):
                del self.maps[win.task, win.first]
            self._maps_in_shard[label] = wins
            self.maps.update(((win.task, win.first), win) for win in wins)
            self.finals.update((won.task, won) for won in shard.finals)
        if batch.cuts is not None:
            again = not self.finals and batch.cuts[0] == 0
            before = self.cuts or ()
            assert again or {*before} <= {*batch.cuts}, "the job is cut twice"
            # Shards are written before the partition boundaries, and a master can die in between.
            assert all(before[task] == batch.cuts[task] for task in self.finals), (
                "the ledger has an output for other partitions than those of its task"
            )
            self.cuts = batch.cuts
        for earlier, later in pairwise(self.maps[key] for key in sorted(self.maps)):
            apart = earlier.task != later.task or (
                earlier.last is not None and earlier.last <= later.first
            )
            assert apart, f"the ledger has two outputs for records of split {earlier.task}"
        self.ending = batch.ending

    @staticmethod
    def _check_ranges_are_kept(before: tuple[MapWin, ...], after: tuple[MapWin, ...]) -> None:
        """Check that a rewritten shard keeps all record ranges, except of a lost spool or run."""
        spooled = {win.task for win in before if win.spool is not None or win.parts > 1}
        ranges = {(win.task, win.first) for win in after}
        for win in before:
            assert win.task in spooled or (win.task, win.first) in ranges, (
                f"the ledger has lost the range of map task {win.task} from record {win.first}"
            )


class SchedulerCheck:
    """Checks a scheduler's state transitions and effects.

    Call :meth:`step` after every event, and :meth:`written` before the scheduler learns that a
    batch was written. :attr:`ledger` is then the state that a new master would find.
    """

    def __init__(
        self,
        scheduler: JobScheduler,
        ledger: WrittenLedger | None = None,
        listed: ListedParts | None = None,
    ) -> None:
        self._scheduler = scheduler
        self.listed = ListedParts() if listed is None else listed
        # The number of attempts that were started for each task.
        self._started: dict[tuple[str, int, int], int] = {}
        # The map tasks whose outputs were assigned to a reduce task.
        self._reduced: set[tuple[int, int]] = set()
        self._finals: dict[int, tuple[AttemptId | None, OutputPart | None]] = {}
        # The attempts that were notified of idle slots.
        self._notified: set[AttemptId] = set()
        self._shown = Progress()
        self._over = False
        self._batch: Commit | None = None
        self.ledger = WrittenLedger() if ledger is None else ledger
        # Each master numbers its batches independently.
        self.ledger.numbers.clear()

    def written(self, batch: Commit) -> None:
        self.ledger.write(batch)

    def step(self, effects: tuple[SchedulerEffect, ...], now_s: float) -> None:
        for effect in effects:
            match effect:
                case Start():
                    self._check_start(effect)
                case Stop():
                    assert effect.attempt.job_id == self._scheduler.spec.job_id
                    winner = self._scheduler.ledger.is_winner(effect.attempt)
                    assert not winner, f"{effect.attempt} is stopped, and its output counts"
                case Share():
                    assert effect.attempt not in self._notified, f"{effect.attempt} is told again"
                    self._notified.add(effect.attempt)
                case Commit():
                    assert not self._over, "a batch after the end"
                    assert self._batch is None or self._batch.number in self.ledger.numbers, (
                        "a batch is under way, and another comes"
                    )
                    committed = {
                        task.index for task in self._scheduler.ledger.map_tasks() if task.winner
                    }
                    assert committed.issuperset(effect.map_tasks), "a lost output is written"
                    self._batch = effect
                case Finish(ending):
                    assert not self._over, "the job ended twice"
                    self._over = True
                    assert ending == self.ledger.ending, "the end is told before it is written"
                    finished = ending.failure is None
                    assert finished == (self._scheduler.phase is JobPhase.DONE)
                    if finished:
                        self._check_result(ending.parts)
        assert self._over == self._scheduler.phase.ended, "the end was not told"
        if self._scheduler.stream is not None:
            self.listed.check(self._scheduler.stream, self._scheduler.epoch)
        self._check_commits()
        self._check_progress(now_s)
        check(self._scheduler)

    def _check_result(self, parts: tuple[OutputPart, ...]) -> None:
        plain = tuple(replace(part, span=None) for part in parts)
        assert plain == _parts_of_tasks(self._scheduler), "the parts are not those of all tasks"
        if self._scheduler.stream is not None:
            for position, part in self.listed.parts.items():
                assert part in parts, f"the part at {position} is not in the result"

    def _check_start(self, start: Start) -> None:
        id_ = start.attempt
        assert not self._over, f"{id_} is started after the end"
        assert id_.stage == self._scheduler.ledger.stage.number, f"{id_} is of another stage"
        task_key = id_.phase, id_.task, id_.first
        expected = self._started.get(task_key, 0)
        if task_key not in self._started and self._scheduler.ledger.stage.has_partial_outputs:
            # The task that follows a partial output continues its predecessor's attempt numbers.
            expected = id_.number
        elif isinstance(getattr(start.work, "split", None), SourcePart) and id_.number:
            # A part can have had its first attempt in a run.
            expected = expected or 1
        assert id_.number == expected, f"{id_} is not the next, which is {expected + 1}"
        self._started[task_key] = id_.number + 1
        node = self._scheduler.nodes.get(start.node)
        assert node is not None, f"{id_} is started on {start.node}, which is not known"
        capacity = node.slots + self._scheduler.nodes.queued_max(node)
        assert len(node.attempts) <= capacity, f"{start.node} has too much to do"
        attempt = self._scheduler.attempts.get(id_)
        if attempt is not None and attempt.task.readers_only:
            assert node.reader, f"{start.node} has said that it can't read the input"
        if attempt is not None and attempt.backup:
            self._check_backup(attempt)
        if isinstance(start.work, MapWork) and (id_.task, id_.first) in self._reduced:
            assert start.work.again, f"{id_} is not told that there was an output before"
        if isinstance(start.work, ReduceWork):
            self._check_sources(start.work)

    def _check_backup(self, backup: Attempt) -> None:
        """Check that a backup attempt uses a slot that no task needs, within the backup limit."""
        scheduler = self._scheduler
        assert scheduler.backups.on, "backups are switched off"
        queue = scheduler.map_queue if scheduler.ledger.maps_missing else scheduler.final_queue
        waits = queue.has_task_for_node(backup.node, scheduler.nodes)
        assert not waits, "a backup is started where a task waits"
        assert not backup.waits, "a backup waits behind the slots"
        backups = sum(attempt.backup for attempt in scheduler.attempts.values())
        assert backups <= backups_max(scheduler.nodes.slots_total), "too many backups"

    def _check_sources(self, work: ReduceWork) -> None:
        expected: list[tuple[Member, str, int]] = []
        for task in self._scheduler.ledger.map_tasks():
            assert task.output is not None, f"reduce begins without map task {task.index}"
            length = task.output.length_bytes(work.first_partition, work.last_partition)
            if length:
                win = self.ledger.maps.get(task.place)
                written = None if win is None else (win.node, win.name)
                assert written == (task.output.node, task.output.name), (
                    f"reduce begins before the ledger has the output of map task {task.index}"
                )
                expected.append((task.output.node, task.output.name, length))
                self._reduced.add(task.place)
        assert work.last_partition in (self.ledger.cuts or ()), "a cut that is not in the ledger"
        actual = [(source.node, source.name, source.length_bytes) for source in work.sources]
        assert actual == [(node.address, name, length) for node, name, length in expected]

    def _check_commits(self) -> None:
        for task in self._scheduler.ledger.finals:
            if task.state is TaskState.COMMITTED:
                now = (task.winner, task.part)
                before = self._finals.setdefault(task.index, now)
                assert before == now, f"{task.phase} task {task.index} was committed twice"

    def _check_progress(self, now_s: float) -> None:
        before = self._shown
        shown = self._scheduler.progress(now_s)
        self._shown = shown
        assert PROGRESS_OF_PHASE[before.phase] <= PROGRESS_OF_PHASE[shown.phase]
        for name in shown.__struct_fields__:
            if name not in ("phase", "calls", "left", "items"):
                assert getattr(before, name) <= getattr(shown, name), f"{name} went back"
        if (left := shown.left) is not None:
            assert 0 <= left.low_s <= left.likely_s <= left.high_s, f"{left} is no span"
        assert shown.map_tasks_done <= shown.map_tasks_total
        assert shown.reduce_tasks_done <= shown.reduce_tasks_total
        if shown.input_bytes_total:
            assert shown.input_bytes_done <= shown.input_bytes_total


class CheckedScheduler(ObservedScheduler):
    """A job scheduler that checks its invariants and effects after each event.

    Args:
        problems: the list to which violations are appended.
        listed: the parts that any of the job's masters has listed.
    """

    def __init__(
        self, problems: list[str], listed: ListedParts, spec: JobSpec, **settings: Any
    ) -> None:
        super().__init__(spec, **settings)
        self._problems = problems
        self._listed = listed
        self._check: SchedulerCheck | None = None
        self._batch: Commit | None = None

    def handle(self, event: Event, now_s: float) -> tuple[SchedulerEffect, ...]:
        if self._check is None:
            self._check = SchedulerCheck(self, _initial_ledger(event), self._listed)
        try:
            if isinstance(event, Committed) and self._batch is not None:
                self._check.written(self._batch)
            effects = super().handle(event, now_s)
            self._batch = next((e for e in effects if isinstance(e, Commit)), self._batch)
            self._check.step(effects, now_s)
        except AssertionError as error:
            self._problems.append(f"scheduler of epoch {self.epoch}: {error}")
            return ()
        return effects


def _initial_ledger(event: Event) -> WrittenLedger:
    """Return the ledger that a master starts with, which is empty except after a takeover."""
    ledger = WrittenLedger()
    if isinstance(event, TakenOver):
        ledger.maps.update(((win.task, win.first), win) for win in event.written.maps)
        ledger.finals.update((won.task, won) for won in event.written.finals)
        ledger.cuts = event.written.cuts
    return ledger


@dataclass
class CheckedCluster(SimulatedCluster):
    """A simulated cluster whose masters use a :class:`CheckedScheduler`."""

    create_pool: type[CallLimitedPool] = CallLimitedPool
    listed_parts: ListedParts = field(default_factory=ListedParts)

    def create_scheduler(self, spec: JobSpec, **settings: Any) -> ObservedScheduler:
        return CheckedScheduler(self.problems, self.listed_parts, spec, **settings)
