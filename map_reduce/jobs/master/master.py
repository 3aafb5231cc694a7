"""Runs the master of one job.

The master passes events to the job's scheduler and carries out its decisions. Only the scheduler
(``scheduling/scheduler.py``) decides. The events come from the node's handlers, from the answers to
orders, from the directory of nodes, from the journal when a batch is written, and from the clock.
They wait in the job's queue (``mailbox.py``).

    claim the epoch ──▶ the first master? ── no ─▶ read the ledger, ask all nodes what they run
          │                   │ yes                     │
       another node's         ▼                         ▼
          │             NodesKnown ──▶ the queue ◀── TakenOver
          ▼                              │ │
        Fenced ◀── a write is refused ───┘ └──▶ the end is written: notify all nodes

A pipeline has one scheduler for each stage (``scheduling/stages.py``). When the end of a stage is
written, the master goes on with the scheduler of the next one. If the job has a cache, another
thread stores the stage there first.

The node's masters share a pool of threads. One thread at a time handles a job's events, in order; a
job without events has no thread. On a node that is alone (``MasterContext.alone``), the thread that
brings an event also handles it. So a small job needs no second thread, which would have to wait for
the interpreter's lock each time, and the user's script can hold that lock for seconds. Slow work is
written as steps (``jobs/effects.py``), so the simulator of jobs can run this master too.

This thread never waits for a record, so a slow ledger delays no decision. Other threads write the
batches, one at a time, and retry while the record's members cannot be reached. The lease is not
renewed meanwhile, so a node that can reach the members can take over.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple, TypeVar

import msgspec

from map_reduce.errors import ClusterError, MapReduceError, ProtocolError
from map_reduce.jobs.effects import Steps, ThreadGroup
from map_reduce.jobs.history.entries import build_entry
from map_reduce.jobs.master.adoption import RestoredWorkSearch, collect_holdings
from map_reduce.jobs.master.context import EndedStage, MasterContext
from map_reduce.jobs.master.journal import Fenced, Journal
from map_reduce.jobs.master.mailbox import Mailbox, MailboxFull
from map_reduce.jobs.master.orders import Orders, without_lease
from map_reduce.jobs.master.specification import read_specification
from map_reduce.jobs.scheduling.effects import (
    Allow,
    Commit,
    Finish,
    SchedulerEffect,
    Start,
    Stop,
    Withdraw,
)
from map_reduce.jobs.scheduling.events import (
    AttemptTaken,
    Cancel,
    Committed,
    Event,
    NodesKnown,
    TakenOver,
    Tick,
)
from map_reduce.jobs.scheduling.partitioning import check_partition_count
from map_reduce.jobs.scheduling.scheduler import JobScheduler
from map_reduce.jobs.scheduling.stages import StageSequence
from map_reduce.jobs.scheduling.stored import JobEnd, StageEnd, parts_from
from map_reduce.jobs.scheduling.task_report import describe_tasks
from map_reduce.jobs.scheduling.tasks import StageTasks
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
    Figures,
    GetJob,
    GetTasks,
    GivenBack,
    JobLine,
    JobOver,
    JobSpec,
    JobStatus,
    Message,
    NoJob,
    Progress,
    Tally,
)
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import RENEWALS_PER_LEASE
from map_reduce.records.lease import Lease
from map_reduce.records.record import Birth
from map_reduce.transport.effects import Sleep
from map_reduce.util.environment import Secrets

log = logging.getLogger(__name__)

T = TypeVar("T")

EVENTS_MAX = 100_000

EVENTS_PER_RUN_MAX = 32
"""The master handles up to this many waiting events before it sends the resulting orders and
yields the thread to other jobs."""

END_S_MAX = 2.0
"""Closing a master waits at most this long for the event that it is handling."""

COUNTERS_IN_LINE_MAX = 20

RETRY_S = 0.25
"""The pause between two tries to become master while the record's members can't be reached."""


def reported_job_id(report: AttemptReport | AttemptsRunning) -> str:
    """The id of the job that a node's report is about."""
    if isinstance(report, AttemptEnded | GivenBack):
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
    """The master of one job: handles its events in order and answers questions about it.

    Args:
        seen_epoch: the previous master's epoch, or 0 if there was none.
        on_leave: called when this node is not the job's master, or no longer is.
    """

    def __init__(
        self,
        context: MasterContext,
        job_id: str,
        spec: BlockRef,
        seen_epoch: int,
        on_leave: Callable[[JobMaster, Lease | None], None],
    ) -> None:
        self.job_id = job_id
        self.spec_ref = spec
        self.ended_s: float | None = None
        self.result_ttl_s = 0.0  # 0: the node's setting
        self._context = context
        self._seen_epoch = seen_epoch
        self._on_leave = on_leave
        self._mailbox: Mailbox[_Mail] = Mailbox(Tick(), EVENTS_MAX)
        self._stopped = threading.Event()
        self._thread_id = 0  # the thread that handles an event
        self._orders: Orders | None = None  # once this node is the master
        self._search: RestoredWorkSearch | None = None  # the same
        self._cleanup = ExitStack()
        self._closing = threading.Event()
        self._lock = threading.Lock()
        self._name = self._owner = self._title = ""
        self._secrets: Secrets = ()
        self._submitted_at_s = 0.0  # 0.0: unknown
        self._journal: Journal | None = None
        self._scheduler: JobScheduler | None = None
        self._stages: StageSequence | None = None  # set before the scheduler
        self._stage_end: StageEnd | None = None  # decided, but perhaps not written yet
        self._job_end: JobEnd | None = None  # the same
        self._started_s = context.clock.now_s()
        self._writing = False
        self._pending_batch: Commit | None = None
        self._cancel = ""
        self._waiting_for: tuple[Address, ...] = ()
        self._is_waiting = False  # for its record
        self._ending: JobEnd | None = None
        self._end_notice: EndJob | None = None

    def put(self, event: _Mail) -> bool:
        """Queue an event. Returns False if the queue is full."""
        try:
            needs_thread = self._mailbox.put(event)
        except MailboxFull:
            log.error("job %s: %d events wait; one was dropped", self.job_id, EVENTS_MAX)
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
            journal = self._journal
            alive_s = self._started_s if journal is None else journal.wrote_s
            lease_s = self._context.leases.lease_s if journal is None else journal.lease_s
            quiet_s = self._context.clock.now_s() - alive_s
            alive = quiet_s < lease_s or self.ended_s is not None
            return self._seen_epoch + 1 if alive else CUT_OFF

    @property
    def is_claimed(self) -> bool:
        """Whether this is or was the master. Until then, nodes' reports are not meant for it."""
        with self._lock:
            return self._journal is not None and self._journal.epoch > 0

    @property
    def is_stuck(self) -> bool:
        """Whether the job waits for nodes without which its record cannot be written."""
        with self._lock:
            return bool(self._waiting_for)

    @property
    def was_master(self) -> bool:
        return self._scheduler is not None

    def status(self, message: GetJob) -> JobStatus | Busy:
        """Answer a client's request for the job's progress and results."""
        with self._lock:
            if self._stages is None and self._seen_epoch:
                return Busy()  # without the specification, a pipeline would look like a plain job
            ending, first_part = self._ending, message.first_part
            with_details = message.tally or (ending is not None and not first_part)
            parts = () if ending is None else ending.parts
            return JobStatus(
                self.job_id,
                self._name,
                self._progress(),
                parts_from(first_part, parts),
                len(parts),
                failure=None if ending is None else ending.failure,
                master=self._context.me.member,
                epoch=0 if self._journal is None else self._journal.epoch,
                waiting_for=self._waiting_for,
                tally=self._tally() if with_details else Tally(),
                figures=self._figures() if with_details else Figures(),
                owner=self._owner,
                title=self._title,
                spec=self.spec_ref,
            )

    def tasks(self, message: GetTasks) -> Message:
        """The states of the job's tasks, as far as this master knows them."""
        with self._lock:
            if self._scheduler is None:
                return NoJob(self.job_id)
            return describe_tasks(self._scheduler, self._context.clock.now_s())

    def line(self, counters: bool = True) -> JobLine:
        """Summarize the job for the node's list of jobs."""
        with self._lock:
            tally = self._tally()
            return JobLine(
                self.job_id,
                self._name,
                self._progress(),
                tally.counters[:COUNTERS_IN_LINE_MAX] if counters else (),
                tally.records_skipped + tally.keys_skipped,
                0 if self._journal is None else self._journal.epoch,
                self._waiting_for,
                figures=Figures() if self._ending is None else self._ending.figures,
                owner=self._owner,
                title=self._title,
            )

    def _tally(self) -> Tally:
        if self._ending is not None:
            written = None if self._journal is None else self._journal.state.ending
            return (written or self._ending).tally  # a long list of blocks is stored apart there
        return Tally() if self._scheduler is None else self._scheduler.ledger.tally.shown()

    def _figures(self) -> Figures:
        if self._ending is not None:
            return self._ending.figures
        if self._scheduler is None or self._stages is None:
            return Figures()
        return self._stages.figures(self._scheduler.figures())

    def _progress(self) -> Progress:
        if self._ending is not None:
            return self._ending.progress
        if self._stages is None:
            return Progress("waiting", elapsed_s=self._elapsed_s(self._seen_epoch > 0))
        if self._scheduler is None:
            elapsed_s = max(0.0, self._elapsed_s(self._seen_epoch > 0) - self._stages.elapsed_s)
            return self._stages.progress(Progress("waiting", elapsed_s=elapsed_s))
        return self._stages.progress(self._scheduler.progress(self._context.clock.now_s()))

    def _elapsed_s(self, is_takeover: bool) -> float:
        """How long earlier masters have had the job, by the clocks of two machines."""
        known = is_takeover and self._submitted_at_s
        return max(0.0, time.time() - self._submitted_at_s) if known else 0.0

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
        if self.ended_s is None and self._journal is not None and self._scheduler is not None:
            try:
                self._context.driver.finish(self._journal.resign())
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
            epoch = 0 if self._scheduler is None else self._scheduler.epoch
            if epoch:
                log.warning(
                    "job %s: this node was its master in epoch %d; %s has taken over with epoch "
                    "%d, and this node stops working on it",
                    *(self.job_id, epoch, lease.master, lease.epoch),
                )
        except MapReduceError as error:
            log.warning("job %s: its master on this node gives up: %s", self.job_id, error)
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
        journal = Journal(context.clock, birth, me, lambda: context.leases.lease_s)
        with self._lock:
            self._name, self._journal = spec.name, journal
            self._owner, self._title = spec.owner, spec.title
            self._secrets = spec.functions.secrets
            self._stages = stages = StageSequence(spec)
            self._submitted_at_s = spec.submitted_at_s
            self.result_ttl_s = spec.rules.result_ttl_s
        if not (yield from self._with_retries(partial(journal.claim, self._seen_epoch))):
            return False
        self._cancel = journal.state.cancel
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
        journal.begin_stage(stage.number)
        try:
            check_partition_count(len(spec.splits), spec.partitions)
        except ProtocolError as error:
            yield from self._fail(str(error))  # otherwise one node after another would try
            return False
        first: Event = NodesKnown(context.nodes())
        if journal.epoch > 1:
            journal.expect_tasks(len(spec.splits), spec.partitions)
            log.info("job %s: taken over with epoch %d", self.job_id, journal.epoch)
            written = yield from self._with_retries(
                partial(journal.read_ledger, len(spec.splits), spec.partitions)
            )
            if written is None:
                return False
            first = yield from collect_holdings(context, journal, written)
        elapsed_s = max(0.0, self._elapsed_s(journal.epoch > 1) - stages.elapsed_s)
        scheduler = self._create_scheduler(spec, stage, elapsed_s)
        with self._lock:
            self._scheduler = scheduler
        self._orders = Orders(
            context.orders, me.address, spec, journal.epoch, context.limits.timeout_s, self.put
        )
        self._search = RestoredWorkSearch(self.job_id, first, self.put)
        self._start_stage(first)
        self._orders.flush()
        context.changes.note(self.job_id)  # last, since clients wake up and want the processor
        return self.ended_s is None

    def _create_scheduler(self, spec: JobSpec, stage: StageTasks, elapsed_s: float) -> JobScheduler:
        context, previous = self._context, self._scheduler
        assert self._journal is not None
        return context.scheduler(
            spec,
            limits=context.limits,
            epoch=self._journal.epoch,
            now_s=context.clock.now_s(),
            elapsed_s=elapsed_s,
            near=context.me.member if context.has_free_slot() else None,
            stage=stage,
            timeline=None if previous is None else previous.timeline,
        )

    def _start_stage(self, first: Event) -> None:
        """Hand a new scheduler its first event."""
        self._delete_obsolete_data()
        self._handle(first)
        if self._cancel:  # give out no task of a job that will be cancelled
            self._handle(Cancel(self._cancel))

    def _finish_stage(self, end: StageEnd) -> None:
        """Go on after the end of a stage was written: at once, or when the cache has the stage."""
        assert self._stages is not None
        if (described := self._stages.to_store(end)) is None:
            self._advance_stage(end)
            return
        stage = EndedStage(self.job_id, self._name, *described, end, self._is_wanted, self._secrets)
        self._context.driver.start(ThreadGroup.STORERS, self._store_stage(stage))

    def _is_wanted(self) -> bool:
        return not (self._cancel or self._closing.is_set() or self._stopped.is_set())

    def _store_stage(self, stage: EndedStage) -> Steps[None]:
        try:
            self._context.store_stage(stage)
        except Exception:  # a defect in this library, which must cost only the reuse
            log.exception("job %s: stage %d cannot be cached", self.job_id, stage.cached.number)
        yield from self._put_and_work(_StageStored(stage.end))

    def _advance_stage(self, end: StageEnd) -> None:
        """Go on to the next stage, after the end of the current one was written."""
        stages, journal = self._stages, self._journal
        assert stages is not None
        assert journal is not None
        with self._lock:
            stages.advance(end, journal.state.stages[-1])
            spec, stage = stages.begin()
            journal.begin_stage(stage.number)
            self._scheduler, self._stage_end = self._create_scheduler(spec, stage, 0.0), None
        self._start_stage(NodesKnown(self._context.nodes()))

    def _delete_obsolete_data(self) -> None:
        if self._stages is not None and (
            message := self._stages.obsolete_data(has_ended=self._ending is not None)
        ):
            self._context.broadcast(message)

    def _fail(self, problem: str) -> Steps[None]:
        """End the job for a reason that the scheduler does not know."""
        failure = Failure("JobLostError", f"job {self.job_id}: {problem}")
        with self._lock:
            journal = self._journal
            progress = msgspec.structs.replace(self._progress(), phase="failed")
            ending = JobEnd(
                progress, (), failure, name=self._name, owner=self._owner, title=self._title
            )
        if journal is None or not journal.epoch:
            return
        try:
            yield from journal.write(Commit(0, (), None, ending, ()))
        except ClusterError as error:
            log.warning("job %s: its failure could not be written: %s", self.job_id, error)
            return
        with self._lock:
            self._ending = ending
        self._end()

    def _end(self) -> None:
        self.ended_s = self._context.clock.now_s()
        self._context.changes.note(self.job_id)
        self._delete_obsolete_data()
        past = self._add_to_history()
        with self._lock:
            self._end_notice = EndJob(self.job_id, blocks=False, past=past)
            waits = self._ending is not None and self._ending.has_results_inline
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
            message, self._end_notice = self._end_notice, None
        return message

    def _add_to_history(self) -> bytes:
        """Add the job to the history, as its record describes it to all nodes."""
        journal = self._journal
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
                    self._is_waiting, self._waiting_for = False, ()
                return result
            yield Sleep(RETRY_S, self._closing)
        return None

    def _wait_for_record(self, error: ClusterError) -> Steps[None]:
        """Note which nodes are silent. Only the first of several failures is logged."""
        assert self._journal is not None
        if not self._is_waiting:
            log.info("job %s waits for its record: %s", self.job_id, error)
        silent = yield from self._journal.find_silent_members()
        with self._lock:
            self._is_waiting, self._waiting_for = True, silent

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
        assert self._journal is not None
        if isinstance(event, NodesKnown):
            self._search.note_nodes(event)
        if (steps := self._search.next_round(self._journal.stage)) is not None:
            self._context.run(ThreadGroup.SENDERS, steps)

    def _handle(self, event: Event) -> None:
        with self._lock:
            scheduler, journal = self._scheduler, self._journal
            assert scheduler is not None
            assert journal is not None
            if isinstance(event, AttemptTaken) and not journal.expects_work:
                journal.expect_tasks(len(scheduler.spec.splits), scheduler.spec.partitions)
            effects = scheduler.handle(event, self._context.clock.now_s())
            for effect in effects:  # under one lock, so status never shows half an end
                if isinstance(effect, Finish):
                    self._ending = self._job_end
        if log.isEnabledFor(logging.DEBUG):
            decisions = "; ".join(map(_describe, effects)) or "nothing"
            log.debug("job %s: %s, so: %s", self.job_id, _describe(event), decisions)
        for effect in effects:
            self._execute(effect)

    def _execute(self, effect: SchedulerEffect) -> None:
        assert self._orders is not None
        if isinstance(effect, Start):
            assert self._scheduler is not None
            if self._scheduler.calls is not None and self._may_be_superseded:
                effect = without_lease(effect)
            self._orders.start(effect, self._scheduler.ledger.stage)
        elif isinstance(effect, Stop):
            self._orders.stop(effect)
        elif isinstance(effect, Withdraw):
            self._orders.withdraw(effect)
        elif isinstance(effect, Allow):
            if not self._may_be_superseded:
                self._orders.allow(effect)
        elif isinstance(effect, Commit):
            with self._lock:
                self._pending_batch = self._decide_end(effect)
            self._schedule_write()
        elif self._stage_end is not None:
            self._finish_stage(self._stage_end)
        else:
            self._end()

    @property
    def _may_be_superseded(self) -> bool:
        """Whether another master may be handing out the limits for calls, unknown to this one."""
        return (
            math.isfinite(self._context.limits.allowance_lease_s) and self.current_epoch == CUT_OFF
        )

    def _decide_end(self, batch: Commit) -> Commit:
        """Return the batch to write: the end of a scheduler is that of a stage, or of the job."""
        if batch.ending is None:
            return batch
        assert self._stages is not None
        assert self._scheduler is not None
        self._stage_end = self._stages.stage_end(batch.ending, self._scheduler.ledger)
        self._job_end = None if self._stage_end else self._stages.job_end(batch.ending)
        return msgspec.structs.replace(batch, ending=self._job_end, stage_end=self._stage_end)

    def _schedule_write(self) -> None:
        """Renew the lease if that is due; otherwise write the waiting batch.

        The lease comes first, because a large job always has a batch to write. Each write of the
        job's record also reads what other nodes have left there, such as a cancellation.
        """
        with self._lock:
            journal = self._journal
            assert journal is not None
            renew_s = journal.lease_s / RENEWALS_PER_LEASE
            due = self._context.clock.now_s() - journal.renewed_s >= renew_s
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
            self._is_waiting, self._waiting_for = False, ()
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
