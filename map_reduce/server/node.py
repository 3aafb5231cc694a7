"""Runs a node, which is a ring member that stores data and runs jobs.

``components.py`` assembles its components.

    requests ──▶ Node.handle ──▶ Ring        (neighbours, lookups)
                     │       ──▶ BlockStore  (chunks of blocks)
                     │       ──▶ Repair      (replication)
                     │       ──▶ Records     (the local replica)
                     │       ──▶ Masters     (jobs)
                     │       ──▶ Lender      (loops) ──┐
                     └─────────▶ Attempts ─────────────┴─▶ WorkerPool
    periodic threads:  ring maintenance · node directory · heartbeats and housekeeping ·
                       block repair · record repair · watching other nodes' masters · master ticks

An embedded node has no neighbours. It uses the small replacements for the ring and for repair in
``standalone.py``, and runs all its periodic tasks in one thread.

Simulated nodes use the same tables of request handlers and periodic work (:class:`JobHandlers`,
``handlers.py``).

Handlers respond from local state and never block. All waiting happens in the periodic threads, and
in the threads of the masters and the task runner. For a client's long poll, the transport does the
waiting (``scheduling/master/long_poll.py``).
"""

from __future__ import annotations

import logging
import os
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

from map_reduce._version import PYTHON, VERSION, digest_code
from map_reduce.dht.blocks.writer import BlockWriter
from map_reduce.dht.records.paxos import FORGET_INTERVAL_S
from map_reduce.dht.transport import Transport
from map_reduce.dht.transport.clock import MonotonicClock
from map_reduce.dht.transport.deadlines import LoadExtension
from map_reduce.dht.transport.peers import perform
from map_reduce.dht.transport.threads import LoopTask, PeriodicThread
from map_reduce.errors import ClusterError, ConfigError
from map_reduce.messages import (
    CLAIM_PREFIX,
    AcceptNodes,
    BuildBlocks,
    CheckFiles,
    CleanUpStatus,
    CleanUpWorkers,
    Cluster,
    Done,
    FileStamp,
    FileVisibility,
    FindSuccessor,
    GetCluster,
    GetNewPastJobIds,
    GetNode,
    GetOutput,
    GetPackages,
    GetPastJobs,
    JobLine,
    KeepPartsAlive,
    ListPastJobs,
    Message,
    NodeStatus,
    Rejected,
    Request,
    Route,
    StopNode,
    WrongCluster,
    identifier_bytes,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.nodes import Usage
from map_reduce.messages.timeouts import SELF_REQUEST_TIMEOUT_S
from map_reduce.scheduling.effects import Steps
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.scheduling.master.ring_clock import RingClock
from map_reduce.scheduling.runner.peer_limits import ShuffleLinks
from map_reduce.scheduling.runner.shuffle_service import shuffle_handlers
from map_reduce.server.components import NodeBase, build_parts
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.handlers import block_handlers, record_handlers
from map_reduce.server.job_handlers import HEARTBEAT_INTERVAL_S, RequestTable
from map_reduce.server.lending import LendingParts
from map_reduce.server.loop_handlers import add_loop_handlers
from map_reduce.server.stores import resolve_data_folder
from map_reduce.server.worker_pool import NodeWorkers
from map_reduce.system.machine_load import LoadMeter

# At run time, a node imports only those of these modules that it needs. See ``components.py``.
if TYPE_CHECKING:
    from map_reduce.scheduling.master.long_poll import LongPolls
    from map_reduce.server.clustered import ClusterServices
    from map_reduce.server.snapshot import Vitals

log = logging.getLogger(__name__)

SIZED_JOBS_MAX = 5000
"""Maximum number of job sizes in a node's status, so that the status fits in one message.

The largest jobs are reported.
"""


DIRECTORY_INTERVAL_S = 1.0
CACHE_INTERVAL_S = 1.0
# The reported CPU load is an average over at most this interval.
LOAD_INTERVAL_S = 10.0


class Node:
    """A node, which runs from its construction until :meth:`close` is called.

    Args:
        transport: a transport that is not listening yet. The node closes it.
        join: addresses of members of the ring to join. Empty for the first node of a ring.
        found: whether to create the ring on this node's turn, if no node in ``join`` is in one.
        workers: workers that were already started for this address. The node closes them.
        lending: the loop components that a script has already created for these workers.
        alone: whether the node is embedded in a user's process, so that no other node can ever
            join.
        expires_at_s: returns when the node's certificates expire, as Unix time, or None if it has
            none.
        log_lines: returns the latest log lines, for the node's status.
        stop_requested: an event that is set when a client asks the node to stop.

    Raises:
        ConfigError: an address or setting is invalid, or a setting differs from the ring's.
        ClusterError: no node in ``join`` could be joined. The message includes all their errors.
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
        lending: LendingParts | None = None,
        alone: bool = False,
        expires_at_s: Callable[[], float | None] = lambda: None,
        log_lines: Callable[[], tuple[tuple[float, str], ...]] = tuple,
        stop_requested: threading.Event | None = None,
    ) -> None:
        self._log_lines = log_lines
        self.cluster = cluster or ClusterConfig()
        self.stop_requested = stop_requested or threading.Event()
        self.fatal_error: ConfigError | None = None
        """The reason why the node has set ``stop_requested`` itself, if it has."""
        self.changes = ChangeListeners() if lending is None else lending.changes
        self._clock = MonotonicClock()
        self._started_s = self._clock.now_s()
        self._lateness = LoadExtension(self._clock)
        self._load = LoadMeter()
        self._transport = transport
        # Cleanup callbacks run in reverse order, and all of them run even if one fails.
        self._closers = ExitStack()
        self._alone = alone
        # Compute the digest once, at startup, because an upgrade can replace the files while the
        # node is running. Also, on a slow disk every status request would time out, and each retry
        # would read all the files again.
        self._code_digest = "" if self._alone else digest_code()
        self._expires_at_s = expires_at_s
        self._loops: list[PeriodicThread] = []
        # These threads sleep while the node has no jobs.
        self._job_loops: Sequence[PeriodicThread] = ()
        self._is_serving = False
        # Only clients in other processes use long polls.
        self._holds: LongPolls | None = None
        links = ShuffleLinks()
        # The links are closed last, because closing them waits for calls to other nodes.
        self._closers.callback(links.close)
        self._closers.callback(transport.close)
        try:
            config = config or NodeConfig()
            self.config = resolve_data_folder(config) if lending is None else config
            base = NodeBase(
                config=self.config,
                cluster=self.cluster,
                is_embedded=alone,
                clock=self._clock,
                ring_clock=RingClock(self._clock),
                lateness=self._lateness,
                changes=self.changes,
                links=links,
                closers=self._closers,
                loops=self._loops,
                expires_at_s=expires_at_s,
            )
            parts = self._parts = build_parts(base, transport, self.handle, workers, lending)
            self.peers = parts.local.peers
            self.history = parts.local.lending.history
            self._lender = parts.local.lending.lender
            self.blocks = parts.ring.blocks
            self.records = parts.ring.records
            self.cache = parts.cache.store
            self.outputs = parts.executor.printed
            self.repair = parts.repair.blocks
            self._writer = BlockWriter(
                parts.local.store, self.repair.refuses, self.repair.deletions, parts.local.kept
            )
            self._handlers = self._build_handlers()
            self._start(join, found)
            # On shutdown, stop the calls first, while their results can still be stored.
            self._closers.callback(self.stop_calls)
            if self.cluster.shared_cache_folder:
                # Close the block client before stopping the calls. If the whole ring is shutting
                # down, other nodes reject blocks, and call results must not queue behind those.
                self._closers.callback(self.blocks.close)
        except BaseException:
            self.close()
            raise

    def _start(self, join: Sequence[Address], found: bool) -> None:
        """Start serving requests, and join the ring."""
        if self._parts.repair.services is None:
            self._start_standalone()
            return
        # Import these here, because an embedded node does not need them.
        from map_reduce.scheduling.master.long_poll import LongPolls, holds_max
        from map_reduce.server.clustered import start_builder
        from map_reduce.server.joining import RingJoiner

        builder = start_builder(
            self._writer, self.peers, self._parts.ring.directory, self.changes.notify, self._closers
        )
        self._handlers = {
            **self._handlers,
            BuildBlocks: builder.handle,
            KeepPartsAlive: lambda m: Done(),
        }
        holds = self._holds = LongPolls(
            self.changes,
            self._parts.masters.has_updates,
            self._parts.executor.attempts.has_verdict,
            self._lender.has_events,
            builder.is_building,
            holds_max=holds_max(),
        )
        services = self._parts.repair.services
        joiner = RingJoiner(
            services.ring,
            self.peers,
            self.cluster,
            self.config,
            self._start_serving,
            self._reject_clone,
        )
        joiner.enter(join, services.node_counter.last, found=found)
        self._closers.callback(services.ring.leave)
        self._start_loops(services, join, holds)
        services.start_repair(self._closers, self._wake_job_loops)
        self._closers.callback(holds.close)

    def _start_loops(
        self, services: ClusterServices, join: Sequence[Address], holds: LongPolls
    ) -> None:
        """Start a thread for each periodic task of a node in a ring."""
        # Import these here, because an embedded node does not need them.
        from map_reduce.server.health import INTERVAL_S as HEALTH_INTERVAL_S
        from map_reduce.server.hostnames import SeedResolver

        kept = self._parts.local.kept
        assert kept is not None
        ring = services.ring
        late = self._lateness.record_delay
        loops = self._loops
        tasks: Mapping[str, LoopTask] = {
            "ring": (ring.maintain, ring.pause_s),
            "nodes": (partial(self._count_nodes, services), lambda: DIRECTORY_INTERVAL_S),
        }
        loops += [
            PeriodicThread(f"map-reduce-{name}", task, on_late_wakeup=late)
            for name, task in tasks.items()
        ]
        has_jobs = self._parts.jobs.has_jobs
        self._job_loops = [
            PeriodicThread(f"map-reduce-{name}", task, on_late_wakeup=late, has_work=has_jobs)
            for name, task in self._job_tasks().items()
        ]
        loops += self._job_loops
        loops.append(
            PeriodicThread(
                "map-reduce-health",
                (services.health.step, lambda: HEALTH_INTERVAL_S),
                (self._load.measure, lambda: LOAD_INTERVAL_S),
                (
                    partial(self._lender.clear_disconnected_clients, holds.is_held),
                    lambda: HEALTH_INTERVAL_S,
                ),
                (
                    partial(kept.clear_disconnected_clients, holds.is_held),
                    lambda: HEALTH_INTERVAL_S,
                ),
            )
        )
        if self.history.jobs_max:
            from map_reduce.scheduling.history.gossip import HistoryGossip

            gossip = HistoryGossip(
                self.history, self.peers, lambda: self._parts.ring.directory.nodes
            )
            task = gossip.step, lambda: gossip.pause_s
            loops.append(PeriodicThread("map-reduce-history", task, on_late_wakeup=late))
        if self._parts.cache.service is not None:
            eviction = self._parts.cache.service.step, lambda: CACHE_INTERVAL_S
            loops.append(PeriodicThread("map-reduce-cache", eviction))
        seed_names = SeedResolver(join, ring.remember_seeds)
        if seed_names.names:
            loops.append(PeriodicThread("map-reduce-names", (seed_names.step, seed_names.pause_s)))
        for loop in loops:
            loop.start()
            self._closers.callback(loop.close)

    def _start_standalone(self) -> None:
        self.peers.cluster_id = self.config.cluster_id or uuid.uuid4().hex
        self._start_serving()
        records = self._parts.repair.standalone_records
        assert records is not None
        forget = records.step, lambda: FORGET_INTERVAL_S
        # Without other nodes, none of these tasks can block, so one thread runs them all. It starts
        # after a delay, because a busy thread would slow down the script.
        rounds = PeriodicThread(
            "map-reduce-rounds", *self._job_tasks().values(), forget, after_s=HEARTBEAT_INTERVAL_S
        )
        rounds.start()
        self._closers.callback(rounds.close)

    def _job_tasks(self) -> Mapping[str, LoopTask]:
        def step(steps: Callable[[], Steps[None]]) -> None:
            self._parts.executor.driver.finish(steps())

        rounds = self._parts.jobs.rounds().items()
        return {name: (partial(step, steps), pause_s) for name, (steps, pause_s) in rounds}

    def _start_serving(self) -> None:
        # This can be called twice, if a node fails to join a ring and then creates its own.
        if not self._is_serving:
            to_hold = None if self._holds is None else self._holds.try_hold
            self._transport.serve(self.handle, to_hold)
            self._is_serving = True

    def close(self) -> None:
        """Leave the ring, and shut down all components in the reverse order of their startup."""
        self._closers.close()

    def stop_calls(self) -> None:
        """Stop the workers' running calls, and wait until their results are stored."""
        self._lender.stop_calls()
        self._parts.executor.attempts.stop_calls()

    @property
    def address(self) -> Address:
        return self.peers.member.address

    def handle(self, request: Request) -> Message:
        """Handle a request without blocking, and return the reply."""
        if request.cluster_id and request.cluster_id != self.peers.cluster_id:
            return WrongCluster(self.peers.cluster_id)
        body = request.body
        handler = self._handlers.get(type(body))
        ring = self._parts.ring.service
        reply: Message | None
        try:
            reply = ring.handle(body, request.sender) if handler is None else handler(body)
        except Exception as error:
            # A bug in a handler must not kill the calling thread.
            log.exception("could not answer %s", type(body).__name__)
            return Rejected(f"internal error ({type(error).__name__})")
        # The request may have added a job to this node.
        if handler is not None:
            self._wake_job_loops()
        return reply if reply is not None else Rejected(f"{type(body).__name__} is not a request")

    def _build_handlers(self) -> RequestTable:
        return {
            **add_loop_handlers(self._parts.jobs.handlers(), self._lender, self.peers.member),
            **block_handlers(
                self._writer,
                self.repair,
                lambda steps: perform(steps, lambda effect: effect.call()),
                submit=self._parts.masters.submit,
                add_to_history=self.history.add,
            ),
            **record_handlers(self._handle_record, self.repair.deletions),
            **shuffle_handlers(self._parts.local.store, self.address),
            **({} if self._parts.cache.service is None else self._parts.cache.service.handlers()),
            GetCluster: lambda m: self._describe_cluster(),
            ListPastJobs: self.history.list_jobs,
            GetPastJobs: self.history.get_lines,
            GetOutput: self.outputs.get_lines,
            GetNewPastJobIds: self.history.news,
            CheckFiles: lambda m: self._check_files(m.files),
            GetPackages: self._describe_packages,
            CleanUpWorkers: self._clean_up_workers,
            GetNode: lambda m: self._status(with_job_bytes=m.with_job_bytes),
            AcceptNodes: lambda m: self._accept_nodes(),
            StopNode: lambda m: self._request_stop(),
        }

    def _clean_up_workers(self, request: CleanUpWorkers) -> CleanUpStatus:
        # Imported lazily, because few jobs need a clean-up.
        from map_reduce.workers.clean_up_log import CLEAN_UPS

        status = CLEAN_UPS.get_status(request.job_id)
        # The master's EndJob has the same effect, but it can be late or lost.
        if status.pending:
            self._parts.local.pool.stop(request.job_id)
        return status

    def _check_files(self, files: Sequence[FileStamp]) -> FileVisibility:
        from map_reduce.server.shared_files import check_files

        if (remote := self._parts.local.remote_workers) is not None:
            return remote.sees(files)
        return check_files(files, on_any_device=bool(self.cluster.shared_cache_folder))

    def _describe_packages(self, request: GetPackages) -> Message:
        # Import this here, because an embedded node does not need it.
        from map_reduce.server.packages import describe_packages

        return describe_packages(request, has_slots=self.config.slots > 0)

    def _describe_cluster(self) -> Message:
        return Cluster(self.peers.cluster_id, self.cluster.settings(), PYTHON, VERSION)

    def _handle_record(self, message: Message) -> Message:
        reply = self.records.handle(message)
        assert reply is not None
        return reply

    def _status(self, *, with_job_bytes: bool = False) -> NodeStatus:
        local = self._parts.local
        ring = self._parts.ring
        predecessor, successors = ring.service.view()
        blocks, block_bytes = local.store.usage()
        load = self._load.measure()
        disk = local.room.measure_fullest_disk()
        job_bytes = local.store.bytes_by_job().most_common(SIZED_JOBS_MAX) if with_job_bytes else []
        return NodeStatus(
            member=self.peers.member,
            pid=os.getpid(),
            slots=self.config.slots
            if local.remote_workers is None
            else local.remote_workers.slots(),
            gpus=ring.gpus,
            slots_busy=len(local.pool.running()),
            blocks=blocks,
            block_bytes=block_bytes,
            job_bytes=tuple(job_bytes),
            jobs=self._list_jobs(),
            watched=self._parts.masters.watcher.lines(),
            predecessor=predecessor,
            successors=successors,
            python=PYTHON,
            version=VERSION,
            code_digest=self._code_digest,
            problems=self._parts.repair.problems(),
            up_s=self._clock.now_s() - self._started_s,
            log=self._log_lines(),
            nodes_known=len(ring.directory.nodes),
            cpu=Usage(round(load.processors_busy, 2), load.processors),
            memory=Usage(load.memory_used_bytes, load.memory_bytes),
            disk=Usage(disk.total_bytes - disk.free_bytes, disk.total_bytes),
            claims=() if self._holds is None else self._holds.list_names(CLAIM_PREFIX),
            clock_s=time.time(),
        )

    def _list_jobs(self) -> tuple[JobLine, ...]:
        return self._parts.masters.lines() + self._lender.board.lines()

    def vitals(self) -> Vitals:
        """Return a snapshot of this node's state for monitoring.

        The node sends itself a request through its own port, to detect delays that other nodes
        would see.

        Raises:
            ClusterError: the node does not respond, although its certificates are valid.
        """
        # Import these here, because embedded nodes are not monitored.
        from map_reduce.server.health import have_certificates_expired
        from map_reduce.server.snapshot import Vitals

        me = identifier_bytes(self.peers.member.identifier)
        request = Request(self.peers.cluster_id, None, FindSuccessor(me))
        try:
            route = self._transport.call(self.address, request, SELF_REQUEST_TIMEOUT_S)
            owns_position = isinstance(route, Route) and route.owns
        except ClusterError:
            if not have_certificates_expired(self._expires_at_s()):
                raise
            # A restart cannot fix expired certificates, so do not report the node as frozen.
            owns_position = True
        local = self._parts.local
        services = self._parts.repair.services
        assert services is not None, "a node without neighbours has no such figures"
        problems = [problem.word for problem in self._parts.repair.problems()]
        running = local.pool.running()
        count = services.node_counter.count()
        blocks, block_bytes = local.store.usage()
        return Vitals(
            problems=tuple(dict.fromkeys([*([] if owns_position else ["ring"]), *problems])),
            nodes=count.here,
            nodes_wanted=count.wanted,
            slots=self.config.slots,
            slots_busy=len(running),
            worker_memory_bytes=sum(attempt.memory_bytes for attempt in running),
            blocks=blocks,
            block_bytes=block_bytes,
            blocks_short=services.repair.short,
            repair_bytes=services.repair.bytes_moved,
            records=local.replica.count(),
            disk_free_bytes=local.room.free_bytes(),
            certificates_end_at_s=self._expires_at_s(),
            jobs=Counter(line.progress.phase for line in self._list_jobs()),
            done=self._parts.executor.done.totals(),
        )

    def _accept_nodes(self) -> Message:
        if self._parts.repair.services is not None:
            self._parts.repair.services.node_counter.accept()
        return Done()

    def _request_stop(self) -> Message:
        self.stop_requested.set()
        return Done()

    def _wake_job_loops(self) -> None:
        for loop in self._job_loops:
            loop.wake()

    def _count_nodes(self, services: ClusterServices) -> None:
        self._parts.ring.directory.refresh()
        services.node_counter.update(node.member for node in self._parts.ring.directory.nodes)
        try:
            self._reject_clone(services.node_counter.find_earlier_holders(self.peers.member))
        except ConfigError as error:
            self.fatal_error = error
            self.stop_requested.set()

    def _reject_clone(self, members: Sequence[Member]) -> None:
        # Import this here, because an embedded node does not need it.
        from map_reduce.server.clones import reject_clone

        reject_clone(self.peers, self._parts.local.replica.me, self.config.data_folder, members)

    def follow_remote_workers(self) -> None:
        """Keep this node's slot count in sync with the workers of an external cluster."""
        if self._parts.local.remote_workers is not None:
            self._parts.local.remote_workers.follow(self._parts.ring.directory.resize)
