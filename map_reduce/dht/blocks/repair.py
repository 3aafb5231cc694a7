"""Executes block repair on a node.

``RepairPlanner`` (``repair_plan.py``) makes the decisions. This module adds the store, a rate
limit, checks for a full disk, and cancellation. It is also written as procedures, which yield
effects for requests, disk access and sleeping. On a node, one thread runs them periodically, and
hands over the node's blocks at shutdown. The block simulator runs them in virtual time.

Request handlers also use the planner, under the inventory's lock. That lock is held for one step of
a procedure at a time, and never during a data transfer or a request to a peer.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, Protocol, TypeVar

import msgspec

from map_reduce.dht.blocks.deletion_log import DeletionLog
from map_reduce.dht.blocks.deletions import DELETED_JOBS_MAX
from map_reduce.dht.blocks.disk_space import DiskSpaceMonitor
from map_reduce.dht.blocks.effects import (
    BlockProcedure,
    DeleteJobBlocks,
    DiscardBlock,
    LoadPiece,
    StorePiece,
    Throttle,
    TransferEffect,
    UseDisk,
    VerifyBlock,
)
from map_reduce.dht.blocks.inventory import Inventory
from map_reduce.dht.blocks.repair_plan import RepairPlanner, RepairReport
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.dht.transport import Ask, Clock, translate_effects
from map_reduce.dht.transport.effects import Sleep
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import BlockMissingError, Refused, Unreachable
from map_reduce.messages import (
    BULK,
    BlockRef,
    CompareArc,
    DamagedBlock,
    EndedJob,
    FindMissingBlocks,
    GetArcs,
    Message,
    PutChunk,
    Rejected,
)
from map_reduce.messages.identifiers import Member

T = TypeVar("T")

log = logging.getLogger(__name__)

LATE_INTERVALS = 5
"""Number of repair intervals after which a persistent problem is reported to the operator.

A failed repair is retried at least once per interval.
"""

CHUNK_TIMEOUT_S = 4.0
"""Timeout for transferring one chunk during repair.

It is shorter than the time that a node waits for its threads at shutdown.
"""

NeighbourLookup = Callable[[], tuple[Member | None, tuple[Member, ...]]]
"""A callable that returns this node's current predecessor and successors."""


class RepairPeers(Protocol):
    """The subset of the ``Peers`` interface (``dht/transport/peers.py``) that block repair uses."""

    @property
    def member(self) -> Member: ...

    def ask(self, ask: Ask, timeout_s: float | None = None) -> Message: ...


RepairSteps = Generator[Ask | UseDisk | Sleep, Any, T]
"""A repair procedure. ``Ask`` can raise ClusterError, and ``Sleep`` ends early on shutdown."""


class RepairPace(msgspec.Struct, frozen=True):
    """Settings for how often and how fast block repair runs.

    Args:
        settle_s: how long the neighbours must be stable before a pass runs.
        interval_s: seconds between passes while nothing changes.
        bytes_per_s_max: rate limit for data that is transferred, or read for verification.
        handover_s_max: time limit for handing over blocks when the node leaves.
    """

    settle_s: float
    interval_s: float
    bytes_per_s_max: float
    handover_s_max: float


class BlockRepair:
    """Runs a node's ``RepairPlanner`` against its block store.

    Args:
        end_job: stops a job on this node and deletes its temporary blocks, or all its blocks if the
            second argument is true.
        ended_jobs: persists the list of deleted jobs across restarts.
        deleted_jobs_max: maximum number of deleted jobs to remember.
        changed: called with the name of each block that is added or removed. It must not block.
        room: monitors the node's free disk space. If None, blocks are accepted until the disk is
            full.
        planner: the factory for the planner.
    """

    def __init__(
        self,
        *,
        peers: RepairPeers,
        view: NeighbourLookup,
        store: BlockStore,
        clock: Clock,
        replicas: int,
        pace: RepairPace,
        end_job: Callable[[str, bool], object],
        ended_jobs: DeletionLog | None = None,
        deleted_jobs_max: int = DELETED_JOBS_MAX,
        changed: Callable[[str], None] = lambda name: None,
        room: DiskSpaceMonitor | None = None,
        planner: Callable[..., RepairPlanner] = RepairPlanner,
    ) -> None:
        self._peers = peers
        self._clock = clock
        self._ended_jobs = ended_jobs
        # Whether the last write to the log of deleted jobs succeeded.
        self._can_log_deletions = True
        self._store = store
        self._room = room
        self._settings = pace
        self._end_job = end_job
        self._rate_limit = RateLimit(pace.bytes_per_s_max, clock)
        self._stop = threading.Event()
        self._inventory = LiveInventory(store, changed)
        self._planner = planner(
            peers.member,
            view,
            self._inventory.value,
            now_s=clock.now_s,
            deleted_jobs_max=deleted_jobs_max,
            replicas=replicas,
            settle_s=pace.settle_s,
            interval_s=pace.interval_s,
            unchecked=[ref.name for ref in store.refs()],
        )
        self.deletions = self._planner.deletions
        for job, age_s in ended_jobs.known() if ended_jobs is not None else ():
            self._planner.ended(job, age_s)
        self.bytes_moved = 0

    def handle(self, message: CompareArc | GetArcs | FindMissingBlocks | DamagedBlock) -> Message:
        with self._inventory:
            return self._planner.handle(message)

    def refuses(self, ref: BlockRef) -> Rejected | None:
        """Return the reason why this node must reject a block, or None if it can be stored."""
        with self._inventory as inventory:
            refusal = self._planner.find_rejection_reason(ref)
            is_stored = inventory.named(ref.name) == ref
        if refusal is None and not is_stored and (full := self._disk_full_reason()):
            return Rejected(full)
        return refusal

    def ended(self, ended: EndedJob) -> None:
        """Delete a finished job's blocks, and prevent repair from restoring them."""
        with self._inventory:
            is_new = self._planner.ended(ended)
        self._end(ended, is_new=is_new)

    def describe_delay(self) -> str:
        """Return a warning if blocks have been under-replicated for too long, or else ""."""
        since_s = self._planner.behind_since_s
        problems = self._planner.problems
        late_s = 0.0 if since_s is None else self._clock.now_s() - since_s
        if late_s <= LATE_INTERVALS * self._settings.interval_s or not problems:
            return ""
        return f"blocks have had too few copies for {late_s:.0f} s: {problems[0]}"

    @property
    def short(self) -> int:
        """The number of blocks owned by this node that were under-replicated in the last pass."""
        return self._planner.short

    def step(self) -> None:
        """Run one repair step. Only one thread may call this method."""
        perform(self.steps(), self._execute)

    def stop(self) -> None:
        """Ask the running repair step to stop as soon as possible."""
        self._stop.set()

    def hand_over(self) -> None:
        """Hand over this node's blocks before it leaves. Call this after the last repair step."""
        perform(self.handover_procedure(), self._execute)

    def _execute(self, effect: Ask | UseDisk | Sleep) -> object:
        match effect:
            case Ask():
                bulk = isinstance(effect.message, BULK)
                return self._peers.ask(effect, CHUNK_TIMEOUT_S if bulk else None)
            case UseDisk(call):
                return call()
            case Sleep(seconds):
                return self._stop.wait(seconds)

    def steps(self) -> RepairSteps[RepairReport]:
        report = yield from self._translate_procedure(self._planner.step())
        # Do not log problems during shutdown, because the shutdown itself causes them.
        if not self._stop.is_set():
            for text in report.replaced:
                log.info(text)
            for text in report.not_replaced:
                log.warning(text)
            if report.repair_pass is not None and report.repair_pass.problems:
                log.info(
                    "re-replication failed and will be retried: %s",
                    "; ".join(report.repair_pass.problems[:5]),
                )
        return report

    def handover_procedure(self) -> RepairSteps[tuple[str, ...]]:
        """Hand over this node's blocks to the next members of their replica groups.

        Stop after ``handover_s_max``, and return the reasons why any blocks were not handed over.
        """
        self._stop.clear()
        problems = yield from self._translate_procedure(
            self._planner.hand_over(self._settings.handover_s_max)
        )
        if problems:
            texts = "; ".join(problems[:5])
            log.info(
                "%s is leaving without having handed over all blocks: %s", self._peers.member, texts
            )
        return problems

    def _translate_procedure(self, procedure: BlockProcedure[T]) -> RepairSteps[T]:
        return translate_effects(procedure, self._translate, self._inventory)

    def _translate(self, effect: TransferEffect) -> RepairSteps[object]:
        match effect:
            case Ask():
                self._raise_if_stopping()
                reply = yield effect
                if isinstance(effect.message, PutChunk):
                    self.bytes_moved += len(effect.message.data)
                return reply
            case Throttle(size_bytes):
                # A departing node has limited time, so it ignores the rate limit.
                if not self._planner.leaving and (wait_s := self._rate_limit.take(size_bytes)):
                    yield Sleep(wait_s)
                self._raise_if_stopping()
            case LoadPiece(ref, offset, length_bytes):
                return (yield UseDisk(partial(self._load, ref, offset, length_bytes)))
            case StorePiece(ref, offset, data):
                return (yield UseDisk(partial(self._store_chunk, ref, offset, data)))
            case VerifyBlock(name):
                return (yield UseDisk(partial(self._store.delete_if_damaged, name)))
            case DiscardBlock(ref):
                self._store.discard(ref.name)
            case DeleteJobBlocks(job):
                self._end(job, is_new=True)
            case Sleep():
                yield effect
            case _:
                raise AssertionError(f"{effect} is not asked for in repair")
        return None

    def _end(self, job: EndedJob, *, is_new: bool) -> None:
        if is_new and self._ended_jobs is not None:
            try:
                self._ended_jobs.add(job)
                self._can_log_deletions = True
            except OSError as error:
                # Warn only once, or a full disk would cause a log line for every job.
                if self._can_log_deletions:
                    log.warning(
                        "the list of ended jobs cannot be written to disk at the moment: %s", error
                    )
                self._can_log_deletions = False
        self._end_job(job.job_id, job.blocks)

    def _load(self, ref: BlockRef, offset: int, length_bytes: int) -> bytes:
        try:
            return self._store.read(ref.name, offset, length_bytes)[0]
        except OSError as error:
            raise BlockMissingError(f"block {ref.name} cannot be read: {error}") from error

    def _disk_full_reason(self) -> str:
        return "" if self._room is None else self._room.refusal()

    def _store_chunk(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        if full := self._disk_full_reason():
            raise Refused(full)
        try:
            whole = self._store.put_chunk(ref, offset, data)
        except OSError as error:
            raise Refused(f"block {ref.name} could not be stored here: {error}") from error
        self.bytes_moved += len(data)
        return whole

    def _raise_if_stopping(self) -> None:
        if self._stop.is_set():
            raise Unreachable("this node is stopping")


class RateLimit:
    """Limits the average transfer rate to ``bytes_per_s_max``. Idle time does not permit bursts.

    Only one caller at a time may use this class.
    """

    def __init__(self, bytes_per_s_max: float, clock: Clock) -> None:
        self._bytes_per_s_max = bytes_per_s_max
        self._clock = clock
        self._free_at_s = clock.now_s()

    def take(self, size_bytes: int) -> float:
        """Reserve ``size_bytes`` bytes, and return the seconds to wait before transferring them."""
        now_s = self._clock.now_s()
        start_s = max(now_s, self._free_at_s)
        self._free_at_s = start_s + size_bytes / self._bytes_per_s_max
        return start_s - now_s


class LiveInventory:
    """A thread-safe block inventory that is updated whenever its lock is acquired.

    The store reports only which names have changed. Their current blocks are looked up when the
    lock is acquired, so the order of the reports does not matter.

    Args:
        also: a second callback for each changed name, because a store supports only one watcher.
    """

    def __init__(self, store: BlockStore, also: Callable[[str], None]) -> None:
        def changed(name: str) -> None:
            self._changed.append(name)
            also(name)

        self._store = store
        self._lock = threading.Lock()
        self._changed: deque[str] = deque()
        store.watch(changed)
        self.value = Inventory(store.refs())
        """The inventory, which may be accessed only while the lock is held."""

    def __enter__(self) -> Inventory:
        self._lock.acquire()
        while self._changed:
            name = self._changed.popleft()
            self.value.set(name, self._store.ref_of(name))
        return self.value

    def __exit__(self, *error: object) -> None:
        self._lock.release()
