"""Restores a job's ledger after a new master has taken over the job.

Committed tasks stay committed, even if the new master would have chosen other attempts. A committed
map output is recomputed if a reduce task still needs it, and its node is gone or reports it as
missing, unless a restarted node has recovered it (``losses.py``). The attempts that nodes report as
running are adopted, even if they have finished in the meantime, since their outcomes are about to
be reported. Failure histories are restored to the extent that they were stored.

The division of splits into tasks is not stored explicitly. It is derived from the record ranges of
the committed tasks and running attempts. Each gap between these ranges becomes one task, which can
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
    """Populate an empty ledger from a takeover event. ``nodes`` must match the event's nodes."""
    written = event.written
    stage = ledger.stage.number
    ledger.create_map_tasks(spec)
    # A run's entry is outdated only if the run was shortened later. It still covers its parts.
    for win in sorted(written.maps, key=lambda win: win.task):
        if win.parts > 1 and ledger.maps[win.task].parts:
            ledger.merge_run(ledger.maps[win.task], win.parts)
        if win.spool is not None and ledger.maps[win.task].parts:
            ledger.maps[win.task].records = win.spool.count
        task = ledger.task_for_range(win.task, win.first, win.last)
        if task is None:
            # This entry overlaps another one, which should never happen. Rerunning the task is
            # safe.
            continue
        task.step(TaskStep.STARTED)
        output = MapOutput(
            win.name,
            win.sizes,
            win.counts,
            win.tally,
            kept=win.kept,
            stored_sizes=win.stored_sizes,
            spool=win.spool,
        )
        ledger.commit(task, win.attempt(spec.job_id, stage), win.node, output)
    if written.cuts is not None:
        ledger.create_reduce_tasks(written.cuts)
        ledger.plan_fine_boundaries(nodes.slots_total)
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
            if ledger.lose_output(task).spool is not None:
                ledger.rejoin(task)
        elif node is not None:
            node.outputs[task] = None


def adopt(
    ledger: Ledger, nodes: NodeTable, running: RunningAttempts, event: TakenOver, now_s: float
) -> Iterator[tuple[AttemptId, Member]]:
    """Adopt the attempts that nodes are running, and yield any that are no longer needed."""
    for id_, end, member in sorted(_running_attempts(event), key=_length):
        node = nodes.get(member)
        if id_.phase == MapTask.phase and id_.stage == ledger.stage.number:
            task: Task | None = _find_map_task(ledger, id_, end)
        else:
            task = ledger.task_of(id_)
        if node is None or task is None or not _is_wanted(task, id_, node):
            yield id_, member
        elif id_ not in running.attempts:
            running.start_attempt(id_, task, node, ledger.size_bytes(task), now_s).taken = True
    _restore_shared_splits(ledger)


def _restore_shared_splits(ledger: Ledger) -> None:
    """Treat each divided split that has no committed task as shared by idle slots.

    Only a committed output records why its split was divided. Merging too many parts is harmless,
    but merging too few would change the result's files and splits.
    """
    for head in ledger.maps:
        tasks = ledger.map_tasks(head.index, head.index + 1)
        if head.following is not None and not any(task.output for task in tasks):
            ledger.shared_splits.add(head.index)


def _find_map_task(ledger: Ledger, id_: AttemptId, end: int | None) -> MapTask | None:
    """Return a running attempt's current task, skipping its committed partial outputs."""
    first = id_.first
    head = ledger.task_at(id_.phase, id_.task)
    # See spools.py.
    if head is not None and ledger.reads_source(head) and (first or end is not None):
        return None
    task = ledger.task_of(id_)
    while (
        ledger.stage.has_partial_outputs and isinstance(task, MapTask) and task.winner is not None
    ):
        if task.following is None or (end is not None and task.following.first >= end):
            return None
        task = task.following
        first = task.first
    return ledger.task_for_range(id_.task, first, end)


def _running_attempts(event: TakenOver) -> Iterator[tuple[AttemptId, int | None, Member]]:
    """Yield the id, end record (exclusive) and node of each running attempt."""
    for node, holding in event.holdings.items():
        for id_, end in zip_longest(holding.attempts, holding.ends):
            yield id_, end, node


def _length(running: tuple[AttemptId, int | None, Member]) -> float:
    """Return the number of input records of an attempt, for use as a sort key.

    If attempts overlap, for example after a lost message, the shorter ones are newer and are
    adopted.
    """
    id_, end, _ = running
    return math.inf if end is None else end - id_.first


def _is_wanted(task: Task, id_: AttemptId, node: NodeState) -> bool:
    """Return whether a running attempt should be adopted.

    A task can have at most two attempts, on different nodes. An attempt whose failure has already
    been recorded is merely being reported again.
    """
    if task.winner is not None or any(ending.attempt == id_ for ending in task.endings):
        return False
    others = {attempt.node for attempt in task.attempts}
    return len(others) < 2 and node not in others
