"""Runs the master of one job.

The master passes events to the job's scheduler and carries out its decisions. Only the scheduler
(``jobs/scheduler.py``) decides. The events come from the node's handlers, from the answers to
orders, from the directory of nodes, from the journal when a batch is written, and from the clock.
They wait in the job's queue (``mailbox.py``).

    claim the epoch ──▶ the first master? ── no ─▶ read the ledger, ask all nodes what they run
          │                   │ yes                     │
       another node's         ▼                         ▼
          │             NodesKnown ──▶ the queue ◀── TakenOver
          ▼                              │ │
        Fenced ◀── a write is refused ───┘ └──▶ the end is written: notify all nodes

A pipeline has one scheduler for each stage (``jobs/stages.py``). When the end of a stage is
written, the master goes on with the scheduler of the next one. If the job has a cache, another
thread stores the stage there first (``stage_completion.py``). Questions about the job are answered
from the master's state (``state.py``).

The node's masters share a pool of threads. One thread at a time handles a job's events, in order; a
job without events has no thread. On a node that is alone (``MasterContext.alone``), the thread that
brings an event also handles it. So a small job needs no second thread, which would have to wait for
the interpreter's lock each time, and the user's script can hold that lock for seconds. Slow work is
written as steps (``scheduling/effects.py``), so the simulator of jobs can run this master too.

This thread never waits for a record, so a slow ledger delays no decision. Other threads write the
batches, one at a time, and retry while the record's members cannot be reached. The lease is not
renewed meanwhile, so a node that can reach the members can take over.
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

from map_reduce.dht.records.lease import Lease
from map_reduce.dht.records.record import Birth
from map_reduce.dht.transport.effects import Sleep
from map_reduce.errors import ClusterError, MapReduceError, ProtocolError
from map_reduce.messages import (
    CUT_OFF,
    Answer,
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
    GivenBack,
    JobOver,
    JobSpec,
    JobStatus,
    Message,
    NoJob,
    PiecesMade,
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
from map_reduce.scheduling.master.journal import Fenced, Journal
from map_reduce.scheduling.master.leases import JobLease
from map_reduce.scheduling.master.mailbox import Mailbox, MailboxFull
from map_reduce.scheduling.master.orders import Orders, without_lease
from map_reduce.scheduling.master.specification import read_specification
from map_reduce.scheduling.master.stage_completion import StageEnder
from map_reduce.scheduling.master.state import MasterState

log = logging.getLogger("map_reduce.jobs.master.master")

T = TypeVar("T")

EVENTS_MAX = 100_000

EVENTS_PER_RUN_MAX = 32
"""The master handles up to this many waiting events before it sends the resulting orders and
yields the thread to other jobs."""

END_S_MAX = 2.0
"""Closing a master waits at most this long for the event that it is handling."""

RETRY_S = 0.25
"""The pause between two tries to become master while the record's members can't be reached."""


def reported_job_id(report: AttemptReport | AttemptsRunning) -> str:
    """The id of the job that a node's report is about."""
    if isinstance(report, AttemptEnded | GivenBack | PiecesMade):
        return report.attempt.job_id
    return report.job_id


class _Superseded:
    """Put in the queue when a write was refused."""

    def __init__(self, lease: Lease) -> None:
        self.lease = lease


class _Shutdown:
    """Put in the queue to end the master."""


class _StageStored(NamedTuple):
    """Put in the queue when the cache has a stage, or cannot have it."""

    end: StageEnd


_Mail = Event | _Superseded | _Shutdown | _StageStored


class JobMaster:
    """The master of one job: handles its events in order.

    Args:
        seen: the previous master's lease, with epoch 0 if there was none.
        on_leave: called when this node is not the job's master, or no longer is.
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
        self.result_ttl_s = 0.0  # 0: the node's setting
        self._context = context
        self._seen_epoch = seen.epoch
        self._seen_master = seen.master
        self._on_leave = on_leave
        self._mailbox: Mailbox[_Mail] = Mailbox(Tick(), EVENTS_MAX)
        self._stopped = threading.Event()
        self._thread_id = 0  # the thread that handles an event
        self._orders: Orders | None = None  # once this node is the master
        self._search: RestoredWorkSearch | None = None  # the same
        self._ender: StageEnder | None = None  # once the specification is read
        self._cleanup = ExitStack()
        self._closing = threading.Event()
        self._lock = self.state.lock
        self._started_s = context.clock.now_s()
        self._writing = False
        self._pending_batch: Commit | None = None
        self._cancel = ""
        self._is_waiting = False  # for its record
        self._end_notice: EndJob | None = None

    def put(self, event: _Mail) -> bool:
        """Queue an event. Returns False if the queue is full."""
        try:
            needs_thread = self._mailbox.put(event)
        except MailboxFull:
            log.error("job %s: %d events are waiting; one was dropped", self.job_id, EVENTS_MAX)
            return False
        if needs_thread:
            self._context.run(ThreadGroup.EVENTS, self._work())
        return True

    def handle_report(self, report: AttemptReport | AttemptsRunning) -> Answer:
        """Accept a node's report about its attempts."""
        if self.ended_s is not None:
            return JobOver(self.job_id)
        if not self.is_claimed:
            return NoJob(self.job_id)
        return Done() if self.put(report) else Busy()

    def _put_and_work(self, event: _Mail) -> Steps[None]:
        """Queue an event, and handle it in this thread unless another one is at work."""
        if self._mailbox.put(event, force=True):
            yield from self._work()

    def tick(self) -> Steps[None]:
        """Handle a tick before all waiting events."""
        if self._mailbox.put_tick():
            yield from self._work()

    @property
    def current_epoch(self) -> int:
        """The epoch in which this node is or becomes the master; ``CUT_OFF`` if it cannot write."""
        with self._lock:
            journal = self.state.journal
            alive_s = self._started_s if journal is None else journal.wrote_s
            lease_s = self._context.leases.lease_s if journal is None else journal.lease_s
            quiet_s = self._context.clock.now_s() - alive_s
            alive = quiet_s < lease_s or self.ended_s is not None
            return self._seen_epoch + 1 if alive else CUT_OFF

    @property
    def is_claimed(self) -> bool:
        """Whether this is or was the master. Until then, nodes' reports are not meant for it."""
        with self._lock:
            return self.state.journal is not None and self.state.journal.epoch > 0

    @property
    def is_stuck(self) -> bool:
        """Whether the job waits for nodes without which its record cannot be written."""
        with self._lock:
            return bool(self.state.waiting_for)

    @property
    def final_phase(self) -> str:
        """The phase in which the job has ended, or "" while it runs."""
        with self._lock:
            return "" if self.state.ending is None else self.state.ending.progress.phase

    @property
    def was_master(self) -> bool:
        return self.state.scheduler is not None

    def status(self, message: GetJob) -> JobStatus | Busy:
        """Answer a client's request for the job's progress and results."""
        return self.state.status(message)

    def tasks(self, message: GetTasks) -> Message:
        """Answer a client's request for the states of the job's tasks."""
        return self.state.tasks()

    def drop(self) -> None:
        """End the master soon, because the job is no longer wanted."""
        self._closing.set()
        self.put(_Shutdown())

    def close(self) -> None:
        """End the master. If the job has not ended, another node can take it over at once."""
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
        """Try to become the master. Called once."""
        self._cleanup.enter_context(self._context.leases.counting_master())
        self._context.run(ThreadGroup.MASTERS, self._work())

    def _work(self) -> Steps[None]:
        """Handle events until none are left or the job has ended. Yield the thread to other jobs
        after ``EVENTS_PER_RUN_MAX`` events."""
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
                    self._context.driver.start(ThreadGroup.EVENTS, self._work())
                    return
            if continues:
                return
        except Fenced as fenced:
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
        except Exception as error:  # a defect in this library, which the next master would hit too
            log.exception("job %s: unexpected error in its master", self.job_id)
            yield from self._fail(f"its master failed: {type(error).__name__}: {error}")
        self._mailbox.close()
        self._cleanup.close()
        if self.ended_s is None:
            self._on_leave(self, lease)
        self._stopped.set()
        self._thread_id = 0

    def _next_event(self) -> _Mail | None:
        """Take the next event. After None, another thread can be at work at once."""
        self._thread_id = 0
        event = self._mailbox.take()
        if event is not None:
            self._thread_id = threading.get_ident()
        return event

    def _become_master(self) -> Steps[bool]:
        """Claim the job. Returns whether this is the master now and the job goes on."""
        context = self._context
        spec = yield from read_specification(self.spec_ref)
        birth = Birth.decode(spec.birth, self.job_id)
        me = context.me.member
        journal = Journal(
            context.clock, birth, me, JobLease(context.leases), lambda: context.me.allowance_s
        )
        with self._lock:
            self.state.name, self.state.journal = spec.name, journal
            self.state.owner, self.state.title = spec.owner, spec.title
            self.state.work_key = spec.work_key
            self.state.stages = stages = StageSequence(spec, is_on_engine=context.has_engine)
            self.state.submitted_at_s = spec.submitted_at_s
            self.result_ttl_s = spec.rules.result_ttl_s
        self._ender = StageEnder(context, spec, stages, self._is_wanted)
        if not (yield from self._with_retries(partial(journal.claim, self._seen_epoch))):
            return False
        self._cancel = journal.state.cancel
        if spec.plan is not None and spec.plan.had_gpus:
            journal.had_gpus = True
        if journal.state.ending is not None:
            raise Fenced(self.job_id, Lease(journal.epoch, None))
        if spec.job_id != self.job_id:
            yield from self._fail(f"its specification belongs to job {spec.job_id[:80]!r}")
            return False
        ends = yield from self._with_retries(journal.read_stage_ends)
        if ends is None:
            return False
        with self._lock:
            for end, ref in ends:
                stages.advance(end, ref)
            spec, stage = stages.begin()
        try:
            check_partition_count(len(spec.splits), spec.partitions)
        except ProtocolError as error:
            yield from self._fail(str(error))  # otherwise one node after another would try
            return False
        journal.begin_stage(stage.number, len(spec.splits), spec.partitions)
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
                journal.lease.note_predecessor_gone()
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
        context.changes.note(self.job_id)  # last, since clients wake up and want the processor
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
        """Hand a new scheduler its first event."""
        assert self._ender is not None
        self._ender.delete_obsolete_data()
        self._handle(first)
        if self._cancel:  # give out no task of a job that will be cancelled
            self._handle(Cancel(self._cancel))

    def _finish_stage(self, ender: StageEnder, end: StageEnd) -> None:
        """Go on after the end of a stage was written: at once, or when the cache has the stage."""

        def store(stage: EndedStage) -> Steps[None]:
            ender.store(stage)
            yield from self._put_and_work(_StageStored(end))

        if (stage := ender.to_store(end)) is None:
            self._advance_stage(end)
        else:
            self._context.driver.start(ThreadGroup.STORERS, store(stage))

    def _is_wanted(self) -> bool:
        return not (self._cancel or self._closing.is_set() or self._stopped.is_set())

    def _advance_stage(self, end: StageEnd) -> None:
        """Go on to the next stage, after the end of the current one was written."""
        stages = self.state.stages
        journal = self.state.journal
        assert stages is not None
        assert journal is not None
        assert self._ender is not None
        with self._lock:
            stages.advance(end, journal.state.stages[-1])
            self._replace_scheduler(stages, journal, 0.0)
            self._ender.stage_end = None
        self._start_stage(NodesKnown(self._context.nodes()))

    def _restart(self, stages: StageSequence, ending: JobEnd) -> None:
        """Go back to the job's checkpoint, instead of writing the current stage's failure."""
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
        spec, stage = stages.begin()
        journal.begin_stage(stage.number, len(spec.splits), spec.partitions)
        self.state.scheduler = self._create_scheduler(spec, stage, elapsed_s)

    def _fail(self, problem: str) -> Steps[None]:
        """End the job for a reason that the scheduler does not know."""
        failure = Failure("JobLostError", f"job {self.job_id}: {problem}")
        with self._lock:
            journal = self.state.journal
            progress = msgspec.structs.replace(self.state.progress(), phase="failed")
            ending = JobEnd(
                progress,
                (),
                failure,
                name=self.state.name,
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
        self._context.changes.note(self.job_id)
        assert self._ender is not None
        self._ender.delete_obsolete_data(has_ended=True)
        past = self._add_to_history()
        with self._lock:
            self._end_notice = EndJob(self.job_id, blocks=False, past=past)
            waits = self.state.ending is not None and self.state.ending.has_results_inline
        if not waits or self._closing.is_set():
            self.announce_end()

    def announce_end(self) -> None:
        """Announce the job's end to all nodes, unless that was done already.

        If the results come with the job's end, this waits for a moment: usually the client releases
        the job at once, and then one message to each node is enough. Larger results take time and
        memory to fetch, so the job's worker processes should not stay meanwhile.
        """
        if (message := self.take_end_notice()) is not None:
            self._context.broadcast(message)

    def take_end_notice(self) -> EndJob | None:
        """Return the message about the end if it was not sent yet. The caller sends it."""
        with self._lock:
            message = self._end_notice
            self._end_notice = None
        return message

    def _add_to_history(self) -> bytes:
        """Add the job to the history, as its record describes it to all nodes."""
        journal = self.state.journal
        if journal is None or journal.state.ending is None:
            return b""
        self._context.ended(journal.state.ending.progress.phase)
        return self._context.note_past(
            build_entry(self.job_id, journal.epoch, journal.state.ending)
        )

    def _with_retries(self, call: Callable[[], Steps[T]]) -> Steps[T | None]:
        """Retry the steps until the records' members can be reached; None if this node closes."""
        while not self._closing.is_set():
            try:
                result = yield from call()
            except Fenced:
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
        """Note which nodes are silent. Only the first of several failures is logged."""
        assert self.state.journal is not None
        if not self._is_waiting:
            log.info("job %s waits for its record: %s", self.job_id, error)
        silent = yield from self.state.journal.find_silent_members()
        with self._lock:
            self._is_waiting, self.state.waiting_for = True, silent

    def _dispatch(self, event: _Mail, is_last: bool) -> bool:
        """Handle an event from the mailbox. Returns whether the job goes on.

        Args:
            is_last: whether this is the last event before the orders are sent.
        """
        assert self._orders is not None
        if isinstance(event, Tick):
            event = Cancel(self._cancel) if self._cancel else event
            self._schedule_write()
        if isinstance(event, Cancel):  # between two stages, no scheduler would keep it
            self._cancel = event.reason
        if isinstance(event, _Shutdown):
            return False
        if isinstance(event, _Superseded):
            raise Fenced(self.job_id, event.lease)
        if isinstance(event, _StageStored):
            self._advance_stage(event.end)
        else:
            self._handle(event)
        if isinstance(event, NodesKnown | Tick):
            self._ask_new_nodes(event)
        if self.ended_s is not None or is_last or not self._mailbox:
            self._orders.flush()
        return self.ended_s is None

    def _ask_new_nodes(self, event: NodesKnown | Tick) -> None:
        """Ask nodes that have joined for map outputs from before a restart."""
        assert self._search is not None
        assert self.state.journal is not None
        if isinstance(event, NodesKnown):
            self._search.note_nodes(event)
        if (steps := self._search.next_round(self.state.journal.stage)) is not None:
            self._context.run(ThreadGroup.SENDERS, steps)

    def _handle(self, event: Event) -> None:
        with self._lock:
            scheduler = self.state.scheduler
            journal = self.state.journal
            assert scheduler is not None
            assert journal is not None
            assert self._ender is not None
            ready = scheduler.parts_ready
            awaited_gpus = scheduler.awaits_gpus
            effects = scheduler.handle(event, self._context.clock.now_s())
            has_first_gpus = scheduler.had_gpus and not journal.had_gpus
            journal.had_gpus = scheduler.had_gpus
            for effect in effects:  # under one lock, so status never shows half an end
                if isinstance(effect, Finish):
                    self.state.ending = self._ender.job_end
        if log.isEnabledFor(logging.DEBUG):
            decisions = "; ".join(map(_describe, effects)) or "nothing"
            log.debug("job %s: %s, so: %s", self.job_id, _describe(event), decisions)
        # The next master must know of the GPU node, even if this one dies before its next renewal.
        if has_first_gpus:
            self._schedule_write()
        for effect in effects:
            self._execute(effect)
        if scheduler.parts_ready > ready or scheduler.awaits_gpus != awaited_gpus:
            self._context.changes.note(self.job_id)

    def _execute(self, effect: SchedulerEffect) -> None:
        scheduler = self.state.scheduler
        ender = self._ender
        assert self._orders is not None
        assert scheduler is not None
        assert ender is not None
        if isinstance(effect, Start):
            if scheduler.calls is not None and self._may_be_superseded:
                effect = without_lease(effect)
            self._orders.start(effect, scheduler.ledger.stage)
        elif isinstance(effect, Stop):
            self._orders.stop(effect)
        elif isinstance(effect, Withdraw):
            self._orders.withdraw(effect)
        elif isinstance(effect, Share):
            self._orders.share(effect)
        elif isinstance(effect, Allow):
            if not self._may_be_superseded:
                self._orders.allow(effect)
        elif isinstance(effect, Commit):
            stages = self.state.stages
            assert stages is not None
            is_read = scheduler.stream is not None and scheduler.stream.is_read
            if effect.ending is not None and stages.needs_restart(effect.ending) and not is_read:
                self._restart(stages, effect.ending)
                return
            with self._lock:
                self._pending_batch = ender.decide(effect, scheduler.ledger)
            self._schedule_write()
        elif ender.stage_end is not None:
            self._finish_stage(ender, ender.stage_end)
        else:
            self._end()

    @property
    def _may_be_superseded(self) -> bool:
        """Whether another master may be handing out the limits for calls, unknown to this one."""
        return (
            math.isfinite(self._context.limits.allowance_lease_s) and self.current_epoch == CUT_OFF
        )

    def _schedule_write(self) -> None:
        """Renew the lease if that is due; otherwise write the waiting batch.

        The lease comes first, because a large job always has a batch to write. Each write of the
        job's record also reads what other nodes have left there, such as a cancellation.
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
        except Fenced as fenced:
            self.put(_Superseded(fenced.lease))
            return  # nothing is written any more
        except ClusterError as error:
            yield from self._wait_for_record(error)
            with self._lock:
                self._writing = False
            return  # the next tick tries again
        except Exception as error:  # a defect here; without an end, the job could not be cancelled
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
            yield from self._put_and_work(Committed(batch.number))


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
