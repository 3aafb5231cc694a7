"""Queues the tasks that wait for a node, grouped by the nodes that can run them.

Almost every task can run on any node, or on any node that sees the input files. Only tasks that
have failed somewhere avoid certain nodes. They go first, since the rest of the job may wait for
them; tasks that avoid the same nodes share a queue. So finding a node's next task means a look at
a few queues, never at all tasks.

Of the next tasks, a node takes the first whose block it holds. If there is none, other nodes with
the same load choose before it. Then it takes the first task, so no slot stays idle for a block.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, islice, takewhile
from typing import NamedTuple

from map_reduce.messages.identifiers import Member
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.tasks import NodeState, ReduceTask, Task

LOOK_AHEAD = 32
"""Among how many waiting tasks a node looks for one whose block it holds."""


class NodeConstraints(NamedTuple):
    """The constraints on the node that runs a task."""

    reader: bool  # it must see the input files
    avoid: frozenset[Member]  # it is none of these, if another is awake
    unfit: frozenset[Member] = frozenset()  # nor of these, if there is another, awake or not
    tried: frozenset[Member] = frozenset()  # the same, with less weight

    @classmethod
    def of(cls, task: Task) -> NodeConstraints:
        return cls(task.readers_only, task.avoid, task.unfit, frozenset(task.evidence.nodes))

    def met_by(self, node: NodeState, nodes: NodeTable) -> bool:
        """Whether the node can run the task, and the task need not wait for a better node."""
        if self.reader and not node.reader:
            return False
        if node.member not in self.avoid:  # which includes the other two sets
            return True
        best = [*nodes.able(self.reader)]
        for worse in (self.unfit, self.tried):
            best = [other for other in best if other.member not in worse] or best
        better = {other for other in best if other.member not in self.avoid}
        return node in best and better.isdisjoint(nodes.awake())


ANY_READER = NodeConstraints(reader=True, avoid=frozenset())


class TaskQueue:
    """The tasks that wait for a node. Taking one that suits a node is O(1)."""

    def __init__(self, tasks: Iterable[Task] = ()) -> None:
        self._restricted: dict[NodeConstraints, deque[Task]] = {}
        self._readers: deque[Task] = deque()
        self._anywhere: deque[Task] = deque()
        self._count = 0
        for task in tasks:
            self.add(task)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Task]:
        return chain(*self._restricted.values(), self._readers, self._anywhere)

    def first_needing_reader(self) -> Task | None:
        """A waiting task that needs a node that sees the input files, or None."""
        for needs, queue in (*self._restricted.items(), (ANY_READER, self._readers)):
            if needs.reader and queue:
                return queue[0]
        return None

    @property
    def readers_only(self) -> bool:
        """Whether all waiting tasks need a node that sees the input files."""
        return not self._anywhere and all(needs.reader for needs in self._restricted)

    def add(self, task: Task) -> None:
        """Add a new task after all others."""
        if task.avoid:
            self.put_back(task)
        else:
            (self._readers if task.readers_only else self._anywhere).append(task)
            self._count += 1

    def put_back(self, task: Task, *, in_order: bool = False) -> None:
        """Add a task that was given out before, ahead of the others.

        Args:
            in_order: only ahead of those with later input. Few tasks with earlier input can wait.
        """
        if task.avoid:
            self._restricted.setdefault(NodeConstraints.of(task), deque()).append(task)
        else:
            queue = self._readers if task.readers_only else self._anywhere
            earlier = takewhile(lambda other: in_order and other.place < task.place, queue)
            queue.insert(len([*earlier]), task)
        self._count += 1

    def has_for(self, node: NodeState, nodes: NodeTable) -> bool:
        """Whether a waiting task should run on this node."""
        return bool(self._queue_for(node, nodes))

    def find_local(self, node: NodeState, nodes: NodeTable, look_ahead: int) -> int | None:
        """The position of the first task for which this node fetches no block, or None."""
        for position, task in enumerate(islice(self._queue_for(node, nodes), look_ahead)):
            if not task.block or nodes.holds(node, task.block):
                return position
        return None

    def take(self, node: NodeState, nodes: NodeTable, position: int) -> Task | None:
        """Remove and return one of the tasks for this node, or None if there is none."""
        queue = self._queue_for(node, nodes)
        if not queue:
            return None
        task = queue[position]
        del queue[position]
        self._count -= 1
        if task.avoid and not queue:
            del self._restricted[NodeConstraints.of(task)]
        return task

    def _queue_for(self, node: NodeState, nodes: NodeTable) -> deque[Task]:
        for needs, queue in self._restricted.items():
            if needs.met_by(node, nodes):
                return queue
        return self._readers if self._readers and node.reader else self._anywhere


def assign_tasks(
    queue: TaskQueue, nodes: NodeTable, sources_each: int, sources_max: int, *, in_order: bool
) -> Iterator[tuple[Task, NodeState]]:
    """Take tasks from the queue, and yield each with its node. The caller starts each at once.

    Args:
        sources_each: how many map outputs a reduce task names.
        sources_max: stop after tasks that name this many map outputs.
        in_order: no task may overtake another one for the sake of its block.
    """
    if not queue:
        return  # looking at all nodes with room at each event would be slow
    slots = nodes.slots_total
    candidates = nodes.with_room(queue.readers_only, queueing=len(queue) > slots)
    # Nodes that have mapped for the job already have a worker with its functions.
    candidates.sort(key=lambda node: not node.outputs)
    rooms = [(node.is_slow, node.load, False, order, node) for order, node in enumerate(candidates)]
    heapq.heapify(rooms)
    sources = 0
    while rooms and queue and sources < sources_max:
        slow, load, has_passed, order, node = heapq.heappop(rooms)
        if node.queued >= 0 and (slow or len(queue) <= slots):
            continue  # no task waits behind a slow node, or if tasks are few
        position = queue.find_local(node, nodes, 1 if in_order else LOOK_AHEAD)
        if position is None and not has_passed:
            heapq.heappush(rooms, (slow, load, True, order, node))
            continue
        task = queue.take(node, nodes, position or 0)
        if task is None:
            continue
        yield task, node
        if isinstance(task, ReduceTask):
            sources += sources_each
        if node.queued < nodes.queued_max(node):
            heapq.heappush(rooms, (slow, node.load, False, order, node))
