"""Keeps the nodes that a job can use, sorted by whether they have room.

Each node is in at most one of these groups. :meth:`Nodes.place` moves it when its state changes, so
finding room never requires a look at all nodes:

    free      fewer attempts in flight than slots
    spare     no free slot, but room in the queue
    resting   refused, unreachable or silent a moment ago: left alone for a while
    (none)    full, or a node without slots

Both free and spare nodes are split into readers, which see the input files, and others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from map_reduce.jobs.scheduling.tasks import (
    REST_S_MAX,
    Attempt,
    NodeSlots,
    NodeState,
    ReduceTask,
    Task,
    TaskStep,
)
from map_reduce.messages import AttemptId, Counts, Running
from map_reduce.messages.identifiers import Address, Member

if TYPE_CHECKING:
    from map_reduce.jobs.scheduling.ledger import ProgressCount


QUEUED_MAX = 1
"""How many attempts can wait in a node's queue when its slots are full."""

QUEUED_PER_SLOT_MAX = 2
"""The same for each slot, if tasks are brisk: they end faster than a report and an order travel."""

BRISK_S = 0.05
PACE_WEIGHT = 0.25

TAKEN_S = 1.0
"""How long to assume that other jobs have all slots of a node that said so."""

_NOWHERE, _FREE, _SPARE, _RESTING = -1, 0, 2, 4
"""The groups. One is added to the number of a group of readers."""


class Nodes:
    """All nodes, grouped by room: a free slot, a place in the queue, or neither.

    Args:
        readers: the nodes that see the job's input files; empty if all do or none needs to.
        first: any number. It makes different jobs start with different nodes.
        near: the node to start with instead.
    """

    def __init__(
        self, readers: Iterable[Address], first: int = 0, near: Member | None = None
    ) -> None:
        self._readers = frozenset(readers)
        self._first = first
        self._near = near
        self._members: dict[Member, NodeState] = {}
        # Dicts are used as ordered sets, so that runs can be repeated exactly.
        self._groups: tuple[dict[NodeState, None], ...] = ({}, {}, {}, {}, {})
        self._usual_s: float | None = None  # how long a task has usually taken lately
        self.brisk = False
        self.slots_total = 0
        self.readers_alive = 0

    def __iter__(self) -> Iterator[NodeState]:
        return iter(self._members.values())

    def __len__(self) -> int:
        return len(self._members)

    def get(self, member: Member) -> NodeState | None:
        return self._members.get(member)

    def at(self, address: Address) -> NodeState | None:
        return next((node for node in self if node.member.address == address), None)

    def update(self, listed: Iterable[NodeSlots], now_s: float) -> list[NodeState]:
        """Replace the list of nodes. Returns the nodes that are gone.

        If a node was restarted at the same address, only its latest start counts.
        """
        lives = sorted(listed, key=lambda node: node.member)
        current = {
            node.member: node.slots for node in {n.member.address: n for n in lives}.values()
        }
        gone = [node for node in self if node.member not in current]
        for node in gone:
            del self._members[node.member]
            self._move(node, _NOWHERE)
        first = self._first % max(1, len(current))
        if self._near is not None and self._near in current:
            first = [*current].index(self._near)
        for member, slots in [*current.items()][first:] + [*current.items()][:first]:
            known = self._members.get(member)
            if known is None:
                reader = not self._readers or member.address in self._readers
                known = NodeState(member, slots, reader, now_s)
                self._members[member] = known
            known.slots = slots
            self.place(known)
        self.slots_total = sum(node.slots for node in self)
        self.readers_alive = sum(node.reader and node.slots > 0 for node in self)
        return gone

    def paced(self, seconds: float) -> None:
        """Note how long a task has taken."""
        usual_s = seconds if self._usual_s is None else self._usual_s
        self._usual_s = usual_s + PACE_WEIGHT * (seconds - usual_s)
        brisk = self._usual_s < BRISK_S * (2 if self.brisk else 1)  # 2: hysteresis
        if brisk != self.brisk:
            self.brisk = brisk
            for node in self:
                self.place(node)

    def queued_max(self, node: NodeState) -> int:
        """How many attempts can wait in the node's queue."""
        return QUEUED_PER_SLOT_MAX * node.slots if self.brisk else QUEUED_MAX

    def place(self, node: NodeState) -> None:
        """Move the node to the group where it belongs now."""
        if node.group == _RESTING:
            return
        group = _NOWHERE
        if node.slots > 0 and node.member in self._members:
            queued = node.queued
            if queued < 0:
                group = _FREE + node.reader
            elif queued < self.queued_max(node):
                group = _SPARE + node.reader
        self._move(node, group)

    def rest(self, node: NodeState, rest_s: float, now_s: float) -> None:
        """Leave the node alone for a while."""
        node.rest_until_s = now_s + rest_s
        self._move(node, _RESTING)

    def wake(self, node: NodeState) -> None:
        """Use the node again: it has room, or its rest is over."""
        self._move(node, _NOWHERE)
        self.place(node)

    def wake_rested(self, now_s: float) -> None:
        for node in [node for node in self._groups[_RESTING] if node.rest_until_s <= now_s]:
            self.wake(node)

    def with_room(self, readers_only: bool, queueing: bool) -> list[NodeState]:
        """Nodes with a free slot. With ``queueing``, also nodes with room in their queue."""
        found = list(self._groups[_FREE + True])
        if not readers_only:
            found += self._groups[_FREE]
        if queueing:
            found += self._groups[_SPARE + True]
            if not readers_only:
                found += self._groups[_SPARE]
        return found

    def awake(self) -> Iterator[NodeState]:
        """Nodes with slots that are not resting, with or without room."""
        return (node for node in self if node.slots > 0 and node.group != _RESTING)

    def able(self, readers_only: bool) -> Iterator[NodeState]:
        """Nodes with slots, with or without room, also if they are resting."""
        return (node for node in self if node.slots > 0 and (node.reader or not readers_only))

    def _move(self, node: NodeState, group: int) -> None:
        if node.group != _NOWHERE:
            del self._groups[node.group][node]
        node.group = group
        if group != _NOWHERE:
            self._groups[group][node] = None


# ----------------------------------------------------------------------
# Attempts in flight: sent to a node, and neither ended nor given up.


class Flights:
    """Keeps each attempt in three places: here, at its task and at its node."""

    def __init__(self, nodes: Nodes, account: ProgressCount) -> None:
        self.attempts: dict[AttemptId, Attempt] = {}
        self._nodes = nodes
        self._account = account

    def begin(
        self, id_: AttemptId, task: Task, node: NodeState, size_bytes: int, now_s: float
    ) -> Attempt:
        """Put a new attempt in flight on its node."""
        attempt = Attempt(
            id_,
            task,
            node,
            heard_s=now_s,
            size_bytes=size_bytes,
            since_s=now_s,
            progressed_s=now_s,
            waits=node.queued >= 0,
            backup=bool(task.attempts),
            slot=node.free_slot() if node.queued < 0 else 0,
        )
        task.attempts += (attempt,)
        task.step(TaskStep.STARTED)
        if not node.attempts:
            node.heard_s = now_s
        node.attempts[id_] = self.attempts[id_] = attempt
        self._nodes.place(node)
        return attempt

    def find(self, attempt_id: AttemptId, member: Member) -> Attempt | None:
        """The attempt, if it is in flight on that node."""
        attempt = self.attempts.get(attempt_id)
        return attempt if attempt is not None and attempt.node.member == member else None

    def note(self, attempt: Attempt, running: Running, now_s: float) -> None:
        """Note an attempt's progress, as its node reports it."""
        attempt.taken = True
        attempt.heard_s = now_s
        if attempt.behind_others_s:
            if running.records or running.bytes_in or running.memory_bytes:
                attempt.behind_others_s, attempt.since_s = 0.0, now_s
            else:
                self.behind_others(attempt, now_s)
        if running.bytes_in > attempt.bytes_done:
            attempt.bytes_done, attempt.progressed_s = running.bytes_in, now_s
        if not isinstance(attempt.task, ReduceTask):
            self._account.take_back(attempt.counts)
            attempt.counts = Counts(
                max(attempt.counts.records_in, running.records),
                max(attempt.counts.bytes_in, running.bytes_in),
            )
            self._account.add(attempt.counts)

    def behind_others(self, attempt: Attempt, now_s: float) -> None:
        """Note that an attempt waits for a slot that another job has."""
        attempt.behind_others_s, attempt.node.taken_until_s = now_s, now_s + TAKEN_S

    def overdue(
        self, now_s: float, silence_s_max: float, unlisted_s_max: float
    ) -> Iterator[tuple[Attempt, str]]:
        """Yield attempts to give up, with the reasons. Silent nodes are left alone for a while."""
        for node in self._nodes:
            if node.attempts and now_s - node.heard_s > silence_s_max:
                self._nodes.rest(node, REST_S_MAX, now_s)
                why = f"{node.member} did not answer for {silence_s_max:g} s"
                for attempt in list(node.attempts.values()):
                    yield attempt, why
        for attempt in list(self.attempts.values()):
            if now_s - attempt.heard_s > unlisted_s_max:
                yield (
                    attempt,
                    f"{attempt.node.member} did not list it as running for {unlisted_s_max:g} s",
                )

    def end(self, attempt: Attempt, now_s: float) -> NodeState:
        """End an attempt's flight. Returns the node that it was on."""
        task, node = attempt.task, attempt.node
        del self.attempts[attempt.id], node.attempts[attempt.id]
        task.attempts = tuple(other for other in task.attempts if other is not attempt)
        self._account.take_back(attempt.counts)
        if (next_one := node.next_to_run()) is not None:
            next_one.slot = node.free_slot()
            next_one.waits, next_one.since_s = False, now_s
        self._nodes.place(node)
        return node


# ----------------------------------------------------------------------
# Tasks that wait for a node, grouped by the nodes that can run them.
#
# Almost every task can run on any node, or on any node that sees the input files. Only tasks that
# have failed somewhere avoid certain nodes. They go first, since the rest of the job may wait for
# them; tasks that avoid the same nodes share a queue. So finding a node's next task means a look at
# a few queues, never at all tasks.


class Needs(NamedTuple):
    """What a task requires of a node."""

    reader: bool  # it must see the input files
    avoid: frozenset[Member]  # it is none of these, if another is awake
    unfit: frozenset[Member] = frozenset()  # nor of these, if there is another, awake or not
    tried: frozenset[Member] = frozenset()  # the same, with less weight

    @classmethod
    def of(cls, task: Task) -> Needs:
        return cls(task.readers_only, task.avoid, task.unfit, frozenset(task.evidence.nodes))

    def met_by(self, node: NodeState, nodes: Nodes) -> bool:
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


ANY_READER = Needs(reader=True, avoid=frozenset())


class Pending:
    """The tasks that wait for a node. Taking one that suits a node is O(1)."""

    def __init__(self, tasks: Iterable[Task] = ()) -> None:
        self._choosy: dict[Needs, deque[Task]] = {}
        self._readers: deque[Task] = deque()
        self._anywhere: deque[Task] = deque()
        self._count = 0
        for task in tasks:
            self.add(task)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Task]:
        return chain(*self._choosy.values(), self._readers, self._anywhere)

    def for_readers(self) -> Task | None:
        """A waiting task that needs a node that sees the input files, or None."""
        for needs, queue in (*self._choosy.items(), (ANY_READER, self._readers)):
            if needs.reader and queue:
                return queue[0]
        return None

    @property
    def readers_only(self) -> bool:
        """Whether all waiting tasks need a node that sees the input files."""
        return not self._anywhere and all(needs.reader for needs in self._choosy)

    def add(self, task: Task) -> None:
        """Add a new task after all others."""
        if task.avoid:
            self.put_back(task)
        else:
            (self._readers if task.readers_only else self._anywhere).append(task)
            self._count += 1

    def put_back(self, task: Task) -> None:
        """Add a task that was given out before, ahead of the others."""
        if task.avoid:
            self._choosy.setdefault(Needs.of(task), deque()).append(task)
        else:
            (self._readers if task.readers_only else self._anywhere).appendleft(task)
        self._count += 1

    def has_for(self, node: NodeState, nodes: Nodes) -> bool:
        """Whether a waiting task should run on this node."""
        return bool(self._queue_for(node, nodes))

    def take(self, node: NodeState, nodes: Nodes) -> Task | None:
        """Remove and return the next task for this node, or None if there is none."""
        queue = self._queue_for(node, nodes)
        if not queue:
            return None
        task = queue.popleft()
        self._count -= 1
        if task.avoid and not queue:
            del self._choosy[Needs.of(task)]
        return task

    def _queue_for(self, node: NodeState, nodes: Nodes) -> deque[Task]:
        for needs, queue in self._choosy.items():
            if needs.met_by(node, nodes):
                return queue
        return self._readers if self._readers and node.reader else self._anywhere
