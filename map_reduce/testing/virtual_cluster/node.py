"""Assembles a simulated node from the parts of a real one.

Masters, schedulers, journals, watchers, attempts and records run the code of a real node, in the
world of ``world.py``. The worker processes (``pool.py``), the fetching of map outputs and the
sending of batches are simulated.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.records.paxos import Acceptor, Persist, Proposer
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.batching import Outbox, ResponseCallback
from map_reduce.dht.transport.effects import Sleep
from map_reduce.errors import ClusterError, MapReduceError, Unreachable
from map_reduce.messages import (
    OVER,
    AttemptId,
    BlockChunk,
    DeleteStageData,
    Done,
    EndJob,
    GetChunk,
    ItemResponse,
    Message,
    NoBlock,
    OrderBatch,
    ReduceWork,
    ReportBatch,
    ResponseBatch,
    StartAttempt,
    names,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.records import Replica
from map_reduce.messages.timeouts import JOB_UNKNOWN_S, LEASE_S
from map_reduce.scheduling.effects import Steps
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.scheduler import SchedulerLimits
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.scheduling.master.context import MasterContext
from map_reduce.scheduling.master.leases import LeasePolicy
from map_reduce.scheduling.master.lookup import find_master
from map_reduce.scheduling.master.registry import MasterRegistry
from map_reduce.scheduling.master.retention import Retention
from map_reduce.scheduling.master.ring_clock import RingClock
from map_reduce.scheduling.master.watcher import SpecificationStore
from map_reduce.scheduling.runner.output_store import OutputStore
from map_reduce.scheduling.runner.reporter import MasterContact
from map_reduce.scheduling.runner.restart_state import RestoredJobs
from map_reduce.scheduling.runner.runner import TaskRunner, TaskRunnerSettings
from map_reduce.scheduling.runner.shuffle import LostSource
from map_reduce.server.job_handlers import JobHandlers, PeriodicWork
from map_reduce.testing.virtual_cluster.cluster import SimulatedCluster
from map_reduce.testing.virtual_cluster.driver import VirtualDriver
from map_reduce.testing.virtual_cluster.pool import SimulatedPool
from map_reduce.testing.virtual_cluster.world import TIMEOUT_S, Host, RandomStream, VirtualProcess

RESULT_TTL_S = 3600.0
REPLICAS = 5

ITEMS_MAX = 3
"""Maximum number of items per batch. It is low so that even small jobs send several batches."""

SENDERS_MAX = 3

FETCH_TRIES = 4
"""Number of tries to fetch from an overloaded node. This models a real fetch's longer timeout."""


class SimulatedFetcher:
    """A fake input fetcher, which checks that map outputs exist but transfers no data."""

    def find_functions_file(self, job_id: str) -> None: ...

    def fetch(self, order: StartAttempt) -> Steps[LocalInput]:
        for source in order.work.sources if isinstance(order.work, ReduceWork) else ():
            for tries_left in reversed(range(FETCH_TRIES)):
                try:
                    yield Ask(source.node, GetChunk(source.name, 0, 0), (BlockChunk,))
                    break
                except MapReduceError as error:
                    if not (tries_left and isinstance(error, Unreachable) and error.is_overdue):
                        raise LostSource(source, error) from error
        return LocalInput()

    def share_split(self, order: StartAttempt) -> None: ...

    def forget(self, attempt: AttemptId) -> None: ...

    def stop(self, attempt: AttemptId) -> None: ...

    def forget_job(self, job_id: str) -> None: ...

    def forget_stages(self, job_id: str, ended: Iterable[int], unread: Iterable[int]) -> None: ...

    def close(self) -> None: ...


class SimulatedDataFolder:
    """The job data that survives a node's restart: map outputs and the log of attempts."""

    def __init__(self) -> None:
        self.store = MemoryBlockStore()
        self._attempts: list[AttemptId] = []

    def read(self) -> list[AttemptId]:
        return list(self._attempts)

    def add(self, attempt: AttemptId) -> None:
        self._attempts.append(attempt)

    def delete(self, job_id: str) -> None:
        self._attempts = [attempt for attempt in self._attempts if attempt.job_id != job_id]

    def outputs(self) -> list[str]:
        made = (names.map_output(id_) for id_ in self._attempts if id_.phase == "map")
        return [name for name in made if self.store.bytes_in_memory(name) is not None]


class _PeersStub(NamedTuple):
    """A stub with the attributes of ``Peers`` that masters and the task runner read."""

    member: Member
    allowance_s: float = 0.0


class SimulatedJobService:
    """The masters and the task runner of one simulated host.

    Args:
        nodes: returns this host's view of the ring's nodes.
        blocks: the job specifications that this host stores.
        folder: the data folder of the host's previous incarnation, if any.
        fetcher: fetches the input of attempts.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        host: Host,
        driver: VirtualDriver,
        draws: RandomStream,
        slots: int,
        nodes: Callable[[], tuple[NodeSlots, ...]],
        blocks: SpecificationStore,
        folder: SimulatedDataFolder | None = None,
        fetcher: SimulatedFetcher | None = None,
    ) -> None:
        assert host.sender is not None, "only a node has jobs"
        self._cluster = cluster
        self._driver = driver
        self._has_ended = False
        self.folder = folder = folder or SimulatedDataFolder()
        self._store = folder.store
        me = _PeersStub(host.sender, cluster.allowance_s)
        clock = host.world
        attempts = TaskRunner(
            me=me,
            driver=driver,
            fetching=lambda wanted: fetcher or SimulatedFetcher(),
            pool=(cluster.create_pool or SimulatedPool)(cluster, host, draws, slots),
            clock=clock,
            outputs=OutputStore(self._store, lambda names, size_bytes: names[0]),
            masters=MasterContact(
                post=SimulatedBatchSender(host, ReportBatch),
                find_master=partial(find_master, REPLICAS),
                is_over=lambda job_id: self._has_ended,
            ),
            settings=TaskRunnerSettings(attempts_max=8 * slots, give_up_s=JOB_UNKNOWN_S),
            restored=RestoredJobs(folder.store, folder.outputs(), folder, clock.now_s),
        )
        context = MasterContext(
            me=me,
            clock=clock,
            ring_clock=RingClock(clock),
            nodes=nodes,
            alone=False,
            orders=SimulatedBatchSender(host, OrderBatch),
            driver=driver,
            lease_s=LEASE_S,
            leases=LeasePolicy(LEASE_S, lambda: me.allowance_s),
            limits=SchedulerLimits(attempts_max=3, timeout_s=60.0, backups=cluster.backups),
            changes=ChangeListeners(),
            scheduler=cluster.scheduler,
        )
        self.masters = MasterRegistry(
            context, blocks, retention=Retention(RESULT_TTL_S, is_default=True)
        )
        self._handlers = JobHandlers(self.masters, attempts)
        self._request_handlers = self._handlers.handlers()
        first_s = draws.within(0, 250) / 1000
        for work in self._handlers.rounds().values():
            host.world.start_process(host, self._repeat(work, first_s))

    def handle(self, message: Any) -> Message | None:
        """Handle a request about jobs or map outputs. Return None for any other request."""
        if isinstance(message, DeleteStageData):
            self._cluster.delete_stage_data(message)
        if (handler := self._request_handlers.get(type(message))) is not None:
            reply: Message = handler(message)
            return reply
        match message:
            case EndJob(job_id, blocks):
                self.end(job_id, blocks)
                return Done()
            case GetChunk(name):
                return BlockChunk(b"", 0) if self.has_output(name) else NoBlock(name)
        return None

    def has_output(self, name: str) -> bool:
        return self._store.bytes_in_memory(name) is not None

    def end(self, job_id: str, blocks: bool) -> None:
        self._has_ended = True
        self._handlers.end(job_id, blocks)

    @property
    def over(self) -> bool:
        """Whether this node knows that the job has finished."""
        return self._has_ended or self._epoch() == OVER

    @property
    def leads(self) -> bool:
        """Whether this node is the job's master, or about to become it."""
        return self._epoch() > 0

    def _epoch(self) -> int:
        spec = self._cluster.spec
        return 0 if spec is None else self.masters.epoch_of(spec.job_id)

    def _repeat(self, work: PeriodicWork, first_s: float) -> VirtualProcess[None]:
        yield Sleep(first_s)
        while True:
            yield from self._driver.carry_out(work.steps())
            yield Sleep(work.pause_s())


class SimulatedNode(Host):
    """A simulated node that stores record replicas and runs jobs. Chord itself is not simulated.

    Args:
        before: the node's previous incarnation, whose disk it inherits.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        number: int,
        slots: int,
        draws: RandomStream,
        before: SimulatedNode | None = None,
    ) -> None:
        incarnation = 1 if before is None else before.member.incarnation + 1
        self.member: Member = Member(cluster.world.addresses[number], incarnation)
        super().__init__(cluster.world, number, self.member)
        self.replica = Replica(self.member.address, 100 + number)
        self._acceptor: Acceptor = Acceptor(self.replica) if before is None else before._acceptor
        self.driver = VirtualDriver(
            self, Proposer(self.member), cluster, draws, timeout_s=TIMEOUT_S + cluster.allowance_s
        )
        folder = None if before is None else before.jobs.folder
        self.jobs: SimulatedJobService = SimulatedJobService(
            cluster, self, self.driver, draws, slots, lambda: cluster.listed(), cluster, folder
        )
        self.masters = self.jobs.masters

    def handle(self, message: Message, sender: Member | None) -> Message | None:
        if (reply := self.jobs.handle(message)) is not None:
            return reply
        effects = self._acceptor.handle(message) or ()
        return next((e.message for e in effects if not isinstance(e, Persist)), None)


class SimulatedBatchSender:
    """Sends a simulated node's orders or reports in batches, like ``dht/transport/peers.py``.

    Its processes terminate with the node.
    """

    def __init__(self, host: Host, envelope: Callable[[tuple[Any, ...]], Message]) -> None:
        self._host = host
        self._envelope = envelope
        self._outbox: Outbox[Address, tuple[Any, ResponseCallback]] = Outbox(
            items_max=ITEMS_MAX, bytes_max=ITEMS_MAX, senders_max=SENDERS_MAX
        )

    def put(self, peer: Address, key: Hashable, item: Any, on_answer: ResponseCallback) -> None:
        self._outbox.put(peer, key, (item, on_answer), 1)

    def flush(self) -> None:
        while self._outbox.needs_sender():
            self._host.world.start_process(self._host, self._send())

    def has(self, peer: Address, key: Hashable) -> bool:
        return self._outbox.has(peer, key)

    def withdraw(self, peer: Address, key: Hashable) -> bool:
        return self._outbox.withdraw(peer, key)

    def close(self) -> None:
        """Do nothing, because simulated processes terminate with their node."""

    def _send(self) -> VirtualProcess[None]:
        while (batch := self._outbox.take()) is not None:
            message = self._envelope(tuple(item for item, _ in batch.items))
            responses: Sequence[ItemResponse | ClusterError]
            try:
                reply = yield Ask(batch.peer, message, (ResponseBatch,))
                responses = reply.responses
            except ClusterError as error:
                responses = (error,) * len(batch.items)
            for (_, on_response), response in zip(batch.items, responses, strict=True):
                on_response(response)
            self._outbox.done(batch.peer)
