"""Batches the results of a job's tasks for the copy of its ledger in the ring.

The first successful attempt of a task counts at once for this master. But nothing that other nodes
can see may follow from it until the copy contains it: another master reads that, and could choose
differently. So

- a reduce task is given out only when the copy contains all map outputs that it reads, and the
  cut that it is part of;
- the output of a divided reduce task is written only after the cut that has shortened it;
- a client that reads a stream gets only the parts that the copy contains;
- calls under a ``calls_max`` are granted only when the job's record reserves them;
- the end is announced only when it is in the job's record;
- map tasks are given out without waiting, since they depend on no committed results.

One batch is written at a time while the next one collects. A batch is *due* when something waits
for it, after ``GATHER_S``, or when it is large. So a short job writes once or twice in all, and a
long phase now and then. If a master is lost before it writes a batch, the results are not lost: the
nodes that made them report them to the next master.

The batch also contains what failed attempts have shown about a task, so that an input record that
kills its worker does not do so again for each new master. Nothing waits for this part. If it is
lost, or left out for lack of room, the next master finds it out again.
"""

from __future__ import annotations

from collections.abc import Iterable

from map_reduce.scheduling.jobs.effects import Commit
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.stored_state import (
    FAILURE_HISTORIES_BYTES_MAX,
    FINALS_PER_SHARD,
    FailureHistory,
    FinalWin,
    JobEnd,
    MapWin,
    Shard,
    final_shard,
    map_shard,
    maps_per_shard,
)
from map_reduce.scheduling.jobs.tasks import FinalTask, MapTask, Task

GATHER_S = 0.5
"""A batch is due when its oldest entry has waited this long."""

GATHERED_MAX = 64
"""A batch is also due when it has this many results."""


class CommitBatcher:
    """Collects the next batch while the previous one is being written."""

    def __init__(self) -> None:
        self.in_flight: Commit | None = None
        self._maps: dict[Task, None] = {}
        self._finals: dict[Task, None] = {}
        self._failed_tasks: dict[Task, None] = {}
        self._cuts = False
        self._calls_reserved = 0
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
        self._failed_tasks[task] = None

    def _note(self, now_s: float) -> None:
        if not (self._maps or self._finals or self._failed_tasks):
            self._since_s = now_s

    def lost(self, task: MapTask) -> None:
        """Remove a task whose output is lost. Its next win replaces its entry in the ledger."""
        self._maps.pop(task, None)

    def cut(self) -> None:
        """Note that the reduce tasks have been cut."""
        self._cuts = True

    def reserve(self, calls: int) -> None:
        """Raise the number of calls that the job's record reserves."""
        self._calls_reserved = calls

    def ended(self) -> None:
        """Drop everything: after the job's end nothing else has to be written."""
        self._clear()

    def _clear(self) -> None:
        self._maps.clear()
        self._finals.clear()
        self._failed_tasks.clear()
        self._cuts = False
        self._calls_reserved = 0

    def is_due(self, ledger: Ledger, ending: JobEnd | None, now_s: float) -> bool:
        """Whether to write a batch, or the end, now."""
        if self.in_flight is not None:
            return False
        if ending is not None or self._calls_reserved:
            return True
        if not (self._maps or self._finals or self._failed_tasks or self._cuts):
            return False
        waited_for = not (ledger.maps_missing or self.maps_written)  # by reduce tasks
        waited_for = waited_for or (ledger.stage.streams and bool(self._maps))  # by the client
        return waited_for or self.waiting >= GATHERED_MAX or now_s - self._since_s >= GATHER_S

    def batch(self, ledger: Ledger, ending: JobEnd | None = None) -> Commit:
        """Start to write everything collected, or the end."""
        self._number += 1
        shards: list[tuple[str, Shard]] = []
        size = maps_per_shard(ledger.partitions)
        # Shards are written before the cut. A master that found only them would take the output of
        # a divided task for that of all its former partitions.
        later: tuple[dict[Task, None], dict[Task, None]] = {}, {}
        if self._cuts and self._finals:
            later = self._finals, self._failed_tasks
            self._finals = {}
            self._failed_tasks = {}
        changed = dict.fromkeys((*self._maps, *self._finals, *self._failed_tasks))
        maps = [task.index for task in changed if isinstance(task, MapTask)]
        finals = [task.index for task in changed if not isinstance(task, MapTask)]
        for number in dict.fromkeys(index // size for index in maps):
            mapping = [*ledger.map_tasks(number * size, (number + 1) * size)]
            shard = Shard(
                maps=tuple(map_wins(ledger, mapping)),
                troubles=collect_failure_histories(mapping),
                begun=ledger.attempt_counts.to_write(mapping),
            )
            shards.append((map_shard(number), shard))
        for number in dict.fromkeys(index // FINALS_PER_SHARD for index in finals):
            start = number * FINALS_PER_SHARD
            reducing = ledger.finals[start : start + FINALS_PER_SHARD]
            shard = Shard(
                finals=tuple(final_wins(ledger, reducing)),
                troubles=collect_failure_histories(reducing),
                begun=ledger.attempt_counts.to_write(reducing),
            )
            shards.append((final_shard(number), shard))
        self.in_flight = Commit(
            number=self._number,
            shards=tuple(shards),
            cuts=ledger.cuts if self._cuts else None,
            ending=ending,
            map_tasks=tuple(task.index for task in self._maps),
            calls_reserved=self._calls_reserved,
        )
        self._clear()
        self._finals, self._failed_tasks = later
        return self.in_flight

    def written(self, number: int) -> Commit | None:
        """The written batch, or None if it is not the one being written."""
        if self.in_flight is None or self.in_flight.number != number:
            return None
        batch = self.in_flight
        self.in_flight = None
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
            kept=task.output.kept,
            stored_sizes=task.output.stored_sizes(),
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
            ledger.tally.whole(task.phase, task.rank, task.tally),
        )
        for task in tasks
        if task.winner is not None and task.part is not None and task.winner_node is not None
    ]


def collect_failure_histories(tasks: Iterable[Task]) -> tuple[FailureHistory, ...]:
    """Return the failure histories of these tasks, as many as fit into a shard."""
    histories = []
    room = FAILURE_HISTORIES_BYTES_MAX
    for task in tasks:
        if task.endings or task.known_bad:
            index, first = task.place
            history = FailureHistory(task.phase, index, task.endings, task.known_bad, first)
            room -= history.size_bytes
            if room < 0:
                break
            histories.append(history)
    return tuple(histories)
