"""Messages between the master of a job and the nodes that run its attempts.

The master sends *orders*, and the nodes send *reports*.
"""

import msgspec

from map_reduce.messages.base import Busy, Count, Done, NodeRequest, Rejected, Response
from map_reduce.messages.calls import Allowance
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.jobs import JobFinished, NoJob
from map_reduce.messages.work import AttemptId, MapOutput, Outcome, Rest, Running, StartAttempt


class Queued(Response, frozen=True):
    """Response: the order was accepted but must wait, because other jobs occupy all slots."""


ItemResponse = Done | Queued | Busy | Rejected | JobFinished | NoJob
"""The response to a single order or report."""


class StopAttempt(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Order: stop an attempt if it is running, without reporting it. Response: Done or Rejected.

    Attributes:
        epoch: the master's epoch.
        if_waiting: only stop the attempt if it is still waiting for a slot. Otherwise the response
            is Rejected, and the attempt continues.
    """

    attempt: AttemptId
    epoch: int
    if_waiting: bool = False


class SetCallQuota(msgspec.Struct, frozen=True, tag="AllowCalls", array_like=True):
    """Order: change or renew an attempt's call quota. Response: Done or Rejected.

    Attributes:
        has_idle_slots: slots are idle, so the attempt should return some of its records if much
            work remains.
    """

    attempt: AttemptId
    epoch: int
    allowance: Allowance
    has_idle_slots: bool = False


Order = StartAttempt | StopAttempt | SetCallQuota


class OrderBatch(NodeRequest, frozen=True, tag="OrderAttempts"):
    """A batch of orders from one node's masters, executed in order. Response: ResponseBatch."""

    orders: tuple[Order, ...]


class ResponseBatch(Response, frozen=True, tag="Answers"):
    """The responses to a batch of orders or reports, in the same order."""

    responses: tuple[ItemResponse, ...]


class OutputKey(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a map output within a job by the attempt that produced it."""

    task: int
    number: int
    epoch: int
    first: int = 0


class AdoptJob(NodeRequest, frozen=True):
    """Notify a node that the sender is a job's new master. Response: JobAdopted or Rejected.

    The node continues the job's attempts, and reports them to the sender.

    Attributes:
        committed_maps, committed_finals: bitmaps of the completed tasks. Task 0 is the lowest bit
            of the first byte.
        outputs: the committed map outputs that the receiving node should have.
        committed_parts: the completed map tasks that start in the middle of their split, as (split
            number, first record).
        stage: the stage that all these tasks belong to.
    """

    job_id: str
    epoch: int
    master: Address
    committed_maps: bytes
    committed_finals: bytes
    outputs: tuple[OutputKey, ...]
    committed_parts: tuple[tuple[int, int], ...] = ()
    stage: int = 0


class AttemptsBegun(msgspec.Struct, frozen=True, array_like=True):
    """Records that the master of ``epoch`` has started at least ``count`` attempts at a task."""

    phase: str
    task: int
    first: int
    epoch: int
    count: int


class GetRestoredWork(NodeRequest, frozen=True):
    """Ask which work of a stage a node has restored after a restart. Response: RestoredWork."""

    job_id: str
    stage: int = 0


class RestoredWork(Response, frozen=True):
    """The work on a stage that a node has kept from before its restart.

    Attributes:
        outputs: the names of the intact map outputs, without the job id.
        begun: the attempts that the node had accepted.
        is_complete: False if more outputs are still being verified.
    """

    outputs: tuple[str, ...] = ()
    begun: tuple[AttemptsBegun, ...] = ()
    is_complete: bool = True


class JobAdopted(Response, frozen=True):
    """A node's response to a job's new master.

    Attributes:
        attempts: the attempts that are running on the node, or that have finished and will be
            reported again.
        lost: the ``AdoptJob.outputs`` that the node does not have.
        ends: for each attempt, the exclusive end of its records, or None for the end of its split.
            It is empty if all values are None.
        restored: the work that the node has kept from before its restart.
    """

    attempts: tuple[AttemptId, ...]
    lost: tuple[OutputKey, ...]
    ends: tuple[Count | None, ...] = ()
    restored: RestoredWork = RestoredWork()


class AttemptEnded(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Report: an attempt has finished. Response: Done, JobFinished, NoJob or Busy.

    ``pieces`` repeats all of the attempt's partial outputs, because this report can overtake the
    reports about them.
    """

    attempt: AttemptId
    epoch: int
    node: Member
    outcome: Outcome
    pieces: tuple[MapOutput, ...] = ()


class PartialOutputsReady(msgspec.Struct, frozen=True, tag="PiecesMade", array_like=True):
    """Report: a running attempt has produced partial outputs. Responses as for AttemptEnded.

    Each output carries the span of its records in its part. The list starts with the first output
    that this master has not acknowledged.
    """

    attempt: AttemptId
    epoch: int
    node: Member
    pieces: tuple[MapOutput, ...]


class RecordsReturned(msgspec.Struct, frozen=True, tag="GivenBack", array_like=True):
    """Report: an attempt will not map the records in ``rest``. Responses as for AttemptEnded.

    The attempt's output says so too, but this report is sent earlier, so that other attempts can
    start on those records.
    """

    attempt: AttemptId
    epoch: int
    node: Member
    rest: Rest


class CapacityAvailable(msgspec.Struct, frozen=True, tag="RoomAgain", array_like=True):
    """Report: a node that rejected the master's orders has free capacity again.

    Responses as for AttemptEnded.
    """

    job_id: str
    node: Member


AttemptReport = AttemptEnded | RecordsReturned | PartialOutputsReady | CapacityAvailable


class ReportBatch(NodeRequest, frozen=True, tag="ReportAttempts"):
    """A batch of reports for the masters on one node. Response: ResponseBatch."""

    reports: tuple[AttemptReport, ...]


class AttemptsRunning(NodeRequest, frozen=True):
    """A node's heartbeat to a job's master, with the progress of the job's attempts.

    Response: Done, JobFinished or NoJob.
    """

    job_id: str
    node: Member
    running: tuple[Running, ...]


class FindResultOwner(NodeRequest, frozen=True):
    """Ask a job's registry which node grants a chunk of cached results. Response: ResultOwner.

    If the chunk has no owner yet, the sender becomes its owner (``runner/result_claims.py``).
    """

    job_id: str
    receiver: Member
    chunk: int
    sender: Member


class ResultOwner(Response, frozen=True):
    """Response: the node that grants a chunk of cached results."""

    owner: Member


class ClaimResult(NodeRequest, frozen=True):
    """Ask for a cached result, for one item of an attempt. Response: Done or Rejected."""

    job_id: str
    receiver: Member
    attempt: AttemptId
    result_id: int


class StoreItemResults(NodeRequest, frozen=True):
    """Ask a node to store the results by item that it has collected, because their job is ending.

    Response: Busy while it is storing them, and then Done.
    """

    job_id: str


class DeleteStageData(NodeRequest, frozen=True):
    """Ask every node to delete stage data that no later stage needs. Response: Done.

    Like EndJob, this is only sent after the job's record confirms it.

    Attributes:
        shuffles: the stages whose map outputs are obsolete.
        outputs: the stages whose output is obsolete.
    """

    job_id: str
    shuffles: tuple[Count, ...]
    outputs: tuple[Count, ...]


class EndJob(NodeRequest, frozen=True):
    """Ask every node to stop a job's attempts and delete its map outputs. Response: Done.

    This message needs no epoch, because it is only sent after the job's record says that the job
    has finished, or that no client needs it.

    Attributes:
        blocks: whether to delete all of the job's stored data, including its records.
        past: the encoded PastJob for the history, or b"" if it was sent earlier.
    """

    job_id: str
    blocks: bool
    past: bytes = b""
