"""Queues pending tasks, grouped by the nodes that can run them.

Almost every task can run on any node, or on any node that can access the input files. Only tasks
that have failed somewhere avoid certain nodes. They take priority, since the rest of the job may be
waiting for them, and tasks that avoid the same nodes share a queue. Finding a node's next task
therefore inspects a few queues, and never scans all tasks.

Among the next few tasks, a node takes the first one whose input block it stores. If there is none,
other nodes with the same load get to choose first. The node then takes the first task, so that no
slot stays idle for the sake of data locality.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, takewhile
from typing import NamedTuple

from map_reduce.messages.identifiers import Member
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.tasks import MapTask, NodeState, ReduceTask, Task

LOOK_AHEAD = 32
"""Number of queued tasks to search for one whose input block is local to a node."""


class NodeConstraints(NamedTuple):
    """The constraints on the node that runs a task."""

    # Whether the node must have access to the input files.
    reader: bool
    # Nodes that are used only if all other nodes are in backoff.
    avoid: frozenset[Member]
    # Nodes that are used only if there is no other node, even one in backoff.
    unfit: frozenset[Member] = frozenset()
    # Nodes already tried in this round of probes. Treated like `unfit`, but with lower priority.
    tried: frozenset[Member] = frozenset()

    @classmethod
    def of(cls, task: Task) -> NodeConstraints:
        return cls(task.readers_only, task.avoid, task.unfit, frozenset(task.evidence.nodes))

    def is_satisfied_by(self, node: NodeState, nodes: NodeTable) -> bool:
        """Return whether a node can run the task, and no better node is worth waiting for."""
        if self.reader and not node.reader:
            return False
        # The avoided nodes include all unfit and tried nodes.
        if node.member not in self.avoid:
            return True
        best = [*nodes.list_eligible_nodes(self.reader)]
        for worse in (self.unfit, self.tried):
            best = [other for other in best if other.member not in worse] or best
        better = {other for other in best if other.member not in self.avoid}
        return node in best and better.isdisjoint(nodes.list_active_nodes())


ANY_READER = NodeConstraints(reader=True, avoid=frozenset())


class TaskQueue:
    """The tasks that are waiting for a node. Taking a suitable task for a node is O(1)."""

    def __init__(self, tasks: Iterable[Task] = ()) -> None:
        self._restricted: dict[NodeConstraints, deque[Task]] = {}
        self._readers: deque[Task] = deque()
        self._anywhere: deque[Task] = deque()
        self._count = 0
        # The number of records of each waiting task whose end is known, by id(), and their sum.
        self._lengths: dict[int, int] = {}
        self._records = 0
        for task in tasks:
            self.add(task)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Task]:
        return chain(*self._restricted.values(), self._readers, self._anywhere)

    def count_records(self, default: int) -> int:
        """Return the waiting tasks' total records. A task without an end counts as ``default``."""
        return self._records + default * (self._count - len(self._lengths))

    def _count_added(self, task: Task) -> None:
        self._count += 1
        if isinstance(task, MapTask) and task.end is not None:
            self._lengths[id(task)] = task.end - task.first
            self._records += task.end - task.first

    def first_needing_reader(self) -> Task | None:
        """Return a waiting task that needs a node with access to the input files, or None."""
        for needs, queue in (*self._restricted.items(), (ANY_READER, self._readers)):
            if needs.reader and queue:
                return queue[0]
        return None

    @property
    def readers_only(self) -> bool:
        """Whether all waiting tasks need a node with access to the input files."""
        return not self._anywhere and all(needs.reader for needs in self._restricted)

    def add(self, task: Task) -> None:
        """Append a new task to the queue."""
        if task.avoid:
            self.put_back(task)
        else:
            (self._readers if task.readers_only else self._anywhere).append(task)
            self._count_added(task)

    def put_back(self, task: Task, *, in_order: bool = False) -> None:
        """Requeue a previously assigned task at the front of the queue.

        Args:
            in_order: insert it after any tasks with earlier input, of which there can only be a
                few.
        """
        if task.avoid:
            self._restricted.setdefault(NodeConstraints.of(task), deque()).append(task)
        else:
            queue = self._readers if task.readers_only else self._anywhere
            earlier = takewhile(lambda other: in_order and other.place < task.place, queue)
            queue.insert(len([*earlier]), task)
        self._count_added(task)

    def put_back_parts(self, tasks: Sequence[MapTask]) -> None:
        """Queue the consecutive parts that a run has released, after any tasks with earlier input.

        Thousands of such tasks can be waiting, so the position is searched only once.
        """
        earlier = []
        while tasks and self._anywhere and self._anywhere[0].place < tasks[0].place:
            earlier.append(self._anywhere.popleft())
        for task in reversed(tasks):
            self.put_back(task)
        self._anywhere.extendleft(reversed(earlier))

    def has_task_for_node(self, node: NodeState, nodes: NodeTable) -> bool:
        """Return whether any waiting task should run on this node."""
        return bool(self._queue_for(node, nodes))

    def find_local(self, node: NodeState, nodes: NodeTable, look_ahead: int) -> int | None:
        """Return the position of the first task that needs no remote block on a node, or None."""
        for position, task in enumerate(islice(self._queue_for(node, nodes), look_ahead)):
            if not task.block or nodes.has_replica(node, task.block):
                return position
        return None

    def take(self, node: NodeState, nodes: NodeTable, position: int) -> Task | None:
        """Remove and return the task at ``position`` among a node's eligible tasks, or None."""
        queue = self._queue_for(node, nodes)
        if not queue:
            return None
        task = queue[position]
        del queue[position]
        self._count -= 1
        self._records -= self._lengths.pop(id(task), 0)
        if task.avoid and not queue:
            del self._restricted[NodeConstraints.of(task)]
        return task

    def _queue_for(self, node: NodeState, nodes: NodeTable) -> deque[Task]:
        for needs, queue in self._restricted.items():
            if needs.is_satisfied_by(node, nodes):
                return queue
        if nodes.is_replaced(node):
            return deque()
        return self._readers if self._readers and node.reader else self._anywhere


def assign_tasks(
    queue: TaskQueue, nodes: NodeTable, sources_each: int, sources_max: int, *, in_order: bool
) -> Iterator[tuple[Task, NodeState]]:
    """Dequeue tasks, and yield each with its node. The caller must start each task immediately.

    Args:
        sources_each: the number of map outputs that each reduce task lists.
        sources_max: stop once the assigned tasks list this many map outputs in total.
        in_order: whether to keep the queue's order, rather than reorder tasks for data locality.
    """
    if not queue:
        # Return early, since scanning all available nodes on every event would be slow.
        return
    slots = nodes.slots_total
    candidates = nodes.with_capacity(queue.readers_only, queueing=len(queue) > slots)
    # Prefer nodes that have mapped for this job, whose workers have already loaded its functions.
    candidates.sort(key=lambda node: not node.outputs)
    heap = [(node.is_slow, node.load, False, order, node) for order, node in enumerate(candidates)]
    heapq.heapify(heap)
    sources = 0
    while heap and queue and sources < sources_max:
        slow, load, has_passed, order, node = heapq.heappop(heap)
        if node.queued >= 0 and (slow or len(queue) <= slots):
            # Do not queue tasks on a slow node, or when few tasks remain.
            continue
        position = queue.find_local(node, nodes, 1 if in_order else LOOK_AHEAD)
        if position is None and not has_passed:
            heapq.heappush(heap, (slow, load, True, order, node))
            continue
        task = queue.take(node, nodes, position or 0)
        if task is None:
            continue
        yield task, node
        if isinstance(task, ReduceTask):
            sources += sources_each
        if node.queued < nodes.queued_max(node):
            heapq.heappush(heap, (slow, node.load, False, order, node))
