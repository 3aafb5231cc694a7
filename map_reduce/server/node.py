"""Assembles a node, the member of a ring that stores data and runs jobs.

    requests ──▶ Node.handle ──▶ Ring        (neighbours, lookups)
                     │       ──▶ BlockStore  (pieces)
                     │       ──▶ Repair      (copies)
                     │       ──▶ Records     (the replica)
                     │       ──▶ Masters     (jobs)
                     └───────▶  Attempts ──▶ WorkerPool
    loops:  ring maintenance · directory of nodes · heartbeats and housekeeping · repair ·
            repair of records · watching the masters of other nodes' jobs · ticks of its own masters

A node in a script has no neighbours: ``standalone.py`` has the few lines that it needs in place of
the ring and the repair, and one thread runs its loops.

Simulated nodes have the same tables of what answers each request, and of what is done how often
(:class:`JobHandlers`, ``handlers.py``).

Handlers answer from local state and never wait. All waiting happens in the loops, and in the
threads of Masters and Attempts. If a client wants its answer held until there is news, the
transport waits (``jobs/master/long_poll.py``).
"""

from __future__ import annotations

import logging
import math
import os
import random
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, cast

from map_reduce._version import PYTHON, VERSION, digest_code
from map_reduce.blocks.disk_space import DiskSpaceMonitor
from map_reduce.blocks.service import BlockBalancer, RingBlocks
from map_reduce.blocks.store import list_blocks
from map_reduce.errors import (
    ClusterError,
)
from map_reduce.jobs.effects import Steps
from map_reduce.jobs.executor.executor import Executor, ExecutorObservers, ExecutorSettings
from map_reduce.jobs.executor.fetch import NodeInputFetcher
from map_reduce.jobs.executor.links import ShuffleLinks
from map_reduce.jobs.executor.output_store import OutputStore
from map_reduce.jobs.executor.printed_lines import PrintedLines
from map_reduce.jobs.executor.reporter import MasterContact
from map_reduce.jobs.executor.shuffle_service import shuffle_handlers
from map_reduce.jobs.executor.work_totals import WorkCounter
from map_reduce.jobs.master.changes import ChangeListeners
from map_reduce.jobs.master.context import MasterContext
from map_reduce.jobs.master.directory import NodeDirectory
from map_reduce.jobs.master.leases import LeasePolicy
from map_reduce.jobs.master.lookup import find_master
from map_reduce.jobs.master.registry import MasterRegistry
from map_reduce.jobs.scheduling.events import NodeSlots
from map_reduce.jobs.scheduling.scheduler import SchedulerLimits
from map_reduce.messages import (
    AcceptNodes,
    CheckFiles,
    Cluster,
    Done,
    FilesSeen,
    FileStamp,
    FindSuccessor,
    GetCluster,
    GetNode,
    GetOutput,
    GetPackages,
    GetPastJobs,
    ListPastJobs,
    Message,
    NewPastJobs,
    No,
    NodeStatus,
    OrderAttempts,
    ReportAttempts,
    Request,
    Route,
    StopNode,
    WrongCluster,
    identifier_bytes,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.nodes import Usage
from map_reduce.messages.timeouts import (
    ALLOWANCE_LEASE_S,
    ITSELF_S_MAX,
    JOB_UNKNOWN_S,
)
from map_reduce.records.parallel import ParallelRequester
from map_reduce.records.paxos import FORGET_INTERVAL_S
from map_reduce.records.replica import LocalReplica
from map_reduce.records.service import Records
from map_reduce.server.cache import (
    LazyCache,
    lazy_journals,
    open_folder_cache,
    open_ring_cache,
    store_stage,
)
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.driver import ThreadDriver
from map_reduce.server.handlers import block_handlers, record_handlers
from map_reduce.server.job_handlers import SIGNS_OF_LIFE_INTERVAL_S, JobHandlers, RequestTable
from map_reduce.server.job_outcomes import final_value, record_unreported_end
from map_reduce.server.status_file import STATUS_INTERVAL_S, StatusFileWriter
from map_reduce.server.stores import (
    open_blocks,
    open_history,
    open_records,
    open_restored_jobs,
    resolve_data_folder,
)
from map_reduce.server.worker_pool import NodeWorkers, open_pool, start_workers_early
from map_reduce.transport import Transport
from map_reduce.transport.batching import BatchSender
from map_reduce.transport.clock import MonotonicClock
from map_reduce.transport.deadlines import LoadAllowance
from map_reduce.transport.peers import Peers, perform
from map_reduce.transport.threads import LoopTask, PeriodicThread
from map_reduce.util.machine import find_gpus
from map_reduce.util.machine_load import LoadMeter
from map_reduce.util.scratch import ScratchFolder

if TYPE_CHECKING:  # a node imports what it needs of these: see ``Node._build``
    from map_reduce.blocks.repair import BlockRepair
    from map_reduce.cache.ring_service import CacheService
    from map_reduce.jobs.master.long_poll import LongPolls
    from map_reduce.ring.service import RingService
    from map_reduce.server.clustered import ClusterServices
    from map_reduce.server.standalone import StandaloneRepair, StandaloneRing
    from map_reduce.server.vitals import Vitals

log = logging.getLogger(__name__)


DIRECTORY_INTERVAL_S = 1.0
CACHE_INTERVAL_S = 1.0
ATTEMPTS_PER_SLOT_MAX = 8
REMOTE_ATTEMPTS_MAX = 1 << 16
"""Workers on another cluster can become many more while the node runs."""


class Node:
    """One node, which lives from construction to :meth:`close`.

    Args:
        transport: not listening yet; the node closes it.
        join: addresses of members of the ring to join; empty for the first node of a ring.
        found: begin the ring at this node's turn, if none of ``join`` is in one.
        workers: already started for a node at this address; the node closes them.
        alone: whether no other node can ever join, as in a user's own process.
        expires_at_s: when the node's certificates end, in seconds since 1970; None if it has none.
        log_lines: returns the last lines of its log, for its status.

    Raises:
        ConfigError: an address or setting cannot be used, or differs from the ring's.
        ClusterError: no node of ``join`` could be joined; the message has all their answers.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        cluster: ClusterConfig | None = None,
        config: NodeConfig | None = None,
        join: Sequence[Address] = (),
        found: bool = False,
        workers: NodeWorkers | None = None,
        alone: bool = False,
        expires_at_s: Callable[[], float | None] = lambda: None,
        log_lines: Callable[[], tuple[tuple[float, str], ...]] = tuple,
    ) -> None:
        self._log_lines = log_lines
        self.config = config or NodeConfig()
        self.cluster = cluster or ClusterConfig()
        self.stop_requested = threading.Event()
        self.changes = ChangeListeners()
        self._clock = MonotonicClock()
        self._started_s = self._clock.now_s()
        self._lateness = LoadAllowance(self._clock)
        self._transport = transport
        self._closers = ExitStack()  # runs all of them in reverse, even if one fails
        self._alone = alone
        self._expires_at_s = expires_at_s
        self._loops: list[PeriodicThread] = []
        self._answers_requests = False
        self._holds: LongPolls | None = None  # only clients elsewhere need it
        self._done = WorkCounter()
        self._links = ShuffleLinks()
        self._closers.callback(self._links.close)
        self._closers.callback(transport.close)
        try:
            self._build(workers)
            self._start(join, found)
        except BaseException:
            self.close()
            raise

    def _build(self, workers: NodeWorkers | None) -> None:
        """Make all parts, from the outside in. Nothing runs or answers yet."""
        self.config = resolve_data_folder(self.config)
        # This decides what the node imports: the parts that deal with other nodes, or the few lines
        # that replace them if there will never be any.
        alone = self._alone and self.config.data_folder is None
        scratch = self._open_resources(workers)
        self._build_ring(alone)
        self._build_storage(alone)
        self._build_cache()
        self._build_executor(scratch, alone)
        self._build_repair(alone)
        self._build_masters(scratch, alone)
        self._jobs = JobHandlers(self._masters, self._attempts)
        self._answers = self._answer_table()

    def _open_resources(self, workers: NodeWorkers | None) -> ScratchFolder:
        """Open the port, the local stores and the workers. Returns the temporary folder."""
        config, cluster = self.config, self.cluster
        address = self._transport.listen(Address(config.host, config.port))
        record_store = open_records(config.data_folder)
        self._closers.callback(record_store.close)
        self.peers = Peers(
            self._transport,
            timeout_s=cluster.request_timeout_s,
            me=Member(address, record_store.incarnation),
            handler=self.handle,
            deadlines=self._lateness,
        )
        scratch, self._pool, self._remote_workers = workers or self._start_workers(address)
        self._closers.callback(scratch.close)
        self._closers.callback(self._pool.close)
        self._store = open_blocks(config, scratch, alone=self._alone)
        self._closers.callback(self._store.close)
        self.history = open_history(config, scratch, alone=self._alone)
        self._closers.callback(self.history.close)
        self._own = LocalReplica(address, record_store)
        return scratch

    def _build_ring(self, alone: bool) -> None:
        """Make the node's place in the ring, and its list of all nodes."""
        config, cluster = self.config, self.cluster
        self._ring: RingService | StandaloneRing
        if alone:
            from map_reduce.server.standalone import StandaloneRing

            self._ring = StandaloneRing(self.peers, self._clock, cluster)
        else:
            from map_reduce.server.clustered import build_ring

            self._ring = build_ring(self.peers, self._clock, cluster)
        self._gpus = len(find_gpus(config.gpus))
        self._directory = NodeDirectory(
            self.peers, self._ring.members, config.slots, self._nodes_changed, self._gpus
        )

    def _build_storage(self, alone: bool) -> None:
        """Make the services that read and write the ring's blocks and records."""
        cluster, own = self.cluster, self._own
        self.blocks = RingBlocks(
            self.peers,
            self._ring.locate,
            replicas=cluster.replicas,
            store=self._store,
            balancer=BlockBalancer(lambda: [node.member for node in self._directory.nodes]),
            alone=alone,
        )
        self.records = Records(
            peers=self.peers,
            clock=self._clock,
            me=self.peers.member,
            locate=self._ring.locate,
            own=own,
            members_max=cluster.replicas,
            timeout_s=cluster.request_timeout_s,
            rng=random.Random(),
            ring_members=lambda: [node.member for node in self._directory.nodes],
            alone=alone,
        )
        self._closers.callback(self.records.close)

    def _build_cache(self) -> None:
        """Make the cache: a script's node uses its user's folder, and all others the ring."""
        config = self.config
        self._cache_service: CacheService | None = None
        if self._alone:
            self.cache = LazyCache(partial(open_folder_cache, config))
            self._journals = lazy_journals(
                self.blocks, partial(list_blocks, self._store), self.cache
            )
            return
        from map_reduce.cache.ring_requests import CacheRequests  # late: see _build
        from map_reduce.cache.ring_service import CacheService

        requests = CacheRequests(self.peers, lambda: [n.member for n in self._directory.nodes])
        self._closers.callback(requests.close)
        self._cache_service = CacheService(
            self._store,
            requests,
            delete=lambda group: self.repair.ended(group),
            shortage=lambda: self._room.shortage(),
            limit_mb=config.cache_mb_max,
            data_folder=config.data_folder,
        )
        ring = requests, self.peers, self._ring.locate, self.blocks
        replicas, limit_mb = self.cluster.replicas, config.cache_mb_max
        self.cache = LazyCache(lambda: open_ring_cache(*ring, replicas=replicas, limit_mb=limit_mb))
        self._journals = lazy_journals(self.blocks, requests.find_journals, self.cache)

    def _build_executor(self, scratch: ScratchFolder, alone: bool) -> None:
        """Make the part that runs attempts on this node."""
        config, cluster = self.config, self.cluster
        self.outputs = PrintedLines()
        fetched = scratch.path / "fetched"  # made when it is needed
        folders = [scratch.path, *([config.data_folder] if config.data_folder else [])]
        self._load = LoadMeter()
        room = self._room = DiskSpaceMonitor(folders, config.disk_keep_mb)
        driver = self._driver = ThreadDriver(self.peers, self.records, self.blocks)
        self._attempts = Executor(
            me=self.peers,
            driver=driver,
            fetching=lambda wanted: NodeInputFetcher(
                self.peers,
                self.blocks,
                self._store,
                self._links,
                fetched,
                wanted,
                self._clock.now_s,
                cache=self.cache,
                journals=self._journals,
                shuffles=self._remote_workers is None,
            ),
            pool=self._pool,
            clock=self._clock,
            outputs=OutputStore(
                self._store,
                self.blocks.choose,
                digests=not alone,
                no_room=(lambda: "") if self._alone else room.refusal,
            ),
            masters=MasterContact(
                post=BatchSender(self.peers, ReportAttempts, "map-reduce-reports"),
                find_master=partial(find_master, cluster.replicas),
                is_over=lambda job_id: self.repair.deletions.is_over(job_id),
            ),
            settings=ExecutorSettings(
                attempts_max=REMOTE_ATTEMPTS_MAX
                if self._remote_workers
                else ATTEMPTS_PER_SLOT_MAX * config.slots,
                give_up_s=JOB_UNKNOWN_S,
                alone=self._alone,
            ),
            observers=ExecutorObservers(
                printed=self.outputs, totals=self._done, on_verdict=self.changes.note
            ),
            cache=self.cache,
            journals=self._journals,
            restored=open_restored_jobs(config.data_folder, self._store, self._clock.now_s),
        )
        self._closers.callback(self._attempts.close)
        self._closers.callback(self.blocks.close)

    def _build_repair(self, alone: bool) -> None:
        """Make the parts that repair or delete stored data, and that notice problems."""
        config, cluster, own, room = self.config, self.cluster, self._own, self._room
        self._services: ClusterServices | None = None
        self.repair: BlockRepair | StandaloneRepair
        if alone:
            from map_reduce.server.standalone import StandaloneRecords, StandaloneRepair

            forget, changed = self._forget_job, self._block_changed
            self.repair = StandaloneRepair(
                self.peers.member, self._store, self._clock, config, forget, changed, room
            )
            self._problems = self.repair.problems
            self._lone_records = StandaloneRecords(own, config)
        else:
            from map_reduce.server.clustered import ClusterServices

            self._services = ClusterServices(
                cast("RingService", self._ring),
                self.peers,
                self._clock,
                cluster,
                config,
                store=self._store,
                end_job=self._forget_job,
                changed=self._block_changed,
                room=room,
                own=own,
                records=self.records,
                directory=self._directory,
                expires_at_s=self._expires_at_s,
                loops=self._loops,
                alone=self._alone,
            )
            self.repair = self._services.repair
            self._problems = self._services.health.problems

    def _build_masters(self, scratch: ScratchFolder, alone: bool) -> None:
        """Make the part that runs the masters of jobs."""
        config, cluster, address = self.config, self.cluster, self.address
        around = MasterContext(
            me=self.peers,
            clock=self._clock,
            nodes=lambda: self._directory.nodes,
            alone=alone,
            orders=BatchSender(self.peers, OrderAttempts, "map-reduce-orders"),
            driver=ThreadDriver(
                self.peers,
                self.records,
                self.blocks,
                ParallelRequester(
                    self.peers, "map-reduce-master-ask", threads_max=32, here=address
                ),
            ),
            lease_s=cluster.lease_s,
            leases=LeasePolicy(cluster.lease_s, lambda: self._lateness.allowance_s),
            limits=SchedulerLimits(
                attempts_max=cluster.attempts_max,
                timeout_s=cluster.task_timeout_s_max,
                backups=bool(cluster.backups),
                allowance_lease_s=math.inf if self._alone else ALLOWANCE_LEASE_S,
                reaches_attempts=self._remote_workers is None,
            ),
            changes=self.changes,
            note_past=self.history.note,
            final_value=partial(final_value, self.history, self._own),
            ended=self._done.job_ended,
            has_free_slot=lambda: self._pool.busy() < self._pool.slots,
            store_stage=partial(store_stage, self.cache, self.blocks, scratch.path),
        )
        self._masters = MasterRegistry(around, self._store, result_ttl_s=config.result_ttl_s)
        self._closers.callback(self._masters.close)

    def _start_workers(self, address: Address) -> NodeWorkers:
        starting = start_workers_early(str(address), self.cluster, self.config)
        try:
            return open_pool(starting, self.config)
        except BaseException:
            starting.close()
            raise

    def _start(self, join: Sequence[Address], found: bool) -> None:
        """Start to answer requests, and become a member of the ring."""
        if self._services is None:
            self._start_standalone()
            return
        from map_reduce.jobs.master.long_poll import (
            LongPolls,  # late: see _build
            holds_max,  # late: see _build
        )
        from map_reduce.server.joining import RingJoiner

        holds = self._holds = LongPolls(
            self.changes,
            self._masters.has_news,
            self._attempts.has_verdict,
            holds_max=holds_max(),
        )
        services = self._services
        joiner = RingJoiner(
            services.ring, self.peers, self.cluster, self.config, self._answer_requests
        )
        joiner.enter(join, services.node_counter.last, found=found)
        self._closers.callback(services.ring.leave)
        self._start_loops(services, join)
        services.start_repair(self._closers)
        self._closers.callback(holds.close)

    def _start_loops(self, services: ClusterServices, join: Sequence[Address]) -> None:
        """Start a thread for each periodic task of a node in a ring."""
        from map_reduce.server.health import INTERVAL_S as HEALTH_INTERVAL_S  # late: see _build
        from map_reduce.server.hostnames import SeedResolver

        ring = services.ring
        late = self._lateness.note
        loops = self._loops
        tasks: Mapping[str, LoopTask] = {
            "ring": (ring.maintain, ring.pause_s),
            "nodes": (partial(self._count_nodes, services), lambda: DIRECTORY_INTERVAL_S),
            **self._job_tasks(),
        }
        loops += [
            PeriodicThread(f"map-reduce-{name}", task, on_late_wakeup=late)
            for name, task in tasks.items()
        ]
        loops.append(
            PeriodicThread(
                "map-reduce-health",
                (services.health.step, lambda: HEALTH_INTERVAL_S),
                (self._load.measure, lambda: HEALTH_INTERVAL_S),
            )
        )
        if self.history.jobs_max:
            from map_reduce.jobs.history.gossip import HistoryGossip

            gossip = HistoryGossip(self.history, self.peers, lambda: self._directory.nodes)
            task = gossip.step, lambda: gossip.pause_s
            loops.append(PeriodicThread("map-reduce-history", task, on_late_wakeup=late))
        if self._cache_service is not None:
            eviction = self._cache_service.step, lambda: CACHE_INTERVAL_S
            loops.append(PeriodicThread("map-reduce-cache", eviction))
        seed_names = SeedResolver(join, ring.remember_seeds)
        if seed_names.names:
            loops.append(PeriodicThread("map-reduce-names", (seed_names.step, seed_names.pause_s)))
        for loop in loops:
            loop.start()
            self._closers.callback(loop.close)
        if self._alone:
            status_loop = PeriodicThread("map-reduce-status-file", self._status_file_task())
            status_loop.start()
            self._closers.callback(status_loop.close)

    def _start_standalone(self) -> None:
        self.peers.cluster_id = self.config.cluster_id or uuid.uuid4().hex
        self._answer_requests()
        forget = self._lone_records.step, lambda: FORGET_INTERVAL_S
        tasks = *self._job_tasks().values(), forget, self._status_file_task()
        # There is no other node, so none of these tasks has to wait, and one thread runs them all.
        # It begins late, since a thread that has work delays the script.
        rounds = PeriodicThread("map-reduce-rounds", *tasks, after_s=SIGNS_OF_LIFE_INTERVAL_S)
        rounds.start()
        self._closers.callback(rounds.close)

    def _status_file_task(self) -> LoopTask:
        """Return the task that publishes the jobs of a script for other programs of its user."""
        status_file = StatusFileWriter(self.handle, self.outputs)
        self._closers.callback(status_file.close)
        return status_file.step, lambda: STATUS_INTERVAL_S

    def _job_tasks(self) -> Mapping[str, LoopTask]:
        def step(steps: Callable[[], Steps[None]]) -> None:
            self._driver.finish(steps())

        rounds = self._jobs.rounds().items()
        return {name: (partial(step, steps), pause_s) for name, (steps, pause_s) in rounds}

    def _answer_requests(self) -> None:
        if not self._answers_requests:  # a node can fail to join a ring, and then begin one
            to_hold = None if self._holds is None else self._holds.to_hold
            self._transport.serve(self.handle, to_hold)
            self._answers_requests = True

    def close(self) -> None:
        """Leave the ring and end all parts, in the reverse order of their start."""
        self._closers.close()

    def expect_work(self) -> None:
        """Prepare for a job with work for every slot, which a client in this process is about to
        submit."""
        self._pool.expect()

    @property
    def address(self) -> Address:
        return self.peers.member.address

    def handle(self, request: Request) -> Message:
        """Answer a request without waiting."""
        if request.cluster_id and request.cluster_id != self.peers.cluster_id:
            return WrongCluster(self.peers.cluster_id)
        body = request.body
        answer = self._answers.get(type(body))
        reply: Message | None
        try:
            reply = self._ring.handle(body, request.sender) if answer is None else answer(body)
        except Exception as error:  # a defect, which must not end the calling thread
            log.exception("could not answer %s", type(body).__name__)
            return No(f"internal error ({type(error).__name__})")
        return reply if reply is not None else No(f"{type(body).__name__} is not a request")

    def _answer_table(self) -> RequestTable:
        return {
            **self._jobs.answers(),
            **block_handlers(
                self._store,
                self.repair,
                lambda steps: perform(steps, lambda effect: effect.call()),
                submit=self._masters.submit,
                note_past=self.history.add,
            ),
            **record_handlers(self._handle_record, self.repair.deletions),
            **shuffle_handlers(self._store, self.address),
            **({} if self._cache_service is None else self._cache_service.answers()),
            GetCluster: lambda m: self._describe_cluster(),
            ListPastJobs: self.history.list_jobs,
            GetPastJobs: self.history.get_lines,
            GetOutput: self.outputs.get_lines,
            NewPastJobs: self.history.news,
            CheckFiles: lambda m: FilesSeen(self._sees_files(m.files)),
            GetPackages: self._describe_packages,
            GetNode: lambda m: self._status(),
            AcceptNodes: lambda m: self._accept_nodes(),
            StopNode: lambda m: self._request_stop(),
        }

    def _sees_files(self, files: Sequence[FileStamp]) -> bool:
        from map_reduce.server.shared_files import sees_file

        return (
            all(map(sees_file, files))
            if self._remote_workers is None
            else self._remote_workers.sees(files)
        )

    def _describe_packages(self, request: GetPackages) -> Message:
        from map_reduce.server.packages import describe_packages  # late: not for an embedded node

        return describe_packages(request, has_slots=self.config.slots > 0)

    def _describe_cluster(self) -> Message:
        return Cluster(self.peers.cluster_id, self.cluster.settings(), PYTHON, VERSION)

    def _forget_job(self, job_id: str, blocks: bool) -> None:
        self._jobs.end(job_id, blocks)
        if blocks:
            if not self._alone:
                record_unreported_end(self.history, self._own, job_id)
            self.records.bury_job(job_id)

    def _handle_record(self, message: Message) -> Message:
        reply = self.records.handle(message)
        assert reply is not None
        return reply

    def _status(self) -> NodeStatus:
        predecessor, successors = self._ring.view()
        blocks, block_bytes = self._store.usage()
        load, disk = self._load.measure(), self._room.fullest()
        return NodeStatus(
            member=self.peers.member,
            pid=os.getpid(),
            slots=self.config.slots
            if self._remote_workers is None
            else self._remote_workers.slots(),
            gpus=self._gpus,
            slots_busy=len(self._pool.running()),
            blocks=blocks,
            block_bytes=block_bytes,
            jobs=self._masters.lines(),
            watched=self._masters.watcher.lines(),
            predecessor=predecessor,
            successors=successors,
            python=PYTHON,
            version=VERSION,
            code_digest="" if self._alone else digest_code(),
            problems=self._problems(),
            up_s=self._clock.now_s() - self._started_s,
            log=self._log_lines(),
            nodes_known=len(self._directory.nodes),
            cpu=Usage(round(load.processors_busy, 2), load.processors),
            memory=Usage(load.memory_used_bytes, load.memory_bytes),
            disk=Usage(disk.total_bytes - disk.free_bytes, disk.total_bytes),
        )

    def vitals(self) -> Vitals:
        """Return the state of this node. The node sends itself a request through its own port, to
        notice delays that other nodes would see.

        Raises:
            ClusterError: the node does not answer, although its certificates are valid.
        """
        from map_reduce.server.health import have_expired  # late: scripts' nodes are not asked
        from map_reduce.server.vitals import Vitals  # late: scripts' nodes are not asked

        me = identifier_bytes(self.peers.member.identifier)
        request = Request(self.peers.cluster_id, None, FindSuccessor(me))
        try:
            route = self._transport.call(self.address, request, ITSELF_S_MAX)
            has_place = isinstance(route, Route) and route.owns
        except ClusterError:
            if not have_expired(self._expires_at_s()):
                raise
            has_place = True  # a restart would not help, so this must not count as a frozen node
        services = self._services
        assert services is not None, "a node without neighbours has no such figures"
        problems = [problem.word for problem in self._problems()]
        running, count = self._pool.running(), services.node_counter.count()
        blocks, block_bytes = self._store.usage()
        return Vitals(
            problems=tuple(dict.fromkeys([*([] if has_place else ["ring"]), *problems])),
            nodes=count.here,
            nodes_wanted=count.wanted,
            slots=self.config.slots,
            slots_busy=len(running),
            worker_memory_bytes=sum(attempt.memory_bytes for attempt in running),
            blocks=blocks,
            block_bytes=block_bytes,
            blocks_short=services.repair.short,
            repair_bytes=services.repair.bytes_moved,
            records=self._own.count(),
            disk_free_bytes=self._room.free_bytes(),
            certificates_end_at_s=self._expires_at_s(),
            jobs=Counter(line.progress.phase for line in self._masters.lines()),
            done=self._done.totals(),
        )

    def _accept_nodes(self) -> Message:
        if self._services is not None:
            self._services.node_counter.accept()
        return Done()

    def _request_stop(self) -> Message:
        self.stop_requested.set()
        return Done()

    def _count_nodes(self, services: ClusterServices) -> None:
        self._directory.refresh()
        services.node_counter.update(node.member for node in self._directory.nodes)

    def _block_changed(self, name: str) -> None:
        self._masters.watcher.changed(name)
        if self._cache_service is not None:
            self._cache_service.changed(name)

    def follow_remote_workers(self) -> None:
        """Give jobs as many slots as the workers on another cluster have at each moment."""
        if self._remote_workers is not None:
            self._remote_workers.follow(self._directory.resize)

    def _nodes_changed(self, nodes: tuple[NodeSlots, ...]) -> None:
        self._masters.nodes_changed(nodes)
