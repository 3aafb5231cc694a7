"""Simulate a large ring with a large job, to measure the dashboard's requests.

The job's master is the real scheduler. A clock replaces the nodes and ends the tasks: most after
some seconds, a few late, one in a thousand with a failure. ``LargeRing`` is a transport whose peers
answer as nodes do. It counts requests. It encodes and decodes them in other threads, so that the
processor time of the calling thread is that of the client alone.
"""

from __future__ import annotations

import heapq
import itertools
import random
import threading
import time
from bisect import bisect_left
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from map_reduce._version import PYTHON, VERSION
from map_reduce.errors import Unreachable
from map_reduce.jobs.scheduling.effects import Commit, Effect, Start
from map_reduce.jobs.scheduling.events import AttemptTaken, Committed, NodesKnown, NodeSlots
from map_reduce.jobs.scheduling.scheduler import JobScheduler
from map_reduce.jobs.scheduling.task_report import tasks_of
from map_reduce.messages import (
    AttemptEnded,
    AttemptsRunning,
    Cluster,
    Counts,
    Failed,
    Failure,
    FindSuccessor,
    GetCluster,
    GetJob,
    GetNode,
    GetOutput,
    GetPastJobs,
    GetTasks,
    JobLine,
    JobStatus,
    ListPastJobs,
    MapOutput,
    MapWork,
    Message,
    No,
    NodeStatus,
    NoJob,
    OutputPart,
    PastJobLine,
    PastJobLines,
    PastJobs,
    Progress,
    ReduceOutput,
    Request,
    Route,
    Running,
    TaskOutput,
    WrittenLine,
)
from map_reduce.messages.identifiers import Address, Member, identifier_of
from map_reduce.messages.names import map_output
from map_reduce.transport import Handler, ToHold, wire
from scaling import JOB_ID, MAP_OUTPUT_BYTES, SLOTS, nodes_of, spec_of

TASK_S = 10.0
COMMIT_S = 2.0
LATE_SHARE, LATE = 0.002, 8
FAILED_SHARE = 0.001
SIGN_EVERY_S = 5.0
MEMORY_BYTES = 90 << 20
SUCCESSORS = 16
PAST_JOBS = 300
ANSWERING_MAX = 4


class LargeJob:
    """A job in simulated time. Safe to use from many threads."""

    def __init__(self, tasks: int, nodes: int) -> None:
        self.members = nodes_of(nodes)
        self.lock = threading.Lock()
        self.scheduler = JobScheduler(
            spec_of(tasks, nodes), epoch=1, attempts_max=5, node_silence_s_max=1e9, now_s=0.0
        )
        self.now_s = 0.0
        self._draw = random.Random(1)
        self._ends: list[tuple[float, int, Start | Commit]] = []
        self._number = itertools.count()
        self._sign_s = SIGN_EVERY_S
        partitions = self.scheduler.spec.partitions
        each = 2 * MAP_OUTPUT_BYTES // partitions
        self._sizes = tuple(self._draw.randrange(each) for _ in range(partitions))
        self._carry_out(self.scheduler.handle(NodesKnown(self._slots()), 0.0))

    def _slots(self) -> tuple[NodeSlots, ...]:
        return tuple(NodeSlots(member, SLOTS) for member in self.members)

    def run_until(self, now_s: float) -> None:
        """Run the job up to this time."""
        with self.lock:
            while self._ends and self._ends[0][0] <= now_s:
                self.now_s, _, effect = heapq.heappop(self._ends)
                self._carry_out(self.scheduler.handle(self._end_of(effect), self.now_s))
                if self.now_s >= self._sign_s:
                    self._sign_s = self.now_s + SIGN_EVERY_S
                    self._give_signs()
            self.now_s = now_s

    def run_until_done(self, share: float) -> None:
        """Run the job until this share of its map tasks is done."""
        total = len(self.scheduler.spec.splits)
        while self.scheduler.progress(self.now_s).map_tasks_done < share * total:
            self.run_until(self.now_s + 1.0)

    def _carry_out(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            if isinstance(effect, Start):
                taken = AttemptTaken(effect.attempt, effect.node)
                self._carry_out(self.scheduler.handle(taken, self.now_s))
                took_s = TASK_S * self._draw.lognormvariate(0.0, 0.3)
                if self._draw.random() < LATE_SHARE:
                    took_s *= LATE
            elif isinstance(effect, Commit):
                took_s = COMMIT_S
            else:
                continue
            heapq.heappush(self._ends, (self.now_s + took_s, next(self._number), effect))

    def _end_of(self, start: Start | Commit) -> AttemptEnded | Committed:
        if isinstance(start, Commit):
            return Committed(start.number)
        counts = Counts(10_000, MAP_OUTPUT_BYTES, 10_000, MAP_OUTPUT_BYTES, TASK_S, TASK_S)
        made: MapOutput | ReduceOutput | Failed
        if self._draw.random() < FAILED_SHARE:
            made = Failed(Failure("WorkerDiedError", "its worker process was killed"), True)
        elif isinstance(start.work, MapWork):
            made = MapOutput(map_output(start.attempt), self._sizes, counts)
        else:
            made = ReduceOutput(OutputPart(1, b"", None), counts)
        return AttemptEnded(start.attempt, start.attempt.epoch, start.node, made)

    def _give_signs(self) -> None:
        """Report the progress of all attempts."""
        running: dict[Member, list[Running]] = {}
        for attempt in self.scheduler.attempts.values():
            done = min(0.9, (self.now_s - attempt.since_s) / TASK_S)
            about = Running(
                attempt.id, round(10_000 * done), round(MAP_OUTPUT_BYTES * done), MEMORY_BYTES
            )
            running.setdefault(attempt.node.member, []).append(about)
        for member, attempts in running.items():
            sign = AttemptsRunning("job", member, tuple(attempts))
            self._carry_out(self.scheduler.handle(sign, self.now_s))


@dataclass
class Asked:
    """Count and cost of all requests of one kind."""

    questions: int = 0
    answer_bytes_max: int = 0
    answering_s: float = 0.0  # processor time of the nodes


class LargeRing:
    """A transport to the simulated nodes of a job (``transport/__init__.py``)."""

    def __init__(self, job: LargeJob) -> None:
        self.job = job
        self.asked: dict[str, Asked] = {}
        self._by_place = sorted(job.members, key=lambda member: member.identifier)
        self._places = [member.identifier for member in self._by_place]
        self._at = {member.address: place for place, member in enumerate(self._by_place)}
        self.master = self._owner(identifier_of(JOB_ID))
        self._lock = threading.Lock()
        self._busy: Counter[Member] = Counter()
        self._busy_until_s = 0.0
        self._threads = ThreadPoolExecutor(ANSWERING_MAX, "nodes")
        self._past = tuple(_past_job(number) for number in range(PAST_JOBS))

    # ------------------------------------------------------------------ the port

    def listen(self, address: Address) -> Address:
        """Do nothing: clients get no requests."""
        return address

    def serve(self, handler: Handler, to_hold: ToHold | None = None) -> None:
        """See :meth:`listen`."""

    def call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        if peer not in self._at:
            raise Unreachable(f"{peer}: there is no such node")
        answer = self._threads.submit(self._reply, peer, wire.encode_request(request))
        try:
            return wire.decode_reply(answer.result(timeout_s))
        except TimeoutError:
            raise Unreachable(f"{peer}: no reply within {timeout_s:g} s") from None

    def post(self, peer: Address, request: Request, timeout_s: float) -> None:
        """Send nothing: the caller then uses :meth:`call`."""

    def close(self) -> None:
        self._threads.shutdown()

    # ------------------------------------------------------------------ the nodes

    def _reply(self, peer: Address, data: bytes) -> bytes:
        begun_s = time.thread_time()
        body = wire.decode_request(data).body
        reply = wire.encode_reply(self._answer(self._by_place[self._at[peer]], body))
        took_s = time.thread_time() - begun_s
        with self._lock:
            asked = self.asked.setdefault(type(body).__name__, Asked())
            asked.questions += 1
            asked.answer_bytes_max = max(asked.answer_bytes_max, len(reply))
            asked.answering_s += took_s
        return reply

    def _answer(self, node: Member, body: Message) -> Message:
        match body:
            case GetCluster():
                return Cluster("large", {}, PYTHON, VERSION)
            case FindSuccessor(target):
                owner = self._owner(int.from_bytes(target, "big"))
                return Route(owner == node, self._line(owner))
            case GetNode():
                return self._about(node)
            case GetJob(job_id) if job_id == JOB_ID:
                return self._status(node, tally=body.tally)
            case GetTasks(job_id) if job_id == JOB_ID and node == self.master:
                with self.job.lock:
                    return tasks_of(self.job.scheduler, self.job.now_s)
            case GetJob(job_id) | GetTasks(job_id):
                return NoJob(job_id)
            case ListPastJobs():
                return PastJobLines(self._past, False, PAST_JOBS)
            case GetPastJobs():
                return PastJobs(())
            case GetOutput(job_id, upto):
                task = self._at[node.address]
                text = f"{node.address} has read its part"
                line = WrittenLine("map", task, 0, 0, 0, 1e9 + task, text, True)
                return TaskOutput((line,) if upto == 0 else (), upto=1)
        return No(f"{type(body).__name__} is not for a page")

    def _owner(self, place: int) -> Member:
        return self._by_place[bisect_left(self._places, place) % len(self._places)]

    def _line(self, first: Member) -> tuple[Member, ...]:
        """Return the node and its successors."""
        at = self._at[first.address]
        return tuple((self._by_place * 2)[at : at + 1 + min(SUCCESSORS, len(self._at) - 1)])

    def _about(self, node: Member) -> NodeStatus:
        lines: tuple[JobLine, ...] = ()
        with self.job.lock:
            if time.monotonic() >= self._busy_until_s:
                attempts = self.job.scheduler.attempts.values()
                self._busy = Counter(one.node.member for one in attempts if not one.waits)
                self._busy_until_s = time.monotonic() + 1.0
            if node == self.master:
                lines = (JobLine(JOB_ID, "measured", self._progress(), epoch=1),)
        line = self._line(node)
        return NodeStatus(
            member=node,
            pid=1,
            slots=SLOTS,
            slots_busy=self._busy[node],
            blocks=400 + self._at[node.address] % 90,
            block_bytes=3 << 30,
            jobs=lines,
            predecessor=self._by_place[self._at[node.address] - 1],
            successors=line[1:],
            python=PYTHON,
            version=VERSION,
        )

    def _progress(self) -> Progress:
        return self.job.scheduler.progress(self.job.now_s)

    def _status(self, node: Member, *, tally: bool) -> Message:
        with self.job.lock:
            about = JOB_ID, "measured", self._progress(), (), 0, None
            scheduler = self.job.scheduler
            if node != self.master or not tally:
                return JobStatus(*about, self.master, epoch=1)
            return JobStatus(
                *about,
                node,
                epoch=1,
                tally=scheduler.ledger.tally.shown(),
                figures=scheduler.figures(),
            )


def _past_job(number: int) -> PastJobLine:
    progress = Progress(
        "failed" if number % 17 == 3 else "done", 20, 20, 4, 4, 20_000, 0, 0, 0, 9.5
    )
    ended_s = 1.7e9 - 3600.0 * number
    name = f"pages of day {number}"
    return PastJobLine(f"{number + 1:064x}", name, ended_s - 9.5, ended_s, 1, progress, 0)
