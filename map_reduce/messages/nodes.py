"""Messages that inspect or control a single node."""

import msgspec

from map_reduce.messages.base import ClientRequest, Count, NodeRequest, Response, Seconds
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.jobs import Figures, Progress
from map_reduce.messages.records import Config
from map_reduce.messages.splits import LineCount
from map_reduce.messages.work import CountWork, Failure, Functions, Sampled, SampleWork

CLAIM_PREFIX = "claim/"
"""Prefix of the name with which a script claims a cached job.

See ``client/jobs/duplicate_jobs.py``.
"""


class GetCluster(ClientRequest, frozen=True):
    """Request the settings that all nodes must share, before joining. Response: Cluster."""


class Cluster(Response, frozen=True):
    cluster_id: str
    settings: dict[str, int | float | str]
    # The Python version, such as "3.11". Bytecode is only compatible within a minor version.
    python: str
    version: str  # this library's version


class FileStamp(msgspec.Struct, frozen=True, array_like=True):
    path: str
    device: int
    inode: int
    size: int
    mtime_ns: int
    fingerprint: int = 0  # see ``FileText.fingerprint``


class CheckFiles(ClientRequest, frozen=True):
    """Ask whether the node sees exactly these files. Response: FileVisibility."""

    files: tuple[FileStamp, ...]


class FileVisibility(Response, frozen=True, tag="FilesSeen"):
    """Whether a node can read the files that a client has named."""

    all_seen: bool
    on_other_device: bool = False
    """Whether the node has all of the files, but they match only by content fingerprint.

    If this is true, ``all_seen`` is false.
    """


class CleanUpWorkers(ClientRequest, frozen=True):
    """Retire a finished job's workers, and ask how their clean-up went. Response: CleanUpStatus.

    See ``workers/clean_up_log.py``.
    """

    job_id: str


class CleanUpStatus(Response, frozen=True):
    """The number of pending clean-ups, the first failure or "", and the id of the node's log."""

    pending: Count = 0
    failure: str = ""
    log_id: str = ""


class GetPackages(ClientRequest, frozen=True):
    """Ask which of these top-level modules the node's workers can import. Response: NodePackages.

    Attributes:
        files: the script's modules, each with one of its files.
        lists_all: whether to also list all installed distributions.
        needed: the full names of the modules to check for ``NodePackages.absent``.
        script_path: the script's import path, which workers search after their own.
    """

    modules: tuple[str, ...] = ()
    files: tuple[tuple[str, FileStamp], ...] = ()
    lists_all: bool = False
    needed: tuple[str, ...] = ()
    script_path: tuple[str, ...] = ()


class NodePackages(Response, frozen=True):
    """Response to :class:`GetPackages`.

    Attributes:
        modules: the requested modules that are installed, each with the versions of its
            distributions.
        borrowed: the modules that are not installed, but whose files in the script's environment
            the node can see.
        distributions: the version of every installed distribution, if ``lists_all`` was set.
        absent: the ``needed`` modules that the node's workers cannot find.
        origin: how the node's cluster was created (``util/hints.py``).
    """

    has_slots: bool
    modules: dict[str, dict[str, str]]
    borrowed: tuple[str, ...]
    distributions: dict[str, str]
    absent: tuple[str, ...] = ()
    origin: str = ""


class CheckFunctions(ClientRequest, frozen=True):
    """Load these functions in a worker, and optionally run ``sample`` or ``count``.

    Response: Done. The verdict is fetched with :class:`GetCheck`.
    """

    check_id: str
    functions: Functions
    sample: SampleWork | None = None
    workers_per_node: Count = 0
    """The job's ``workers_per_node`` option.

    The check needs it because the job's first task can reuse the check's worker.
    """
    count: CountWork | None = None


class GetCheck(ClientRequest, frozen=True):
    """Request a check's verdict, waiting up to ``hold_s`` for it. Response: CheckVerdict."""

    check_id: str
    hold_s: Seconds = 0.0


class CheckVerdict(Response, frozen=True):
    ready: bool
    failure: Failure | None
    sampled: Sampled | None = None
    counted: tuple[LineCount, ...] = ()


class GetNode(ClientRequest, frozen=True):
    """Request the node's status. Response: NodeStatus."""

    with_job_bytes: bool = False


class JobLine(msgspec.Struct, frozen=True, array_like=True):
    """The summary of one job in a node's status.

    Attributes:
        counters: the first few counters, sorted by name.
        skipped: the number of skipped records and keys.
        epoch: the epoch of the job's master.
        waiting_for: the unresponsive members of the job's record, if they block the job.
        note: a human-readable remark.
        figures: the job's metrics, once it has finished.
        unwritten_on: the initial members of the job's records that may not have been written yet.
        final_phase: set by a watcher that knows how the job finished.
        work_key: as in ``JobSpec``.
    """

    job_id: str
    name: str
    progress: Progress
    counters: tuple[tuple[str, int], ...] = ()
    skipped: int = 0
    epoch: int = 0
    waiting_for: tuple[Address, ...] = ()
    note: str = ""
    figures: Figures = Figures()
    owner: str = ""
    title: str = ""
    unwritten_on: Config = ()
    final_phase: str = ""
    work_key: str = ""


class MissingNode(msgspec.Struct, frozen=True, array_like=True):
    """A node that was in the ring and is expected to return.

    Attributes:
        address: its last known address.
        since_s: the Unix time at which the reporting node first noticed that it was missing.
        is_frozen: whether it accepts connections but does not respond.
        is_address_taken: whether a different node now listens at its address.
        distrust: if it is running but its certificates are rejected, the reason.
    """

    address: Address
    since_s: float
    is_frozen: bool = False
    is_address_taken: bool = False
    distrust: str = ""


class HealthProblem(msgspec.Struct, frozen=True, array_like=True):
    """A problem that needs an operator's attention.

    Attributes:
        word: a machine-readable code, which ``cli/health.py`` maps to an exit status.
        text: a human-readable description.
        missing: for the code "nodes", the missing nodes whose addresses are known.
    """

    word: str
    text: str
    missing: tuple[MissingNode, ...] = ()


class Usage(msgspec.Struct, frozen=True, array_like=True):
    """The used and total amount of a resource. A total of 0 means that it is unknown."""

    used: float = 0.0
    total: float = 0.0


class NodeStatus(Response, frozen=True):
    """A node's state, jobs and resource usage.

    Attributes:
        jobs: the jobs whose master is this node.
        watched: the jobs that this node only watches. Their phase is "watched".
        up_s: the node's uptime.
        nodes_known: the number of nodes to which its masters can assign tasks, including itself.
        cpu: the usage of the machine's processors.
        memory: the memory usage of the machine or container, in bytes.
        disk: the usage of the disk with the least free space, in bytes.
        log: the most recent warnings, as (Unix time, message).
        code_digest: see ``_version.py``. It is empty for an embedded node.
        job_bytes: the total size of each job's blocks, if requested.
        claims: the names of the held requests that start with ``CLAIM_PREFIX``.
        clock_s: the Unix time on the node.
    """

    member: Member
    pid: int
    slots: int
    slots_busy: int
    blocks: int
    block_bytes: int
    jobs: tuple[JobLine, ...]
    predecessor: Member | None
    successors: tuple[Member, ...]
    python: str
    version: str
    watched: tuple[JobLine, ...] = ()
    problems: tuple[HealthProblem, ...] = ()
    up_s: float = 0.0
    nodes_known: int = 0
    gpus: int = 0
    cpu: Usage = Usage()
    memory: Usage = Usage()
    disk: Usage = Usage()
    log: tuple[tuple[float, str], ...] = ()
    code_digest: str = ""
    job_bytes: tuple[tuple[str, int], ...] = ()
    claims: tuple[str, ...] = ()
    clock_s: float = 0.0


class AcceptNodes(NodeRequest, frozen=True):
    """Accept the ring's current size, and stop reporting missing nodes. Response: Done."""


class StopNode(NodeRequest, frozen=True):
    """Ask a node to leave the ring and exit. Response: Done."""
