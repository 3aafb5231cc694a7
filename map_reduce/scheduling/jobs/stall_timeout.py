"""Fails a job that has waited too long for nodes or input (rule 7 in ``scheduler.py``)."""

from __future__ import annotations

from map_reduce.messages import Failure, JobSpec, get_split_path
from map_reduce.messages.identifiers import Member
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.scheduling.jobs import job_failures
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.task_queue import TaskQueue

GPU_WAIT_S = 3.0
"""Time that a new job waits for a node with enough GPUs.

Such a node might exist even though the master has not discovered it yet.
"""


class StallTimeout:
    """Tracks when a node last worked for a job, and when the job's input was last readable.

    Args:
        no_node_s_max: how long to wait for a node that accepts tasks, or that can read the input.
        elapsed_s: how long the job has already run.

    Attributes:
        had_gpus: whether the job needs GPUs and has had a node with enough of them, even in an
            earlier stage or under an earlier master. If so, it waits for that node to restart.
    """

    def __init__(
        self, spec: JobSpec, no_node_s_max: float, now_s: float, elapsed_s: float, had_gpus: bool
    ) -> None:
        self.had_gpus = had_gpus
        self._spec = spec
        self._knows_nodes = False
        # This flag is cleared as soon as a node has served the job.
        self._is_new = elapsed_s < GPU_WAIT_S
        self._no_node_s_max = no_node_s_max
        self._served_s = now_s
        self._readable_s = now_s
        self._last_refusal: tuple[Member, str] | None = None

    def reset_timeout(self, now_s: float) -> None:
        """Reset the timeout, because a node worked for the job, was merely busy, or has joined."""
        self._served_s = now_s
        self._is_new = False

    def update_nodes(self, nodes: NodeTable) -> None:
        """Record whether the job has a node with the GPUs that it needs."""
        self._knows_nodes = True
        if self._spec.rules.node_gpus_min and nodes.slots_total:
            self.had_gpus = True

    def has_lost_gpus(self, nodes: NodeTable) -> bool:
        """Return whether the job has lost its last GPU node.

        A new stage's table is empty until its first list of nodes is received, which is not a loss.
        """
        return self.had_gpus and self._knows_nodes and not nodes.slots_total

    def record_rejection(self, node: Member, reason: str) -> None:
        self._last_refusal = node, reason

    def check(
        self, now_s: float, nodes: NodeTable, queue: TaskQueue, at_work: bool
    ) -> Failure | None:
        """Return a failure if the job has waited too long for input or nodes, or else None."""
        bound_s = self._no_node_s_max
        slots = nodes.slots_total
        gpus = self._spec.rules.gpus_per_worker
        needs_gpus = self._spec.rules.node_gpus_min
        if self.had_gpus and not slots:
            bound_s = CUT_OFF_S_MAX
        elif needs_gpus and not slots and self._is_new:
            bound_s = min(bound_s, GPU_WAIT_S)
        unreadable = None if nodes.has_readers else queue.first_needing_reader()
        failure: Failure | None = None
        if unreadable is None:
            self._readable_s = now_s
        elif slots and now_s - self._readable_s > bound_s:
            path = get_split_path(self._spec.splits[unreadable.index])
            failure = job_failures.make_no_reader_failure(bound_s, path, self._spec.readers)
        if (slots and unreadable is not None) or at_work:
            self._served_s = now_s
        elif now_s - self._served_s > bound_s:
            if slots:
                return job_failures.all_nodes_rejected(bound_s, self._last_refusal)
            if self.had_gpus:
                return job_failures.make_gpus_lost_failure(gpus, bound_s)
            if any(node.member in self._spec.rules.avoided_nodes for node in nodes):
                return job_failures.make_missing_packages_failure(bound_s)
            return (
                job_failures.make_no_gpus_failure(gpus)
                if needs_gpus
                else job_failures.make_no_node_failure(bound_s)
            )
        return failure
