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
(:class:`JobsHere`, ``handlers.py``).

Handlers answer from local state and never wait. All waiting happens in the loops, and in the
threads of Masters and Attempts. If a client wants its answer held until there is news, the
transport waits (``jobs/master/long_poll.py``).
"""

from __future__ import annotations

import os
import random
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, cast

from map_reduce._version import PYTHON, VERSION
from map_reduce.blocks.disk_space import DiskRoom
from map_reduce.blocks.service import Placing, RingBlocks
from map_reduce.errors import (
    ClusterError,
)
from map_reduce.jobs.executor.executor import Attempts, ExecutorObservers, ExecutorSettings
from map_reduce.jobs.executor.fetch import Fetcher
from map_reduce.jobs.executor.links import Links
from map_reduce.jobs.executor.output import TaskOutputs
from map_reduce.jobs.executor.output_store import OutputStore
from map_reduce.jobs.executor.reporter import MasterContact
from map_reduce.jobs.executor.shuffle_service import answers_about_map_outputs
from map_reduce.jobs.executor.work_totals import WorkDone
from map_reduce.jobs.history.gossip import Hearsay
from map_reduce.jobs.master.changes import Changes
from map_reduce.jobs.master.context import Surroundings
from map_reduce.jobs.master.directory import Directory
from map_reduce.jobs.master.leases import Leases
from map_reduce.jobs.master.lookup import inquire
from map_reduce.jobs.master.registry import Masters
from map_reduce.jobs.scheduling.events import NodeSlots
from map_reduce.jobs.steps import (
    Steps,
)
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
from map_reduce.messages.timeouts import ITSELF_S_MAX, JOB_UNKNOWN_S, TASKS_SILENT_S
from map_reduce.records.parallel import Parallel
from map_reduce.records.paxos import FORGET_INTERVAL_S
from map_reduce.records.replica import OwnReplica
from map_reduce.records.service import Records
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.driver import ThreadDriver
from map_reduce.server.handlers import answers_about_blocks, answers_about_records
from map_reduce.server.job_handlers import SIGNS_OF_LIFE_INTERVAL_S, JobsHere, RequestTable
from map_reduce.server.job_outcomes import final_value, record_unreported_end
from map_reduce.server.shared_files import sees
from map_reduce.server.status_file import SHOWING_S, Showing
from map_reduce.server.stores import open_blocks, open_history, open_records, settled
from map_reduce.server.worker_pool import Workplace, prepare, workplace
from map_reduce.transport import Transport
from map_reduce.transport.batching import Post
from map_reduce.transport.clock import MonotonicClock
from map_reduce.transport.deadlines import Lateness
from map_reduce.transport.peers import Peers, perform
from map_reduce.transport.threads import Loop, LoopTask
from map_reduce.util.lazy import Log
from map_reduce.util.scratch import Scratch

if TYPE_CHECKING:  # a node imports what it needs of these: see ``Node._build``
    from map_reduce.blocks.repair import Repair
    from map_reduce.jobs.master.long_poll import Holds
    from map_reduce.ring.service import Ring
    from map_reduce.server.clustered import Neighbourhood
    from map_reduce.server.standalone import LoneRepair, LoneRing
    from map_reduce.server.vitals import Vitals

log = Log(__name__)


DIRECTORY_INTERVAL_S = 1.0
ATTEMPTS_PER_SLOT_MAX = 8


class Node:
    """One node, which lives from construction to :meth:`close`.

    Args:
        transport: not listening yet; the node closes it.
        join: addresses of members of the ring to join; empty for the first node of a ring.
        found: begin the ring at this node's turn, if none of ``join`` is in one.
        workers: already started for a node at this address; the node closes them.
        alone: whether no other node can ever join, as in a user's own process.
        expires_at_s: when the node's certificates end, in seconds since 1970; None if it has none.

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
        workers: Workplace | None = None,
        alone: bool = False,
        expires_at_s: Callable[[], float | None] = lambda: None,
    ) -> None:
        self.config = config or NodeConfig()
        self.cluster = cluster or ClusterConfig()
        self.stop_requested = threading.Event()
        self.changes = Changes()
        self._clock = MonotonicClock()
        self._started_s = self._clock.now_s()
        self._lateness = Lateness(self._clock)
        self._transport = transport
        self._closers = ExitStack()  # runs all of them in reverse, even if one fails
        self._alone = alone
        self._expires_at_s = expires_at_s
        self._loops: list[Loop] = []
        self._answers_requests = False
        self._holds: Holds | None = None  # only clients elsewhere need it
        self._done = WorkDone()
        self._links = Links()
        self._closers.callback(self._links.close)
        self._closers.callback(transport.close)
        try:
            self._build(workers)
            self._start(join, found)
        except BaseException:
            self.close()
            raise

    def _build(self, workers: Workplace | None) -> None:
        """Make all parts, from the outside in. Nothing runs or answers yet."""
        self.config = settled(self.config)
        # This decides what the node imports: the parts that deal with other nodes, or the few lines
        # that replace them if there will never be any.
        alone = self._alone and self.config.data_folder is None
        scratch = self._open_resources(workers)
        self._build_ring(alone)
        self._build_storage(alone)
        self._build_executor(scratch, alone)
        self._build_repair(alone)
        self._build_masters(alone)
        self._jobs = JobsHere(self._masters, self._attempts)
        self._answers = self._answer_table()

    def _open_resources(self, workers: Workplace | None) -> Scratch:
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
        scratch, self._pool, self._elsewhere = workers or self._start_workers(address)
        self._closers.callback(scratch.close)
        self._closers.callback(self._pool.close)
        self._store = open_blocks(config, scratch, alone=self._alone)
        self._closers.callback(self._store.close)
        self.history = open_history(config, scratch, alone=self._alone)
        self._closers.callback(self.history.close)
        self._own = OwnReplica(address, record_store)
        return scratch

    def _build_ring(self, alone: bool) -> None:
        """Make the node's place in the ring, and its list of all nodes."""
        config, cluster = self.config, self.cluster
        self._ring: Ring | LoneRing
        if alone:
            from map_reduce.server.standalone import LoneRing

            self._ring = LoneRing(self.peers, self._clock, cluster)
        else:
            from map_reduce.server.clustered import ring_of

            self._ring = ring_of(self.peers, self._clock, cluster)
        self._directory = Directory(
            self.peers, self._ring.members, config.slots, self._nodes_changed
        )

    def _build_storage(self, alone: bool) -> None:
        """Make the services that read and write the ring's blocks and records."""
        cluster, own = self.cluster, self._own
        self.blocks = RingBlocks(
            self.peers,
            self._ring.locate,
            replicas=cluster.replicas,
            store=self._store,
            placing=Placing(lambda: [node.member for node in self._directory.nodes]),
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
            dice=random.Random(),
            everybody=lambda: [node.member for node in self._directory.nodes],
            alone=alone,
        )
        self._closers.callback(self.records.close)

    def _build_executor(self, scratch: Scratch, alone: bool) -> None:
        """Make the part that runs attempts on this node."""
        config, cluster = self.config, self.cluster
        self.outputs = TaskOutputs()
        fetched = scratch.path / "fetched"  # made when it is needed
        folders = [scratch.path, *([config.data_folder] if config.data_folder else [])]
        room = self._room = DiskRoom(folders, config.disk_keep_mb)
        driver = self._driver = ThreadDriver(self.peers, self.records, self.blocks)
        self._attempts = Attempts(
            me=self.peers,
            driver=driver,
            fetching=lambda wanted: Fetcher(
                self.peers,
                self.blocks,
                self._store,
                self._links,
                fetched,
                wanted,
                self._clock.now_s,
                shuffles=self._elsewhere is None,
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
                post=Post(self.peers, ReportAttempts, "map-reduce-reports"),
                find_master=partial(inquire, cluster.replicas),
                is_over=lambda job_id: self.repair.deletions.is_over(job_id),
            ),
            settings=ExecutorSettings(
                attempts_max=ATTEMPTS_PER_SLOT_MAX * config.slots,
                give_up_s=JOB_UNKNOWN_S,
                alone=self._alone,
            ),
            observers=ExecutorObservers(
                printed=self.outputs, totals=self._done, on_verdict=self.changes.note
            ),
        )
        self._closers.callback(self._attempts.close)
        self._closers.callback(self.blocks.close)

    def _build_repair(self, alone: bool) -> None:
        """Make the parts that repair or delete stored data, and that notice problems."""
        config, cluster, own, room = self.config, self.cluster, self._own, self._room
        self._near: Neighbourhood | None = None
        self.repair: Repair | LoneRepair
        if alone:
            from map_reduce.server.standalone import LoneRecords, LoneRepair

            forget, changed = self._forget_job, self._block_changed
            self.repair = LoneRepair(
                self.peers.member, self._store, self._clock, config, forget, changed, room
            )
            self._problems = self.repair.problems
            self._lone_records = LoneRecords(own, config)
        else:
            from map_reduce.server.clustered import Neighbourhood

            self._near = Neighbourhood(
                cast("Ring", self._ring),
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
            self.repair = self._near.repair
            self._problems = self._near.health.problems

    def _build_masters(self, alone: bool) -> None:
        """Make the part that runs the masters of jobs."""
        config, cluster, address = self.config, self.cluster, self.address
        around = Surroundings(
            me=self.peers,
            clock=self._clock,
            nodes=lambda: self._directory.nodes,
            alone=alone,
            orders=Post(self.peers, OrderAttempts, "map-reduce-orders"),
            driver=ThreadDriver(
                self.peers,
                self.records,
                self.blocks,
                Parallel(self.peers, "map-reduce-master-ask", threads_max=32, here=address),
            ),
            lease_s=cluster.lease_s,
            leases=Leases(cluster.lease_s, lambda: self._lateness.allowance_s),
            attempts_max=cluster.attempts_max,
            task_timeout_s=cluster.task_timeout_s_max,
            backups=bool(cluster.backups),
            node_silence_s_max=TASKS_SILENT_S,
            changes=self.changes,
            note_past=self.history.note,
            final_value=partial(final_value, self.history, self._own),
            ended=self._done.job_ended,
            has_free_slot=lambda: self._pool.busy() < config.slots,
        )
        self._masters = Masters(around, self._store, result_ttl_s=config.result_ttl_s)
        self._closers.callback(self._masters.close)

    def _start_workers(self, address: Address) -> Workplace:
        starting = prepare(str(address), self.cluster, self.config)
        try:
            return workplace(starting, self.config)
        except BaseException:
            starting.close()
            raise

    def _start(self, join: Sequence[Address], found: bool) -> None:
        """Start to answer requests, and become a member of the ring."""
        if self._near is None:
            self._start_standalone()
            return
        from map_reduce.jobs.master.long_poll import Holds, holds_max  # late: see _build
        from map_reduce.server.joining import RingJoiner

        holds = self._holds = Holds(
            self.changes,
            self._masters.has_news,
            self._attempts.has_verdict,
            holds_max=holds_max(),
        )
        near = self._near
        joiner = RingJoiner(near.ring, self.peers, self.cluster, self.config, self._answer_requests)
        joiner.enter(join, near.headcount.last, found=found)
        self._closers.callback(near.ring.leave)
        self._start_loops(near, join)
        near.start_repair(self._closers)
        self._closers.callback(holds.close)

    def _start_loops(self, near: Neighbourhood, join: Sequence[Address]) -> None:
        """Start a thread for each periodic task of a node in a ring."""
        from map_reduce.server.health import INTERVAL_S as HEALTH_INTERVAL_S  # late: see _build
        from map_reduce.server.hostnames import NamedSeeds

        ring = near.ring
        late = self._lateness.note
        loops = self._loops
        tasks: Mapping[str, LoopTask] = {
            "ring": (ring.maintain, ring.pause_s),
            "nodes": (partial(self._count_nodes, near), lambda: DIRECTORY_INTERVAL_S),
            **self._job_tasks(),
        }
        loops += [Loop(f"map-reduce-{name}", task, woke_late=late) for name, task in tasks.items()]
        loops.append(Loop("map-reduce-health", (near.health.step, lambda: HEALTH_INTERVAL_S)))
        if self.history.jobs_max:
            gossip = Hearsay(self.history, self.peers, lambda: self._directory.nodes)
            task = gossip.step, lambda: gossip.pause_s
            loops.append(Loop("map-reduce-history", task, woke_late=late))
        seed_names = NamedSeeds(join, ring.remember_seeds)
        if seed_names.names:
            loops.append(Loop("map-reduce-names", (seed_names.step, seed_names.pause_s)))
        for loop in loops:
            loop.start()
            self._closers.callback(loop.close)
        if self._alone:
            status_loop = Loop("map-reduce-status-file", self._status_file_task())
            status_loop.start()
            self._closers.callback(status_loop.close)

    def _start_standalone(self) -> None:
        self.peers.cluster_id = self.config.cluster_id or uuid.uuid4().hex
        self._answer_requests()
        forget = self._lone_records.step, lambda: FORGET_INTERVAL_S
        tasks = *self._job_tasks().values(), forget, self._status_file_task()
        # There is no other node, so none of these tasks has to wait, and one thread runs them all.
        # It begins late, since a thread that has work delays the script.
        rounds = Loop("map-reduce-rounds", *tasks, after_s=SIGNS_OF_LIFE_INTERVAL_S)
        rounds.start()
        self._closers.callback(rounds.close)

    def _status_file_task(self) -> LoopTask:
        """Return the task that publishes the jobs of a script for other programs of its user."""
        status_file = Showing(self.handle, self.outputs)
        self._closers.callback(status_file.close)
        return status_file.step, lambda: SHOWING_S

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
            **answers_about_blocks(
                self._store,
                self.repair,
                lambda steps: perform(steps, lambda effect: effect.call()),
                submit=self._masters.submit,
                note_past=self.history.add,
            ),
            **answers_about_records(self._handle_record, self.repair.deletions),
            **answers_about_map_outputs(self._store, self.address),
            GetCluster: lambda m: self._describe_cluster(),
            ListPastJobs: self.history.listed,
            GetPastJobs: self.history.told,
            GetOutput: self.outputs.told,
            NewPastJobs: self.history.news,
            CheckFiles: lambda m: FilesSeen(self._sees_files(m.files)),
            GetNode: lambda m: self._status(),
            AcceptNodes: lambda m: self._accept_nodes(),
            StopNode: lambda m: self._request_stop(),
        }

    def _sees_files(self, files: Sequence[FileStamp]) -> bool:
        return all(map(sees, files)) if self._elsewhere is None else self._elsewhere.sees(files)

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
        return NodeStatus(
            member=self.peers.member,
            pid=os.getpid(),
            slots=self.config.slots if self._elsewhere is None else self._elsewhere.slots,
            slots_busy=len(self._pool.running()),
            blocks=blocks,
            block_bytes=block_bytes,
            jobs=self._masters.lines(),
            watched=self._masters.watcher.lines(),
            predecessor=predecessor,
            successors=successors,
            python=PYTHON,
            version=VERSION,
            problems=self._problems(),
            up_s=self._clock.now_s() - self._started_s,
        )

    def vitals(self) -> Vitals:
        """Return the state of this node. The node sends itself a request through its own port, to
        notice delays that other nodes would see.

        Raises:
            ClusterError: the node does not answer, although its certificates are valid.
        """
        from map_reduce.server.health import have_ended  # late: scripts' nodes are not asked
        from map_reduce.server.vitals import Vitals  # late: scripts' nodes are not asked

        me = identifier_bytes(self.peers.member.identifier)
        request = Request(self.peers.cluster_id, None, FindSuccessor(me))
        try:
            route = self._transport.call(self.address, request, ITSELF_S_MAX)
            has_place = isinstance(route, Route) and route.owns
        except ClusterError:
            if not have_ended(self._expires_at_s()):
                raise
            has_place = True  # a restart would not help, so this must not count as a frozen node
        near = self._near
        assert near is not None, "a node without neighbours has no such figures"
        problems = [problem.word for problem in self._problems()]
        running, count = self._pool.running(), near.headcount.count()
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
            blocks_short=near.repair.short,
            repair_bytes=near.repair.bytes_moved,
            records=self._own.count(),
            disk_free_bytes=self._room.free_bytes(),
            certificates_end_at_s=self._expires_at_s(),
            jobs=Counter(line.progress.phase for line in self._masters.lines()),
            done=self._done.so_far(),
        )

    def _accept_nodes(self) -> Message:
        if self._near is not None:
            self._near.headcount.accept()
        return Done()

    def _request_stop(self) -> Message:
        self.stop_requested.set()
        return Done()

    def _count_nodes(self, near: Neighbourhood) -> None:
        self._directory.refresh()
        near.headcount.update(node.member for node in self._directory.nodes)

    def _block_changed(self, name: str) -> None:
        self._masters.watcher.changed(name)

    def _nodes_changed(self, nodes: tuple[NodeSlots, ...]) -> None:
        self._masters.nodes_changed(nodes)
