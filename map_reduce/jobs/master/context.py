"""Defines what the masters of one node share."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Protocol

import msgspec

from map_reduce.errors import ClusterError
from map_reduce.jobs.scheduling.scheduler import JobScheduler
from map_reduce.jobs.scheduling.tasks import NodeSlots
from map_reduce.jobs.steps import AskNode, Crew, Driver, Steps, tell
from map_reduce.messages import (
    ENDED,
    Busy,
    EndJob,
    GetJob,
    GetNode,
    JobOver,
    JobStatus,
    NodeStatus,
    NoJob,
    Order,
    PastJob,
)
from map_reduce.messages.identifiers import Address, Member, identifier_of
from map_reduce.messages.timeouts import LEASE_TIMES_MAX, RENEWALS_PER_LEASE, RENEWALS_PER_S_MAX
from map_reduce.records.steps import FindOwners
from map_reduce.ring.placement import replica_group
from map_reduce.ring.survey import survey
from map_reduce.transport import Clock
from map_reduce.transport.batching import AnswerHeard
from map_reduce.transport.peers import Peers, perform
from map_reduce.transport.threads import run_guarded
from map_reduce.util.lazy import Log

log = Log(__name__)


# ----------------------------------------------------------------------
# Changes of jobs and checks, for waiting threads in the same process.
#
# A thread that waits first listens, then asks, and if the answer was "not yet", waits for the next
# change. So it misses no change between asking and waiting. This wakes clients in the node's own
# process; for other clients, the node holds the request (``long_poll.py``).


class Changes:
    """Which functions to call at which name's changes. Safe to use from many threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, list[Callable[[], None]]] = {}

    def note(self, name: str) -> None:
        """Report a change. Never waits."""
        with self._lock:
            for wake in self._waiting.get(name, ()):
                wake()

    def listen(self, name: str, wake: Callable[[], None]) -> None:
        """Call ``wake`` at each change of ``name``. It must not wait."""
        with self._lock:
            self._waiting.setdefault(name, []).append(wake)

    def leave(self, name: str, wake: Callable[[], None]) -> None:
        """Undo :meth:`listen`. After this returns, ``wake`` is no longer called."""
        with self._lock:
            self._waiting[name].remove(wake)
            if not self._waiting[name]:
                del self._waiting[name]

    @contextmanager
    def hearing(self, name: str) -> Iterator[threading.Event]:
        """An event that each change of ``name`` sets during the ``with`` block."""
        event = threading.Event()
        self.listen(name, event.set)
        try:
            yield event
        finally:
            self.leave(name, event.set)


# ----------------------------------------------------------------------
# Asking the nodes at a job's place on the ring for its master.


NO_PARTS = 1 << 40
"""As the first part: no part of the result is wanted."""


def inquire(replicas: int, job_id: str) -> Steps[JobStatus | JobOver | None]:
    """Ask for the latest master of a job. Returns None if no node knows the job."""
    found: JobStatus | None = None
    question, kinds = GetJob(job_id, NO_PARTS), (JobStatus, Busy, NoJob)
    try:
        group = replica_group((yield FindOwners(identifier_of(job_id))), replicas)
    except ClusterError:
        return None
    for member in group:
        try:
            reply = yield AskNode(member.address, question, kinds)
        except ClusterError:
            continue
        if isinstance(reply, JobStatus):
            if reply.progress.phase in ENDED:
                return JobOver(job_id)
            if found is None or reply.epoch > found.epoch:
                found = reply
    return found


class Leases:
    """The length of leases; see the module's docstring. Safe to use from many threads.

    Args:
        lease_s: the length if the node has few masters and is on time.
        allowance_s: how much time this node adds for others now, since it runs late itself.
    """

    def __init__(self, lease_s: float, allowance_s: Callable[[], float] = lambda: 0.0) -> None:
        self._lease_s = lease_s
        self._allowance_s = allowance_s
        self._lock = threading.Lock()
        self._masters = 0

    @contextmanager
    def one_more(self) -> Iterator[None]:
        """Count one more master during the ``with`` block."""
        with self._lock:
            self._masters += 1
        try:
            yield
        finally:
            with self._lock:
                self._masters -= 1

    @property
    def lease_s(self) -> float:
        all_renewed_s = self._masters * RENEWALS_PER_LEASE / RENEWALS_PER_S_MAX
        wanted_s = max(self._lease_s, all_renewed_s) + self._allowance_s()
        return min(wanted_s, LEASE_TIMES_MAX * self._lease_s)


class Self(Protocol):
    """What a node knows of itself. Its ``Peers`` implement this."""

    @property
    def member(self) -> Member: ...

    @property
    def allowance_s(self) -> float:
        """How much more time this node gives others now, since it runs late itself."""


class OrderPost(Protocol):
    """Sends orders in batches, as :class:`~map_reduce.transport.batching.Post` does."""

    def put(self, peer: Address, key: Hashable, item: Order, heard: AnswerHeard) -> None: ...

    def withdraw(self, peer: Address, key: Hashable) -> bool: ...

    def flush(self) -> None: ...

    def close(self) -> None: ...


class Surroundings(msgspec.Struct, frozen=True):
    """What the masters of one node share.

    Args:
        nodes: the usable nodes now.
        alone: whether the ring will always be this node alone, with its records in memory. Then
            every step is carried out at once in the current thread.
        orders: sends orders about attempts; a silent node delays no decision.
        driver: runs the steps of masters and the watcher.
        lease_s: how long to wait for a silent master if no node is busy.
        leases: chooses the length of this node's leases.
        attempts_max: see ClusterConfig.
        task_timeout_s: the time limit of attempts if their job sets none.
        backups: whether to start lagging tasks a second time if their job does not say.
        node_silence_s_max: after this time without a sign of life, a node's attempts are lost.
        changes: notified when a job gets its master here, and when it ends.
        scheduler: creates the scheduler of each job.
        note_past: adds an ended job to the history; returns the line for other nodes.
        final_value: returns the value of an ended job's record if this node has it, or None.
        ended: called with the last phase of each job whose master is here.
        has_free_slot: whether this node could begin a task now.
    """

    me: Self
    clock: Clock
    nodes: Callable[[], tuple[NodeSlots, ...]]
    alone: bool
    orders: OrderPost
    driver: Driver
    lease_s: float
    leases: Leases
    attempts_max: int
    task_timeout_s: float
    backups: bool
    node_silence_s_max: float
    changes: Changes
    scheduler: Callable[..., JobScheduler] = JobScheduler
    note_past: Callable[[PastJob], bytes] = lambda job: b""
    final_value: Callable[[str], bytes | None] = lambda job_id: None
    ended: Callable[[str], object] = lambda phase: None
    has_free_slot: Callable[[], bool] = lambda: False

    def run(self, crew: Crew, steps: Steps[None]) -> None:
        """Run these steps in threads of the crew, or at once if the node is alone."""
        if self.alone:
            run_guarded(partial(self.driver.finish, steps), "map-reduce")
        else:
            self.driver.start(crew, steps)

    def tell_nodes(self, message: EndJob) -> None:
        """Send a message to every node, once. A node that misses it learns of it when it asks."""
        for node in self.nodes():
            self.driver.start(Crew.SENDERS, tell(node.member, message))

    def close(self) -> None:
        self.orders.close()
        self.driver.close()


# ------------------------------------------------------------------ the nodes of the ring


class Directory:
    """The nodes of the ring, as last seen.

    Args:
        view: returns all members of the ring if they are known without asking (``Ring.members``).
        slots: of this node, which is always in the list.
        changed: called with the new list, from the thread of :meth:`refresh`.
    """

    def __init__(
        self,
        peers: Peers,
        view: Callable[[], tuple[Member, ...] | None],
        slots: int,
        changed: Callable[[tuple[NodeSlots, ...]], None],
    ) -> None:
        self._peers = peers
        self._view = view
        self._slots = slots
        self._changed = changed
        self._lock = threading.Lock()
        self._nodes: tuple[NodeSlots, ...] = (self._me,)

    @property
    def _me(self) -> NodeSlots:
        return NodeSlots(self._peers.member, self._slots)

    @property
    def nodes(self) -> tuple[NodeSlots, ...]:
        with self._lock:
            return self._nodes

    def refresh(self) -> None:
        """Update the list of nodes. If the walk of the ring fails, nothing changes."""
        try:
            members = self._view() or perform(survey([self._me.member]), self._peers.ask)
        except ClusterError as error:
            log.info("the nodes of the ring could not be listed: %s", error)
            return
        known = {node.member: node for node in self.nodes}
        known[self._me.member] = self._me
        nodes = []
        for member in members:
            node = known.get(member) or self._ask(member)
            if node is not None:
                nodes.append(node)
        if self._me not in nodes:
            nodes.append(self._me)
        new = tuple(sorted(nodes, key=lambda node: node.member))
        with self._lock:
            if new == self._nodes:
                return
            self._nodes = new
        self._changed(new)

    def _ask(self, member: Member) -> NodeSlots | None:
        try:
            node = self._peers.request(member.address, GetNode(), NodeStatus)
        except ClusterError as error:
            log.info("node %s did not report its status: %s", member, error)
            return None
        return NodeSlots(node.member, node.slots)
