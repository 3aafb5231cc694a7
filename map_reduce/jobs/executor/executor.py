"""Carries out attempts on a node: accepts them, gives them to workers and reports their ends.

The stages of an attempt:

    StartAttempt ──▶ accepted ──▶ fetching ──▶ queued or running ──▶ keeping ──▶ reported
       handler                    a thread     the worker pool       a thread    the post

*Fetching* copies an attempt's input into local files: blocks of the ring, and for a reduce task the
map outputs of other nodes. It happens before the attempt takes a slot, so slots never wait for the
network. *Keeping* makes the output available: this node serves a map output, and a large result is
stored in its replica group. *Reports* are sent in batches (transport/peers.py): while a master
answers one batch, the next one collects. :class:`WorkDone` adds up the work, for monitoring.

:class:`Services` keeps an attempt from the master's order until the master has accepted its
report::

    taken ─▶ runs ─▶ ended, to be reported ─▶ reported ─▶ kept for another master
                          ▲                                   │
                          └── adopted: not in the ledger ─────┘

- **One master at a time.** The node works for the master with the highest epoch that it knows, and
  refuses messages with a lower one.
- **Adoption.** A new master sends what its ledger contains. Running attempts continue and report to
  it; ended attempts that are not in the ledger are reported again. The answer lists both: the new
  master waits for no others.
- **A report counts only for the master that accepted it.** If another master takes over while a
  report is under way, the old master's answer counts for nothing, and the report is sent again.
- **Room.** If many jobs have work for a node, it turns most of them away. They need not keep
  asking: as attempts end, the node invites as many masters as it has room for. The longest wait
  comes first; twice the priority counts as twice the wait. New jobs also need a seat
  (``admission.py``).
- **Returned input records** (``jobs/scheduling/scheduler.py``). The node reports them to the master until it
  confirms. A new master learns the input record before which the attempt ends.
- **Silence.** If a master does not answer or does not know the job, the node asks the job's
  watchers. It gives a job up only if no node has known it for a long time.
- **The end** of a job is announced only by nodes that know it from the job's record. It is
  never concluded from silence.

Slow work is written as steps (``jobs/steps.py``), so the simulator of jobs can run these
attempts too. Fetching is a single step with its own threads (``jobs/executor/fetch.py``): it moves most
of a job's bytes, and resuming a generator for each piece would slow it down.

The node also keeps the lines that its tasks have printed (:class:`TaskOutputs`): for each job the
first and the latest lines, half a mebibyte of each, and the number of lines cut between them. If
memory runs short, the jobs with the oldest output are dropped.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec

from map_reduce.blocks.store import BlockStore
from map_reduce.errors import ClusterError, MapReduceError
from map_reduce.jobs.executor.fetch import LostSource
from map_reduce.jobs.executor.output import TaskOutputs, WorkDone
from map_reduce.jobs.executor.state import Services
from map_reduce.jobs.master.context import Self
from map_reduce.jobs.steps import AskNode, Crew, Driver, PutFile, Steps, StoreBlock, in_one
from map_reduce.messages import (
    AdoptJob,
    Answer,
    AttemptId,
    AttemptReport,
    AttemptsRunning,
    BlockRef,
    Busy,
    CheckFunctions,
    CheckVerdict,
    CheckWork,
    Done,
    Failed,
    Failure,
    GivenBack,
    InlineItems,
    JobOver,
    JobStatus,
    MapOutput,
    MapWork,
    Message,
    No,
    NoJob,
    Order,
    OrderAttempts,
    Outcome,
    Queued,
    ReduceOutput,
    ReduceWork,
    Rest,
    Running,
    Sampled,
    StartAttempt,
    StopAttempt,
    WholeWork,
    WrittenLine,
    block_of,
    names,
)
from map_reduce.messages.identifiers import Address
from map_reduce.messages.local_files import LocalInput
from map_reduce.ring.placement import CHOICES
from map_reduce.transport import Clock
from map_reduce.transport.batching import AnswerHeard, answer_each
from map_reduce.util.lazy import Log
from map_reduce.workers.protocol import Assignment, Made, WorkerPool

log = Log(__name__)
CHECK_TIMEOUT_S = 30.0
CHECKS_KEPT_MAX = 128

VERDICT_S_MAX = 60.0
"""How long to keep a verdict that no client has asked for, even if other checks need its room."""

CHECK_INLINE_BYTES_MAX = 64 << 10
"""The largest inline functions and sample of a check, which stay in memory until it runs."""

LISTED_BYTES_MAX = 8 << 10
"""Larger outputs of reduce tasks are stored as blocks, because inline outputs go into the job's
ledger, which is always sent as a whole."""

Inquire = Callable[[str], Steps[JobStatus | JobOver | None]]
"""Ask a job's watchers about it. Returns None if no node knows the job."""

Wanted = Callable[[StartAttempt], bool]
"""Whether an attempt is still wanted."""


def is_inline(outcome: ReduceOutput) -> bool:
    """Whether the result goes into the ledger, and not into a block that other nodes keep."""
    return len(outcome.part.inline) <= LISTED_BYTES_MAX


class ReportPost(Protocol):
    """Sends reports in batches, as :class:`~map_reduce.transport.batching.Post` does."""

    def put(
        self, peer: Address, key: Hashable, item: AttemptReport, heard: AnswerHeard
    ) -> None: ...

    def has(self, peer: Address, key: Hashable) -> bool: ...

    def withdraw(self, peer: Address, key: Hashable) -> bool: ...

    def flush(self) -> None: ...

    def close(self) -> None: ...


class Fetching(Protocol):
    """Fetches what attempts need. A node uses :class:`~map_reduce.jobs.executor.fetch.Fetcher`."""

    def functions_of(self, job_id: str) -> Path | None:
        """Return the file with a job's functions, or None if it was not fetched."""

    def fetch(self, order: StartAttempt) -> Steps[LocalInput]:
        """Fetch an attempt's input. Raises OSError or MapReduceError, such as LostSource."""

    def forget(self, attempt: AttemptId) -> None:
        """Delete what was fetched for an attempt."""

    def stop(self, attempt: AttemptId) -> None: ...

    def forget_job(self, job_id: str) -> None: ...

    def close(self) -> None: ...


class _Check(msgspec.Struct):
    """A check of a job's functions. ``told``: the client has received the verdict."""

    begun_s: float
    verdict: CheckVerdict = CheckVerdict(False, None)
    told: bool = False

    def is_in_vain(self, now_s: float) -> bool:
        return self.told or (self.verdict.ready and now_s - self.begun_s > VERDICT_S_MAX)


class Attempts:
    """Carries out attempts on a node; see the module's docstring.

    Args:
        driver: runs slow steps. Closed with this object, as are ``fetching`` and ``reports``.
        fetching: creates the object that fetches inputs.
        reports: sends reports to masters.
        choose: chooses one of several names under which to store a number of bytes.
        attempts_max: how many attempts the node accepts at a time; it answers Busy to more.
        give_up_s: the node gives up a job after no node has known it for this long.
        inquire: asks who is the master of a job whose master is silent.
        is_over: whether a job is known to have ended.
        checked: called with a check's name when its verdict is ready.
        outputs: keeps the lines that user code prints.
        done: adds up the work of attempts.
        alone: whether this node keeps all data itself and will always be alone. Then small work is
            done without another thread.
        digests: whether results need digests; see :class:`~map_reduce.blocks.service.RingBlocks`.
        no_room: why the node accepts no attempts now, or "" if it does.
    """

    def __init__(
        self,
        *,
        me: Self,
        driver: Driver,
        fetching: Callable[[Wanted], Fetching],
        reports: ReportPost,
        store: BlockStore,
        choose: Callable[[Sequence[str], int], str],
        pool: WorkerPool,
        clock: Clock,
        attempts_max: int,
        give_up_s: float,
        inquire: Inquire,
        is_over: Callable[[str], bool] = lambda job_id: False,
        checked: Callable[[str], None] = lambda check_id: None,
        outputs: TaskOutputs | None = None,
        done: WorkDone | None = None,
        alone: bool = False,
        digests: bool = True,
        no_room: Callable[[], str] = lambda: "",
    ) -> None:
        self._self = me
        self._driver = driver
        self._reports = reports
        self._no_room = no_room
        self._store = store
        self._choose = choose
        self._pool = pool
        self._clock = clock
        self._inquire = inquire
        self._checked = checked
        self._outputs = outputs or TaskOutputs()
        self._done = done or WorkDone()
        self._alone = alone
        self._digests = digests
        self._fetcher = fetching(self._wanted)
        self._lock = threading.Lock()
        self._services = Services(
            now_s=clock.now_s,
            attempts_max=attempts_max,
            give_up_s=give_up_s,
            is_over=is_over,
            holds=lambda name: store.bytes_of(name) is not None or store.path_of(name) is not None,
            slots=pool.slots,
        )
        self._checks: dict[str, _Check] = {}

    # ------------------------------------------------------------------ requests

    def ordered(self, message: OrderAttempts) -> Message:
        return answer_each(message.orders, self._obey)

    def _obey(self, order: Order) -> Answer:
        return self.start(order) if isinstance(order, StartAttempt) else self.stop(order)

    def start(self, order: StartAttempt) -> Answer:
        if full := self._no_room():
            return No(full)
        with self._lock:
            answer, begin = self._services.take(order)
            if begin and self._services.is_behind_others(order, self._pool.slots):
                answer = Queued()
        if begin:
            local = self._at_hand(order)
            if local is not None:
                self._submit(order, local)
            elif self._alone:
                self._driver.finish(self._feed(order))
            else:
                self._driver.start(Crew.FETCHERS, self._feed(order))
        return answer

    def adopt(self, message: AdoptJob) -> Message:
        """Go on for a new master. Report again what is not in its ledger."""
        with self._lock:
            answer, again = self._services.adopt(message)
        if again:
            self._driver.start(Crew.KEEPERS, in_one(partial(self._report, again)))
        return answer

    def stop(self, order: StopAttempt) -> Answer:
        attempt = order.attempt
        with self._lock:
            master = self._services.masters().get(attempt.job_id)
            refusal = self._services.stop(order)
        if refusal is not None:
            return refusal
        if master is not None:
            self._reports.withdraw(master, attempt)
        self._invite()
        self._fetcher.stop(attempt)
        self._pool.stop(*msgspec.structs.astuple(attempt))
        return Done()

    def end_job(self, job_id: str, *, blocks: bool) -> None:
        """Stop the job's attempts and delete what this node keeps for it."""
        with self._lock:
            self._services.end_job(job_id)
        self._pool.stop(job_id)
        for prefix in [names.of_job(job_id)] if blocks else names.while_running(job_id):
            self._store.delete_prefix(prefix)
        self._fetcher.forget_job(job_id)
        self._invite()

    def check(self, message: CheckFunctions) -> Message:
        """Unpickle functions in a worker. The client asks for the verdict later."""
        sample = message.sample
        inline = [len(message.functions.inline)]
        for split in () if sample is None else sample.splits:
            if isinstance(split, InlineItems):
                inline.append(len(split.data))
        if max(inline[0], sum(inline[1:])) > CHECK_INLINE_BYTES_MAX:
            return No(f"functions of more than {CHECK_INLINE_BYTES_MAX} bytes must be stored first")
        with self._lock:
            if message.check_id in self._checks:
                return Done()
            now_s = self._clock.now_s()
            if len(self._checks) >= CHECKS_KEPT_MAX:
                in_vain = (name for name, one in self._checks.items() if one.is_in_vain(now_s))
                if (oldest := next(in_vain, None)) is None:
                    return Busy()
                del self._checks[oldest]
            self._checks[message.check_id] = _Check(now_s)
        order = StartAttempt(
            attempt=AttemptId(message.check_id, "check", 0, 0),
            epoch=0,
            master=self._me,
            functions=message.functions,
            work=CheckWork() if sample is None else sample,
            timeout_s=CHECK_TIMEOUT_S,
            careful=False,
        )
        self._driver.start(Crew.CHECKERS, self._feed_check(order))
        return Done()

    def verdict(self, check_id: str) -> Message:
        with self._lock:
            check = self._checks.get(check_id)
            if check is None:
                return No(f"check {check_id} is not known here")
            check.told = check.verdict.ready
            return check.verdict

    def has_verdict(self, check_id: str) -> bool:
        """Whether waiting for the verdict is useless: it is ready, or will never be."""
        with self._lock:
            check = self._checks.get(check_id)
        return check is None or check.verdict.ready

    # ------------------------------------------------------------------ the stages of an attempt

    @property
    def _me(self) -> Address:
        return self._self.member.address

    def _wanted(self, order: StartAttempt) -> bool:
        with self._lock:
            return self._services.wants(order)

    def _at_hand(self, order: StartAttempt) -> LocalInput | None:
        """The input of an attempt, or None if something has to be fetched."""
        work = order.work
        if not isinstance(work, MapWork | WholeWork) or block_of(work.split) is not None:
            return None
        if order.functions.ref is None:
            return LocalInput()
        functions = self._fetcher.functions_of(order.attempt.job_id)
        return None if functions is None else LocalInput(functions)

    def _feed(self, order: StartAttempt) -> Steps[None]:
        try:
            local = yield from self._fetcher.fetch(order)
        except Exception as error:  # noqa: BLE001  # the master must learn of it
            yield from self._settle(order, self._not_fetched(order, error), None)
            return
        if self._wanted(order):
            self._submit(order, local)
        else:
            self._fetcher.forget(order.attempt)

    def _submit(self, order: StartAttempt, local: LocalInput) -> None:
        def ended(outcome: Outcome, made: Made) -> None:
            is_small = not isinstance(outcome, ReduceOutput) or is_inline(outcome)
            if isinstance(made, bytes) or (made is None and (is_small or self._alone)):
                # No file and no other node is involved, so a thread would cost more than the work.
                self._driver.finish(self._settle(order, outcome, made))
            else:
                self._driver.start(Crew.KEEPERS, self._settle(order, outcome, made))

        try:
            gave_back, wrote = partial(self._gave_back, order), partial(self._wrote, order)
            local = local._replace(digests=self._digests)
            self._pool.submit(Assignment(order, local, ended, gave_back, wrote))
        except Exception as error:  # noqa: BLE001  # as above
            failed = self._not_fetched(order, error)
            self._driver.start(Crew.KEEPERS, self._settle(order, failed, None))

    def _wrote(self, order: StartAttempt, lines: Sequence[WrittenLine]) -> None:
        job_id = order.attempt.job_id
        if order.attempt.phase == "check":  # a sample prints what tasks print too
            job_id = names.checked_job(job_id)
            lines = [line for line in lines if line.phase == "load"]
        self._outputs.add(job_id, lines)

    def _not_fetched(self, order: StartAttempt, error: Exception) -> Failed:
        if not isinstance(error, MapReduceError | OSError):
            log.exception("%s could not be started", order.attempt)
        lost = (error.source,) if isinstance(error, LostSource) else ()
        kind = "BlockMissingError" if isinstance(error, MapReduceError) else "ClusterError"
        message = f"node {self._me} could not fetch what {order.attempt} needs: {error}"
        return Failed(Failure(kind, message), True, lost, is_local=isinstance(error, OSError))

    def _feed_check(self, order: StartAttempt) -> Steps[None]:
        def ended(outcome: Outcome, made: Made) -> None:
            failure = outcome.failure if isinstance(outcome, Failed) else None
            sampled = outcome if isinstance(outcome, Sampled) else None
            with self._lock:
                self._checks[order.attempt.job_id].verdict = CheckVerdict(True, failure, sampled)
            self._checked(order.attempt.job_id)
            self._fetcher.forget_job(order.attempt.job_id)

        try:
            wrote = partial(self._wrote, order)
            local = yield from self._fetcher.fetch(order)
            self._pool.submit(Assignment(order, local, ended, wrote=wrote))
        except Exception as error:  # noqa: BLE001  # a client waits for the answer
            ended(self._not_fetched(order, error), None)

    def _settle(self, order: StartAttempt, outcome: Outcome, made: Made) -> Steps[None]:
        """Keep the output of an ended attempt, and report its end."""
        self._fetcher.forget(order.attempt)
        if not self._wanted(order):
            if isinstance(made, Path):
                made.unlink(missing_ok=True)
            return
        try:
            outcome = yield from self._keep(order, outcome, made)
        except Exception as error:  # a full disk or a defect: the master must be told
            if not isinstance(error, MapReduceError | OSError):
                log.exception("the output of %s could not be kept", order.attempt)
            failure = Failure("ClusterError", f"node {self._me} could not store a result: {error}")
            outcome = Failed(failure, retry=True, is_local=isinstance(error, OSError))
        with self._lock:
            self._services.ended(order, outcome)
        self._done.attempt_ended(order.attempt.phase, outcome)
        self._report([order])

    def _keep(self, order: StartAttempt, outcome: Outcome, made: Made) -> Steps[Outcome]:
        if isinstance(order.work, ReduceWork) and isinstance(outcome, ReduceOutput):
            part = outcome.part
            if not is_inline(outcome):
                ref = yield StoreBlock(names.result(order.attempt), part.inline)
                part = msgspec.structs.replace(part, inline=b"", ref=ref)
                return msgspec.structs.replace(outcome, part=part)
        if made is None:
            return outcome
        if isinstance(outcome, MapOutput):
            name = names.map_output(order.attempt)
            if isinstance(made, bytes):
                self._store.adopt_bytes(BlockRef(name, len(made), b""), made)
            else:
                self._store.adopt_file(BlockRef(name, made.stat().st_size, b""), made)
            return msgspec.structs.replace(outcome, name=name)
        if isinstance(made, bytes):
            return outcome  # only a map attempt returns bytes
        if isinstance(outcome, ReduceOutput) and outcome.part.ref is not None:
            choices = [names.result(order.attempt, choice) for choice in range(CHOICES)]
            name = self._choose(choices, outcome.part.ref.size_bytes)
            ref = msgspec.structs.replace(outcome.part.ref, name=name)
            yield PutFile(ref, str(made))
            return msgspec.structs.replace(
                outcome, part=msgspec.structs.replace(outcome.part, ref=ref)
            )
        made.unlink(missing_ok=True)
        return outcome

    def _gave_back(self, order: StartAttempt, rest: Rest) -> None:
        """Tell the master that an attempt gives input records back, for other attempts."""
        with self._lock:
            self._services.gave_back(order, rest)
        self._tell_rests([order])

    def _tell_rests(self, orders: Iterable[StartAttempt]) -> None:
        """Tell masters what attempts gave back. If a master does not accept it, it is told again
        with the signs of life and with the attempt's end."""
        for order in orders:
            with self._lock:
                told = self._services.rest_of(order, self._self.member)
            if told is not None and not self._reports.has(*told):
                master, message = told
                heard = partial(self._heard_of_rest, message)
                self._reports.put(master, message, message, heard)
        self._reports.flush()

    def _heard_of_rest(self, message: GivenBack, answer: Answer | ClusterError) -> None:
        if isinstance(answer, Done):
            with self._lock:
                self._services.told(message)

    def _report(self, orders: Iterable[StartAttempt]) -> None:
        """Tell masters that attempts have ended. If a master does not accept a report, it is sent
        again with the signs of life."""
        for order in orders:
            with self._lock:
                report = self._services.report(order, self._self.member)
            if report is not None:
                master, message = report
                answered = partial(self._answered, order.attempt, message.epoch)
                self._reports.put(master, order.attempt, message, answered)
        self._reports.flush()

    def _answered(self, attempt: AttemptId, epoch: int, answer: Answer | ClusterError) -> None:
        if isinstance(answer, Done):
            with self._lock:
                self._services.reported(attempt, epoch)
            self._invite()
        elif isinstance(answer, JobOver):
            # In a thread, since there can be much to delete.
            ended = partial(self.end_job, attempt.job_id, blocks=False)
            self._driver.start(Crew.KEEPERS, in_one(ended))
        else:  # NoJob: the master was restarted or has been superseded
            log.info("%s could not be reported yet: %s", attempt, answer)

    def _invite(self, *, again: bool = False) -> None:
        """Tell refused masters that there is room. A master that misses this asks again later."""
        with self._lock:
            invitations = self._services.invitations(self._self.member, again=again)
        for master, message in invitations:
            self._reports.put(master, message, message, lambda answer: None)
        if invitations:
            self._reports.flush()

    # ------------------------------------------------------------------ signs of life

    def send_signs_of_life(self) -> None:
        """Run :meth:`signs_of_life` in this thread."""
        self._driver.finish(self.signs_of_life())

    def signs_of_life(self) -> Steps[None]:
        """Send each master the unreported ends and the progress of its attempts here.

        Masters without attempts here get one too: their answer tells the node if the job has ended.
        """
        progress = {running.attempt: running for running in self._pool.running()}
        with self._lock:
            orders = list(self._services.orders.values())
            masters = self._services.masters()
            due = self._services.signs_due()
            unreported = [o for o in orders if o.attempt in self._services.unreported]
            untold = [o for o in orders if o.attempt in self._services.untold]
        self._report(
            order
            for order in unreported
            if not self._reports.has(masters[order.attempt.job_id], order.attempt)
        )
        self._tell_rests(untold)
        self._invite(again=True)
        silent: set[Address] = set()  # wait for each master only once in a round
        here: dict[str, list[Running]] = {}
        for order in orders:
            running = progress.get(order.attempt, Running(order.attempt, 0, 0))
            here.setdefault(order.attempt.job_id, []).append(running)
        for job_id, master in due.items():
            if master in silent:
                yield from self._bear_with(job_id, "")
            elif not (
                yield from self._send_sign_of_life(job_id, master, tuple(here.get(job_id, ())))
            ):
                silent.add(master)

    def _send_sign_of_life(
        self, job_id: str, master: Address, running: tuple[Running, ...]
    ) -> Steps[bool]:
        message = AttemptsRunning(job_id, self._self.member, running)
        try:
            reply = yield AskNode(master, message, (Done, JobOver, NoJob))
        except ClusterError as error:
            yield from self._bear_with(job_id, str(error))
            return False
        if isinstance(reply, JobOver):
            self.end_job(job_id, blocks=False)
        elif isinstance(reply, NoJob):
            yield from self._bear_with(job_id, f"{master} does not know the job")
        else:
            with self._lock:
                self._services.heard_of(job_id)
        return True

    def _bear_with(self, job_id: str, problem: str) -> Steps[None]:
        """The job's master fails it: ask the watchers for another. Give up after long silence."""
        with self._lock:
            if not self._services.inquires(job_id):
                return
        known = yield from self._inquire(job_id)
        with self._lock:
            given_up = self._services.learnt(job_id, known)
        if given_up:
            if known is None:
                log.warning("job %s has no master any more: %s", job_id, problem)
            self.end_job(job_id, blocks=False)

    def close(self) -> None:
        with self._lock:
            self._services.orders.clear()
        self._fetcher.close()
        self._driver.close()
        self._reports.close()
