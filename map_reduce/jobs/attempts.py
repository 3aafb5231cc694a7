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
- **Returned input records** (``jobs/scheduler.py``). The node reports them to the master until it
  confirms. A new master learns the input record before which the attempt ends.
- **Silence.** If a master does not answer or does not know the job, the node asks the job's
  watchers. It gives a job up only if no node has known it for a long time.
- **The end** of a job is announced only by nodes that know it from the job's record. It is
  never concluded from silence.

Slow work is written as steps (``jobs/surroundings.py``), so the simulator of jobs can run these
attempts too. Fetching is a single step with its own threads (``jobs/fetching.py``): it moves most
of a job's bytes, and resuming a generator for each piece would slow it down.

The node also keeps the lines that its tasks have printed (:class:`TaskOutputs`): for each job the
first and the latest lines, half a mebibyte of each, and the number of lines cut between them. If
memory runs short, the jobs with the oldest output are dropped.
"""

from __future__ import annotations

import math
import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Protocol

import msgspec

from map_reduce.blocks.store import BlockStore
from map_reduce.errors import ClusterError, MapReduceError
from map_reduce.jobs.admission import Admission
from map_reduce.jobs.fetching import LostSource
from map_reduce.jobs.surroundings import (
    AskNode,
    Crew,
    Driver,
    PutFile,
    Self,
    Steps,
    StoreBlock,
    in_one,
)
from map_reduce.messages import (
    AdoptJob,
    Answer,
    AttemptEnded,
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
    Functions,
    GetOutput,
    GivenBack,
    InlineItems,
    JobAdopted,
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
    RoomAgain,
    Running,
    Sampled,
    StartAttempt,
    StopAttempt,
    TaskOutput,
    WholeWork,
    WrittenLine,
    block_of,
    names,
)
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.timeouts import INQUIRE_S, TASKS_SILENT_S
from map_reduce.ring.lookup import CHOICES
from map_reduce.transport import Clock
from map_reduce.transport.peers import AnswerHeard, answer_each
from map_reduce.tuples import NamedTuple
from map_reduce.util.lazy import Log
from map_reduce.workers.protocol import Assignment, Made, WorkerPool

log = Log(__name__)
SIGNS_AT_ONCE_MAX = 50
SIGNS_PER_S_MAX = 200
"""If a node works for more jobs than that, it sends each master fewer signs of life,"""
SIGN_PAUSE_S_MAX = TASKS_SILENT_S / 4
"""but still several before the master considers the node dead."""


class _Service(msgspec.Struct):
    """A job that this node works for."""

    epoch: int
    master: Address
    heard_s: float  # when the master last answered, or another node knew the job
    inquired_s: float
    signed_s: float = -math.inf  # when the last sign of life was sent


class _TurnedAway(NamedTuple):
    since_s: float
    priority: float

    def claim(self, now_s: float) -> float:
        return self.priority * (now_s - self.since_s)


class Services:
    """The state of the jobs that this node works for. Attributes are for reading. Not thread-safe:
    its owner holds one lock around each call.

    Args:
        now_s: monotonic seconds.
        attempts_max: how many attempts the node accepts at a time; it answers Busy to more.
        give_up_s: the node gives up a job after no node has known it for this long.
        is_over: whether a job is known to have ended.
        holds: whether this node has the map output with a given name.
        slots: with fewer attempts than this, the node admits any job.
    """

    def __init__(
        self,
        *,
        now_s: Callable[[], float],
        attempts_max: int,
        give_up_s: float,
        is_over: Callable[[str], bool],
        holds: Callable[[str], bool],
        slots: float = math.inf,
    ) -> None:
        self.orders: dict[AttemptId, StartAttempt] = {}
        self.unreported: dict[AttemptId, Outcome] = {}
        self.untold: dict[AttemptId, Rest] = {}  # input records to report as returned
        self._ends: dict[AttemptId, int] = {}  # where attempts end that returned some
        self._jobs: dict[str, _Service] = {}
        self._turned_away: dict[str, _TurnedAway] = {}  # jobs that were refused for lack of room
        self._invited: set[str] = set()  # jobs told of room lately; orders are on their way
        self._kept = KeptOutcomes()
        self._admission = Admission()
        self._slots = slots
        self._now_s = now_s
        self._attempts_max = attempts_max
        self._give_up_s = give_up_s
        self._is_over = is_over
        self._holds = holds

    # ------------------------------------------------------------------ what masters say

    def take(self, order: StartAttempt) -> tuple[Answer, bool]:
        """Return the answer to an order, and whether to begin the attempt now."""
        refusal = self._serve(order.attempt.job_id, order.epoch, order.master)
        if refusal is not None:
            return refusal, False
        if order.attempt in self.orders or order.attempt in self._kept:
            return Done(), False  # the order was sent twice
        self._invited.discard(order.attempt.job_id)
        is_full = len(self.orders) >= self._attempts_max and self._has_its_share(order)
        if is_full or (order.attempt.job_id not in self._admission and self._free_seats() <= 0):
            turned_away = _TurnedAway(self._now_s(), order.priority)
            self._turned_away.setdefault(order.attempt.job_id, turned_away)
            return Busy(), False
        self._admission.admit(order.attempt.job_id, self._now_s())
        self.orders[order.attempt] = order
        return Done(), True

    def _free_seats(self) -> float:
        """How many more jobs can be admitted, besides those that were invited."""
        active = {attempt.job_id for attempt in self.orders}
        seats = self._admission.free_seats(active, self._now_s())
        invited = sum(job_id not in self._admission for job_id in self._invited)
        return max(seats, self._slots - len(self.orders)) - invited

    def is_behind_others(self, order: StartAttempt, slots: int) -> bool:
        """Whether an attempt has to wait because attempts of other jobs use the slots."""
        if len(self.orders) <= slots or len(self._jobs) == 1:
            return False
        jobs = [attempt.job_id for attempt in self.orders if attempt not in self.unreported]
        return len(jobs) > slots and any(job_id != order.attempt.job_id for job_id in jobs)

    def _has_its_share(self, order: StartAttempt) -> bool:
        """Whether the order's job has its fair share of attempts here already."""
        jobs = Counter(attempt.job_id for attempt in self.orders)
        job_id = order.attempt.job_id
        share = self._attempts_max // len(jobs.keys() | {job_id})
        return jobs[job_id] >= share or len(self.orders) >= 2 * self._attempts_max

    def _serve(self, job_id: str, epoch: int, master: Address) -> No | None:
        """Work for this master from now on, unless there is a later one."""
        if self._is_over(job_id):
            return No(f"job {job_id} has ended")
        now_s = self._now_s()
        service = self._jobs.setdefault(job_id, _Service(epoch, master, now_s, now_s))
        if epoch < service.epoch:
            return No(
                f"{service.master} has taken over job {job_id} with the newer epoch "
                f"{service.epoch}; this request has epoch {epoch}"
            )
        service.epoch, service.master = epoch, master
        service.heard_s = service.inquired_s = now_s
        return None

    def adopt(self, message: AdoptJob) -> tuple[Message, list[StartAttempt]]:
        """Return the answer to a new master, and the attempts whose ends must be reported again."""
        refusal = self._serve(message.job_id, message.epoch, message.master)
        if refusal is not None:
            return refusal, []
        here = [attempt for attempt in self.orders if attempt.job_id == message.job_id]
        again = []
        for order, end, outcome in self._kept.take(message.job_id):
            attempt = order.attempt
            mapped = attempt.phase == "map"
            bits = message.committed_maps if mapped else message.committed_finals
            done = (
                (attempt.task, attempt.first) in message.committed_parts
                if attempt.first
                else _has_bit(bits, attempt.task)
            )
            if not done and self._is_there(outcome):
                self.orders[attempt] = order
                self.unreported[attempt] = outcome
                if end is not None:
                    self._ends[attempt] = end
                again.append(order)
        lost = []
        for key in message.outputs:
            attempt = AttemptId(message.job_id, "map", key.task, key.number, key.epoch, key.first)
            if not self._holds(names.map_output(attempt)):
                lost.append(key)
        named = (*here, *(order.attempt for order in again))
        ends = tuple(map(self._end_of, named))
        return JobAdopted(named, tuple(lost), ends if any(ends) else ()), again

    def _end_of(self, attempt: AttemptId) -> int | None:
        """The input record before which an attempt ends, or None if it goes to its split's end."""
        work = self.orders[attempt].work
        return self._ends.get(attempt, work.last if isinstance(work, MapWork) else None)

    def _is_there(self, outcome: Outcome) -> bool:
        """Whether the outcome's data is still available. Failures are not worth reporting twice."""
        if isinstance(outcome, MapOutput):
            return self._holds(outcome.name)
        return isinstance(outcome, ReduceOutput)

    def stop(self, message: StopAttempt) -> No | None:
        """Forget an attempt, which is then ended. Returns a refusal if the order's epoch is old."""
        service = self._jobs.get(message.attempt.job_id)
        if service is not None and message.epoch < service.epoch:
            return No(f"{service.master} has taken over job {message.attempt.job_id}")
        self._forget(message.attempt)
        return None

    def _forget(self, attempt: AttemptId) -> None:
        for known in (self.orders, self.unreported, self.untold, self._ends):
            known.pop(attempt, None)

    def end_job(self, job_id: str) -> None:
        for attempt in [attempt for attempt in self.orders if attempt.job_id == job_id]:
            self._forget(attempt)
        self._jobs.pop(job_id, None)
        self._turned_away.pop(job_id, None)
        self._invited.discard(job_id)
        self._kept.forget(job_id)
        self._admission.forget(job_id)

    # ------------------------------------------------------------------ what masters are told

    def wants(self, order: StartAttempt) -> bool:
        return self.orders.get(order.attempt) is order

    def gave_back(self, order: StartAttempt, rest: Rest) -> None:
        if self.wants(order):
            self.untold[order.attempt] = rest
            left_s = rest.record_s * max(1, rest.known - rest.first)
            self._admission.add_work(order.attempt.job_id, left_s, self._now_s())
            if rest.first:
                self._ends[order.attempt] = rest.first

    def rest_of(self, order: StartAttempt, me: Member) -> tuple[Address, GivenBack] | None:
        """The master to tell of returned input records, and the message; None if none is due."""
        service = self._jobs.get(order.attempt.job_id)
        rest = self.untold.get(order.attempt)
        if service is None or rest is None or not self.wants(order):
            return None
        return service.master, GivenBack(order.attempt, service.epoch, me, rest)

    def told(self, message: GivenBack) -> None:
        """Note that a master knows of the returned input records."""
        service = self._jobs.get(message.attempt.job_id)
        known = self.untold.get(message.attempt) == message.rest
        if service is not None and service.epoch == message.epoch and known:
            del self.untold[message.attempt]

    def ended(self, order: StartAttempt, outcome: Outcome) -> None:
        if self.wants(order):
            self.unreported[order.attempt] = outcome
            work_s = math.inf  # a job with failures is unlikely to end soon
            if isinstance(outcome, MapOutput | ReduceOutput):
                work_s = outcome.counts.wall_s
            self._admission.add_work(order.attempt.job_id, work_s, self._now_s())

    def report(self, order: StartAttempt, me: Member) -> tuple[Address, AttemptEnded] | None:
        """The master to tell of an attempt's end, and the report; None if none is due."""
        service = self._jobs.get(order.attempt.job_id)
        outcome = self.unreported.get(order.attempt)
        if service is None or outcome is None or not self.wants(order):
            return None
        return service.master, AttemptEnded(order.attempt, service.epoch, me, outcome)

    def reported(self, attempt: AttemptId, epoch: int) -> None:
        """Note that the master of an epoch accepted a report, unless there is another by now."""
        service = self._jobs.get(attempt.job_id)
        order, outcome = self.orders.get(attempt), self.unreported.get(attempt)
        if service is None or order is None or outcome is None or service.epoch != epoch:
            return
        end = self._end_of(attempt)
        self._forget(attempt)
        self._kept.keep(order, end, outcome)

    def invitations(self, me: Member, *, again: bool = False) -> list[tuple[Address, RoomAgain]]:
        """The masters to tell that there is room. ``again``: earlier invitations have had time."""
        if again:
            self._invited.clear()
        invitations = []
        now_s = self._now_s()
        room = self._attempts_max - len(self.orders) - len(self._invited)
        for _ in range(min(room, len(self._turned_away))):
            has_seat = self._free_seats() > 0
            waiting = [job for job in self._turned_away if has_seat or job in self._admission]
            if not waiting:
                break
            job_id = max(waiting, key=lambda job_id: self._turned_away[job_id].claim(now_s))
            del self._turned_away[job_id]
            self._invited.add(job_id)
            invitations.append((self._jobs[job_id].master, RoomAgain(job_id, me)))
        return invitations

    def signs_due(self) -> dict[str, Address]:
        """The masters that get a sign of life now, by job. If there are many, only those that have
        waited long enough."""
        now_s = self._now_s()
        beyond = max(0, len(self._jobs) - SIGNS_AT_ONCE_MAX)
        pause_s = min(SIGN_PAUSE_S_MAX, beyond / SIGNS_PER_S_MAX)
        due = {}
        for job_id, service in self._jobs.items():
            if now_s - service.signed_s >= pause_s:
                service.signed_s = now_s
                due[job_id] = service.master
        return due

    def masters(self) -> dict[str, Address]:
        """The master of each job that this node works for, with attempts or not."""
        return {job_id: service.master for job_id, service in self._jobs.items()}

    # ------------------------------------------------------------------ silence

    def heard_of(self, job_id: str) -> None:
        """Note that the master has answered."""
        if (service := self._jobs.get(job_id)) is not None:
            service.heard_s = service.inquired_s = self._now_s()

    def inquires(self, job_id: str) -> bool:
        """Whether to ask the watchers now for the current master of a job."""
        service = self._jobs.get(job_id)
        if service is None or self._now_s() - service.inquired_s < INQUIRE_S:
            return False
        service.inquired_s = self._now_s()
        return True

    def learnt(self, job_id: str, known: JobStatus | JobOver | None) -> bool:
        """Take in the watchers' answer. Returns whether the job is over or must be given up."""
        service = self._jobs.get(job_id)
        if service is None or isinstance(known, JobOver):
            return service is not None
        if known is None:
            return self._now_s() - service.heard_s >= self._give_up_s
        service.heard_s = self._now_s()
        if known.master is not None and known.epoch > service.epoch:
            service.epoch, service.master = known.epoch, known.master.address
        return False


def _has_bit(bits: bytes, number: int) -> bool:
    byte = number // 8
    return byte < len(bits) and bool(bits[byte] >> number % 8 & 1)


# ----------------------------------------------------------------------
# Reported outcomes, kept for the next master.
#
# A master can die after it accepted a report and before the ledger contains it. Then the next
# master asks for what is not in the ledger, and the report is sent again. A ledger is written
# within about a second, so only recent outcomes are ever needed. So the oldest are dropped first.


KEPT_BYTES_MAX = 16 << 20

NO_FUNCTIONS = Functions(b"", None, b"")


class _Kept(NamedTuple):
    order: StartAttempt  # without its work and functions
    end: int | None  # the input record before which it ends; None: the end of its split
    outcome: bytes  # encoded, since a tuple of thousands of sizes is much smaller so


class KeptOutcomes:
    """Keeps reported outcomes. Not thread-safe: its owner holds a lock."""

    def __init__(self) -> None:
        self._kept: OrderedDict[AttemptId, _Kept] = OrderedDict()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._kept)

    def __contains__(self, attempt: AttemptId) -> bool:
        return attempt in self._kept

    def keep(self, order: StartAttempt, end: int | None, outcome: Outcome) -> None:
        """Keep a reported outcome, and the part of its order that is needed to report it again."""
        bare = msgspec.structs.replace(order, work=CheckWork(), functions=NO_FUNCTIONS)
        encoded = msgspec.msgpack.encode(outcome)
        self._kept[order.attempt] = _Kept(bare, end, encoded)
        self._bytes += len(encoded)
        while self._bytes > KEPT_BYTES_MAX:
            self._drop(next(iter(self._kept)))

    def take(self, job_id: str) -> list[tuple[StartAttempt, int | None, Outcome]]:
        """Remove and return all kept outcomes of a job."""
        taken = []
        for attempt in [attempt for attempt in self._kept if attempt.job_id == job_id]:
            kept = self._drop(attempt)
            outcome: Outcome = msgpack_decoder(Outcome).decode(  # type: ignore[arg-type]  # a union
                kept.outcome
            )
            taken.append((kept.order, kept.end, outcome))
        return taken

    def forget(self, job_id: str) -> None:
        """Drop all kept outcomes of a job."""
        for attempt in [attempt for attempt in self._kept if attempt.job_id == job_id]:
            self._drop(attempt)

    def _drop(self, attempt: AttemptId) -> _Kept:
        kept = self._kept.pop(attempt)
        self._bytes -= len(kept.outcome)
        return kept


# ------------------------------------------------------------------ carrying attempts out


HALF_BYTES_MAX = 512 << 10
"""Limit for a job's first lines, and again for its latest ones."""

JOBS_BYTES_MAX = 32 << 20
"""Limit for all jobs together."""

ANSWER_BYTES_MAX = 256 << 10
LINE_CHARACTERS_MAX = 4000
LINE_BYTES = 200
"""The approximate size of a line besides its text."""


class _JobOutput:
    """The kept lines of one job. Lines are numbered from 0."""

    def __init__(self) -> None:
        self.first: list[WrittenLine] = []
        self.latest: deque[WrittenLine] = deque()
        self.count = 0
        self.first_bytes = self.latest_bytes = 0

    @property
    def size_bytes(self) -> int:
        return self.first_bytes + self.latest_bytes

    def add(self, line: WrittenLine) -> None:
        size_bytes = _size_of(line)
        self.count += 1
        if not self.latest and self.first_bytes + size_bytes <= HALF_BYTES_MAX:
            self.first.append(line)
            self.first_bytes += size_bytes
            return
        self.latest.append(line)
        self.latest_bytes += size_bytes
        while self.latest_bytes > HALF_BYTES_MAX:
            self.latest_bytes -= _size_of(self.latest.popleft())

    def told(self, upto: int) -> TaskOutput:
        """As many lines from number ``upto`` on as fit into an answer. No answer spans the gap."""
        begin, kept, cut = 0, self.first, 0
        if upto >= len(self.first):
            begin, kept = self.count - len(self.latest), [*self.latest]
            cut = max(0, begin - upto)
        at = max(0, upto - begin)
        size_bytes, end = 0, at
        while end < len(kept) and size_bytes < ANSWER_BYTES_MAX:
            size_bytes += _size_of(kept[end])
            end += 1
        upto = begin + end
        return TaskOutput(tuple(kept[at:end]), upto, cut, upto < self.count)


class TaskOutputs:
    """The lines of all jobs. Safe to use from many threads.

    Attributes:
        listener: called with a job's new lines, in the thread that adds them.
    """

    def __init__(self) -> None:
        self.listener: Callable[[str, Sequence[WrittenLine]], None] | None = None
        self._lock = threading.Lock()
        self._jobs: OrderedDict[str, _JobOutput] = OrderedDict()
        self._size_bytes = 0

    def add(self, job_id: str, lines: Sequence[WrittenLine]) -> None:
        """Add lines of one attempt, in order."""
        if not lines:
            return
        with self._lock:
            job = self._jobs.setdefault(job_id, _JobOutput())
            self._jobs.move_to_end(job_id)
            self._size_bytes -= job.size_bytes
            for line in lines:
                job.add(_cut(line))
            self._size_bytes += job.size_bytes
            while self._size_bytes > JOBS_BYTES_MAX:
                self._size_bytes -= self._jobs.popitem(last=False)[1].size_bytes
        if self.listener is not None:
            self.listener(job_id, lines)

    def latest(self, jobs_max: int, lines_max: int) -> list[tuple[str, Sequence[WrittenLine], int]]:
        """For the jobs with the latest output: the job's last lines, and how many it has printed in
        all."""
        with self._lock:
            found: list[tuple[str, Sequence[WrittenLine], int]] = []
            for job_id in islice(reversed(self._jobs), jobs_max):
                job = self._jobs[job_id]
                found.append((job_id, [*job.first, *job.latest][-lines_max:], job.count))
            return found

    def told(self, message: GetOutput) -> TaskOutput:
        """The lines that the message asks for."""
        with self._lock:
            job = self._jobs.get(message.job_id)
            return TaskOutput(()) if job is None else job.told(message.upto)


def _size_of(line: WrittenLine) -> int:
    return LINE_BYTES + len(line.text)


def _cut(line: WrittenLine) -> WrittenLine:
    if line.raw:
        line = msgspec.structs.replace(line, raw=b"")
    more = len(line.text) - LINE_CHARACTERS_MAX
    if more <= 0:
        return line
    text = f"{line.text[:LINE_CHARACTERS_MAX]}… ({more:,} more characters)"
    return msgspec.structs.replace(line, text=text)


class WorkSoFar(NamedTuple):
    """Attempts by phase and whether they failed; jobs by the phase in which they ended."""

    attempts: dict[tuple[str, bool], int]
    jobs: dict[str, int]
    read_bytes: int
    shuffled_bytes: int
    spilled_bytes: int
    cpu_s: float


class WorkDone:
    """The sums of one node. Safe to use from many threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._attempts: Counter[tuple[str, bool]] = Counter()
        self._jobs: Counter[str] = Counter()
        self._read_bytes = self._shuffled_bytes = self._spilled_bytes = 0
        self._cpu_s = 0.0

    def attempt_ended(self, phase: str, outcome: Outcome) -> None:
        """Add an attempt at a task that this node carried out."""
        with self._lock:
            self._attempts[phase, isinstance(outcome, Failed)] += 1
            if not isinstance(outcome, MapOutput | ReduceOutput):
                return
            if phase == "reduce":
                self._shuffled_bytes += outcome.counts.bytes_in
            else:
                self._read_bytes += outcome.counts.bytes_in
            self._spilled_bytes += outcome.counts.spilled_bytes
            self._cpu_s += outcome.counts.user_s

    def job_ended(self, phase: str) -> None:
        with self._lock:
            self._jobs[phase] += 1

    def so_far(self) -> WorkSoFar:
        with self._lock:
            return WorkSoFar(
                dict(self._attempts),
                dict(self._jobs),
                self._read_bytes,
                self._shuffled_bytes,
                self._spilled_bytes,
                self._cpu_s,
            )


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
    """Sends reports in batches, as :class:`~map_reduce.transport.peers.Post` does."""

    def put(
        self, peer: Address, key: Hashable, item: AttemptReport, heard: AnswerHeard
    ) -> None: ...

    def has(self, peer: Address, key: Hashable) -> bool: ...

    def withdraw(self, peer: Address, key: Hashable) -> bool: ...

    def flush(self) -> None: ...

    def close(self) -> None: ...


class Fetching(Protocol):
    """Fetches what attempts need. A node uses :class:`~map_reduce.jobs.fetching.Fetcher`."""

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
