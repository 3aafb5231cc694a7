"""Tracks the nodes that a job can use, grouped by their free capacity.

Each node is in at most one of the following groups. :meth:`NodeTable.update_node_group` moves it
whenever its state changes, so finding a free slot never requires scanning all nodes::

    free      has fewer attempts in flight than slots
    spare     has no free slot, but can queue another attempt
    resting   in backoff, after it rejected an attempt or was unreachable or unresponsive
    (none)    is full, or has no slots

Free and spare nodes are further divided into *readers* and other nodes. Every node is a reader
until it reports a missing input file.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator

from map_reduce.dht.ring.placement import target_copy_count
from map_reduce.messages.identifiers import Address, Identifier, Member, identifier_of
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.tasks import NodeState

QUEUED_MAX = 1
"""Maximum number of attempts to queue on a node whose slots are all busy."""


QUEUED_PER_SLOT_MAX = 2
"""Maximum number of queued attempts per slot, if tasks finish faster than a round trip."""


SHORT_TASK_S = 0.05


TASK_TIME_WEIGHT = 0.25


_NOWHERE, _FREE, _SPARE, _IN_BACKOFF = -1, 0, 2, 4
"""Indices of the node groups.

Nodes that can read the input files are in the groups ``_FREE + 1`` and ``_SPARE + 1``.
"""


class NodeTable:
    """A job's nodes, grouped by whether they have a free slot, queue space, or neither.

    Args:
        replicas: the size of a block's replica group.
        first: an arbitrary offset into the node list, so that jobs start on different nodes.
        near: the node to start on, which overrides ``first``.

    Attributes:
        is_excluded: returns whether a node cannot reach a service (``connectivity.py``).
    """

    def __init__(self, replicas: int, first: int = 0, near: Member | None = None) -> None:
        self._replicas = replicas
        self._ring: list[Identifier] = []
        self._first = first
        self._near = near
        self._members: dict[Member, NodeState] = {}
        # Dicts serve as ordered sets, so that scheduling is deterministic.
        self._groups: tuple[dict[NodeState, None], ...] = ({}, {}, {}, {}, {})
        self._average_task_s: float | None = None  # moving average of task durations
        self.has_short_tasks = False
        self.slots_total = 0
        self.is_excluded: Callable[[NodeState], bool] = lambda _: False

    def __iter__(self) -> Iterator[NodeState]:
        return iter(self._members.values())

    def __len__(self) -> int:
        return len(self._members)

    def get(self, member: Member) -> NodeState | None:
        return self._members.get(member)

    def at(self, address: Address) -> NodeState | None:
        return next((node for node in self if node.member.address == address), None)

    def update(self, listed: Iterable[NodeSlots], now_s: float) -> list[NodeState]:
        """Replace the list of nodes, and return the nodes that were removed.

        If a node was restarted at the same address, only its latest incarnation is kept.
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
            self.update_node_group(known)
        self.slots_total = sum(node.slots for node in self)
        self._ring = sorted(member.identifier for member in current)
        return gone

    @property
    def has_readers(self) -> bool:
        return any(self.list_eligible_nodes(readers_only=True))

    def has_replica(self, node: NodeState, block: str) -> bool:
        """Return whether a node should have a replica of a block. The replica can be missing."""
        ring = self._ring
        steps = bisect_left(ring, node.member.identifier) - bisect_left(ring, identifier_of(block))
        return steps % len(ring) < target_copy_count(block, min(self._replicas, len(ring)))

    def record_task_time(self, seconds: float) -> None:
        """Update the average task duration, which determines how many attempts are queued."""
        usual_s = seconds if self._average_task_s is None else self._average_task_s
        self._average_task_s = usual_s + TASK_TIME_WEIGHT * (seconds - usual_s)
        # The threshold is higher once tasks count as short, so that the state does not flap.
        threshold_s = SHORT_TASK_S * (2 if self.has_short_tasks else 1)
        are_short = self._average_task_s < threshold_s
        if are_short != self.has_short_tasks:
            self.has_short_tasks = are_short
            for node in self:
                self.update_node_group(node)

    def queued_max(self, node: NodeState) -> int:
        """Return the maximum number of attempts to queue on a node."""
        return QUEUED_PER_SLOT_MAX * node.slots if self.has_short_tasks else QUEUED_MAX

    def update_node_group(self, node: NodeState) -> None:
        """Move a node to the group that matches its current state."""
        if node.group == _IN_BACKOFF:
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
        """Assign no tasks to a node for the next ``rest_s`` seconds."""
        node.rest_until_s = now_s + rest_s
        self._move(node, _IN_BACKOFF)

    def wake(self, node: NodeState) -> None:
        """End a node's backoff, because it has expired or the node has capacity again."""
        self._move(node, _NOWHERE)
        self.update_node_group(node)

    def end_expired_backoffs(self, now_s: float) -> None:
        for node in [node for node in self._groups[_IN_BACKOFF] if node.rest_until_s <= now_s]:
            self.wake(node)

    def with_capacity(self, readers_only: bool, queueing: bool) -> list[NodeState]:
        """Return the nodes with a free slot. With ``queueing``, include those with queue space."""
        candidates = list(self._groups[_FREE + True])
        if not readers_only:
            candidates += self._groups[_FREE]
        if queueing:
            candidates += self._groups[_SPARE + True]
            if not readers_only:
                candidates += self._groups[_SPARE]
        return candidates

    def list_active_nodes(self) -> Iterator[NodeState]:
        """Return all nodes that have slots and are not in backoff, even if they are full."""
        return (node for node in self if node.slots > 0 and node.group != _IN_BACKOFF)

    def list_eligible_nodes(self, readers_only: bool) -> Iterator[NodeState]:
        """Return all nodes that could run a task, even if they are full or in backoff."""
        return (node for node in self if node.slots > 0 and (node.reader or not readers_only))

    def is_replaced(self, node: NodeState) -> bool:
        """Return whether a node is excluded, and another node can run its tasks."""
        return self.is_excluded(node) and not all(
            map(self.is_excluded, self.list_eligible_nodes(node.reader))
        )

    def _move(self, node: NodeState, group: int) -> None:
        if node.group != _NOWHERE:
            del self._groups[node.group][node]
        node.group = group
        if group != _NOWHERE:
            self._groups[group][node] = None
