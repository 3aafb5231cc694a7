"""The master of one job, and the journal in which it writes the job's records.

**The journal** writes the lease, the ledger and the end. Its writes carry the master's epoch. After
another master has taken over, the records refuse them, and the old master gets :class:`Fenced`. A
call that raises Unreachable or Undecided can be repeated as it is: each write replaces the whole
payload of a record, so writing it twice does no harm.

A record that was never written stays with the members that it was created for, and is lost with a
majority of them: members only look after records that exist. So if a job's tasks take longer than a
moment, all its shards are written once at its start, a few at a time, long before they contain
anything. From then on they move away from lost nodes.

**The master** passes events to the job's scheduler and carries out its decisions. Only the
scheduler (``jobs/scheduling/scheduler.py``) decides. Its events come from the node's handlers, which
put them in the job's queue; from the answers to its orders; from the directory of nodes; from the
journal, when a batch is written; and from the clock.

    claim the epoch ──▶ the first master? ── no ─▶ read the ledger, ask all nodes what they run
          │                   │ yes                     │
       another node's         ▼                         ▼
          │             NodesKnown ──▶ the queue ◀── TakenOver
          ▼                              │ │
        Fenced ◀── a write is refused ───┘ └──▶ the end is written: tell all nodes

The node's masters share a pool of threads. One thread at a time handles a job's events, in order; a
job without events has no thread. On a node that is alone (``Surroundings.alone``), the thread that
brings an event also handles it. So a small job needs no second thread, which would have to wait for
the interpreter's lock each time, and the user's script can hold that lock for seconds. Slow work is
written as steps (``jobs/steps.py``), so the simulator of jobs can run this master too.

This thread never waits for a record, so a slow ledger delays no decision. Other threads write the
batches, one at a time, and retry while the record's members cannot be reached. The lease is not
renewed meanwhile, so a node that can reach the members can take over.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import TypeVar

import msgspec

from map_reduce.errors import ClusterError, MapReduceError, ProtocolError
from map_reduce.jobs.history import past_job
from map_reduce.jobs.master.context import OrderPost, Surroundings
from map_reduce.jobs.master.journal import Fenced, Journal
from map_reduce.jobs.scheduling.ledger import check_cut
from map_reduce.jobs.scheduling.scheduler import JobScheduler
from map_reduce.jobs.scheduling.stored import (
    JobEnd,
    parts_from,
)
from map_reduce.jobs.scheduling.tasks import (
    AttemptRefused,
    AttemptTaken,
    Cancel,
    Commit,
    Committed,
    Effect,
    Event,
    Finish,
    NodesKnown,
    Start,
    Stop,
    TakenOver,
    Tick,
    Written,
)
from map_reduce.jobs.steps import Crew, FetchBlock, Steps, bits_of
from map_reduce.messages import (
    CUT_OFF,
    SPEC_BYTES_MAX,
    AdoptJob,
    Answer,
    AttemptEnded,
    AttemptId,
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
    JobAdopted,
    JobLine,
    JobOver,
    JobSpec,
    JobStatus,
    Message,
    No,
    NoJob,
    OutputKey,
    Progress,
    Queued,
    StartAttempt,
    StopAttempt,
    Tally,
)
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import RENEWALS_PER_LEASE
from map_reduce.records.lease import Lease
from map_reduce.records.record import Birth
from map_reduce.transport.effects import AskAll, Sleep
from map_reduce.util.lazy import Log

log = Log(__name__)

T = TypeVar("T")


# ------------------------------------------------------------------ the master


def job_of(report: AttemptReport | AttemptsRunning) -> str:
    """The id of the job that a node's report is about."""
    if isinstance(report, AttemptEnded | GivenBack):
        return report.attempt.job_id
    return report.job_id


EVENTS_MAX = 100_000

EVENTS_TOGETHER_MAX = 32
"""The master handles up to this many waiting events before it sends the resulting orders and lets
other jobs have their turn."""

END_S_MAX = 2.0
"""Closing a master waits at most this long for the event that it is handling."""

COUNTERS_IN_LINE_MAX = 20

RETRY_S = 0.25
"""The pause between two tries to become master while the record's members can't be reached."""

ADOPTION_S = 0.5
"""How long a new master waits for the nodes' answers. Later answers are ignored."""


class _Superseded:
    """Put in the queue when a write was refused."""

    def __init__(self, lease: Lease) -> None:
        self.lease = lease


class JobMaster:
    """The master of one job: handles its events in order and answers questions about it.

    Args:
        seen_epoch: the previous master's epoch, or 0 if there was none.
        left: called when this node is not the job's master, or no longer is.
    """

    def __init__(
        self,
        around: Surroundings,
        job_id: str,
        spec: BlockRef,
        seen_epoch: int,
        left: Callable[[JobMaster, Lease | None], None],
    ) -> None:
        self.job_id = job_id
        self.spec_ref = spec
        self.ended_s: float | None = None
        self.result_ttl_s = 0.0  # 0: the node's setting
        self._around = around
        self._seen_epoch = seen_epoch
        self._left = left
        self._turn = threading.Lock()  # guards the next four
        self._queue: deque[Event | _Superseded | None] = deque()
        self._time_has_passed = False
        self._is_at_work = True  # until it has tried to become the master
        self._is_over = False
        self._over = threading.Event()
        self._worker = 0  # the thread that handles an event
        self._orders: Orders | None = None  # once this node is the master
        self._stay = ExitStack()
        self._closing = threading.Event()
        self._lock = threading.Lock()
        self._name = ""
        self._submitted_at_s = 0.0  # 0.0: unknown
        self._journal: Journal | None = None
        self._scheduler: JobScheduler | None = None
        self._started_s = around.clock.now_s()
        self._writing = False
        self._unwritten: Commit | None = None
        self._cancel = ""
        self._waiting_for: tuple[Address, ...] = ()
        self._is_waiting = False  # for its record
        self._ending: JobEnd | None = None
        self._last_word: EndJob | None = None

    # ------------------------------------------------------------------ for handlers

    def put(self, event: Event | _Superseded | None) -> bool:
        """Queue an event. Returns False if the queue is full."""
        with self._turn:
            if len(self._queue) >= EVENTS_MAX:
                log.error("job %s: %d events wait; one was dropped", self.job_id, EVENTS_MAX)
                return False
            self._queue.append(event)
            begins = self._begins()
        if begins:
            self._around.run(Crew.EVENTS, self._work())
        return True

    def hear(self, report: AttemptReport | AttemptsRunning) -> Answer:
        """Take in what a node says about its attempts."""
        if self.ended_s is not None:
            return JobOver(self.job_id)
        if not self.is_claimed:
            return NoJob(self.job_id)
        return Done() if self.put(report) else Busy()

    def _put_here(self, event: Event) -> Steps[None]:
        """Queue an event, and handle it in this thread unless another one is at work."""
        with self._turn:
            self._queue.append(event)
            begins = self._begins()
        if begins:
            yield from self._work()

    def tick(self) -> Steps[None]:
        """Handle a tick before all waiting events."""
        with self._turn:
            self._time_has_passed = True
            begins = self._begins()
        if begins:
            yield from self._work()

    def _begins(self) -> bool:
        """Whether to start a thread, which is then counted as started. Call with the lock held."""
        begins = not (self._is_at_work or self._is_over)
        self._is_at_work = self._is_at_work or begins
        return begins

    @property
    def epoch_in_force(self) -> int:
        """The epoch in which this node is or becomes the master; ``CUT_OFF`` if it cannot write."""
        with self._lock:
            journal = self._journal
            alive_s = self._started_s if journal is None else journal.wrote_s
            lease_s = self._around.leases.lease_s if journal is None else journal.lease_s
            quiet_s = self._around.clock.now_s() - alive_s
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

    def status(self, message: GetJob) -> JobStatus:
        with self._lock:
            ending, first_part = self._ending, message.first_part
            told = message.tally or (ending is not None and not first_part)
            parts = () if ending is None else ending.parts
            return JobStatus(
                self.job_id,
                self._name,
                self._progress(),
                parts_from(first_part, parts),
                len(parts),
                failure=None if ending is None else ending.failure,
                master=self._around.me.member,
                epoch=0 if self._journal is None else self._journal.epoch,
                waiting_for=self._waiting_for,
                tally=self._tally() if told else Tally(),
                figures=self._figures() if told else Figures(),
            )

    def tasks(self, message: GetTasks) -> Message:
        """The states of the job's tasks, as far as this master knows them."""
        with self._lock:
            if self._scheduler is None:
                return NoJob(self.job_id)
            return self._scheduler.tasks(self._around.clock.now_s())

    def line(self, counters: bool = True) -> JobLine:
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
            )

    def _tally(self) -> Tally:
        if self._ending is not None:
            return self._ending.tally
        return Tally() if self._scheduler is None else self._scheduler.ledger.tally.shown()

    def _figures(self) -> Figures:
        if self._ending is not None:
            return self._ending.figures
        return Figures() if self._scheduler is None else self._scheduler.figures()

    def _progress(self) -> Progress:
        if self._ending is not None:
            return self._ending.progress
        if self._scheduler is None:
            return Progress("waiting", elapsed_s=self._elapsed_s(self._seen_epoch > 0))
        return self._scheduler.progress(self._around.clock.now_s())

    def _elapsed_s(self, others_had_it: bool) -> float:
        """How long earlier masters have had the job, by the clocks of two machines."""
        known = others_had_it and self._submitted_at_s
        return max(0.0, time.time() - self._submitted_at_s) if known else 0.0

    def drop(self) -> None:
        """End the master soon, because the job is no longer wanted."""
        self._closing.set()
        self.put(None)

    def close(self) -> None:
        """End the master. If the job has not ended, another node can take it over at once."""
        self._closing.set()
        self.put(None)
        if self._worker != threading.get_ident() and not self._over.wait(END_S_MAX):
            log.error("job %s: its master did not end within %g s", self.job_id, END_S_MAX)
        if self.ended_s is None and self._journal is not None and self._scheduler is not None:
            try:
                self._around.driver.finish(self._journal.resign())
            except ClusterError as error:
                log.info("job %s could not be handed over: %s", self.job_id, error)

    # ------------------------------------------------------------------ becoming master

    def begin(self) -> None:
        """Try to become the master. Called once."""
        self._stay.enter_context(self._around.leases.one_more())
        self._around.run(Crew.MASTERS, self._work())

    def _work(self) -> Steps[None]:
        """Handle events until none are left or the job has ended. Let other jobs have their turn
        after ``EVENTS_TOGETHER_MAX`` events."""
        self._worker = threading.get_ident()
        lease: Lease | None = None
        try:
            goes_on = self._orders is not None or (yield from self._become_master())
            together = 0
            while goes_on and self._has_work():
                together += 1
                is_last = together == EVENTS_TOGETHER_MAX
                goes_on = self._take_next(is_last)
                if goes_on and is_last:
                    self._worker = 0
                    self._around.driver.start(Crew.EVENTS, self._work())
                    return
            if goes_on:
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
        with self._turn:
            self._is_over = True
            self._queue.clear()
        self._stay.close()
        if self.ended_s is None:
            self._left(self, lease)
        self._over.set()
        self._worker = 0

    def _has_work(self) -> bool:
        """Return whether there is work. If not, the next event starts another thread."""
        with self._turn:
            if not self._is_over and (self._queue or self._time_has_passed):
                return True
            self._is_at_work = False
            self._worker = 0
            return False

    def _become_master(self) -> Steps[bool]:
        """Claim the job. Returns whether this is the master now and the job goes on."""
        around = self._around
        spec = yield from read_specification(self.spec_ref)
        birth = Birth.decode(spec.birth, self.job_id)
        me = around.me.member
        journal = Journal(around.clock, birth, me, lambda: around.leases.lease_s)
        with self._lock:
            self._name, self._journal = spec.name, journal
            self._submitted_at_s = spec.submitted_at_s
            self.result_ttl_s = spec.rules.result_ttl_s
        if not (yield from self._patiently(partial(journal.claim, self._seen_epoch))):
            return False
        self._cancel = journal.state.cancel
        if journal.state.ending is not None:
            raise Fenced(self.job_id, Lease(journal.epoch, None))
        if spec.job_id != self.job_id:
            yield from self._fail(f"its specification belongs to job {spec.job_id[:80]!r}")
            return False
        try:
            check_cut(len(spec.splits), spec.partitions)
        except ProtocolError as error:
            yield from self._fail(str(error))  # otherwise one node after another would try
            return False
        first: Event = NodesKnown(around.nodes())
        if journal.epoch > 1:
            journal.expect(len(spec.splits), spec.partitions)
            log.info("job %s: taken over with epoch %d", self.job_id, journal.epoch)
            written = yield from self._patiently(
                partial(journal.read_ledger, len(spec.splits), spec.partitions)
            )
            if written is None:
                return False
            first = yield from self._taken_over(journal, written)
        scheduler = around.scheduler(
            spec,
            epoch=journal.epoch,
            attempts_max=around.attempts_max,
            node_silence_s_max=around.node_silence_s_max,
            now_s=around.clock.now_s(),
            elapsed_s=self._elapsed_s(journal.epoch > 1),
            timeout_s=around.task_timeout_s,
            backups=around.backups,
            near=me if around.has_free_slot() else None,
        )
        with self._lock:
            self._scheduler = scheduler
        self._orders = Orders(
            around.orders, me.address, spec, journal.epoch, around.task_timeout_s, self.put
        )
        self._handle(first)
        if self._cancel:  # give out no task of a job that will be cancelled
            self._handle(Cancel(self._cancel))
        self._orders.flush()
        around.changes.note(self.job_id)  # last, since clients wake up and want the processor
        return self.ended_s is None

    def _fail(self, problem: str) -> Steps[None]:
        """End the job for a reason that the scheduler does not know."""
        failure = Failure("JobLostError", f"job {self.job_id}: {problem}")
        with self._lock:
            journal = self._journal
            progress = msgspec.structs.replace(self._progress(), phase="failed")
            ending = JobEnd(progress, (), failure, name=self._name)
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
        self.ended_s = self._around.clock.now_s()
        self._around.changes.note(self.job_id)
        past = self._note_past()
        with self._lock:
            self._last_word = EndJob(self.job_id, blocks=False, past=past)
            waits = self._ending is not None and self._ending.has_results_inline
        if not waits or self._closing.is_set():
            self.tell_of_end()

    def tell_of_end(self) -> None:
        """Tell all nodes that the job has ended, if they have not been told.

        If the results come with the job's end, this waits for a moment: usually the client releases
        the job at once, and then one message to each node is enough. Larger results take time and
        memory to fetch, so the job's worker processes should not stay meanwhile.
        """
        if (message := self.take_last_word()) is not None:
            self._around.tell_nodes(message)

    def take_last_word(self) -> EndJob | None:
        """The message about the end that no node has got yet. The caller sends it."""
        with self._lock:
            message, self._last_word = self._last_word, None
        return message

    def _note_past(self) -> bytes:
        """Add the job to the history, as its record describes it to all nodes."""
        journal = self._journal
        if journal is None or journal.state.ending is None:
            return b""
        self._around.ended(journal.state.ending.progress.phase)
        return self._around.note_past(past_job(self.job_id, journal.epoch, journal.state.ending))

    def _patiently(self, call: Callable[[], Steps[T]]) -> Steps[T | None]:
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
        silent = yield from self._journal.silent()
        with self._lock:
            self._is_waiting, self._waiting_for = True, silent

    def _taken_over(self, journal: Journal, written: Written) -> Steps[TakenOver]:
        """Ask all nodes at once what they have of the job."""
        around, nodes = self._around, self._around.nodes()
        outputs: dict[Member, list[OutputKey]] = {}
        for win in written.maps:
            key = OutputKey(win.task, win.number, win.epoch, win.first)
            outputs.setdefault(win.node, []).append(key)
        listed = {node.member for node in nodes}
        # Outputs that are no longer needed, or that were on a lost node, can have been made again
        # without any node knowing of it.
        useful = [win for win in written.maps if win.node in listed]
        maps = bits_of(win.task for win in useful if not win.first)
        parts = tuple((win.task, win.first) for win in useful if win.first)
        finals = bits_of(won.task for won in written.finals)
        master = around.me.member.address
        messages = {
            node.member: AdoptJob(
                self.job_id,
                journal.epoch,
                master,
                maps,
                finals,
                tuple(outputs.get(node.member, ())),
                parts,
            )
            for node in nodes
        }
        replies: dict[Member, Message] = yield AskAll(messages, ADOPTION_S)
        holdings = {one: reply for one, reply in replies.items() if isinstance(reply, JobAdopted)}
        return TakenOver(nodes, written, holdings)

    # ------------------------------------------------------------------ events

    def _take_next(self, is_last: bool) -> bool:
        """Handle the next event. Returns whether the job goes on.

        Args:
            is_last: whether this is the last event before the orders are sent.
        """
        assert self._orders is not None
        with self._turn:
            is_tick, self._time_has_passed = self._time_has_passed, False
            event = None if is_tick else self._queue.popleft()
        if is_tick:
            event = Cancel(self._cancel) if self._cancel else Tick()
            self._see_to_the_journal()
        if event is None:
            return False
        if isinstance(event, _Superseded):
            raise Fenced(self.job_id, event.lease)
        self._handle(event)
        if self.ended_s is not None or is_last or not self._queue:
            self._orders.flush()
        return self.ended_s is None

    def _handle(self, event: Event) -> None:
        with self._lock:
            scheduler, journal = self._scheduler, self._journal
            assert scheduler is not None
            assert journal is not None
            if isinstance(event, AttemptTaken) and not journal.expects_work:
                journal.expect(len(scheduler.spec.splits), scheduler.spec.partitions)
            effects = scheduler.handle(event, self._around.clock.now_s())
            for effect in effects:  # under one lock, so status never shows half an end
                if isinstance(effect, Finish):
                    self._ending = effect.ending
        if log.shows("DEBUG"):
            told = "; ".join(map(_told, effects)) or "nothing"
            log.debug("job %s: %s, so: %s", self.job_id, _told(event), told)
        for effect in effects:
            self._do(effect)

    def _do(self, effect: Effect) -> None:
        assert self._orders is not None
        if isinstance(effect, Start):
            self._orders.start(effect)
        elif isinstance(effect, Stop):
            self._orders.stop(effect)
        elif isinstance(effect, Commit):
            with self._lock:
                self._unwritten = effect
            self._see_to_the_journal()
        else:
            self._end()

    # ------------------------------------------------------------------ the journal

    def _see_to_the_journal(self) -> None:
        """Renew the lease if that is due; otherwise write the waiting batch.

        The lease comes first, because a large job always has a batch to write. The renewal also
        reads what other nodes have left in the record for this master, such as a cancellation.
        """
        with self._lock:
            journal = self._journal
            assert journal is not None
            renew_s = journal.lease_s / RENEWALS_PER_LEASE
            due = self._around.clock.now_s() - journal.renewed_s >= renew_s
            if self._writing or not (due or self._unwritten):
                return
            self._writing = True
            batch = None if due else self._unwritten
        self._around.run(Crew.WRITERS, self._write(journal, batch))

    def _write(self, journal: Journal, batch: Commit | None) -> Steps[None]:
        try:
            if batch is None:
                self._cancel = (yield from journal.renew()).cancel
            else:
                yield from journal.write(batch)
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
                self._unwritten = None
            waiting = self._unwritten is not None
        if waiting:
            self._see_to_the_journal()
        if batch is not None:
            yield from self._put_here(Committed(batch.number))


def _told(said: Event | Effect) -> str:
    """Describe an event or effect for the log, without any of the user's data."""
    about = [getattr(said, name, "") for name in ("number", "attempt", "node", "reason")]
    if isinstance(said, AttemptEnded):
        about.append(type(said.outcome).__name__)
    if isinstance(said, NodesKnown | TakenOver):
        about += [f"{node.member} {node.slots}" for node in said.nodes]
    if isinstance(said, TakenOver):
        counted = (len(said.written.maps), len(said.written.finals))
        running = [str(id_) for holding in said.holdings.values() for id_ in holding.attempts]
        about += [f"{counted[0]} maps and {counted[1]} finals done", *running]
    return " ".join([type(said).__name__, *(str(one) for one in about if one != "")])


# ----------------------------------------------------------------------
# Orders from a job's master to nodes, and their answers to its scheduler.


class Orders:
    """Sends the orders of one job's master.

    Args:
        post: the node's post, which sends the orders of all its masters to one node together.
        me: the address to which nodes report attempts.
        timeout_s: the attempts' time limit if the job sets none.
        heard: called with each answer, as an event.
    """

    def __init__(
        self,
        post: OrderPost,
        me: Address,
        spec: JobSpec,
        epoch: int,
        timeout_s: float,
        heard: Callable[[Event], object],
    ) -> None:
        self._post = post
        self._me = me
        self._spec = spec
        self._epoch = epoch
        self._timeout_s = spec.rules.timeout_s or timeout_s
        self._heard = heard

    def start(self, effect: Start) -> None:
        """Send an order to start an attempt with the next :meth:`flush`."""
        spec = self._spec
        order = StartAttempt(
            attempt=effect.attempt,
            epoch=self._epoch,
            master=self._me,
            functions=spec.functions,
            work=effect.work,
            timeout_s=self._timeout_s,
            careful=effect.careful,
            skipping=effect.skipping,
            memory_mb_max=spec.rules.memory_mb_max,
            priority=spec.rules.priority,
            profile=spec.rules.profile,
        )
        answered = partial(self._answered, effect.attempt, effect.node)
        self._post.put(effect.node.address, effect.attempt, order, answered)

    def stop(self, effect: Stop) -> None:
        """Send an order to stop an attempt with the next :meth:`flush`. If the order to start it
        was not sent yet, drop both."""
        node, attempt = effect.node.address, effect.attempt
        if not self._post.withdraw(node, attempt):
            order = StopAttempt(attempt, self._epoch)
            self._post.put(node, order, order, partial(_stopped, effect))

    def flush(self) -> None:
        self._post.flush()

    def _answered(self, attempt: AttemptId, node: Member, answer: Answer | ClusterError) -> None:
        """Turn a node's answer to an order, or its silence, into an event."""
        if isinstance(answer, Done | Queued):
            self._heard(AttemptTaken(attempt, node, isinstance(answer, Queued)))
        elif isinstance(answer, Busy):
            self._heard(AttemptRefused(attempt, node, busy=True))
        else:
            reason = str(answer)
            if isinstance(answer, No):
                reason = f"{node.address} refused it: {answer.reason}"
            log.info("%s did not take %s: %s", node, attempt, reason)
            self._heard(AttemptRefused(attempt, node, busy=False, reason=reason))


def _stopped(effect: Stop, answer: Answer | ClusterError) -> None:
    if not isinstance(answer, Done):  # costs a slot some time; signs of life name it again
        log.info("%s did not stop %s: %s", effect.node, effect.attempt, answer)


# ----------------------------------------------------------------------
# Reading a job's specification, which a client has written, into a node's memory.


def read_specification(ref: BlockRef) -> Steps[JobSpec]:
    """Fetch and decode a job's specification.

    Raises:
        ProtocolError: it is longer than ``SPEC_BYTES_MAX``, or cannot be decoded.
        MapReduceError: it can't be fetched.
    """
    if ref.size_bytes > SPEC_BYTES_MAX:
        raise ProtocolError(
            f"a job's specification has {ref.size_bytes} bytes, more than the {SPEC_BYTES_MAX} "
            "that a node reads into its memory"
        )
    return specification_in((yield FetchBlock(ref)))


def specification_in(data: bytes) -> JobSpec:
    """Raises ProtocolError if ``data`` is no specification."""
    try:
        return msgpack_decoder(JobSpec).decode(data)
    except NOT_DECODABLE as error:
        raise ProtocolError(f"a job's specification cannot be read: {error}") from error
