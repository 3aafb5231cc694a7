"""Batches task results for writing to the stored ledger, the ledger's copy in the ring.

For the current master, a task's first successful attempt counts immediately. But nothing that other
nodes can observe may depend on it until it is stored, because a new master reads only the stored
ledger, and could choose a different attempt. Therefore:

- a reduce task is assigned only after its input map outputs and the reduce task boundaries are
  stored;
- the output of a divided reduce task is written only after its new boundary;
- a streaming client receives only parts that are stored;
- with ``calls_max``, calls are granted only after they are reserved in the job's record;
- the job's outcome is announced only after it is in the job's record;
- map tasks are assigned without waiting, since they do not depend on committed results.

One batch is written at a time while the next one accumulates. A batch is *due* if something is
waiting for it, after ``GATHER_S``, or when it is large. A short job therefore writes only once or
twice, and a long phase writes periodically. If a master dies before writing a batch, the results
survive: the nodes that produced them report them to the next master.

The entry of a lost map output stays until its task is committed again, so that every master reruns
the task with the same records. An item's partition can depend on where its task starts, as for the
hot keys of a join, and some reduce tasks may already have read the lost output.

A batch also contains the failure histories of tasks, so that an input record that crashes its
worker does not do so again under each new master. Nothing waits for these histories. If they are
lost, or omitted to save space, the next master rediscovers the failures.
"""

from __future__ import annotations

from collections.abc import Iterable

from map_reduce.messages import AttemptId, Tally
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
from map_reduce.scheduling.jobs.tasks import FinalTask, MapTask, StoredOutput, Task

GATHER_S = 0.5
"""Maximum time that an entry waits before its batch is due for writing."""

BATCH_RESULTS_MAX = 64
"""Number of task results at which a batch is due for writing."""


class CommitBatcher:
    """Collects the next batch while the previous one is being written."""

    def __init__(self) -> None:
        self.in_flight: Commit | None = None
        self._maps: dict[Task, None] = {}
        self._finals: dict[Task, None] = {}
        self._failed_tasks: dict[Task, None] = {}
        self._has_new_boundaries = False
        self._calls_reserved = 0
        self._since_s = 0.0  # when the oldest unwritten entry was added
        self._number = 0

    @property
    def maps_written(self) -> bool:
        """Whether all committed map outputs and the reduce task boundaries have been stored."""
        batch = self.in_flight
        return not (
            self._maps
            or self._has_new_boundaries
            or (batch and (batch.map_tasks or batch.cuts is not None))
        )

    @property
    def waiting(self) -> int:
        """The number of committed outputs that are neither stored nor being written."""
        return len(self._maps) + len(self._finals)

    def add_committed_task(self, task: Task, now_s: float) -> None:
        self._start_batch_timer(now_s)
        (self._maps if isinstance(task, MapTask) else self._finals)[task] = None

    def failed(self, task: Task, now_s: float) -> None:
        """Add a task's failure history to the next batch, after one of its attempts failed."""
        self._start_batch_timer(now_s)
        self._failed_tasks[task] = None

    def _start_batch_timer(self, now_s: float) -> None:
        if not (self._maps or self._finals or self._failed_tasks):
            self._since_s = now_s

    def remove_lost_task(self, task: MapTask) -> None:
        """Remove a task whose output was lost. Its next commit overwrites its stored entry."""
        self._maps.pop(task, None)

    def add_boundaries(self) -> None:
        """Include the reduce task boundaries in the next batch, because they have changed."""
        self._has_new_boundaries = True

    def reserve(self, calls: int) -> None:
        """Include a larger call reservation in the next batch."""
        self._calls_reserved = calls

    def ended(self) -> None:
        """Discard all unwritten entries, since a finished job only has to write its outcome."""
        self._clear()

    def _clear(self) -> None:
        self._maps.clear()
        self._finals.clear()
        self._failed_tasks.clear()
        self._has_new_boundaries = False
        self._calls_reserved = 0

    def is_due(self, ledger: Ledger, ending: JobEnd | None, now_s: float) -> bool:
        """Return whether a batch or the job's outcome should be written now."""
        if self.in_flight is not None:
            return False
        if ending is not None or self._calls_reserved:
            return True
        if not (self._maps or self._finals or self._failed_tasks or self._has_new_boundaries):
            return False
        reducers_wait = not (ledger.maps_missing or self.maps_written)
        is_awaited = reducers_wait or (ledger.stage.streams and bool(self._maps))
        return is_awaited or self.waiting >= BATCH_RESULTS_MAX or now_s - self._since_s >= GATHER_S

    def batch(self, ledger: Ledger, ending: JobEnd | None = None) -> Commit:
        """Return the next batch to write, and mark it as in flight.

        The batch contains either the collected entries or the job's outcome.
        """
        self._number += 1
        shards: list[tuple[str, Shard]] = []
        size = maps_per_shard(ledger.partitions)
        # Defer reduce results to the next batch if the task boundaries have changed. Shards are
        # written before boundaries, so a new master might find only the shards. It would then
        # assume that a divided task's output covers all of the task's former partitions.
        later: tuple[dict[Task, None], dict[Task, None]] = {}, {}
        if self._has_new_boundaries and self._finals:
            later = self._finals, self._failed_tasks
            self._finals = {}
            self._failed_tasks = {}
        changed = dict.fromkeys((*self._maps, *self._finals, *self._failed_tasks))
        maps = [task.index for task in changed if isinstance(task, MapTask)]
        finals = [task.index for task in changed if not isinstance(task, MapTask)]
        for number in dict.fromkeys(index // size for index in maps):
            mapping = [*ledger.map_tasks(number * size, (number + 1) * size)]
            wins = collect_map_commits(ledger, mapping)
            shard = Shard(
                maps=tuple(win for win in wins if ledger.maps[win.task].parts == 1),
                runs=tuple(win for win in wins if ledger.maps[win.task].parts > 1),
                troubles=collect_failure_histories(mapping),
                begun=ledger.attempt_counts.counts_for_shard(mapping),
            )
            shards.append((map_shard(number), shard))
        for number in dict.fromkeys(index // FINALS_PER_SHARD for index in finals):
            start = number * FINALS_PER_SHARD
            reducing = ledger.finals[start : start + FINALS_PER_SHARD]
            shard = Shard(
                finals=tuple(collect_final_commits(ledger, reducing)),
                troubles=collect_failure_histories(reducing),
                begun=ledger.attempt_counts.counts_for_shard(reducing),
            )
            shards.append((final_shard(number), shard))
        self.in_flight = Commit(
            number=self._number,
            shards=tuple(shards),
            cuts=ledger.cuts if self._has_new_boundaries else None,
            ending=ending,
            map_tasks=tuple(task.index for task in self._maps),
            calls_reserved=self._calls_reserved,
        )
        self._clear()
        self._finals, self._failed_tasks = later
        return self.in_flight

    def written(self, number: int) -> Commit | None:
        """Mark the in-flight batch as written and return it. Return None for any other number."""
        if self.in_flight is None or self.in_flight.number != number:
            return None
        batch = self.in_flight
        self.in_flight = None
        return batch


def collect_map_commits(ledger: Ledger, tasks: list[MapTask]) -> list[MapWin]:
    """Return the entries of the tasks that have been committed, even if their outputs are lost."""
    wins = []
    for task in tasks:
        if task.lost is not None:
            wins.append(_make_map_win(task, *task.lost))
        elif task.winner is not None and task.output is not None:
            tally = ledger.tally.whole(task.phase, task.place, task.output.tally)
            wins.append(_make_map_win(task, task.winner, task.output, tally))
    return wins


def _make_map_win(task: MapTask, winner: AttemptId, output: StoredOutput, tally: Tally) -> MapWin:
    return MapWin(
        task.index,
        winner.number,
        winner.epoch,
        output.node,
        output.name,
        tuple(output.sizes()),
        output.counts,
        tally,
        first=task.first,
        last=task.last,
        kept=output.kept,
        stored_sizes=output.stored_sizes(),
        spool=output.spool,
        parts=task.parts,
    )


def collect_final_commits(ledger: Ledger, tasks: list[FinalTask]) -> list[FinalWin]:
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
