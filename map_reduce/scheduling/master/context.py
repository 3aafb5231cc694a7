"""Defines the context in which the masters of one node run."""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable
from functools import partial
from typing import NamedTuple, Protocol

import msgspec

from map_reduce.dht.transport import Clock
from map_reduce.dht.transport.batching import AnswerCallback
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
from map_reduce.util.environment import Secrets

log = logging.getLogger("map_reduce.jobs.master.context")

END_JOB_TRIES = 4
"""How often to repeat a message to a busy node. If it misses all, its next repair learns of the
end."""


class LocalPeer(Protocol):
    """This node's identity and its current load. Its ``Peers`` implement this."""

    @property
    def member(self) -> Member: ...

    @property
    def allowance_s(self) -> float:
        """How much more time this node gives others now, since it runs late itself."""


class OrderPost(Protocol):
    """Sends orders in batches, as :class:`~map_reduce.dht.transport.batching.BatchSender` does."""

    def put(self, peer: Address, key: Hashable, item: Order, on_answer: AnswerCallback) -> None: ...

    def withdraw(self, peer: Address, key: Hashable) -> bool: ...

    def flush(self) -> None: ...

    def close(self) -> None: ...


class EndedStage(NamedTuple):
    """A stage for the cache. ``is_wanted`` says whether its job still waits for it to be stored."""

    job_id: str
    job_name: str
    cached: CachedStage
    stored: StoredStage
    end: StageEnd
    is_wanted: Callable[[], bool]
    secrets: Secrets = ()  # that the job's functions hold


class MasterContext(msgspec.Struct, frozen=True):
    """The settings and collaborators that the masters of one node share.

    Args:
        nodes: the usable nodes now.
        alone: whether the ring will always be this node alone, with its records in memory. Then
            every step is carried out at once in the current thread.
        orders: sends orders about attempts; a silent node delays no decision.
        driver: runs the steps of masters and the watcher.
        lease_s: how long to wait for a silent master if no node is busy.
        leases: chooses the length of this node's leases.
        limits: those of each job's scheduler.
        changes: notified when a job gets its master here, and when it ends.
        scheduler: creates the scheduler of each job.
        note_past: adds an ended job to the history; returns the line for other nodes.
        final_value: returns the value of an ended job's record if this node has it, or None.
        ended: called with the last phase of each job whose master is here.
        has_free_slot: whether this node could begin a task now.
        store_stage: stores a stage of a pipeline in the cache. It can take long.
        has_engine: whether the tasks run on an engine. The node is then alone.
    """

    me: LocalPeer
    clock: Clock
    nodes: Callable[[], tuple[NodeSlots, ...]]
    alone: bool
    orders: OrderPost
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
        """Run these steps in threads of the group, or at once if the node is alone."""
        if self.alone:
            run_logging_errors(partial(self.driver.finish, steps), "map-reduce")
        else:
            self.driver.start(crew, steps)

    def broadcast(self, message: EndJob | DeleteStageData) -> None:
        """Send a message to every node, once. A node that misses it learns of it when it asks."""
        for node in self.nodes():
            self.driver.start(ThreadGroup.SENDERS, send_end_job(node.member, message))

    def close(self) -> None:
        self.orders.close()
        self.driver.close()


def send_end_job(member: Member, message: EndJob | DeleteStageData) -> Steps[None]:
    """Notify a node of the end of a job or a stage. The message can be lost; it is repeated a few
    times if the node is only busy."""
    for tries_left in reversed(range(END_JOB_TRIES)):
        try:
            yield Ask(member.address, message, (Done,))
            return
        except ClusterError as error:
            busy = isinstance(error, Unreachable) and error.connected
            if not busy or not tries_left:
                log.info("%s did not accept %s: %s", member, type(message).__name__, error)
                return
