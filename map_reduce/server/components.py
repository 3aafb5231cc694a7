"""Creates a node's components and wires them together. ``node.py`` then starts them.

Components are created in dependency order, and each receives the earlier components that it needs.
A few also depend on a later component. They reach it through a callback, which they call only once
the node is running.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, cast

from map_reduce.dht.blocks.disk_space import DiskSpaceMonitor
from map_reduce.dht.blocks.service import BlockBalancer, RingBlocks
from map_reduce.dht.blocks.store import BlockStore, list_blocks
from map_reduce.dht.records.parallel import ParallelRequester
from map_reduce.dht.records.replica import LocalReplica
from map_reduce.dht.records.service import Records
from map_reduce.dht.transport import Handler, Transport
from map_reduce.dht.transport.batching import BatchSender
from map_reduce.dht.transport.clock import MonotonicClock
from map_reduce.dht.transport.deadlines import LoadExtension
from map_reduce.dht.transport.peers import Peers
from map_reduce.dht.transport.threads import PeriodicThread
from map_reduce.messages import (
    EndedJob,
    EndJob,
    HealthProblem,
    OrderBatch,
    ReportBatch,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import (
    JOB_UNKNOWN_S,
    QUOTA_LEASE_S,
)
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.scheduler import SchedulerLimits
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.scheduling.master.context import MasterContext
from map_reduce.scheduling.master.leases import LeasePolicy
from map_reduce.scheduling.master.lookup import find_master
from map_reduce.scheduling.master.node_directory import NodeDirectory
from map_reduce.scheduling.master.registry import MasterRegistry
from map_reduce.scheduling.master.retention import Retention
from map_reduce.scheduling.master.ring_clock import RingClock
from map_reduce.scheduling.runner.fetch import NodeInputFetcher
from map_reduce.scheduling.runner.output_store import OutputStore
from map_reduce.scheduling.runner.peer_limits import ShuffleLinks
from map_reduce.scheduling.runner.reporter import MasterContact
from map_reduce.scheduling.runner.runner import ExecutorObservers, TaskRunner, TaskRunnerSettings
from map_reduce.scheduling.runner.task_output import PrintedLines
from map_reduce.scheduling.runner.work_totals import WorkCounter
from map_reduce.server.cache import (
    LazyCache,
    lazy_journals,
    open_folder_cache,
    open_ring_cache,
    store_stage,
)
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.driver import ThreadDriver
from map_reduce.server.job_handlers import JobHandlers
from map_reduce.server.lending import LendingParts, RingHooks, open_lending
from map_reduce.server.stores import (
    open_blocks,
    open_records,
    open_restored_jobs,
    open_upload_cache,
)
from map_reduce.server.worker_pool import NodeWorkers, RemoteWorkers, open_pool, start_workers_early
from map_reduce.system.machine import find_gpus
from map_reduce.util import compression
from map_reduce.util.scratch import ScratchFolder

# These modules are imported on demand at run time. See ``build_parts``.
if TYPE_CHECKING:
    from map_reduce.cache.ring_service import CacheService
    from map_reduce.cache.store import CacheStore
    from map_reduce.dht.blocks.repair import BlockRepair
    from map_reduce.dht.blocks.upload_cache import UploadCache
    from map_reduce.dht.ring.service import RingService
    from map_reduce.scheduling.runner.call_journals import CallJournals
    from map_reduce.server.clustered import ClusterServices
    from map_reduce.server.standalone import StandaloneRecords, StandaloneRepair, StandaloneRing
    from map_reduce.workers.interface import NodePool

ATTEMPTS_PER_SLOT_MAX = 8
REMOTE_ATTEMPTS_MAX = 1 << 16
"""Maximum number of attempts on a node with remote workers.

The limit is high, because an external cluster can scale up while the node is running.
"""


class NodeBase(NamedTuple):
    """A node's settings, and the shared objects that exist before its components are created.

    Attributes:
        is_embedded: whether the node runs in a user's process, so that no other node can ever join.
        closers: the stack on which each component registers its cleanup.
        loops: filled later with the node's periodic threads, which the health check monitors.
        expires_at_s: see :class:`Node`.
    """

    config: NodeConfig
    cluster: ClusterConfig
    is_embedded: bool
    clock: MonotonicClock
    ring_clock: RingClock
    lateness: LoadExtension
    changes: ChangeListeners
    links: ShuffleLinks
    closers: ExitStack
    loops: list[PeriodicThread]
    expires_at_s: Callable[[], float | None]

    @property
    def is_standalone(self) -> bool:
        """Whether the node can omit the components that deal with other nodes.

        Such a node imports only their small replacements in ``standalone.py``.
        """
        return self.is_embedded and self.config.data_folder is None


class NodeResources(NamedTuple):
    """A node's local resources: its network endpoint, its stores and its workers."""

    peers: Peers
    scratch: ScratchFolder
    pool: NodePool
    remote_workers: RemoteWorkers | None
    store: BlockStore
    lending: LendingParts
    replica: LocalReplica
    room: DiskSpaceMonitor
    kept: UploadCache | None


class RingParts(NamedTuple):
    """A node's ring service, its directory of all nodes, and its access to blocks and records."""

    service: RingService | StandaloneRing
    directory: NodeDirectory
    gpus: int
    blocks: RingBlocks
    records: Records


class CacheParts(NamedTuple):
    """A node's access to the cache. ``service`` is None for an embedded node."""

    store: LazyCache
    journals: Callable[[], CallJournals]
    service: CacheService | None


class ExecutorParts(NamedTuple):
    """A node's task runner and its related components: driver, printed lines and statistics."""

    attempts: TaskRunner
    driver: ThreadDriver
    printed: PrintedLines
    done: WorkCounter


class RepairParts(NamedTuple):
    """The components that repair or delete stored data, and that detect health problems.

    A standalone node has ``standalone_records``, and all other nodes have ``services``.
    """

    blocks: BlockRepair | StandaloneRepair
    problems: Callable[[], tuple[HealthProblem, ...]]
    services: ClusterServices | None = None
    standalone_records: StandaloneRecords | None = None


class NodeParts(NamedTuple):
    """All components of a node."""

    local: NodeResources
    ring: RingParts
    cache: CacheParts
    executor: ExecutorParts
    repair: RepairParts
    masters: MasterRegistry
    jobs: JobHandlers


def build_parts(
    base: NodeBase,
    transport: Transport,
    handler: Handler,
    workers: NodeWorkers | None,
    lending: LendingParts | None,
) -> NodeParts:
    """Create all components of a node.

    Args:
        handler: handles the requests that the node sends to itself.
        workers: the node's workers, if they are already running. Otherwise they are started here.
        lending: the loop components for these workers, if a script has already created them. The
            script is then responsible for closing both.
    """

    def forget_job(job_id: str, blocks: bool) -> None:
        jobs.end(job_id, blocks)
        local.lending.lender.end(job_id)
        if blocks:
            if not base.is_embedded:
                from map_reduce.server.job_outcomes import record_unreported_outcome

                record_unreported_outcome(local.lending.history, local.replica, job_id)
            ring.records.bury_job(job_id)

    def block_changed(name: str) -> None:
        masters.watcher.changed(name)
        if cache.service is not None:
            cache.service.changed(name)

    def announce(job_id: str, past: bytes) -> None:
        masters.broadcast(EndJob(job_id, blocks=True, past=past))

    local = _open_resources(
        base, transport, handler, workers, lending, announce, lambda: cache.store
    )
    ring = _build_ring(base, local, lambda nodes: masters.nodes_changed(nodes))
    cache: CacheParts = _build_cache(base, local, ring, lambda group: repair.blocks.ended(group))
    executor = _build_executor(
        base, local, ring, cache, lambda job_id: repair.blocks.deletions.is_over(job_id)
    )
    repair: RepairParts = _build_repair(base, local, ring, forget_job, block_changed)
    masters: MasterRegistry = _build_masters(base, local, ring, cache, executor.done)
    jobs = JobHandlers(masters, executor.attempts)
    return NodeParts(local, ring, cache, executor, repair, masters, jobs)


def _open_resources(
    base: NodeBase,
    transport: Transport,
    handler: Handler,
    workers: NodeWorkers | None,
    lending: LendingParts | None,
    announce: Callable[[str, bytes], None],
    get_cache: Callable[[], CacheStore],
) -> NodeResources:
    config = base.config
    closers = base.closers
    address = transport.listen(Address(config.host, config.port))
    record_store = open_records(config.data_folder)
    closers.callback(record_store.close)
    peers = Peers(
        transport,
        timeout_s=base.cluster.request_timeout_s,
        me=Member(address, record_store.incarnation),
        handler=handler,
        deadlines=base.lateness,
    )
    scratch, pool, remote_workers, _ = workers = workers or _start_workers(base, address)
    if lending is None:
        closers.callback(workers.close)
    store = open_blocks(config, scratch, alone=base.is_embedded)
    closers.callback(store.close)
    replica = LocalReplica(address, record_store)
    folders = [scratch.path, *([config.data_folder] if config.data_folder else [])]
    disk_monitor = DiskSpaceMonitor(folders, config.disk_keep_mb, restore=scratch.restore)
    kept = None
    if not base.is_standalone:
        kept = open_upload_cache(config.data_folder or scratch.path, disk_monitor, base.clock.now_s)
        closers.callback(kept.store.close)
    if lending is None:
        take_kept = None if kept is None else kept.take
        hooks = RingHooks(disk_monitor.refusal, announce, take_kept, base.ring_clock.confirmed_s)
        ring = None if base.is_embedded else hooks
        lending = open_lending(config, workers, base.changes, ring, get_cache)
        closers.callback(lending.history.close)
    return NodeResources(
        peers, scratch, pool, remote_workers, store, lending, replica, disk_monitor, kept
    )


def _start_workers(base: NodeBase, address: Address) -> NodeWorkers:
    starting = start_workers_early(str(address), base.cluster, base.config)
    try:
        return open_pool(starting, base.config)
    except BaseException:
        starting.close()
        raise


def _build_ring(
    base: NodeBase, local: NodeResources, nodes_changed: Callable[[tuple[NodeSlots, ...]], None]
) -> RingParts:
    cluster = base.cluster
    peers = local.peers
    service: RingService | StandaloneRing
    if base.is_standalone:
        from map_reduce.server.standalone import StandaloneRing

        service = StandaloneRing(peers, base.clock, cluster)
    else:
        from map_reduce.server.clustered import build_ring

        service = build_ring(peers, base.clock, cluster)
    gpus = len(find_gpus(base.config.gpus))
    directory = NodeDirectory(
        peers, service.members, base.config.slots, nodes_changed, base.ring_clock, gpus
    )
    blocks = RingBlocks(
        peers,
        service.locate,
        replicas=cluster.replicas,
        store=local.store,
        balancer=BlockBalancer(partial(_list_members, directory)),
        alone=base.is_standalone,
    )
    records = Records(
        peers=peers,
        clock=base.clock,
        me=peers.member,
        locate=service.locate,
        own=local.replica,
        members_max=cluster.replicas,
        timeout_s=cluster.request_timeout_s,
        rng=random.Random(),
        ring_members=partial(_list_members, directory),
        alone=base.is_standalone,
    )
    base.closers.callback(records.close)
    return RingParts(service, directory, gpus, blocks, records)


def _list_members(directory: NodeDirectory) -> list[Member]:
    return [node.member for node in directory.nodes]


def _build_cache(
    base: NodeBase, local: NodeResources, ring: RingParts, delete: Callable[[EndedJob], None]
) -> CacheParts:
    """Set up a node's cache.

    An embedded node uses the user's cache folder. All other nodes use the ring or a shared folder.
    """
    config = base.config
    scratch = local.scratch.path
    if base.is_embedded:
        cache = LazyCache(partial(open_folder_cache, config))
        journals = lazy_journals(ring.blocks, partial(list_blocks, local.store), cache, scratch)
        return CacheParts(cache, journals, None)
    # Import these here, because an embedded node does not need them.
    from map_reduce.cache.ring_requests import CacheRequests
    from map_reduce.cache.ring_service import CacheService

    requests = CacheRequests(local.peers, partial(_list_members, ring.directory))
    base.closers.callback(requests.close)
    service = CacheService(
        local.store,
        requests,
        delete=delete,
        shortage=local.room.describe_shortage,
        last_failure=lambda: cache.last_failure,
        shared_folder=base.cluster.shared_cache_folder,
        limit_mb=config.cache_mb_max,
        data_folder=config.data_folder,
    )
    replicas = base.cluster.replicas
    limit_mb = config.cache_mb_max
    if folder := base.cluster.shared_cache_folder:
        cache = LazyCache(partial(open_folder_cache, config, folder))
    else:
        cache = LazyCache(
            partial(
                open_ring_cache,
                requests,
                local.peers,
                ring.service.locate,
                ring.blocks,
                replicas=replicas,
                limit_mb=limit_mb,
            )
        )
    journals = lazy_journals(ring.blocks, requests.find_journals, cache, scratch)
    return CacheParts(cache, journals, service)


def _build_executor(
    base: NodeBase,
    local: NodeResources,
    ring: RingParts,
    cache: CacheParts,
    is_over: Callable[[str], bool],
) -> ExecutorParts:
    config = base.config
    peers = local.peers
    printed = local.lending.printed
    done = local.lending.done
    # This folder is created on first use.
    fetched = local.scratch.path / "fetched"
    driver = ThreadDriver(peers, ring.records, ring.blocks)
    is_local = base.is_standalone or peers.member.address.is_loopback
    attempts = TaskRunner(
        me=peers,
        driver=driver,
        fetching=lambda wanted: NodeInputFetcher(
            peers,
            ring.blocks,
            local.store,
            base.links,
            fetched,
            wanted,
            base.clock.now_s,
            cache=cache.store,
            journals=cache.journals,
            is_remote=None if local.remote_workers is None else local.remote_workers.has,
        ),
        pool=local.pool,
        clock=base.clock,
        outputs=OutputStore(
            local.store,
            ring.blocks.choose,
            digests=not base.is_standalone,
            compresses=compression.should_compress(config.compression, is_local=is_local),
            check_capacity=(lambda: "") if base.is_embedded else local.room.refusal,
        ),
        masters=MasterContact(
            post=BatchSender(peers, ReportBatch, "map-reduce-reports"),
            find_master=partial(find_master, base.cluster.replicas),
            is_over=is_over,
        ),
        settings=TaskRunnerSettings(
            attempts_max=REMOTE_ATTEMPTS_MAX
            if local.remote_workers
            else ATTEMPTS_PER_SLOT_MAX * config.slots,
            give_up_s=JOB_UNKNOWN_S,
            alone=base.is_embedded,
        ),
        observers=ExecutorObservers(printed=printed, totals=done, on_verdict=base.changes.notify),
        cache=cache.store,
        scratch=local.scratch.path,
        journals=cache.journals,
        restored=open_restored_jobs(config.data_folder, local.store, base.clock.now_s),
    )
    base.closers.callback(attempts.close)
    base.closers.callback(ring.blocks.close)
    return ExecutorParts(attempts, driver, printed, done)


def _build_repair(
    base: NodeBase,
    local: NodeResources,
    ring: RingParts,
    forget_job: Callable[[str, bool], None],
    changed: Callable[[str], None],
) -> RepairParts:
    config = base.config
    if base.is_standalone:
        from map_reduce.server.standalone import StandaloneRecords, StandaloneRepair

        repair = StandaloneRepair(
            local.peers.member, local.store, base.clock, config, forget_job, changed, local.room
        )
        standalone_records = StandaloneRecords(local.replica, config)
        return RepairParts(repair, repair.problems, standalone_records=standalone_records)
    from map_reduce.server.clustered import ClusterServices

    services = ClusterServices(
        cast("RingService", ring.service),
        local.peers,
        base.clock,
        base.cluster,
        config,
        store=local.store,
        end_job=forget_job,
        changed=changed,
        room=local.room,
        own=local.replica,
        records=ring.records,
        directory=ring.directory,
        expires_at_s=base.expires_at_s,
        loops=base.loops,
        alone=base.is_embedded,
    )
    base.ring_clock.nodes_expected = services.count_expected_nodes
    return RepairParts(services.repair, services.health.problems, services)


def _build_masters(
    base: NodeBase, local: NodeResources, ring: RingParts, cache: CacheParts, done: WorkCounter
) -> MasterRegistry:
    cluster = base.cluster
    peers = local.peers
    here = peers.member.address
    requester = ParallelRequester(peers, "map-reduce-master-ask", threads_max=32, here=here)
    context = MasterContext(
        me=peers,
        clock=base.clock,
        ring_clock=base.ring_clock,
        nodes=lambda: ring.directory.nodes,
        alone=base.is_standalone,
        orders=BatchSender(peers, OrderBatch, "map-reduce-orders"),
        driver=ThreadDriver(peers, ring.records, ring.blocks, requester),
        lease_s=cluster.lease_s,
        leases=LeasePolicy(cluster.lease_s, lambda: base.lateness.allowance_s),
        limits=SchedulerLimits(
            attempts_max=cluster.attempts_max,
            timeout_s=cluster.task_timeout_s_max,
            backups=bool(cluster.backups),
            allowance_lease_s=math.inf if base.is_embedded else QUOTA_LEASE_S,
            reaches_attempts=local.remote_workers is None,
            replicas=cluster.replicas,
        ),
        changes=base.changes,
        note_past=local.lending.history.record,
        final_value=partial(_find_final_value, local),
        ended=done.job_ended,
        has_free_slot=lambda: local.pool.busy() < local.pool.slots,
        store_stage=partial(store_stage, cache.store, ring.blocks, local.scratch.path),
        has_engine=local.remote_workers is not None,
    )
    masters = MasterRegistry(context, local.store, retention=choose_retention(base.config))
    base.closers.callback(masters.close)
    return masters


def _find_final_value(local: NodeResources, job_id: str) -> bytes | None:
    # Import this here, because an embedded node can always read its records.
    from map_reduce.server.job_outcomes import final_value

    return final_value(local.lending.history, local.replica, job_id)


def choose_retention(config: NodeConfig) -> Retention:
    """Return how long a node with these settings keeps the results of jobs."""
    ttl_s = config.result_ttl_s
    # Identity distinguishes the default from an equal value that the user has set. The default is
    # a plain float, because YAML and msgspec reject subclasses.
    return Retention(ttl_s, is_default=ttl_s is NodeConfig.result_ttl_s)
