"""A node: a member of the ring that stores blocks, runs tasks, and is the master of some jobs.

    requests ──▶ Node.handle ──▶ Ring        (neighbours, lookups)
                     │       ──▶ BlockStore  (pieces)
                     │       ──▶ Repair      (copies)
                     │       ──▶ Records     (the replica)
                     │       ──▶ Masters     (jobs)
                     └───────▶  Attempts ──▶ WorkerPool
    loops:  ring maintenance · directory of nodes · signs of life and housekeeping · repair ·
            care for records · watching the masters of other nodes' jobs · ticks of its own masters

A node in a script has no neighbours: ``standalone.py`` has the few lines that it needs in place of the
ring and the repair, and one thread runs its loops.

Simulated nodes have the same tables of what answers each request, and of what is done how often
(:class:`JobsHere`, :func:`answers_about_blocks`, :func:`answers_about_records`).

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
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from map_reduce._version import PYTHON, VERSION
from map_reduce.blocks.anti_entropy import Deletions
from map_reduce.blocks.service import Placing, RingBlocks
from map_reduce.blocks.store import (
    BlockStore,
    DiskBlockStore,
    DiskRoom,
    TieredBlockStore,
    delete_leftovers,
)
from map_reduce.blocks.transfer import UseDisk
from map_reduce.errors import (
    BlockMissingError,
    ClusterError,
    ConfigError,
    MapReduceError,
    NoNodeError,
    Refused,
)
from map_reduce.jobs.executor.executor import Attempts
from map_reduce.jobs.executor.fetch import Fetcher, Links, answers_about_map_outputs
from map_reduce.jobs.executor.output import TaskOutputs, WorkDone
from map_reduce.jobs.history import Hearsay, History, past_of_record
from map_reduce.jobs.master.context import Changes, Directory, Leases, Surroundings, inquire
from map_reduce.jobs.master.registry import Masters
from map_reduce.jobs.scheduling.tasks import NodeSlots
from map_reduce.jobs.steps import (
    Steps,
)
from map_reduce.messages import (
    AcceptNodes,
    BlockRef,
    CheckFiles,
    Cluster,
    CompareArc,
    DamagedBlock,
    Done,
    EndedJob,
    EndJob,
    FilesSeen,
    FileStamp,
    FindSuccessor,
    GetArcs,
    GetCluster,
    GetNode,
    GetOutput,
    GetPastJobs,
    GetPiece,
    ListPastJobs,
    Message,
    NewPastJobs,
    No,
    NoBlock,
    NodeStatus,
    OrderAttempts,
    Piece,
    PieceStored,
    PutPiece,
    ReportAttempts,
    Request,
    Route,
    StopNode,
    WhichMissing,
    WrongCluster,
    identifier_bytes,
    names,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.records import (
    AcceptRecord,
    GetRecord,
    GetReplica,
    ListRecords,
    PrepareRecord,
)
from map_reduce.messages.timeouts import ITSELF_S_MAX, JOB_UNKNOWN_S, TASKS_SILENT_S
from map_reduce.records.paxos import FORGET_INTERVAL_S
from map_reduce.records.service import MemoryRecordStore, OwnReplica, Parallel, Records, RecordStore
from map_reduce.server.bootstrap import first_answer
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.driver import SIGNS_OF_LIFE_INTERVAL_S, JobsHere, RequestTable, ThreadDriver
from map_reduce.server.status_file import SHOWING_S, Showing, command_here
from map_reduce.server.worker_pool import Workplace, prepare, workplace
from map_reduce.transport import Transport
from map_reduce.transport.batching import Post
from map_reduce.transport.clock import MonotonicClock
from map_reduce.transport.deadlines import Lateness
from map_reduce.transport.peers import Peers, perform
from map_reduce.transport.threads import Loop, LoopTask
from map_reduce.util.data_folder import folder_inside, make_private
from map_reduce.util.lazy import Log
from map_reduce.util.scratch import Scratch
from map_reduce.util.user_folders import history_folder

if TYPE_CHECKING:  # a node imports what it needs of these: see ``Node._build``
    from map_reduce.blocks.repair import Repair
    from map_reduce.jobs.master.long_poll import Holds
    from map_reduce.ring.service import Ring
    from map_reduce.server.clustered import Neighbourhood
    from map_reduce.server.health import LastRing, Vitals
    from map_reduce.server.standalone import LoneRepair, LoneRing


log = Log(__name__)


# ----------------------------------------------------------------------
# The node's stores are in its data folder, or in memory and its temporary folder. Most nodes in
# scripts have no data folder, and do not import what only that needs.


def settled(config: NodeConfig) -> NodeConfig:
    """Return the settings with the folder in which the data really is."""
    if config.data_folder is None:
        return config
    return replace(config, data_folder=folder_inside(config.data_folder))


def open_blocks(config: NodeConfig, scratch: Scratch, *, alone: bool) -> BlockStore:
    """Open the node's blocks, including those that its folder already has.

    Raises:
        ConfigError: the folder cannot be used.
    """
    if config.data_folder is not None:  # data that has to last cannot be in memory
        keep_mb = 0 if alone else config.disk_keep_mb  # a script has no other place for its data
        return DiskBlockStore(config.data_folder, temporary=False, keep_mb=keep_mb)
    disk = DiskBlockStore(scratch.path / "blocks", temporary=True)
    return TieredBlockStore(disk, memory_bytes_max=config.memory_blocks_mb_max << 20)


def open_records(data_folder: Path | None) -> RecordStore:
    """Open the records of this node's replica; the next node in the same folder continues them.

    Raises:
        ConfigError: the folder cannot be used.
    """
    if data_folder is None:
        return MemoryRecordStore()
    from map_reduce.records import disk as disk_records

    make_private(data_folder)
    # What a full disk holds can be useless after a restart, and records need a little room.
    return disk_records.open_records(data_folder / "records", lambda: delete_leftovers(data_folder))


def open_history(config: NodeConfig, scratch: Scratch, *, alone: bool) -> History:
    """Open the history of ended jobs; a node in a script uses the user's own history."""
    if config.data_folder is not None:
        folder = config.data_folder / "history"
    else:
        folder = history_folder() if alone else scratch.path / "history"
    return History(
        folder,
        jobs_max=config.history_jobs_max,
        days_max=config.history_days_max,
        later=alone,
        command=command_here if alone else lambda: "",
    )


# ----------------------------------------------------------------------
# Check whether this node sees the same files as a client.


def sees(stamp: FileStamp) -> bool:
    """Whether this node has the very same file at that path. It can have grown since."""
    try:
        here = os.stat(stamp.path)
    except OSError:
        return False
    same = (here.st_dev, here.st_ino) == (stamp.device, stamp.inode)
    as_it_was = (here.st_size, here.st_mtime_ns) == (stamp.size, stamp.mtime_ns)
    return same and (as_it_was or here.st_size > stamp.size) and os.access(stamp.path, os.R_OK)


DiskSteps = Generator[UseDisk, Any, Message]


def answers_about_blocks(
    store: BlockStore,
    repair: Repair | LoneRepair,
    carry_out: Callable[[DiskSteps], Any],
    *,
    submit: Callable[[str, BlockRef], object],
    note_past: Callable[[Sequence[bytes]], object] = lambda lines: None,
) -> RequestTable:
    """Return the handlers for requests about blocks, and about the end of a job that has some.

    Args:
        carry_out: returns what handlers return for these steps.
        submit: begins a job whose specification has come.
        note_past: adds lines about ended jobs to the history.
    """

    def put_piece(message: PutPiece) -> DiskSteps:
        if (refusal := repair.refuses(message.ref)) is not None:
            return refusal
        put = partial(store.put_piece, message.ref, message.offset, message.data)
        try:
            whole = yield UseDisk(put)
        except (MapReduceError, OSError) as error:  # damaged data, or the disk is full
            return No(f"piece not stored: {error}")
        if whole and message.begins:
            submit(names.job_of(message.ref.name), message.ref)
        return PieceStored(whole)

    def get_piece(message: GetPiece) -> DiskSteps:
        read = partial(store.read, message.name, message.offset, message.length_bytes)
        try:
            return Piece(*(yield UseDisk(read)))
        except BlockMissingError:
            return NoBlock(message.name)

    def end_job(message: EndJob) -> Message:
        if message.past:
            note_past([message.past])
        repair.ended(EndedJob(message.job_id, message.blocks))
        return Done()

    return {
        PutPiece: lambda m: carry_out(put_piece(m)),
        GetPiece: lambda m: carry_out(get_piece(m)),
        EndJob: end_job,
        **dict.fromkeys((CompareArc, GetArcs, WhichMissing, DamagedBlock), repair.handle),
    }


def answers_about_records(keep: Callable[[Any], Any], deletions: Deletions) -> RequestTable:
    """Return the handlers for requests about records. ``keep`` is that of the replica."""

    def of_job(message: GetRecord | PrepareRecord | AcceptRecord) -> Any:
        if deletions.is_forgotten(names.job_of(message.name)):
            return No(f"the job of record {message.name} has ended, and its record was deleted")
        return keep(message)

    return {
        **dict.fromkeys((GetReplica, ListRecords), keep),
        **dict.fromkeys((GetRecord, PrepareRecord, AcceptRecord), of_job),
    }


# ----------------------------------------------------------------------


DIRECTORY_INTERVAL_S = 1.0
ATTEMPTS_PER_SLOT_MAX = 8

OTHERS_ASKED_MAX = 3
"""A node that returns asks so many nodes of its last ring, each for a second."""

START_S_MAX = 3.0
"""How long a node waits for the start of the nodes that it is to join."""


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
            self._enter(join, found)
        except BaseException:
            self.close()
            raise

    # ------------------------------------------------------------------ life

    def _build(self, workers: Workplace | None) -> None:
        """Make all parts, from the outside in. Nothing runs or answers yet."""
        config = self.config = settled(self.config)
        cluster = self.cluster
        address = self._transport.listen(Address(config.host, config.port))
        kept = open_records(config.data_folder)
        self._closers.callback(kept.close)
        self.peers = Peers(
            self._transport,
            timeout_s=cluster.request_timeout_s,
            me=Member(address, kept.incarnation),
            handler=self.handle,
            deadlines=self._lateness,
        )
        scratch, self._pool, self._elsewhere = workers or self._workplace(address)
        self._closers.callback(scratch.close)
        self._closers.callback(self._pool.close)
        self._store = open_blocks(config, scratch, alone=self._alone)
        self._closers.callback(self._store.close)
        self.history = open_history(config, scratch, alone=self._alone)
        self._closers.callback(self.history.close)
        self.outputs = TaskOutputs()
        # This decides what the node imports: the parts that deal with other nodes, or the few lines
        # that replace them if there will never be any.
        alone = self._alone and config.data_folder is None
        self._ring: Ring | LoneRing
        if alone:
            from map_reduce.server.standalone import LoneRecords, LoneRepair, LoneRing

            self._ring = LoneRing(self.peers, self._clock, cluster)
        else:
            from map_reduce.server.clustered import Neighbourhood, ring_of

            self._ring = ring = ring_of(self.peers, self._clock, cluster)
        self.blocks = RingBlocks(
            self.peers,
            self._ring.locate,
            replicas=cluster.replicas,
            store=self._store,
            placing=Placing(lambda: [node.member for node in self._directory.nodes]),
            alone=alone,
        )
        own = self._own = OwnReplica(address, kept)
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
            reports=Post(self.peers, ReportAttempts, "map-reduce-reports"),
            store=self._store,
            choose=self.blocks.choose,
            pool=self._pool,
            clock=self._clock,
            attempts_max=ATTEMPTS_PER_SLOT_MAX * config.slots,
            give_up_s=JOB_UNKNOWN_S,
            inquire=partial(inquire, cluster.replicas),
            is_over=lambda job_id: self.repair.deletions.is_over(job_id),
            checked=self.changes.note,
            outputs=self.outputs,
            done=self._done,
            alone=self._alone,
            digests=not alone,
            no_room=(lambda: "") if self._alone else room.refusal,
        )
        self._closers.callback(self._attempts.close)
        self._closers.callback(self.blocks.close)
        self._directory = Directory(
            self.peers, self._ring.members, config.slots, self._nodes_changed
        )
        self._near: Neighbourhood | None = None
        self.repair: Repair | LoneRepair
        if alone:
            forget, changed = self._forget_job, self._block_changed
            self.repair = LoneRepair(
                self.peers.member, self._store, self._clock, config, forget, changed, room
            )
            self._problems = self.repair.problems
            self._lone_records = LoneRecords(own, config)
        else:
            self._near = Neighbourhood(
                ring,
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
            final_value=self._final_value,
            ended=self._done.job_ended,
            has_free_slot=lambda: self._pool.busy() < config.slots,
        )
        self._masters = Masters(around, self._store, result_ttl_s=config.result_ttl_s)
        self._closers.callback(self._masters.close)
        self._jobs = JobsHere(self._masters, self._attempts)
        self._answers = self._answer_table()

    def _workplace(self, address: Address) -> Workplace:
        beginnings = prepare(str(address), self.cluster, self.config)
        try:
            return workplace(beginnings, self.config)
        except BaseException:
            beginnings.close()
            raise

    def _enter(self, join: Sequence[Address], found: bool) -> None:
        """Start to answer requests, and become a member of the ring."""
        if self._near is None:
            self._enter_alone()
            return
        from map_reduce.jobs.master.long_poll import (
            Holds,  # late: see _build
            holds_max,  # late: see _build
        )
        from map_reduce.server.bootstrap import NamedSeeds, join_or_found
        from map_reduce.server.health import INTERVAL_S as HEALTH_INTERVAL_S

        holds = self._holds = Holds(
            self.changes,
            self._masters.has_news,
            self._attempts.has_verdict,
            holds_max=holds_max(),
        )
        near, ring = self._near, self._near.ring
        last = near.headcount.last
        if found:
            join_or_found(
                self.address, join, partial(self._join, ring), lambda: self._begin(ring, join)
            )
        elif join:
            try:
                self._join(ring, join, START_S_MAX)
            except Refused:
                if not self._return(ring, last):
                    raise
        elif not self._return(ring, last):
            others = last.others(self.address, self.config.cluster_id)
            self._begin(ring, others, last.cluster_id if others else "")
        self._closers.callback(ring.leave)
        late = self._lateness.note
        loops = self._loops
        tasks: Mapping[str, LoopTask] = {
            "ring": (ring.maintain, ring.pause_s),
            "nodes": (partial(self._count_nodes, near), lambda: DIRECTORY_INTERVAL_S),
            **self._tasks(),
        }
        loops += [Loop(f"map-reduce-{name}", task, woke_late=late) for name, task in tasks.items()]
        loops.append(Loop("map-reduce-health", (near.health.step, lambda: HEALTH_INTERVAL_S)))
        if self.history.jobs_max:
            hears = Hearsay(self.history, self.peers, lambda: self._directory.nodes)
            task = hears.step, lambda: hears.pause_s
            loops.append(Loop("map-reduce-history", task, woke_late=late))
        named = NamedSeeds(join, ring.remember_seeds)
        if named.names:
            loops.append(Loop("map-reduce-names", (named.step, named.pause_s)))
        for loop in loops:
            loop.start()
            self._closers.callback(loop.close)
        if self._alone:
            shows = Loop("map-reduce-showing", self._showing())
            shows.start()
            self._closers.callback(shows.close)
        repair, care = near.repair, near.record_care
        repairs = Loop("map-reduce-repair", (repair.step, ring.pause_s))
        cares = Loop("map-reduce-record-care", (care.step, lambda: care.interval_s))
        repairs.start()
        cares.start()
        # Run in reverse: records are moved, blocks are handed over, and then the node leaves the
        # ring.
        for end in (repair.hand_over, repairs.close, repair.stop):
            self._closers.callback(end)
        self._closers.callback(care.leave, self.config.handover_s_max)
        for end in (cares.close, care.stop, holds.close):
            self._closers.callback(end)

    def _enter_alone(self) -> None:
        self.peers.cluster_id = self.config.cluster_id or uuid.uuid4().hex
        self._answer_requests()
        forget = self._lone_records.step, lambda: FORGET_INTERVAL_S
        tasks = *self._tasks().values(), forget, self._showing()
        # There is no other node, so none of these tasks has to wait, and one thread runs them all.
        # It begins late, since a thread that has work keeps a script from its own.
        rounds = Loop("map-reduce-rounds", *tasks, after_s=SIGNS_OF_LIFE_INTERVAL_S)
        rounds.start()
        self._closers.callback(rounds.close)

    def _showing(self) -> LoopTask:
        """Return the task that shows the jobs of a script to other programs of its user."""
        showing = Showing(self.handle, self.outputs)
        self._closers.callback(showing.close)
        return showing.step, lambda: SHOWING_S

    def _tasks(self) -> Mapping[str, LoopTask]:
        def step(steps: Callable[[], Steps[None]]) -> None:
            self._driver.finish(steps())

        rounds = self._jobs.rounds().items()
        return {name: (partial(step, steps), pause_s) for name, (steps, pause_s) in rounds}

    def _return(self, ring: Ring, last: LastRing) -> bool:
        """Join the node's last ring again, if some of its nodes are still there."""
        for address in last.others(self.address, self.config.cluster_id)[:OTHERS_ASKED_MAX]:
            try:
                theirs = self.peers.request(address, GetCluster(), Cluster, timeout_s=1.0)
                if theirs.cluster_id == last.cluster_id:
                    self._join(ring, [address])
                    return True
            except ClusterError as error:
                log.info("not back in the last ring: %s", error)
        return False

    def _begin(self, ring: Ring, seeds: Sequence[Address] = (), cluster_id: str = "") -> None:
        """Begin a ring. If one of ``seeds`` begins one too, the two rings merge."""
        self.peers.cluster_id = self.config.cluster_id or cluster_id or uuid.uuid4().hex
        ring.create(seeds)
        self._answer_requests()

    def _join(self, ring: Ring, seeds: Sequence[Address], start_s_max: float = 0.0) -> None:
        self.peers.cluster_id = self._agree_with(seeds, start_s_max)
        if self.config.cluster_id not in ("", self.peers.cluster_id):
            raise ConfigError(
                f"the cluster of {' and '.join(map(str, seeds))} is {self.peers.cluster_id}, "
                f"but MR_CLUSTER_ID of this node is {self.config.cluster_id}"
            )
        self._answer_requests()
        ring.join(seeds)

    def _answer_requests(self) -> None:
        if not self._answers_requests:  # a node can fail to join a ring, and then begin one
            to_hold = None if self._holds is None else self._holds.to_hold
            self._transport.serve(self.handle, to_hold)
            self._answers_requests = True

    def _agree_with(self, seeds: Sequence[Address], start_s_max: float) -> str:
        """Return the cluster id of the ring behind ``seeds``; its settings must equal this
        node's."""
        try:
            seed, theirs = first_answer(self.peers, seeds, start_s_max=start_s_max)
        except NoNodeError as error:
            raise Refused(f"none of the nodes to join answers: {error}") from None
        self._compare(seed, theirs)
        return theirs.cluster_id

    def _compare(self, seed: Address, theirs: Cluster) -> None:
        if theirs.python != PYTHON:
            raise ConfigError(
                f"this node runs Python {PYTHON}, the ring of {seed} Python {theirs.python}; "
                "functions can be sent only between equal minor versions"
            )
        if problem := self.cluster.differs_from(theirs.settings, f"on the ring of {seed}"):
            raise ConfigError(problem)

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

    # ------------------------------------------------------------------ requests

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
                lambda steps: perform(steps, lambda wish: wish.call()),
                submit=self._masters.submit,
                note_past=self.history.add,
            ),
            **answers_about_records(self._keep_record, self.repair.deletions),
            **answers_about_map_outputs(self._store, self.address),
            GetCluster: lambda m: self._cluster(),
            ListPastJobs: self.history.listed,
            GetPastJobs: self.history.told,
            GetOutput: self.outputs.told,
            NewPastJobs: self.history.news,
            CheckFiles: lambda m: FilesSeen(self._sees(m.files)),
            GetNode: lambda m: self._about(),
            AcceptNodes: lambda m: self._accept_nodes(),
            StopNode: lambda m: self._request_stop(),
        }

    def _sees(self, files: Sequence[FileStamp]) -> bool:
        return all(map(sees, files)) if self._elsewhere is None else self._elsewhere.sees(files)

    def _cluster(self) -> Message:
        return Cluster(self.peers.cluster_id, self.cluster.settings(), PYTHON, VERSION)

    def _forget_job(self, job_id: str, blocks: bool) -> None:
        self._jobs.end(job_id, blocks)
        if blocks:
            self._note_untold_end(job_id)
            self.records.bury_job(job_id)

    def _note_untold_end(self, job_id: str) -> None:
        """Note the job's end from its record, which is about to be deleted, because the master can
        have died before it reported the end."""
        if self._alone or self.history.knows(job_id):
            return
        try:
            past = past_of_record(job_id, self._own.value_of(job_id))
        except MapReduceError as error:
            log.warning("the outcome of job %s is unknown: %s", job_id, error)
            return
        if past is not None:
            self.history.note(past)

    def _final_value(self, job_id: str) -> bytes | None:
        """The value of an ended job's record, if this node has it. Only if the history has the same
        end is it certain that a majority had accepted it."""
        value = self._own.value_of(job_id)
        past = past_of_record(job_id, value)
        return value if past is not None and self.history.has(past) else None

    def _keep_record(self, message: Message) -> Message:
        reply = self.records.handle(message)
        assert reply is not None
        return reply

    def _about(self) -> NodeStatus:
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
        from map_reduce.server.health import (
            Vitals,
            have_ended,
        )  # late: scripts' nodes are not asked

        me = identifier_bytes(self.peers.member.identifier)
        asked = Request(self.peers.cluster_id, None, FindSuccessor(me))
        try:
            route = self._transport.call(self.address, asked, ITSELF_S_MAX)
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
            worker_memory_bytes=sum(one.memory_bytes for one in running),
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

    # ------------------------------------------------------------------ loops

    def _count_nodes(self, near: Neighbourhood) -> None:
        self._directory.refresh()
        near.headcount.look(node.member for node in self._directory.nodes)

    def _block_changed(self, name: str) -> None:
        self._masters.watcher.changed(name)

    def _nodes_changed(self, nodes: tuple[NodeSlots, ...]) -> None:
        self._masters.nodes_changed(nodes)
