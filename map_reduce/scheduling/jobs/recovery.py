"""Restores a job's ledger for a master that has taken the job over.

Committed tasks stay committed, even if the new master would have chosen other attempts. A committed
map output is made again if a reduce task still needs it and its node is no longer listed, or the
node says that it does not have it, unless a restarted node has it (``losses.py``). Attempts that
nodes say they run are in flight, even if they have ended meanwhile: their ends are about to be
reported. Knowledge from failed attempts is restored as far as it was written.

The division of splits into several tasks is not written itself. It follows from the input records
of committed tasks and running attempts. All input records between those become one task, which can
be divided again.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import zip_longest

from map_reduce.messages import AttemptId, JobSpec, MapOutput, ReduceOutput
from map_reduce.messages.identifiers import Member
from map_reduce.scheduling.jobs.events import TakenOver
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.progress import ProgressCounter
from map_reduce.scheduling.jobs.running import RunningAttempts
from map_reduce.scheduling.jobs.states import TaskStep
from map_reduce.scheduling.jobs.tasks import MapTask, NodeState, ReduceTask, Task


def restore(
    ledger: Ledger, nodes: NodeTable, progress: ProgressCounter, spec: JobSpec, event: TakenOver
) -> None:
    """Fill an empty ledger. ``nodes`` are those that the event lists."""
    written = event.written
    stage = ledger.stage.number
    ledger.cut(spec)
    for win in written.maps:
        task = ledger.part_of(win.task, win.first, win.last)
        if task is None:
            continue  # it overlaps another win, which must not happen; a new run is right
        task.step(TaskStep.STARTED)
        output = MapOutput(
            win.name, win.sizes, win.counts, win.tally, kept=win.kept, stored_sizes=win.stored_sizes
        )
        ledger.commit(task, win.attempt(spec.job_id, stage), win.node, output)
    if written.cuts is not None:
        ledger.cut_reduce(written.cuts)
        ledger.plan_wide_cuts(nodes.slots_total)
    for won in written.finals:
        final = ledger.finals[won.task]
        final.step(TaskStep.STARTED)
        attempt = AttemptId(spec.job_id, final.phase, won.task, won.number, won.epoch, 0, stage)
        ledger.commit(final, attempt, won.node, ReduceOutput(won.part, won.counts, won.tally))
    for history in written.failure_histories:
        known = ledger.task_at(history.phase, history.task, history.first)
        if known is not None:
            known.endings, known.known_bad = history.endings, history.known_bad
            known.avoid = frozenset(ending.node for ending in history.endings)
    _count_attempts(ledger, event)
    _find_outputs(ledger, nodes, event)
    for committed in (*ledger.map_tasks(), *ledger.finals):
        if committed.winner is not None and not isinstance(committed, ReduceTask):
            progress.add(ledger.counts_of(committed))


def _count_attempts(ledger: Ledger, event: TakenOver) -> None:
    counts = ledger.attempt_counts
    stage = ledger.stage.number
    counts.add(event.written.begun)
    counts.add_attempts(
        task.winner for task in (*ledger.map_tasks(), *ledger.finals) if task.winner
    )
    counts.add_attempts(id_ for id_, _, _ in _running_attempts(event) if id_.stage == stage)


def _find_outputs(ledger: Ledger, nodes: NodeTable, event: TakenOver) -> None:
    lost = {
        (at, key.task, key.first) for at, holding in event.holdings.items() for key in holding.lost
    }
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
    ledger: Ledger, nodes: NodeTable, running: RunningAttempts, event: TakenOver, now_s: float
) -> Iterator[tuple[AttemptId, Member]]:
    """Put the nodes' running attempts in flight. Yields those that are no longer needed."""
    for id_, end, member in sorted(_running_attempts(event), key=_length):
        node = nodes.get(member)
        if id_.phase == MapTask.phase and id_.stage == ledger.stage.number:
            task: Task | None = _find_map_task(ledger, id_, end)
        else:
            task = ledger.task_of(id_)
        if node is None or task is None or not _is_wanted(task, id_, node):
            yield id_, member
        elif id_ not in running.attempts:
            running.begin(id_, task, node, ledger.size_bytes(task), now_s).taken = True


def _find_map_task(ledger: Ledger, id_: AttemptId, end: int | None) -> MapTask | None:
    """The task of a running attempt. It begins after the pieces that the ledger has."""
    first = id_.first
    task = ledger.task_of(id_)
    while ledger.stage.can_have_pieces and isinstance(task, MapTask) and task.winner is not None:
        if task.following is None or (end is not None and task.following.first >= end):
            return None
        task = task.following
        first = task.first
    return ledger.part_of(id_.task, first, end)


def _running_attempts(event: TakenOver) -> Iterator[tuple[AttemptId, int | None, Member]]:
    """The attempts that nodes run, each with the input record before which it ends."""
    for node, holding in event.holdings.items():
        for id_, end in zip_longest(holding.attempts, holding.ends):
            yield id_, end, node


def _length(running: tuple[AttemptId, int | None, Member]) -> float:
    """The number of input records. If attempts overlap, as after a lost message, the shorter ones
    continue: they are the later ones."""
    id_, end, _ = running
    return math.inf if end is None else end - id_.first


def _is_wanted(task: Task, id_: AttemptId, node: NodeState) -> bool:
    """Whether a running attempt can continue: a task has at most one attempt and a backup, on two
    nodes. An attempt whose failure is already counted is only being reported again."""
    if task.winner is not None or any(ending.attempt == id_ for ending in task.endings):
        return False
    others = {attempt.node for attempt in task.attempts}
    return len(others) < 2 and node not in others
