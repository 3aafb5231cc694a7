"""Messages between the master of a job and the nodes that run its attempts.

The master sends *orders*, and the nodes send *reports*.
"""

import msgspec

from map_reduce.messages.base import Busy, Count, Done, No, NodeRequest, Response
from map_reduce.messages.calls import Allowance
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.jobs import JobOver, NoJob
from map_reduce.messages.work import AttemptId, MapOutput, Outcome, Rest, Running, StartAttempt


class Queued(Response, frozen=True):
    """The order was accepted, and waits: attempts of other jobs use all the node's slots."""


Answer = Done | Queued | Busy | No | JobOver | NoJob
"""The answer to an order or a report."""


class StopAttempt(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Stop the attempt if it runs; it is not reported. -> Done, No

    ``epoch`` is the master's. ``if_waiting``: only if it still waits for a slot; otherwise the
    answer is No, and the attempt goes on.
    """

    attempt: AttemptId
    epoch: int
    if_waiting: bool = False


class AllowCalls(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Change or renew the attempt's share of its stage's concurrency and rate. -> Done, No

    ``has_idle_slots``: the attempt should share a long rest of its work. That is no order of its
    own, because a node of version 0.6 could not read the batch with it.
    """

    attempt: AttemptId
    epoch: int
    allowance: Allowance
    has_idle_slots: bool = False


Order = StartAttempt | StopAttempt | AllowCalls


class OrderAttempts(NodeRequest, frozen=True):
    """Orders from the masters on one node to another node, carried out in order. -> Answers"""

    orders: tuple[Order, ...]


class Answers(Response, frozen=True):
    """The answers to the orders or reports of a request, in order."""

    answers: tuple[Answer, ...]


class OutputKey(msgspec.Struct, frozen=True, array_like=True):
    """A map output of a job, identified by the attempt that made it."""

    task: int
    number: int
    epoch: int
    first: int = 0


class AdoptJob(NodeRequest, frozen=True):
    """The sender is the job's new master: continue its attempts, and report to the sender.
    -> JobAdopted, No

    ``committed_maps`` and ``committed_finals`` have a bit for each completed task; the lowest bit
    of the first byte is task 0's. ``committed_parts`` are the completed map tasks that do not begin
    with their split: its number, and that of their first record. ``outputs`` are the map outputs
    that count and should be at the receiving node.
    """

    job_id: str
    epoch: int
    master: Address
    committed_maps: bytes
    committed_finals: bytes
    outputs: tuple[OutputKey, ...]
    committed_parts: tuple[tuple[int, int], ...] = ()
    stage: int = 0  # to which all these tasks belong


class AttemptsBegun(msgspec.Struct, frozen=True, array_like=True):
    """The master of ``epoch`` has begun at least ``count`` attempts at a task."""

    phase: str
    task: int
    first: int
    epoch: int
    count: int


class GetRestoredWork(NodeRequest, frozen=True):
    """What does the node have of a job's stage from before its start? -> RestoredWork"""

    job_id: str
    stage: int = 0


class RestoredWork(Response, frozen=True):
    """``outputs`` are the names of intact map outputs, without the job's id, and ``begun`` the
    attempts that the node had accepted. Unless ``is_complete``, more outputs are being checked."""

    outputs: tuple[str, ...] = ()
    begun: tuple[AttemptsBegun, ...] = ()
    is_complete: bool = True


class JobAdopted(Response, frozen=True):
    """``attempts`` run here, or have ended and are reported again; ``lost`` are the ``outputs``
    that are missing here. ``ends`` has, for each attempt, the record before which it ends, or None
    for the end of its split; it is empty if all are None. ``restored`` is what the node has from
    before its start."""

    attempts: tuple[AttemptId, ...]
    lost: tuple[OutputKey, ...]
    ends: tuple[Count | None, ...] = ()
    restored: RestoredWork = RestoredWork()


class AttemptEnded(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The outcome of an attempt, for the job's master. -> Done, JobOver, NoJob, Busy

    ``pieces`` are all that it has made, since this report can overtake theirs.
    """

    attempt: AttemptId
    epoch: int
    node: Member
    outcome: Outcome
    pieces: tuple[MapOutput, ...] = ()


class PiecesMade(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """To the job's master: the outputs of the next records of a running attempt. Each has the span
    of its records in its part. They begin with the first piece that this master has not confirmed.
    -> as AttemptEnded
    """

    attempt: AttemptId
    epoch: int
    node: Member
    pieces: tuple[MapOutput, ...]


class GivenBack(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """To the job's master: this attempt will not map the ``rest``. -> as AttemptEnded

    The attempt's output says this, too. This report is earlier, so that others can start.
    """

    attempt: AttemptId
    epoch: int
    node: Member
    rest: Rest


class RoomAgain(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The node has free slots again, after it had refused the master's work. -> as AttemptEnded"""

    job_id: str
    node: Member


AttemptReport = AttemptEnded | GivenBack | PiecesMade | RoomAgain


class ReportAttempts(NodeRequest, frozen=True):
    """Reports from one node to the masters on another. -> Answers"""

    reports: tuple[AttemptReport, ...]


class AttemptsRunning(NodeRequest, frozen=True):
    """A node's sign of life to a job's master, with its attempts' progress.
    -> Done, JobOver, NoJob
    """

    job_id: str
    node: Member
    running: tuple[Running, ...]


class DeleteStageData(NodeRequest, frozen=True):
    """To every node: no later stage of this job needs the map outputs of the stages ``shuffles``,
    or the output of the stages ``outputs``. -> Done

    Like EndJob, it is sent only after the job's record says so.
    """

    job_id: str
    shuffles: tuple[Count, ...]
    outputs: tuple[Count, ...]


class EndJob(NodeRequest, frozen=True):
    """To every node: stop the job's attempts, delete its map outputs. -> Done

    It has no epoch, because it is sent only after the job's record says that the job has ended, or
    that no client needs it. ``blocks``: delete everything stored for the job, its records too.
    ``past``: the PastJob that remains; b"" if it was sent earlier.
    """

    job_id: str
    blocks: bool
    past: bytes = b""
