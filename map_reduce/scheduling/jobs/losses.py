"""Tracks the attempts and map outputs that a job loses for external reasons.

A map output is lost if its node is lost, or if a reduce attempt cannot fetch or use it. A single
failed fetch does not reveal which side is broken, so the output is abandoned, and from the second
failure on, the reduce task also moves to another node. If fetches from a node fail repeatedly, all
of its outputs are abandoned, since each would otherwise cost a reduce attempt.

A lost output is reused if a restarted node finds it on disk before its task is committed again.
Each node can offer an output only once, since a reduce attempt may have found it unusable.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from map_reduce.messages import Failure, MapOutput, Source
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.jobs.commits import CommitBatcher
from map_reduce.scheduling.jobs.job_failures import make_loss_limit_failure
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.progress import ProgressCounter
from map_reduce.scheduling.jobs.states import TaskState, TaskStep
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, NodeState, Task

FETCHES_FAILED_MAX = 3
"""Number of failed fetches from a node after which all of its outputs count as lost."""


class LossTracker:
    """Tracks a job's lost attempts and outputs. The scheduler decides how to requeue the tasks.

    Args:
        losses_max: how many times a task can be lost before the job fails.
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
        """Count a loss against a task. Return the job's failure if it exceeds the limit."""
        task.losses += 1
        return make_loss_limit_failure(task, why) if task.losses > self._losses_max else None

    def record_lost_sources(self, attempt: Attempt, sources: Sequence[Source]) -> str:
        """Record that a reduce attempt could not use these sources, and return a description."""
        task = attempt.task
        member = attempt.node.member
        if task.losses:
            task.avoid |= {member}
        first = sources[0]
        more = len(sources) - 1
        others = f", nor {more} more" if more else ""
        return f"{member} could not fetch or use {first.name} from {first.node}{others}"

    def find_unusable_sources(
        self, sources: Iterable[Source]
    ) -> Iterator[tuple[NodeState, list[MapTask]]]:
        """Yield a (node, lost map tasks) pair for each node that holds any of these failed sources.

        Sources that have already been abandoned are ignored.
        """
        named: dict[Address, set[str]] = {}
        for source in sources:
            named.setdefault(source.node, set()).add(source.name)
        for address, names in named.items():
            holder = self._nodes.at(address)
            lost = [] if holder is None else holder.find_output_owners(names)
            if holder is None or not lost:
                continue
            holder.fetches_failed += 1
            if holder.fetches_failed >= FETCHES_FAILED_MAX:
                holder.fetches_failed = 0
                lost = list(holder.outputs)
            yield holder, lost

    def abandon_outputs(self, node: NodeState, tasks: Iterable[MapTask]) -> Iterator[MapTask]:
        """Mark outputs as lost if a reduce task still needs them, and yield the tasks to rerun."""
        for task in tasks:
            # A task has no output if it was discarded along with its spool.
            if task.output is not None and self._ledger.needs(task):
                output = self._ledger.lose_output(task)
                self._commits.remove_lost_task(task)
                del node.outputs[task]
                self._progress.subtract(output.counts)
                if self._nodes.get(node.member):
                    task.avoid |= {node.member}
                yield task

    def discard_spooled_tasks(self, head: MapTask) -> None:
        """Remove the tasks that read the spool of a lost output. They must have no attempts."""
        for task in self._ledger.map_tasks(head.index, head.index + 1):
            if task.output is not None:
                self._commits.remove_lost_task(task)
                self._progress.subtract(task.output.counts)
                if (node := self._nodes.get(task.output.node)) is not None:
                    node.outputs.pop(task, None)
        self._ledger.rejoin(head)

    def find_recovered_outputs(self) -> list[tuple[MapTask, NodeState]]:
        """Return a (task, node) pair for each lost output that a restarted node has recovered."""
        holders = {
            name: node for node in self._nodes for name, is_new in node.restored.items() if is_new
        }
        return [
            (task, holders[task.lost.output.name])
            for task in (self._ledger.map_tasks() if holders else ())
            if task.lost is not None and task.lost.output.name in holders
        ]

    def reclaim(self, task: MapTask, node: NodeState, now_s: float) -> None:
        """Recommit a task's lost output on this node. The task must have no attempts in flight."""
        assert task.lost is not None
        winner, lost, tally = task.lost
        if task.state is TaskState.PENDING:
            task.step(TaskStep.STARTED)
        output = MapOutput(
            lost.name, tuple(lost.sizes()), lost.counts, tally, stored_sizes=lost.stored_sizes()
        )
        self._ledger.commit(task, winner, node.member, output)
        node.outputs[task] = None
        node.restored[lost.name] = False
        self._commits.add_committed_task(task, now_s)
        self._progress.add(lost.counts)


def has_changed_skips(task: MapTask, output: MapOutput) -> bool:
    """Return whether a task's new output omits other records than its lost output did."""
    if task.lost is None:
        return False
    lost, new = task.lost.tally, output.tally
    # The lost tally may list only its first records.
    is_listed = {bad.where for bad in lost.skipped} <= {bad.where for bad in new.skipped}
    return not is_listed or lost.records_skipped != new.records_skipped
