"""Messages to nodes: orders and reports of attempts; their place in the ring, files and workers."""

import msgspec

from map_reduce.messages.base import (
    Busy,
    Bytes20,
    ClientRequest,
    Count,
    Done,
    No,
    NodeRequest,
    Response,
    Seconds,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.jobs import (
    Figures,
    JobOver,
    NoJob,
    Progress,
)
from map_reduce.messages.work import (
    AttemptId,
    Failure,
    Functions,
    Outcome,
    Rest,
    Running,
    Sampled,
    SampleWork,
    StartAttempt,
)


class Queued(Response, frozen=True):
    """The order was accepted, and waits: attempts of other jobs use all the node's slots."""


Answer = Done | Queued | Busy | No | JobOver | NoJob
"""The answer to an order or a report."""


class StopAttempt(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Stop the attempt if it runs; it is not reported. -> Done, No

    ``epoch`` is the master's.
    """

    attempt: AttemptId
    epoch: int


Order = StartAttempt | StopAttempt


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


class JobAdopted(Response, frozen=True):
    """``attempts`` run here, or have ended and are reported again; ``lost`` are the ``outputs``
    that are missing here. ``ends`` has, for each attempt, the record before which it ends, or None
    for the end of its split; it is empty if all are None."""

    attempts: tuple[AttemptId, ...]
    lost: tuple[OutputKey, ...]
    ends: tuple[Count | None, ...] = ()


class AttemptEnded(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """From the node that ran the attempt to the job's master. -> Done, JobOver, NoJob, Busy"""

    attempt: AttemptId
    epoch: int
    node: Member
    outcome: Outcome


class GivenBack(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """To the job's master: this attempt will not map the ``rest``. -> as AttemptEnded

    The attempt's output says this, too. This report is earlier, so that others can start.
    """

    attempt: AttemptId
    epoch: int
    node: Member
    rest: Rest


class RoomAgain(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """From a node that was busy when the job's master had work for it. -> as AttemptEnded"""

    job_id: str
    node: Member


AttemptReport = AttemptEnded | GivenBack | RoomAgain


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


class EndJob(NodeRequest, frozen=True):
    """To every node: stop the job's attempts, delete its map outputs. -> Done

    It has no epoch, because it is sent only after the job's record says that the job has ended, or
    that no client needs it. ``blocks``: delete everything stored for the job, its records too.
    ``past``: the PastJob that remains; b"" if it was sent earlier.
    """

    job_id: str
    blocks: bool
    past: bytes = b""


# ------------------------------------------------------------------ the node itself


class Ping(ClientRequest, frozen=True):
    """Ask whether the member answers. -> Pong"""


class Pong(Response, frozen=True):
    member: Member


class GetNeighbours(ClientRequest, frozen=True):
    """Ask for a member's place in the ring. -> Neighbours"""


class Neighbours(Response, frozen=True):
    member: Member
    predecessor: Member | None
    successors: tuple[Member, ...]  # nearest first, without the member itself unless alone


class GetPlace(ClientRequest, frozen=True):
    """Ask for all that a member knows of its place, even during a change. Used to inspect a ring;
    members use GetNeighbours. -> Place"""


class Place(Response, frozen=True):
    member: Member
    standing: str  # "outside", "member" or "left": see ring/member.py
    cut_off: bool
    predecessor: Member | None
    successors: tuple[Member, ...]
    suspects: tuple[Member, ...]  # known members whose last request failed
    dead: tuple[Member, ...]  # known members that it considers dead
    contacts: tuple[Address, ...]  # other known addresses


class Notify(NodeRequest, frozen=True):
    """The sender believes that it is the receiver's predecessor (Zave's rectify). -> Done"""

    member: Member


class Leaving(NodeRequest, frozen=True):
    """The sender leaves in order, and names its neighbours on both sides. -> Done"""

    member: Member
    predecessor: Member | None
    successors: tuple[Member, ...]


class FindSuccessor(ClientRequest, frozen=True):
    """One step of an iterative lookup. -> Route"""

    target: Bytes20


class Route(Response, frozen=True):
    """If ``owns``, members[0] is the owner of the target and the rest are its successors in order.
    Otherwise, they are members closer to the target, best first, to ask next."""

    owns: bool
    members: tuple[Member, ...]


class HeardOf(NodeRequest, frozen=True):
    """Ask for the last signs of life of members that the sender cannot reach. -> Accounts"""

    members: tuple[Member, ...]


class Account(msgspec.Struct, frozen=True, array_like=True):
    """What a member itself has heard from another one."""

    member: Member
    ago_s: float | None  # since the last sign of life of this incarnation; None: never
    failing: bool  # the last request to it failed
    refused: bool  # because no process listens at its address
    ended: bool  # it left, or a later incarnation was heard


class Accounts(Response, frozen=True):
    """One account for each member in the request. Accounts are missing if the answering member is
    in no ring, and so cannot confirm anything."""

    accounts: tuple[Account, ...]


class Sighting(msgspec.Struct, frozen=True, array_like=True):
    """A statement about a member; ``ring/view.py`` says which of two counts."""

    member: Member
    version: int
    gone: bool
    silent_s: float  # if gone: how long it has been silent
    left: bool = False  # if gone: it said that it leaves, and did not die


class Gossip(NodeRequest, frozen=True):
    """Exchange news about the ring's members. -> Gossiped

    ``digests`` are 64 bits each, of the members in each sector; empty if they should not be
    compared.
    """

    news: tuple[Sighting, ...]
    digests: tuple[int, ...]


class Gossiped(Response, frozen=True):
    """``rest``: all sightings of the sectors whose digests differ."""

    news: tuple[Sighting, ...]
    rest: tuple[Sighting, ...]


class GetCluster(ClientRequest, frozen=True):
    """Ask for the settings that must agree on every node, before joining. -> Cluster"""


class Cluster(Response, frozen=True):
    cluster_id: str
    settings: dict[str, int | float | str]
    python: str  # "3.11": bytecode works only between equal minor versions
    version: str  # of this library


# ------------------------------------------------------------------ the node itself


class FileStamp(msgspec.Struct, frozen=True, array_like=True):
    path: str
    device: int
    inode: int
    size: int
    mtime_ns: int


class CheckFiles(ClientRequest, frozen=True):
    """Ask whether the node sees exactly these files. -> FilesSeen"""

    files: tuple[FileStamp, ...]


class FilesSeen(Response, frozen=True):
    all_seen: bool


class CheckFunctions(ClientRequest, frozen=True):
    """Unpickle these functions in a worker process, and map ``sample`` by them, if there is one. ->
    Done; GetCheck returns the verdict"""

    check_id: str
    functions: Functions
    sample: SampleWork | None = None


class GetCheck(ClientRequest, frozen=True):
    """Ask for a check's verdict, and wait for it up to ``hold_s``. -> CheckVerdict"""

    check_id: str
    hold_s: Seconds = 0.0


class CheckVerdict(Response, frozen=True):
    ready: bool
    failure: Failure | None
    sampled: Sampled | None = None


class GetNode(ClientRequest, frozen=True):
    """Ask for the node's status. -> NodeStatus"""


class JobLine(msgspec.Struct, frozen=True, array_like=True):
    job_id: str
    name: str
    progress: Progress
    counters: tuple[tuple[str, int], ...] = ()  # the first few, by name
    skipped: int = 0  # records and keys left out
    epoch: int = 0  # of its master
    waiting_for: tuple[Address, ...] = ()  # members of its record without which it cannot continue
    note: str = ""  # for people
    figures: Figures = Figures()  # once it has ended


class HealthProblem(msgspec.Struct, frozen=True, array_like=True):
    """A problem that needs people: a word for programs, to which ``cli/health.py`` gives an exit
    status, and a text for people."""

    word: str
    text: str


class NodeStatus(Response, frozen=True):
    member: Member
    pid: int
    slots: int
    slots_busy: int
    blocks: int
    block_bytes: int
    jobs: tuple[JobLine, ...]  # jobs of which the node is master
    predecessor: Member | None
    successors: tuple[Member, ...]
    python: str
    version: str
    watched: tuple[JobLine, ...] = ()  # phase "watched": held, but not as their master
    problems: tuple[HealthProblem, ...] = ()
    up_s: float = 0.0  # since it was started


class AcceptNodes(NodeRequest, frozen=True):
    """Accept the current number of nodes: do not report earlier nodes as missing. -> Done"""


class StopNode(NodeRequest, frozen=True):
    """Leave the ring and exit. -> Done"""
