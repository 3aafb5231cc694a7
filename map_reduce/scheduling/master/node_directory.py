"""Maintains the list of nodes that can run tasks.

A background loop reads the ring's membership view, and queries each new member once for its number
of slots. If the ring is too large for a view, the loop walks the successor lists instead. Masters
are notified of every change. The responses also contain the nodes' clocks (``ring_clock.py``).
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from map_reduce.dht.ring.survey import survey
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.errors import ClusterError
from map_reduce.messages import GetNode, NodeStatus
from map_reduce.messages.identifiers import Member
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.master.ring_clock import RingClock

log = logging.getLogger(__name__)


class NodeDirectory:
    """The last known list of the ring's nodes and their slots.

    Args:
        view: returns all members of the ring if they are known locally (``Ring.members``).
        slots: the number of slots of this node, which is always in the list.
        changed: called with the new list, from the thread that runs :meth:`refresh`.
        ring_clock: receives the other nodes' clocks.
        gpus: the number of GPUs of this node.
    """

    def __init__(
        self,
        peers: Peers,
        view: Callable[[], tuple[Member, ...] | None],
        slots: int,
        changed: Callable[[tuple[NodeSlots, ...]], None],
        ring_clock: RingClock,
        gpus: int = 0,
    ) -> None:
        self._ring_clock = ring_clock
        self._gpus = gpus
        self._peers = peers
        self._view = view
        self._slots = slots
        self._changed = changed
        self._lock = threading.Lock()
        self._nodes: tuple[NodeSlots, ...] = (self._local_node,)

    @property
    def _local_node(self) -> NodeSlots:
        return NodeSlots(self._peers.member, self._slots, self._gpus)

    @property
    def nodes(self) -> tuple[NodeSlots, ...]:
        with self._lock:
            return self._nodes

    def resize(self, slots: int) -> None:
        """Change this node's number of slots. The node must be the ring's only member."""
        with self._lock:
            self._slots = slots
            old = self._nodes
            self._nodes = (self._local_node,)
        if old != self.nodes:
            self._changed(self.nodes)

    def refresh(self) -> None:
        """Update the list of nodes, and read one node's clock again if that is due."""
        self._update_nodes()
        self._ring_clock.keep({node.member for node in self.nodes})
        if (member := self._ring_clock.take_due_member()) is not None:
            self._query_node(member)

    def _update_nodes(self) -> None:
        """Update the list of nodes. If the ring cannot be traversed, keep the old list."""
        try:
            members = self._view() or perform(survey([self._local_node.member]), self._peers.ask)
        except ClusterError as error:
            log.info("the nodes of the ring could not be listed: %s", error)
            return
        known = {node.member: node for node in self.nodes}
        known[self._local_node.member] = self._local_node
        nodes = []
        for member in members:
            node = known.get(member) or self._query_node(member)
            if node is not None:
                nodes.append(node)
        if self._local_node not in nodes:
            nodes.append(self._local_node)
        new = tuple(sorted(nodes, key=lambda node: node.member))
        with self._lock:
            if new == self._nodes:
                return
            self._nodes = new
        self._changed(new)

    def _query_node(self, member: Member) -> NodeSlots | None:
        """Return a node's slots, or None if it does not respond. Also record its clock."""
        try:
            node = self._peers.request(member.address, GetNode(), NodeStatus)
        except ClusterError as error:
            log.info("node %s did not report its status: %s", member, error)
            return None
        # The address can belong to an earlier incarnation of this node, which must not count twice.
        if node.member != self._peers.member:
            self._ring_clock.record(node.member, node.clock_s)
        return NodeSlots(node.member, node.slots, node.gpus)
