"""Commits the progress of a job, so that a later master can restore it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from itertools import zip_longest

from map_reduce.jobs.scheduling.ledger import Ledger, ProgressCount
from map_reduce.jobs.scheduling.placement import Flights, Nodes
from map_reduce.jobs.scheduling.stored import (
    FINALS_PER_SHARD,
    TROUBLES_BYTES_MAX,
    FinalWin,
    JobEnd,
    MapWin,
    Shard,
    Trouble,
    final_shard,
    map_shard,
    maps_per_shard,
)
from map_reduce.jobs.scheduling.tasks import (
    Commit,
    FinalTask,
    MapTask,
    NodeState,
    ReduceTask,
    TakenOver,
    Task,
    TaskStep,
)
from map_reduce.messages import (
    AttemptId,
    JobSpec,
    MapOutput,
    ReduceOutput,
)
from map_reduce.messages.identifiers import Member

# ------------------------------------------------------------------ committing


GATHER_S = 0.5
GATHERED_MAX = 64


class Commits:
    """The batch that collects and the batch that is being written."""

    def __init__(self) -> None:
        self.in_flight: Commit | None = None
        self._maps: dict[Task, None] = {}
        self._finals: dict[Task, None] = {}
        self._troubles: dict[Task, None] = {}
        self._cuts = False
        self._since_s = 0.0  # when the oldest of them was added
        self._number = 0

    @property
    def maps_written(self) -> bool:
        """Whether every map output that counts, and the cut, are in the ledger."""
        batch = self.in_flight
        return not (
            self._maps or self._cuts or (batch and (batch.map_tasks or batch.cuts is not None))
        )

    @property
    def waiting(self) -> int:
        """How many tasks' outputs count but are in neither the ledger nor the batch under way."""
        return len(self._maps) + len(self._finals)

    def won(self, task: Task, now_s: float) -> None:
        self._note(now_s)
        (self._maps if isinstance(task, MapTask) else self._finals)[task] = None

    def failed(self, task: Task, now_s: float) -> None:
        """Add a task with an attempt that failed through its own fault."""
        self._note(now_s)
        self._troubles[task] = None

    def _note(self, now_s: float) -> None:
        if not (self._maps or self._finals or self._troubles):
            self._since_s = now_s

    def lost(self, task: MapTask) -> None:
        """Remove a task whose output is lost. Its next win replaces its entry in the ledger."""
        self._maps.pop(task, None)

    def cut(self) -> None:
        """Note that the reduce tasks have been cut."""
        self._cuts = True

    def ended(self) -> None:
        """Drop everything: after the job's end nothing else has to be written."""
        self._clear()

    def _clear(self) -> None:
        self._maps.clear()
        self._finals.clear()
        self._troubles.clear()
        self._cuts = False

    def is_due(self, ledger: Ledger, ending: JobEnd | None, now_s: float) -> bool:
        """Whether to write a batch, or the end, now."""
        if self.in_flight is not None:
            return False
        if ending is not None:
            return True
        if not (self._maps or self._finals or self._troubles or self._cuts):
            return False
        waited_for = not (ledger.maps_missing or self.maps_written)  # by reduce tasks
        return waited_for or self.waiting >= GATHERED_MAX or now_s - self._since_s >= GATHER_S

    def batch(self, ledger: Ledger, ending: JobEnd | None = None) -> Commit:
        """Start to write everything collected, or the end."""
        self._number += 1
        shards: list[tuple[str, Shard]] = []
        size = maps_per_shard(ledger.partitions)
        changed = dict.fromkeys((*self._maps, *self._finals, *self._troubles))
        maps = [task.index for task in changed if isinstance(task, MapTask)]
        finals = [task.index for task in changed if not isinstance(task, MapTask)]
        for number in dict.fromkeys(index // size for index in maps):
            mapping = [*ledger.map_tasks(number * size, (number + 1) * size)]
            shard = Shard(maps=tuple(map_wins(ledger, mapping)), troubles=troubles(mapping))
            shards.append((map_shard(number), shard))
        for number in dict.fromkeys(index // FINALS_PER_SHARD for index in finals):
            start = number * FINALS_PER_SHARD
            reducing = ledger.finals[start : start + FINALS_PER_SHARD]
            wins = tuple(final_wins(ledger, reducing))
            shards.append((final_shard(number), Shard(finals=wins, troubles=troubles(reducing))))
        self.in_flight = Commit(
            number=self._number,
            shards=tuple(shards),
            cuts=ledger.cuts if self._cuts else None,
            ending=ending,
            map_tasks=tuple(task.index for task in self._maps),
        )
        self._clear()
        return self.in_flight

    def written(self, number: int) -> Commit | None:
        """The written batch, or None if it is not the one being written."""
        if self.in_flight is None or self.in_flight.number != number:
            return None
        batch, self.in_flight = self.in_flight, None
        return batch


def map_wins(ledger: Ledger, tasks: list[MapTask]) -> list[MapWin]:
    return [
        MapWin(
            task.index,
            task.winner.number,
            task.winner.epoch,
            task.output.node,
            task.output.name,
            tuple(task.output.sizes()),
            task.output.counts,
            ledger.tally.whole(task.phase, task.place, task.output.tally),
            first=task.first,
            last=task.last,
        )
        for task in tasks
        if task.winner is not None and task.output is not None
    ]


def final_wins(ledger: Ledger, tasks: list[FinalTask]) -> list[FinalWin]:
    return [
        FinalWin(
            task.index,
            task.winner.number,
            task.winner.epoch,
            task.winner_node,
            task.part,
            task.counts,
            ledger.tally.whole(task.phase, task.place, task.tally),
        )
        for task in tasks
        if task.winner is not None and task.part is not None and task.winner_node is not None
    ]


def troubles(tasks: Iterable[Task]) -> tuple[Trouble, ...]:
    """What failed attempts have shown about these tasks, as far as there is room."""
    told, room = [], TROUBLES_BYTES_MAX
    for task in tasks:
        if task.endings or task.known_bad:
            index, first = task.place
            trouble = Trouble(task.phase, index, task.endings, task.known_bad, first)
            room -= trouble.size_bytes
            if room < 0:
                break
            told.append(trouble)
    return tuple(told)


# ------------------------------------------------------------------ another master goes on


def restore(
    ledger: Ledger, nodes: Nodes, account: ProgressCount, spec: JobSpec, event: TakenOver
) -> None:
    """Fill an empty ledger. ``nodes`` are those that the event lists."""
    written = event.written
    ledger.cut(spec)
    for win in written.maps:
        task = ledger.part_of(win.task, win.first, win.last)
        if task is None:
            continue  # it overlaps another win, which must not happen; a new run is right
        task.step(TaskStep.STARTED)
        made = MapOutput(win.name, win.sizes, win.counts, win.tally)
        ledger.commit(task, win.attempt(spec.job_id), win.node, made)
    if written.cuts is not None:
        ledger.cut_reduce(written.cuts)
    for won in written.finals:
        final = ledger.finals[won.task]
        final.step(TaskStep.STARTED)
        attempt = AttemptId(spec.job_id, final.phase, won.task, won.number, won.epoch)
        ledger.commit(final, attempt, won.node, ReduceOutput(won.part, won.counts, won.tally))
    for trouble in written.troubles:
        known = ledger.task_at(trouble.phase, trouble.task, trouble.first)
        if known is not None:
            known.endings, known.known_bad = trouble.endings, trouble.known_bad
            known.avoid = frozenset(ending.node for ending in trouble.endings)
    _find_outputs(ledger, nodes, event)
    for committed in (*ledger.map_tasks(), *ledger.finals):
        if committed.winner is not None and not isinstance(committed, ReduceTask):
            account.add(ledger.counts_of(committed))


def _find_outputs(ledger: Ledger, nodes: Nodes, event: TakenOver) -> None:
    lost = {(at, key.task, key.first) for at, one in event.holdings.items() for key in one.lost}
    for task in ledger.map_tasks():
        if task.output is None:
            continue
        node = nodes.get(task.output.node)
        gone = node is None or (node.member, *task.place) in lost
        if gone and ledger.needs(task):
            ledger.lose_output(task)
        elif node is not None:
            node.outputs[task] = None


def adopt(
    ledger: Ledger, nodes: Nodes, flights: Flights, event: TakenOver, now_s: float
) -> Iterator[tuple[AttemptId, Member]]:
    """Put the nodes' running attempts in flight. Yields those that are no longer needed."""
    for id_, end, member in sorted(_held(event), key=_length):
        node = nodes.get(member)
        if id_.phase == MapTask.phase:
            task: Task | None = ledger.part_of(id_.task, id_.first, end)
        else:
            task = ledger.task_of(id_)
        if node is None or task is None or not _is_wanted(task, id_, node):
            yield id_, member
        elif id_ not in flights.attempts:
            flights.begin(id_, task, node, ledger.size_bytes(task), now_s).taken = True


def _held(event: TakenOver) -> Iterator[tuple[AttemptId, int | None, Member]]:
    """The attempts that nodes run, each with the input record before which it ends."""
    for node, holding in event.holdings.items():
        for id_, end in zip_longest(holding.attempts, holding.ends):
            yield id_, end, node


def _length(held: tuple[AttemptId, int | None, Member]) -> float:
    """The number of input records. If attempts overlap, as after a lost message, the shorter ones
    continue: they are the later ones."""
    id_, end, _ = held
    return math.inf if end is None else end - id_.first


def _is_wanted(task: Task, id_: AttemptId, node: NodeState) -> bool:
    """Whether a running attempt can continue: a task has at most one attempt and a backup, on two
    nodes. An attempt whose failure is already counted is only being reported again."""
    if task.winner is not None or any(ending.attempt == id_ for ending in task.endings):
        return False
    others = {attempt.node for attempt in task.attempts}
    return len(others) < 2 and node not in others
