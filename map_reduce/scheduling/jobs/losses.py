"""Counts the attempts and map outputs that a job loses without its own fault.

An output is lost with its node, or when a reduce attempt could not fetch or use it. A single
failure does not show which end of a fetch is at fault. So the output is given up, and from the
second time on the reduce task also goes to another node. If outputs of a node cannot be fetched
repeatedly, all of its outputs are given up, or else each would cost a reduce attempt.

A lost output counts again if a restarted node has it on its disk before its task is committed anew.
Each node offers an output only once, since a reduce attempt may have found it useless.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from map_reduce.messages import Failure, MapOutput, Source
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.jobs.commits import CommitBatcher
from map_reduce.scheduling.jobs.job_failures import lost_too_often
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.progress import ProgressCounter
from map_reduce.scheduling.jobs.states import TaskState, TaskStep
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, NodeState, Task

FETCHES_FAILED_MAX = 3
"""After this many failed fetches from one node, all of its outputs are given up."""


class LossTracker:
    """Notes the losses of one job. The scheduler decides what follows for the tasks.

    Args:
        losses_max: how often a task can be lost.
    """

    def __init__(
        self,
        ledger: Ledger,
        nodes: NodeTable,
        commits: CommitBatcher,
        progress: ProgressCounter,
        losses_max: int,
    ) -> None:
        self._ledger = ledger
        self._nodes = nodes
        self._commits = commits
        self._progress = progress
        self._losses_max = losses_max

    def count(self, task: Task, why: str) -> Failure | None:
        """Count one more loss of the task. Returns the job's failure if that is too many."""
        task.losses += 1
        return lost_too_often(task, why) if task.losses > self._losses_max else None

    def note_lost_sources(self, attempt: Attempt, sources: Sequence[Source]) -> str:
        """Note that a reduce attempt could not use these sources. Returns the reason as text."""
        task = attempt.task
        at = attempt.node.member
        if task.losses:
            task.avoid |= {at}
        first = sources[0]
        more = len(sources) - 1
        others = f", nor {more} more" if more else ""
        return f"{at} could not fetch or use {first.name} from {first.node}{others}"

    def unusable(self, sources: Iterable[Source]) -> Iterator[tuple[NodeState, list[MapTask]]]:
        """Yield the nodes of outputs that could not be fetched or used, each with the tasks whose
        outputs there are given up. Outputs that have been given up since do not count."""
        named: dict[Address, set[str]] = {}
        for source in sources:
            named.setdefault(source.node, set()).add(source.name)
        for address, names in named.items():
            holder = self._nodes.at(address)
            lost = [] if holder is None else holder.outputs_named(names)
            if holder is None or not lost:
                continue
            holder.fetches_failed += 1
            if holder.fetches_failed >= FETCHES_FAILED_MAX:
                holder.fetches_failed = 0
                lost = list(holder.outputs)
            yield holder, lost

    def give_up(self, node: NodeState, tasks: Iterable[MapTask]) -> Iterator[MapTask]:
        """Give up outputs that are lost. Yields the tasks to run again: those that an unfinished
        reduce task still needs."""
        for task in tasks:
            if self._ledger.needs(task):
                output = self._ledger.lose_output(task)
                self._commits.lost(task)
                del node.outputs[task]
                self._progress.take_back(output.counts)
                if self._nodes.get(node.member):
                    task.avoid |= {node.member}
                yield task

    def found_again(self) -> list[tuple[MapTask, NodeState]]:
        """Return the tasks whose lost outputs a node has, each with that node."""
        holders = {
            name: node for node in self._nodes for name, is_new in node.restored.items() if is_new
        }
        return [
            (task, holders[task.lost.output.name])
            for task in (self._ledger.map_tasks() if holders else ())
            if task.lost is not None and task.lost.output.name in holders
        ]

    def reclaim(self, task: MapTask, node: NodeState, now_s: float) -> None:
        """Let a task's lost output count again, on this node. The task has no attempts."""
        assert task.lost is not None
        winner, lost, tally = task.lost
        if task.state is TaskState.PENDING:
            task.step(TaskStep.STARTED)
        output = MapOutput(
            lost.name, tuple(lost.sizes()), lost.counts, tally, stored_sizes=lost.stored_sizes()
        )
        self._ledger.commit(task, winner, node.member, output)
        node.outputs[task], node.restored[lost.name] = None, False
        self._commits.won(task, now_s)
        self._progress.add(lost.counts)
