"""Keeps the nodes that a job can use, sorted by whether they have room.

Each node is in at most one of these groups. :meth:`NodeTable.place` moves it when its state
changes, so finding room never requires a look at all nodes:

    free      fewer attempts in flight than slots
    spare     no free slot, but room in the queue
    resting   refused, unreachable or silent a moment ago: left alone for a while
    (none)    full, or a node without slots

Both free and spare nodes are split into readers and others. Every node is a reader until it
reports that it lacks an input file.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator

from map_reduce.dht.ring.placement import copies_wanted
from map_reduce.messages.identifiers import Address, Identifier, Member, identifier_of
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.tasks import NodeState

QUEUED_MAX = 1
"""How many attempts can wait in a node's queue when its slots are full."""


QUEUED_PER_SLOT_MAX = 2
"""The same for each slot, if tasks are short: they end faster than a report and an order travel."""


SHORT_TASK_S = 0.05


TASK_TIME_WEIGHT = 0.25


_NOWHERE, _FREE, _SPARE, _RESTING = -1, 0, 2, 4
"""The groups. One is added to the number of a group of readers."""


class NodeTable:
    """All nodes, grouped by room: a free slot, a place in the queue, or neither.

    Args:
        replicas: the size of a block's replica group.
        first: any number. It makes different jobs start with different nodes.
        near: the node to start with instead.
    """

    def __init__(self, replicas: int, first: int = 0, near: Member | None = None) -> None:
        self._replicas = replicas
        self._ring: list[Identifier] = []
        self._first = first
        self._near = near
        self._members: dict[Member, NodeState] = {}
        # Dicts are used as ordered sets, so that runs can be repeated exactly.
        self._groups: tuple[dict[NodeState, None], ...] = ({}, {}, {}, {}, {})
        self._usual_s: float | None = None  # how long a task has usually taken lately
        self.has_short_tasks = False
        self.slots_total = 0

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
        ordered = sorted(listed, key=lambda node: node.member)
        current = {
            node.member: node.slots for node in {n.member.address: n for n in ordered}.values()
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
                known = NodeState(member, slots, reader=True, heard_s=now_s)
                self._members[member] = known
            known.slots = slots
            self.place(known)
        self.slots_total = sum(node.slots for node in self)
        self._ring = sorted(member.identifier for member in current)
        return gone

    @property
    def has_readers(self) -> bool:
        return any(self.able(readers_only=True))

    def holds(self, node: NodeState, block: str) -> bool:
        """Whether the ring puts a copy of this block on the node. The copy can be missing."""
        ring = self._ring
        steps = bisect_left(ring, node.member.identifier) - bisect_left(ring, identifier_of(block))
        return steps % len(ring) < copies_wanted(block, min(self._replicas, len(ring)))

    def note_task_time(self, seconds: float) -> None:
        """Note how long a task has taken."""
        usual_s = seconds if self._usual_s is None else self._usual_s
        self._usual_s = usual_s + TASK_TIME_WEIGHT * (seconds - usual_s)
        are_short = self._usual_s < SHORT_TASK_S * (
            2 if self.has_short_tasks else 1
        )  # 2: hysteresis
        if are_short != self.has_short_tasks:
            self.has_short_tasks = are_short
            for node in self:
                self.place(node)

    def queued_max(self, node: NodeState) -> int:
        """How many attempts can wait in the node's queue."""
        return QUEUED_PER_SLOT_MAX * node.slots if self.has_short_tasks else QUEUED_MAX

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
        candidates = list(self._groups[_FREE + True])
        if not readers_only:
            candidates += self._groups[_FREE]
        if queueing:
            candidates += self._groups[_SPARE + True]
            if not readers_only:
                candidates += self._groups[_SPARE]
        return candidates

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
