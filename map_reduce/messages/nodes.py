"""Messages that inspect or control a single node."""

import msgspec

from map_reduce.messages.base import ClientRequest, Count, NodeRequest, Response, Seconds
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.jobs import Figures, Progress
from map_reduce.messages.records import Config
from map_reduce.messages.splits import LineCount
from map_reduce.messages.work import CountWork, Failure, Functions, Sampled, SampleWork

CLAIM_PREFIX = "claim/"
"""Starts the name under which a script claims a cached job (``client/jobs/duplicate_jobs.py``)."""


class GetCluster(ClientRequest, frozen=True):
    """Ask for the settings that must agree on every node, before joining. -> Cluster"""


class Cluster(Response, frozen=True):
    cluster_id: str
    settings: dict[str, int | float | str]
    python: str  # "3.11": bytecode works only between equal minor versions
    version: str  # of this library


class FileStamp(msgspec.Struct, frozen=True, array_like=True):
    path: str
    device: int
    inode: int
    size: int
    mtime_ns: int
    fingerprint: int = 0  # as FileText's


class CheckFiles(ClientRequest, frozen=True):
    """Ask whether the node sees exactly these files. -> FilesSeen"""

    files: tuple[FileStamp, ...]


class FilesSeen(Response, frozen=True):
    all_seen: bool
    on_other_device: bool = False  # not ``all_seen``, but all files have their fingerprints


class GetPackages(ClientRequest, frozen=True):
    """Ask which of these top-level modules the node's workers can import. -> NodePackages"""

    modules: tuple[str, ...] = ()
    files: tuple[tuple[str, FileStamp], ...] = ()  # modules of the script, with one of their files
    lists_all: bool = False
    needed: tuple[str, ...] = ()  # full names of modules, for ``absent``
    script_path: tuple[str, ...] = ()  # workers search it after their own import path


class NodePackages(Response, frozen=True):
    has_slots: bool
    modules: dict[str, dict[str, str]]  # those installed, with the versions of their projects
    borrowed: tuple[str, ...]  # not installed, but the node sees the script's files
    distributions: dict[str, str]  # with ``lists_all``: the version of every project
    absent: tuple[str, ...] = ()  # those of ``needed`` that its workers cannot find
    origin: str = ""  # how its cluster was made (``util/hints.py``)


class CheckFunctions(ClientRequest, frozen=True):
    """Unpickle these functions in a worker process, and map ``sample`` by them or do ``count``, if
    there is one. -> Done; GetCheck returns the verdict"""

    check_id: str
    functions: Functions
    sample: SampleWork | None = None
    workers_per_node: Count = 0  # of the job, whose first task can take over the process
    count: CountWork | None = None


class GetCheck(ClientRequest, frozen=True):
    """Ask for a check's verdict, and wait for it up to ``hold_s``. -> CheckVerdict"""

    check_id: str
    hold_s: Seconds = 0.0


class CheckVerdict(Response, frozen=True):
    ready: bool
    failure: Failure | None
    sampled: Sampled | None = None
    counted: tuple[LineCount, ...] = ()


class GetNode(ClientRequest, frozen=True):
    """Ask for the node's status. -> NodeStatus"""

    with_job_bytes: bool = False


class JobLine(msgspec.Struct, frozen=True, array_like=True):
    job_id: str
    name: str
    progress: Progress
    counters: tuple[tuple[str, int], ...] = ()  # the first few, by name
    skipped: int = 0  # records and keys skipped
    epoch: int = 0  # of its master
    waiting_for: tuple[Address, ...] = ()  # members of its record without which it cannot continue
    note: str = ""  # for people
    figures: Figures = Figures()  # once it has ended
    owner: str = ""
    title: str = ""
    unwritten_on: Config = ()  # the first members of its records that may not be written yet
    final_phase: str = ""  # from a watcher that knows how the job has ended
    work_key: str = ""  # as in ``JobSpec``


class MissingNode(msgspec.Struct, frozen=True, array_like=True):
    """A node that was in the ring, and is expected back."""

    address: Address  # its last one
    since_s: float  # when the reporting node first missed it, in seconds since 1970
    is_frozen: bool = False  # it accepts connections, but does not answer
    is_address_taken: bool = False  # another node listens there
    distrust: str = ""  # it runs, but its certificates are not accepted, for this reason


class HealthProblem(msgspec.Struct, frozen=True, array_like=True):
    """A problem that needs people: a word for programs, to which ``cli/health.py`` gives an exit
    status, and a text for people."""

    word: str
    text: str
    missing: tuple[MissingNode, ...] = ()  # of the word "nodes", if their addresses are known


class Usage(msgspec.Struct, frozen=True, array_like=True):
    """How much of a resource is used. A total of 0 means that it is unknown."""

    used: float = 0.0
    total: float = 0.0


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
    nodes_known: int = 0  # to how many nodes its masters can give tasks, itself included
    gpus: int = 0
    cpu: Usage = Usage()  # processors of its machine
    memory: Usage = Usage()  # bytes of its machine, or of its container
    disk: Usage = Usage()  # bytes of the disk that has the least room
    log: tuple[tuple[float, str], ...] = ()  # its last warnings, after their seconds since 1970
    code_digest: str = ""  # see ``_version.py``; a node inside a script has none
    job_bytes: tuple[tuple[str, int], ...] = ()  # if requested: the size of each job's blocks
    claims: tuple[str, ...] = ()  # the names of the held requests that have ``CLAIM_PREFIX``


class AcceptNodes(NodeRequest, frozen=True):
    """Accept the current number of nodes: do not report earlier nodes as missing. -> Done"""


class StopNode(NodeRequest, frozen=True):
    """Leave the ring and exit. -> Done"""
