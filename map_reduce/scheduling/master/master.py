"""Runs the master of one job.

The master passes events to the job's scheduler (``jobs/scheduler.py``), which makes all decisions,
and executes these decisions. Events come from the node's request handlers, from responses to
orders, from the node directory, from the journal when a batch has been written, and from the clock.
They wait in the job's queue (``mailbox.py``).

    claim the epoch ──▶ the first master? ── no ─▶ read the ledger, ask all nodes what they run
          │                   │ yes                     │
      already taken           ▼                         ▼
          │             NodesKnown ──▶ the queue ◀── TakenOver
          ▼                              │ │
        Fenced ◀── a write is rejected ──┘ └──▶ the final state is written: notify all nodes

A pipeline has one scheduler per stage (``jobs/stages.py``). Once a stage's summary is written, the
master continues with the next stage's scheduler. If the job has a cache, another thread first
stores the stage there (``stage_completion.py``). Status requests are served from the master's state
(``state.py``).

The node's masters share a thread pool. One thread at a time handles a job's events, in order, and a
job without events has no thread. On a standalone node (``MasterContext.alone``), the thread that
delivers an event also handles it. A small job thus needs no second thread, which would have to wait
for the GIL each time; the user's script can hold the GIL for seconds. Slow work is written as steps
(``scheduling/effects.py``), so that the job simulator can run this master too.

Event handling never waits for a record, so a slow ledger does not delay decisions. Other threads
write the batches, one at a time, and retry while the record's members are unreachable. The lease is
not renewed during that time, so a node that can reach the members can take over.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple, TypeVar

import msgspec

from map_reduce._version import VERSION
from map_reduce.dht.records.lease import Lease
from map_reduce.dht.records.record import Birth
from map_reduce.dht.transport.effects import Sleep
from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER
from map_reduce.errors import ClusterError, MapReduceError, ProtocolError
from map_reduce.messages import (
    CUT_OFF,
    AttemptEnded,
    AttemptReport,
    AttemptsRunning,
    BlockRef,
    Busy,
    Done,
    EndJob,
    Failure,
    GetJob,
    GetTasks,
    ItemResponse,
    JobFinished,
    JobSpec,
    JobStatus,
    Message,
    NoJob,
    PartialOutputsReady,
    RecordsReturned,
)
from map_reduce.messages.timeouts import RENEWALS_PER_LEASE
from map_reduce.scheduling.effects import Steps, ThreadGroup
from map_reduce.scheduling.history.entries import build_entry
from map_reduce.scheduling.jobs.effects import (
    Allow,
    Commit,
    Finish,
    SchedulerEffect,
    Share,
    Start,
    Stop,
    Withdraw,
)
from map_reduce.scheduling.jobs.events import (
    Cancel,
    Committed,
    Event,
    NodesKnown,
    TakenOver,
    Tick,
)
from map_reduce.scheduling.jobs.partitioning import check_partition_count
from map_reduce.scheduling.jobs.scheduler import JobScheduler
from map_reduce.scheduling.jobs.stages import StageSequence
from map_reduce.scheduling.jobs.stored_state import JobEnd, StageEnd
from map_reduce.scheduling.jobs.tasks import StageTasks
from map_reduce.scheduling.master.adoption import RestoredWorkSearch, collect_holdings
from map_reduce.scheduling.master.context import EndedStage, MasterContext
from map_reduce.scheduling.master.journal import FencedError, Journal
from map_reduce.scheduling.master.leases import JobLease
from map_reduce.scheduling.master.mailbox import Mailbox, MailboxFull
from map_reduce.scheduling.master.orders import Orders, strip_quota_lease
from map_reduce.scheduling.master.specification import read_specification
from map_reduce.scheduling.master.stage_completion import StageFinisher
from map_reduce.scheduling.master.state import MasterState

log = logging.getLogger(__name__)

T = TypeVar("T")

EVENTS_MAX = 100_000
"""Maximum number of events in a job's queue."""

EVENTS_PER_RUN_MAX = 32
"""Maximum number of events that a master handles before it sends orders and yields its thread."""

END_S_MAX = 2.0
"""Maximum time that closing a master waits for the current event to be handled."""

RETRY_S = 0.25
"""Delay between tries to become master while the record's members are unreachable."""

OTHER_PROTOCOL = (
    f"another version of map-reduce started it, and the nodes now run {VERSION}, which cannot "
    "continue it. Submit it again. Its cached calls are kept, and will not be repeated"
)
"""Why a job fails whose pickled plan and stored progress belong to another release."""


def reported_job_id(report: AttemptReport | AttemptsRunning) -> str:
    """Return the id of the job that a node's report refers to."""
    if isinstance(report, AttemptEnded | RecordsReturned | PartialOutputsReady):
        return report.attempt.job_id
    return report.job_id


class _Superseded:
    """Queue event: a write was rejected, because another master has taken over."""

    def __init__(self, lease: Lease) -> None:
        self.lease = lease


class _Shutdown:
    """Queue event that stops the master."""


class _StageStored(NamedTuple):
    """Queue event: a stage has been stored in the cache, or storing it has failed."""

    end: StageEnd


_QueueItem = Event | _Superseded | _Shutdown | _StageStored


class JobMaster:
    """The master of one job, which handles the job's events in order.

    Args:
        seen: the previous master's lease. Its epoch is 0 if the job has had no master.
        on_leave: called when this node fails to become the job's master, or stops being it.
    """

    def __init__(
        self,
        context: MasterContext,
        job_id: str,
        spec: BlockRef,
        seen: Lease,
        on_leave: Callable[[JobMaster, Lease | None], None],
    ) -> None:
        self.job_id = job_id
        self.spec_ref = spec
        self.state = MasterState(context, job_id, spec, is_takeover=seen.epoch > 0)
        self.ended_s: float | None = None
        self.result_ttl_s = 0.0  # 0 means the node's default
        self._context = context
        self._seen_epoch = seen.epoch
        self._seen_master = seen.master
        self._on_leave = on_leave
        self._mailbox: Mailbox[_QueueItem] = Mailbox(Tick(), EVENTS_MAX)
        self._stopped = threading.Event()
        self._thread_id = 0  # the thread that is handling an event, or 0
        # These three are set while this node becomes the master.
        self._orders: Orders | None = None
        self._search: RestoredWorkSearch | None = None
        self._stage_finisher: StageFinisher | None = None
        self._cleanup = ExitStack()
        self._closing = threading.Event()
        self._lock = self.state.lock
        self._started_s = context.clock.now_s()
        self._writing = False
        self._pending_batch: Commit | None = None
        self._cancel = ""
        self._is_waiting = False  # whether the job's record is unreachable
        self._end_notice: EndJob | None = None

    def put(self, event: _QueueItem) -> bool:
        """Queue an event. Return False if the queue is full."""
        try:
            needs_thread = self._mailbox.put(event)
        except MailboxFull:
            log.error("job %s: %d events are waiting; one was dropped", self.job_id, EVENTS_MAX)
            return False
        if needs_thread:
            self._context.run(ThreadGroup.EVENTS, self._process_events())
        return True

    def handle_report(self, report: AttemptReport | AttemptsRunning) -> ItemResponse:
        """Queue a node's report about its attempts, and return the response."""
        if self.ended_s is not None:
            return JobFinished(self.job_id)
        if not self.is_claimed:
            return NoJob(self.job_id)
        return Done() if self.put(report) else Busy()

    def _enqueue_and_process(self, event: _QueueItem) -> Steps[None]:
        """Queue an event, and handle it in this thread unless another thread is active."""
        if self._mailbox.put(event, force=True):
            yield from self._process_events()

    def tick(self) -> Steps[None]:
        """Handle a timer tick ahead of all queued events."""
        if self._mailbox.put_tick():
            yield from self._process_events()

    @property
    def current_epoch(self) -> int:
        """The epoch that this master holds or is claiming, or ``CUT_OFF`` if it cannot write."""
        with self._lock:
            journal = self.state.journal
            alive_s = self._started_s if journal is None else journal.wrote_s
            lease_s = self._context.leases.lease_s if journal is None else journal.lease_s
            quiet_s = self._context.clock.now_s() - alive_s
            alive = quiet_s < lease_s or self.ended_s is not None
            return self._seen_epoch + 1 if alive else CUT_OFF

    @property
    def is_claimed(self) -> bool:
        """Whether this node has claimed the job. Until it has, it rejects reports from nodes."""
        with self._lock:
            return self.state.journal is not None and self.state.journal.epoch > 0

    @property
    def is_stuck(self) -> bool:
        """Whether the job is blocked because too many members of its record are unreachable."""
        with self._lock:
            return bool(self.state.waiting_for)

    @property
    def final_phase(self) -> str:
        """The phase in which the job finished, or "" while it is running."""
        with self._lock:
            return "" if self.state.ending is None else self.state.ending.progress.phase

    @property
    def was_master(self) -> bool:
        return self.state.scheduler is not None

    def status(self, message: GetJob) -> JobStatus | Busy:
        """Handle a client's request for the job's progress and results."""
        return self.state.status(message)

    def tasks(self, message: GetTasks) -> Message:
        """Handle a client's request for the states of the job's tasks."""
        return self.state.tasks()

    def drop(self) -> None:
        """Stop the master without waiting for it, because the job is no longer needed."""
        self._closing.set()
        self.put(_Shutdown())

    def close(self) -> None:
        """Stop the master. If the job is unfinished, resign so that another node can take over."""
        self._closing.set()
        self.put(_Shutdown())
        if self._thread_id != threading.get_ident() and not self._stopped.wait(END_S_MAX):
            log.error("job %s: its master did not end within %g s", self.job_id, END_S_MAX)
        if (
            self.ended_s is None
            and self.state.journal is not None
            and self.state.scheduler is not None
        ):
            try:
                self._context.driver.finish(self.state.journal.resign())
            except ClusterError as error:
                log.info("job %s could not be handed over: %s", self.job_id, error)

    def begin(self) -> None:
        """Try to become the job's master. Call this only once."""
        self._cleanup.enter_context(self._context.leases.track_active_master())
        self._context.run(ThreadGroup.MASTERS, self._process_events())

    def _process_events(self) -> Steps[None]:
        """Handle events until the queue is empty or the job has finished.

        After ``EVENTS_PER_RUN_MAX`` events, yield the thread to other jobs.
        """
        self._thread_id = threading.get_ident()
        lease: Lease | None = None
        try:
            continues = self._orders is not None or (yield from self._become_master())
            handled = 0
            while continues and (event := self._next_event()) is not None:
                handled += 1
                is_last = handled == EVENTS_PER_RUN_MAX
                continues = self._dispatch(event, is_last)
                if continues and is_last:
                    self._thread_id = 0
                    self._context.driver.start(ThreadGroup.EVENTS, self._process_events())
                    return
            if continues:
                return
        except FencedError as fenced:
            lease = fenced.lease
            epoch = 0 if self.state.scheduler is None else self.state.scheduler.epoch
            if epoch:
                log.warning(
                    "job %s: this node was its master in epoch %d; %s has taken over with epoch "
                    "%d, and this node stops working on it",
                    *(self.job_id, epoch, lease.master, lease.epoch),
                )
        except MapReduceError as error:
            log.warning("job %s: its master on this node gave up: %s", self.job_id, error)
        except Exception as error:
            # This is a bug in the library, which the next master would hit too, so fail the job.
            log.exception("job %s: unexpected error in its master", self.job_id)
            yield from self._fail(f"its master failed: {type(error).__name__}: {error}")
        self._mailbox.close()
        self._cleanup.close()
        if self.ended_s is None:
            self._on_leave(self, lease)
        self._stopped.set()
        self._thread_id = 0

    def _next_event(self) -> _QueueItem | None:
        """Return the next event, or None if the mailbox is empty.

        Once None is returned, another thread can start handling events immediately.
        """
        self._thread_id = 0
        event = self._mailbox.take()
        if event is not None:
            self._thread_id = threading.get_ident()
        return event

    def _become_master(self) -> Steps[bool]:
        """Claim the job. Return whether this node is now the master of a running job."""
        context = self._context
        spec = yield from read_specification(self.spec_ref)
        birth = Birth.decode(spec.birth, self.job_id)
        me = context.me.member
        journal = Journal(
            context.clock,
            birth,
            me,
            JobLease(context.leases),
            lambda: context.me.allowance_s,
            context.ring_clock.timestamp_s,
        )
        with self._lock:
            self.state.name, self.state.journal = spec.name, journal
            self.state.owner, self.state.title = spec.owner, spec.title
            self.state.work_key = spec.work_key
            self.state.stages = stages = StageSequence(spec, is_on_engine=context.has_engine)
            self.state.submitted_at_s = spec.submitted_at_s
            self.result_ttl_s = spec.rules.result_ttl_s
        self._stage_finisher = StageFinisher(context, spec, stages, self._is_wanted)
        if not (yield from self._with_retries(partial(journal.claim, self._seen_epoch))):
            return False
        self._cancel = journal.state.cancel
        if spec.plan is not None and spec.plan.had_gpus:
            journal.had_gpus = True
        if journal.state.ending is not None:
            raise FencedError(self.job_id, Lease(journal.epoch, None))
        if spec.job_id != self.job_id:
            yield from self._fail(f"its specification belongs to job {spec.job_id[:80]!r}")
            return False
        # A dataset runs no tasks, so it does not depend on the release that has stored it.
        if spec.protocol != PROTOCOL_NUMBER and spec.dataset is None:
            yield from self._fail(OTHER_PROTOCOL, "JobError")
            return False
        ends = yield from self._with_retries(journal.read_stage_ends)
        if ends is None:
            return False
        with self._lock:
            for end, ref in ends:
                stages.advance(end, ref)
            spec, stage = stages.start_stage()
        try:
            check_partition_count(len(spec.splits), spec.partitions)
        except ProtocolError as error:
            # Fail the job, or every other node would take it over and hit the same error.
            yield from self._fail(str(error))
            return False
        journal.start_stage(stage.number, len(spec.splits), spec.partitions)
        first: Event = NodesKnown(context.nodes())
        if journal.epoch > 1:
            log.info("job %s: taken over with epoch %d", self.job_id, journal.epoch)
            written = yield from self._with_retries(
                partial(journal.read_ledger, len(spec.splits), spec.partitions)
            )
            if written is None:
                return False
            first = taken_over = yield from collect_holdings(context, journal, written)
            if self._seen_master not in taken_over.holdings:
                journal.lease.reset_stretch()
        elapsed_s = max(0.0, self.state.elapsed_s(journal.epoch > 1) - stages.elapsed_s)
        scheduler = self._create_scheduler(spec, stage, elapsed_s)
        with self._lock:
            self.state.scheduler = scheduler
        self._orders = Orders(
            context.orders, me.address, spec, journal.epoch, context.limits.timeout_s, self.put
        )
        self._search = RestoredWorkSearch(self.job_id, first, self.put)
        self._start_stage(first)
        self._orders.flush()
        # Notify clients last, because they compete for the CPU as soon as they wake up.
        context.changes.notify(self.job_id)
        return self.ended_s is None

    def _create_scheduler(self, spec: JobSpec, stage: StageTasks, elapsed_s: float) -> JobScheduler:
        context, previous = self._context, self.state.scheduler
        assert self.state.journal is not None
        return context.scheduler(
            spec,
            limits=context.limits,
            epoch=self.state.journal.naming_epoch,
            now_s=context.clock.now_s(),
            elapsed_s=elapsed_s,
            near=context.me.member if context.has_free_slot() else None,
            stage=stage,
            timeline=None if previous is None else previous.timeline,
            had_gpus=self.state.journal.had_gpus,
        )

    def _start_stage(self, first: Event) -> None:
        """Pass the first event to a new stage's scheduler."""
        assert self._stage_finisher is not None
        self._stage_finisher.delete_obsolete_data()
        self._handle(first)
        # Cancel right away, so that no tasks of a cancelled job are assigned.
        if self._cancel:
            self._handle(Cancel(self._cancel))

    def _finish_stage(self, ender: StageFinisher, end: StageEnd) -> None:
        """Advance past a finished stage, after storing it in the cache if it is cacheable."""

        def store(stage: EndedStage) -> Steps[None]:
            ender.store(stage)
            yield from self._enqueue_and_process(_StageStored(end))

        if (stage := ender.build_cache_entry(end)) is None:
            self._advance_stage(end)
        else:
            self._context.driver.start(ThreadGroup.STORERS, store(stage))

    def _is_wanted(self) -> bool:
        return not (self._cancel or self._closing.is_set() or self._stopped.is_set())

    def _advance_stage(self, end: StageEnd) -> None:
        """Start the next stage. The current stage's summary must already be written."""
        stages = self.state.stages
        journal = self.state.journal
        assert stages is not None
        assert journal is not None
        assert self._stage_finisher is not None
        with self._lock:
            stages.advance(end, journal.state.stages[-1])
            self._replace_scheduler(stages, journal, 0.0)
            self._stage_finisher.stage_end = None
        self._start_stage(NodesKnown(self._context.nodes()))

    def _restart(self, stages: StageSequence, ending: JobEnd) -> None:
        """Restart the job from its checkpoint, instead of recording the current stage's failure."""
        journal = self.state.journal
        assert journal is not None
        with self._lock:
            elapsed_s = stages.elapsed_s + ending.progress.elapsed_s
            stages.restart()
            journal.restarts = stages.restarts
            self._replace_scheduler(stages, journal, elapsed_s - stages.elapsed_s)
        log.warning(
            "job %s: the engine lost workers that held data between stages. The job starts "
            "again at stage %d, and keeps such data on this machine from now on",
            *(self.job_id, stages.number),
        )
        self._start_stage(NodesKnown(self._context.nodes()))

    def _replace_scheduler(self, stages: StageSequence, journal: Journal, elapsed_s: float) -> None:
        """Create the scheduler of the current stage. The caller holds the lock."""
        spec, stage = stages.start_stage()
        journal.start_stage(stage.number, len(spec.splits), spec.partitions)
        self.state.scheduler = self._create_scheduler(spec, stage, elapsed_s)

    def _fail(self, problem: str, kind: str = "JobLostError") -> Steps[None]:
        """Fail the job because of an error that occurred outside the scheduler."""
        failure = Failure(kind, f"job {self.job_id}: {problem}")
        with self._lock:
            journal = self.state.journal
            progress = msgspec.structs.replace(self.state.progress(), phase="failed")
            ending = JobEnd(
                progress,
                (),
                failure,
                name=self.state.name,
                submitted_at_s=self.state.submitted_at_s,
                owner=self.state.owner,
                title=self.state.title,
            )
        if journal is None or not journal.epoch:
            return
        try:
            yield from journal.write(Commit(0, (), None, ending, ()))
        except ClusterError as error:
            log.warning("job %s: its failure could not be written: %s", self.job_id, error)
            return
        with self._lock:
            self.state.ending = ending
        self._end()

    def _end(self) -> None:
        self.ended_s = self._context.clock.now_s()
        self._context.changes.notify(self.job_id)
        assert self._stage_finisher is not None
        self._stage_finisher.delete_obsolete_data(has_ended=True)
        past = self._add_to_history()
        with self._lock:
            self._end_notice = EndJob(self.job_id, blocks=False, past=past)
            waits = self.state.ending is not None and self.state.ending.has_results_inline
        if not waits or self._closing.is_set():
            self.announce_end()

    def announce_end(self) -> None:
        """Notify all nodes that the job has finished, unless they have already been notified.

        If the results are stored inline in the job's final state, the master delays this call
        briefly. The client usually releases such a job immediately, and then one message per node
        is enough. Larger results take time and memory to fetch, so the job's workers should not
        stay alive in the meantime.
        """
        if (message := self.take_end_notice()) is not None:
            self._context.broadcast(message)

    def take_end_notice(self) -> EndJob | None:
        """Remove and return the unsent ``EndJob`` message, if any. The caller must send it."""
        with self._lock:
            message = self._end_notice
            self._end_notice = None
        return message

    def _add_to_history(self) -> bytes:
        """Add the job's stored final state to the history, and return the encoded entry."""
        journal = self.state.journal
        if journal is None or journal.state.ending is None:
            return b""
        self._context.ended(journal.state.ending.progress.phase)
        return self._context.note_past(
            build_entry(self.job_id, journal.epoch, journal.state.ending)
        )

    def _with_retries(self, call: Callable[[], Steps[T]]) -> Steps[T | None]:
        """Retry an operation until the record's members are reachable, and return its result.

        Return None if the master is closed first.
        """
        while not self._closing.is_set():
            try:
                result = yield from call()
            except FencedError:
                raise
            except ClusterError as error:
                yield from self._wait_for_record(error)
            else:
                with self._lock:
                    self._is_waiting, self.state.waiting_for = False, ()
                return result
            yield Sleep(RETRY_S, self._closing)
        return None

    def _wait_for_record(self, error: ClusterError) -> Steps[None]:
        """Find out which members of the record are unresponsive. Log only the first failure."""
        assert self.state.journal is not None
        if not self._is_waiting:
            log.info("job %s is waiting for its stored state: %s", self.job_id, error)
        silent = yield from self.state.journal.find_unresponsive_members()
        with self._lock:
            self._is_waiting, self.state.waiting_for = True, silent

    def _dispatch(self, event: _QueueItem, is_last: bool) -> bool:
        """Handle an event from the mailbox, and return whether the master should keep running.

        Args:
            is_last: whether this is the last event before the orders are sent.
        """
        assert self._orders is not None
        if isinstance(event, Tick):
            event = Cancel(self._cancel) if self._cancel else event
            self._schedule_write()
        # Remember the cancellation here, because between two stages no scheduler would retain it.
        if isinstance(event, Cancel):
            self._cancel = event.reason
        if isinstance(event, _Shutdown):
            return False
        if isinstance(event, _Superseded):
            raise FencedError(self.job_id, event.lease)
        if isinstance(event, _StageStored):
            self._advance_stage(event.end)
        else:
            self._handle(event)
        if isinstance(event, NodesKnown | Tick):
            self._query_new_nodes(event)
        if self.ended_s is not None or is_last or not self._mailbox:
            self._orders.flush()
        return self.ended_s is None

    def _query_new_nodes(self, event: NodesKnown | Tick) -> None:
        """Query newly joined nodes for map outputs that they kept from before a restart."""
        assert self._search is not None
        assert self.state.journal is not None
        if isinstance(event, NodesKnown):
            self._search.update_nodes(event)
        if (steps := self._search.next_round(self.state.journal.stage)) is not None:
            self._context.run(ThreadGroup.SENDERS, steps)

    def _handle(self, event: Event) -> None:
        with self._lock:
            scheduler = self.state.scheduler
            journal = self.state.journal
            assert scheduler is not None
            assert journal is not None
            assert self._stage_finisher is not None
            ready = scheduler.parts_ready
            awaited_gpus = scheduler.awaits_gpus
            effects = scheduler.handle(event, self._context.clock.now_s())
            has_first_gpus = scheduler.had_gpus and not journal.had_gpus
            journal.had_gpus = scheduler.had_gpus
            # Set the final state under the same lock, so that no status shows a half-finished job.
            for effect in effects:
                if isinstance(effect, Finish):
                    self.state.ending = self._stage_finisher.job_end
        if log.isEnabledFor(logging.DEBUG):
            decisions = "; ".join(map(_describe, effects)) or "nothing"
            log.debug("job %s: %s, so: %s", self.job_id, _describe(event), decisions)
        # Record the first GPU node now, so that the next master knows about it even if this master
        # dies before it renews its lease.
        if has_first_gpus:
            self._schedule_write()
        for effect in effects:
            self._execute(effect)
        if scheduler.parts_ready > ready or scheduler.awaits_gpus != awaited_gpus:
            self._context.changes.notify(self.job_id)

    def _execute(self, effect: SchedulerEffect) -> None:
        scheduler = self.state.scheduler
        ender = self._stage_finisher
        assert self._orders is not None
        assert scheduler is not None
        assert ender is not None
        if isinstance(effect, Start):
            if scheduler.calls is not None and self._may_be_superseded:
                effect = strip_quota_lease(effect)
            self._orders.start(effect, scheduler.ledger.stage)
        elif isinstance(effect, Stop):
            self._orders.stop(effect)
        elif isinstance(effect, Withdraw):
            self._orders.withdraw(effect)
        elif isinstance(effect, Share):
            self._orders.share(effect)
        elif isinstance(effect, Allow):
            if not self._may_be_superseded:
                self._orders.update_quota(effect)
        elif isinstance(effect, Commit):
            stages = self.state.stages
            assert stages is not None
            is_read = scheduler.stream is not None and scheduler.stream.is_read
            if effect.ending is not None and stages.needs_restart(effect.ending) and not is_read:
                self._restart(stages, effect.ending)
                return
            with self._lock:
                batch = ender.decide(effect, scheduler.ledger)
            if ender.awaits_item_results:
                self._context.run(ThreadGroup.WRITERS, self._commit_after_results(ender, batch))
            else:
                self._commit(batch)
        elif ender.stage_end is not None:
            self._finish_stage(ender, ender.stage_end)
        else:
            self._end()

    def _commit_after_results(self, ender: StageFinisher, batch: Commit) -> Steps[None]:
        # The batch is not pending yet, so the lease is still renewed during this wait.
        yield from ender.store_item_results(self._closing)
        if not (self._closing.is_set() or self._stopped.is_set()):
            self._commit(batch)

    def _commit(self, batch: Commit) -> None:
        with self._lock:
            self._pending_batch = batch
        self._schedule_write()

    @property
    def _may_be_superseded(self) -> bool:
        """Whether another master might have taken over the job and be granting call quotas."""
        return (
            math.isfinite(self._context.limits.allowance_lease_s) and self.current_epoch == CUT_OFF
        )

    def _schedule_write(self) -> None:
        """Renew the lease if it is due, and otherwise write the pending batch.

        The lease has priority, because a large job always has a pending batch. Each write of the
        job's record also reads what other nodes have stored there, such as a cancellation.
        """
        with self._lock:
            journal = self.state.journal
            assert journal is not None
            renew_s = min(journal.lease_s, journal.lease.length_s) / RENEWALS_PER_LEASE
            due = self._context.clock.now_s() - journal.renewed_s >= renew_s
            due = due or journal.had_gpus != journal.state.had_gpus
            if self._writing or not (due or self._pending_batch):
                return
            self._writing = True
            batch = None if due else self._pending_batch
        self._context.run(ThreadGroup.WRITERS, self._write(journal, batch))

    def _write(self, journal: Journal, batch: Commit | None) -> Steps[None]:
        try:
            if batch is None:
                yield from journal.renew()
            else:
                yield from journal.write(batch)
            self._cancel = journal.state.cancel or self._cancel
        except FencedError as fenced:
            self.put(_Superseded(fenced.lease))
            # ``_writing`` stays set, so this master never writes again.
            return
        except ClusterError as error:
            yield from self._wait_for_record(error)
            with self._lock:
                self._writing = False
            # The next tick retries the write.
            return
        except Exception as error:
            # This is a bug in the library. Fail the job, or it could not even be cancelled.
            log.exception("job %s: the state of its master cannot be encoded", self.job_id)
            yield from self._fail(
                f"its master cannot write its state: {type(error).__name__}: {error}"
            )
            return
        with self._lock:
            self._writing = False
            self._is_waiting, self.state.waiting_for = False, ()
            if batch is not None:
                self._pending_batch = None
            waiting = self._pending_batch is not None
        if waiting:
            self._schedule_write()
        if batch is not None:
            yield from self._enqueue_and_process(Committed(batch.number))


def _describe(item: Event | SchedulerEffect) -> str:
    """Describe an event or effect for the log, without any of the user's data."""
    details = [getattr(item, name, "") for name in ("number", "attempt", "node", "reason")]
    if isinstance(item, AttemptEnded):
        details.append(type(item.outcome).__name__)
    if isinstance(item, NodesKnown | TakenOver):
        details += [f"{node.member} {node.slots}" for node in item.nodes]
    if isinstance(item, TakenOver):
        counted = (len(item.written.maps), len(item.written.finals))
        running = [str(id_) for holding in item.holdings.values() for id_ in holding.attempts]
        details += [f"{counted[0]} maps and {counted[1]} finals done", *running]
    return " ".join([type(item).__name__, *(str(detail) for detail in details if detail != "")])
