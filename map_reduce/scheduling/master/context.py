"""Defines the context in which the masters of one node run."""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable
from functools import partial
from typing import NamedTuple, Protocol

import msgspec

from map_reduce.dht.transport import Clock
from map_reduce.dht.transport.batching import ResponseCallback
from map_reduce.dht.transport.effects import Ask
from map_reduce.dht.transport.threads import run_logging_errors
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import DeleteStageData, Done, EndJob, Order, PastJob
from map_reduce.messages.cache import CachedStage, StoredStage
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.effects import Driver, Steps, ThreadGroup
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.scheduler import JobScheduler, SchedulerLimits
from map_reduce.scheduling.jobs.stored_state import StageEnd
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.scheduling.master.leases import LeasePolicy
from map_reduce.scheduling.master.ring_clock import RingClock
from map_reduce.util.environment import Secrets

log = logging.getLogger(__name__)

END_JOB_TRIES = 4
"""Maximum number of tries to notify a busy node that a job or a stage has finished.

A node that misses all of them finds out during its next block repair.
"""


class LocalPeer(Protocol):
    """This node's identity and current load. The node's ``Peers`` object implements this."""

    @property
    def member(self) -> Member: ...

    @property
    def allowance_s(self) -> float:
        """Extra time that this node currently adds to its timeouts because of high load."""


class OrderSender(Protocol):
    """Sends orders in batches, as :class:`~map_reduce.dht.transport.batching.BatchSender` does."""

    def put(
        self, peer: Address, key: Hashable, item: Order, on_answer: ResponseCallback
    ) -> None: ...

    def withdraw(self, peer: Address, key: Hashable) -> bool: ...

    def flush(self) -> None: ...

    def close(self) -> None: ...


class EndedStage(NamedTuple):
    """A finished stage that is to be stored in the cache.

    Attributes:
        is_wanted: returns whether the job is still waiting for the stage to be stored.
        secrets: the secret values that the job's functions contain.
    """

    job_id: str
    job_name: str
    cached: CachedStage
    stored: StoredStage
    end: StageEnd
    is_wanted: Callable[[], bool]
    secrets: Secrets = ()


class MasterContext(msgspec.Struct, frozen=True):
    """The settings and collaborators that the masters of one node share.

    Args:
        ring_clock: the source of the Unix times in records, and of their ages.
        nodes: returns the nodes that can currently run tasks.
        alone: whether this node will always be the ring's only member, with its records in memory.
            If so, steps run synchronously in the calling thread.
        orders: sends orders in the background, so that an unresponsive node does not delay
            scheduling.
        driver: runs the steps of the masters and the watcher.
        lease_s: how long to wait for an unresponsive master if no node is overloaded.
        leases: chooses the duration of this node's leases.
        limits: the limits for each job's scheduler.
        changes: notified when this node becomes a job's master, and when the job finishes.
        scheduler: creates the scheduler of each job.
        note_past: adds a finished job to the history, and returns the encoded entry for other
            nodes.
        final_value: returns the value of a finished job's record, or None if this node does not
            have it.
        ended: called with the final phase of each job whose master is on this node.
        has_free_slot: returns whether this node could start a task now.
        store_stage: stores a pipeline stage in the cache. This can be slow.
        has_engine: whether the tasks run on an engine. This implies ``alone``.
    """

    me: LocalPeer
    clock: Clock
    ring_clock: RingClock
    nodes: Callable[[], tuple[NodeSlots, ...]]
    alone: bool
    orders: OrderSender
    driver: Driver
    lease_s: float
    leases: LeasePolicy
    limits: SchedulerLimits
    changes: ChangeListeners
    scheduler: Callable[..., JobScheduler] = JobScheduler
    note_past: Callable[[PastJob], bytes] = lambda job: b""
    final_value: Callable[[str], bytes | None] = lambda job_id: None
    ended: Callable[[str], object] = lambda phase: None
    has_free_slot: Callable[[], bool] = lambda: False
    store_stage: Callable[[EndedStage], None] = lambda stage: None
    has_engine: bool = False

    def run(self, crew: ThreadGroup, steps: Steps[None]) -> None:
        """Run steps in a thread group, or synchronously if this is a standalone node."""
        if self.alone:
            run_logging_errors(partial(self.driver.finish, steps), "map-reduce")
        else:
            self.driver.start(crew, steps)

    def broadcast(self, message: EndJob | DeleteStageData) -> None:
        """Send a message to every node, without waiting for the responses.

        A node that misses the message finds out when it next asks about the job.
        """
        for node in self.nodes():
            self.driver.start(ThreadGroup.SENDERS, send_end_job(node.member, message))

    def close(self) -> None:
        self.orders.close()
        self.driver.close()


def send_end_job(member: Member, message: EndJob | DeleteStageData) -> Steps[None]:
    """Notify a node that a job or a stage has finished.

    Delivery is best effort: the message is retried a few times, but only if the node is busy.
    """
    for tries_left in reversed(range(END_JOB_TRIES)):
        try:
            yield Ask(member.address, message, (Done,))
            return
        except ClusterError as error:
            busy = isinstance(error, Unreachable) and error.connected
            if not busy or not tries_left:
                log.info("%s did not accept %s: %s", member, type(message).__name__, error)
                return
