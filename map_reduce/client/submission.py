"""Submit a job, or store an input for several jobs::

    functions ──pickle──▶ inline or block ┐
    items ──chunks──▶ inline or blocks    ├─▶ JobSpec ──block──▶ a node, which begins
    files ──plan──▶ byte ranges or blocks ┘

The job's id is the hash of a *birth certificate*: a digest of the functions, a nonce, and the first
members of the job's record. The specification is stored at the place of the id on the ring, and
that submits the job: each node that holds it makes sure that the job has a master. The first of
them is told not to wait, neither for that nor for the other copies. The submission ends when a
majority has the specification and the job's record was written. If the members that the certificate
names are gone, this is impossible; then the client submits the job again under a new id, and stores
its data again.

Small data is inside the specification. If all nodes see the same files, they read them in place;
otherwise the files' text is stored in the ring. Before anything big is stored, a node unpickles the
functions once, because most first jobs fail there. If the submission fails, the stored data is
deleted.
"""

from __future__ import annotations

import contextlib
import dis
import itertools
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from map_reduce._version import PYTHON
from map_reduce.client.cluster.poller import JobSource, error_of
from map_reduce.client.inputs.kinds import AnyInput, FileInput, ItemInput, RingInput
from map_reduce.client.inputs.splitter import SENT_BYTES_MAX, Cut, Cutter, has_many_splits
from map_reduce.counters import PerTask
from map_reduce.errors import (
    BadKeyError,
    ClusterError,
    FunctionError,
    InputError,
    NoNodeError,
    UserCodeError,
    WorkerDiedError,
)
from map_reduce.job import Job, Options
from map_reduce.jobs.scheduling.ledger import partitions_for
from map_reduce.messages import (
    HOLD_S_MAX,
    SPEC_BYTES_MAX,
    BlockRef,
    CheckFunctions,
    CheckVerdict,
    Done,
    Functions,
    GetCheck,
    InlineItems,
    JobSpec,
    ReleaseJob,
    Sampled,
    SampleWork,
    Split,
    SubmitJob,
    TaskRules,
    block_of,
    names,
)
from map_reduce.messages.identifiers import Member, distance, identifier_of
from map_reduce.messages.records import Replica
from map_reduce.messages.timeouts import ACCEPT_S_MAX
from map_reduce.records.paxos import Birth, Record, may_become_quorum
from map_reduce.ring.placement import CHOICES, Placement
from map_reduce.session.cluster import Access, Hearing
from map_reduce.shipping.functions import pickle_functions
from map_reduce.shipping.modules import digest_of_imports, slow_imports
from map_reduce.util.lazy import Log

if TYPE_CHECKING:
    from map_reduce.client.inputs.sampling import SampleInput

log = Log(__name__)
POLL_S = 0.0005
POLL_S_MAX = 0.25
"""After this wait, the client asks the record's members."""

READ_S_MAX = 2.0


def await_acceptance(access: Access, birth: Birth, owner: Member | None) -> bool:
    """Wait until a job's record was written.

    Args:
        owner: the node that has probably taken the job.

    Returns:
        False if this is no longer possible, because a majority of the first members is gone.

    Raises:
        ClusterError: after 60 seconds neither is certain.
    """
    give_up_s = time.monotonic() + ACCEPT_S_MAX
    source = JobSource(access, birth.name, owner)
    with access.hearing(birth.name) as hearing:
        return _await(access, birth, source, hearing, give_up_s)


def _await(
    access: Access, birth: Birth, source: JobSource, hearing: Hearing, give_up_s: float
) -> bool:
    wait_s = POLL_S
    while True:
        hold_s = hearing.listen(POLL_S_MAX)
        if _has_master(source, hold_s):
            return True
        if hearing.was_held:
            wait_s = POLL_S_MAX
        if wait_s >= POLL_S_MAX:
            if _is_written(access, birth.record()):
                return True
            gone = gone_members(access, birth)
            if not may_become_quorum(gone, (birth.members,)):
                log.warning(
                    "job %s: before it began, it lost the nodes %s", birth.name, _listed(gone)
                )
                return False
            if time.monotonic() >= give_up_s:
                raise ClusterError(
                    f"job {birth.name} did not begin within {ACCEPT_S_MAX:g} s: no node could "
                    f"write its record, which is stored on {_listed(birth.members)}; check these "
                    "nodes with `map-reduce ring`, then submit the job again"
                )
        hearing.pause(wait_s, POLL_S_MAX)
        wait_s = min(2 * wait_s, POLL_S_MAX)


def gone_members(access: Access, birth: Birth) -> tuple[Replica, ...]:
    """Return the first members that have lost their memory, or are silent and have left the
    ring."""
    sights = access.records.sights(birth.members)
    silent = [member for member in birth.members if member not in sights]
    listed = {member.address for member in access.members()} if silent else set()
    return tuple(
        member
        for member in birth.members
        if (member not in sights and member.address not in listed)
        or sights.get(member, member) not in (member, None)
    )


def _has_master(source: JobSource, hold_s: float) -> bool:
    try:
        return source.status(hold_s=hold_s, begun=False).epoch > 0
    except ClusterError as error:  # those that should know it are not there now, or not yet told
        log.info("not accepted yet: %s", error)
        return False


def _is_written(access: Access, record: Record) -> bool:
    try:
        state = access.records.read(record, within_s=READ_S_MAX)
    except ClusterError as error:
        log.info("not accepted yet: %s", error)
        return False
    return state.deleted or state.version > 0


def _listed(members: tuple[Replica, ...]) -> str:
    return ", ".join(str(member.address) for member in members)


# ----------------------------------------------------------------------

NONCE_BYTES = 16
CHECK_S_MAX = 10.0
"""How long a submission waits at most for the check of its functions."""

CHECK_POLL_S_MIN, CHECK_POLL_S_MAX = 0.001, 0.01
CHECK_RETRY_S = 0.02
"""Pause before all nodes are asked again; it doubles each time."""

WORKERS_DIED_MAX = 2
BIRTHS_MAX = 5
"""How often a job is submitted, each time with other members of its record."""


class Submitted(NamedTuple):
    """A submitted job, and the node that has taken it, if any; that node is asked first."""

    job_id: str
    master: Member | None


def submit(
    access: Access,
    job: Job,
    sources: Sequence[AnyInput | SampleInput],
    slots: int,
    loads: Mapping[Member, float] | None = None,
) -> Submitted:
    """Submit a job.

    Args:
        sources: the job's inputs, mapped one after another.
        slots: worker processes in the cluster; the size of splits depends on their number.
        loads: about how many bytes each node owns, if known; used to place the input's blocks.

    Raises:
        UserCodeError, InputError: the functions or the data cannot be used; nothing has run.
        ClusterError: the cluster does not answer, or did not take the job.
    """
    access.check_usable()
    if any(has_many_splits(source, access.cluster.items_per_chunk) for source in sources):
        access.expect_work()  # workers start while the functions are pickled
    chained = any(isinstance(source, RingInput) for source in sources)
    submission = access.patiently(lambda: _Submission(access, job, slots, loads or {}, chained))
    with submission.undone_on_failure():
        return submission.submit(sources)


def store(
    access: Access,
    job: Job,
    source: ItemInput | FileInput,
    slots: int,
    loads: Mapping[Member, float] | None = None,
) -> tuple[Submitted, tuple[Split, ...]]:
    """Store an input for other jobs. It is kept as long as the job without input that owns it.

    Raises as :func:`submit`.
    """
    access.check_usable()
    submission = access.patiently(lambda: _Submission(access, job, slots, loads or {}))
    with submission.undone_on_failure():
        return submission.store(source)


# ------------------------------------------------------------------ line numbers


_SEE_ALL = {"locals", "vars", "dir", "eval", "exec", "_getframe", "currentframe", "stack"}
"""Names of functions that can read variables without naming them."""

_ORIGIN = b"\x06origin"
"""That name as pickle and marshal write it, after its length; not as a part of any text."""


def needs_numbers(job: Job, pickled: bytes) -> bool:
    """Whether the numbers of lines matter to a job. To count them, a large file is read twice.

    They do if its map function uses its first argument, as far as its code tells, if the script's
    functions name ``origin``, and if bad records are listed. If other code asks for the origin, the
    worker counts the lines then.

    Args:
        pickled: the job's functions, with everything that they use.
    """
    function, before = job.map, 0
    if isinstance(function, MethodType):
        function, before = function.__func__, 1
    elif type(function).__module__ == "map_reduce.maps":
        function, before = type(function).__call__, 1
    if not isinstance(function, FunctionType) or job.options.skip or _ORIGIN in pickled:
        return True
    code = function.__code__
    if code.co_argcount <= before or not _SEE_ALL.isdisjoint(code.co_names):
        return True
    key = code.co_varnames[before]
    return key in code.co_cellvars or any(
        instruction.argval == key
        or (type(instruction.argval) is tuple and key in instruction.argval)
        for instruction in dis.get_instructions(code)
        if "FAST" in instruction.opname
    )


class _Submission:
    def __init__(
        self,
        access: Access,
        job: Job,
        slots: int,
        loads: Mapping[Member, float],
        chained: bool = False,
    ) -> None:
        self._access = access
        self._job = job
        self._slots = slots
        self._pickled = pickle_functions(job, private=access.is_private, chained=chained)
        self._imports = b""
        if access.is_private:
            self._imports = slow_imports(self._pickled)
        elif not access.is_embedded:
            self._imports = digest_of_imports()
        self._birth = self._give_birth(access.last_members or access.members())
        self._id = self._birth.name
        self._blocks = itertools.count()
        self._checks = itertools.count()
        self._placement = Placement(loads, loads)
        self._stored = False
        self._owner: Member | None = None  # the node that has taken the job
        self._lasting: tuple[Split, ...] = ()

    def _give_birth(self, nodes: Sequence[Member]) -> Birth:
        """Choose the first members of the job's record from all nodes, because the answer of a
        lookup may not contain all of them."""
        nonce = os.urandom(NONCE_BYTES)
        place = identifier_of(nonce.hex())
        line = sorted(nodes, key=lambda node: distance(place, node.identifier))
        members = self._access.records.choose_odd_members(line)
        first = min(line, key=lambda node: self._access.peers.is_silent(node.address))
        return Birth(self._access.blocks.digest_of(self._pickled), nonce, members, first)

    def submit(self, sources: Sequence[AnyInput | SampleInput]) -> Submitted:
        functions = self._functions()
        pick: Callable[[], tuple[Split, ...]] | None = None
        check = lambda: self._check(functions)  # noqa: E731
        numbered = needs_numbers(self._job, self._pickled)
        cutter = Cutter(self._access, self._slots, self._put_input, check, numbered=numbered)
        sources = [*map(cutter.settled, sources)]
        if self._job.sort:
            from map_reduce.client.inputs.sampling import picking  # late: few jobs sort

            sources, pick = picking(sources)
        return self._submit(functions, cutter.cut(sources), pick)

    def store(self, source: ItemInput | FileInput) -> tuple[Submitted, tuple[Split, ...]]:
        """Store an input. It is not an input of the job that owns it."""
        cutter = Cutter(self._access, self._slots, self._put_lasting, lambda: None)
        self._lasting = cutter.store(source)
        submitted = self._submit(self._functions(), Cut((), (), 0))
        return submitted, self._lasting

    def _submit(
        self,
        functions: Functions,
        cut: Cut,
        pick: Callable[[], tuple[Split, ...]] | None = None,
    ) -> Submitted:
        splits, readers, input_bytes = cut
        reduce = self._job.reduce
        is_alone = isinstance(reduce, PerTask) and reduce.alone
        is_one = is_alone or (self._job.sort and len(splits) == 1)  # ranges would need a sample
        partitions = 1 if is_one else partitions_for(len(splits), self._slots, input_bytes)
        bounds = b""
        if pick is not None and partitions > 1:
            sampled = self._sample(functions, pick(), partitions)
            partitions, bounds = sampled.bounds + 1, sampled.pickled
        spec = JobSpec(
            job_id=self._id,
            birth=self._birth.encode(),
            name=self._job.name,
            functions=functions,
            combines=self._job.combine is not None,
            splits=splits,
            partitions=partitions,
            readers=tuple(member.address for member in readers),
            input_bytes=input_bytes,
            python=PYTHON,
            submitted_at_s=time.time(),
            rules=_rules(self._job.options),
            bounds=bounds,
        )
        for birth in range(BIRTHS_MAX):
            if birth:
                spec = self._born_anew(spec)
            data = msgspec.msgpack.encode(spec)
            if len(data) > SPEC_BYTES_MAX:
                raise InputError(
                    f"the list of the job's {len(splits)} files and splits takes {len(data)} "
                    f"bytes; the limit is {SPEC_BYTES_MAX}. Pass fewer, longer files, or run "
                    "several jobs"
                )
            self._stored, self._owner = True, None
            name = names.specification(self._id)
            self._access.blocks.put(name, data, self._tell_owner, begins=self._birth.first)
            if await_acceptance(self._access, self._birth, self._owner):
                return Submitted(self._id, self._owner)
        raise ClusterError(
            f"the job was submitted {BIRTHS_MAX} times, and each time most of the nodes for its "
            "record failed before it began; submit it again when the cluster is stable"
        )

    def _born_anew(self, spec: JobSpec) -> JobSpec:
        """Return the same job under a new certificate, with everything that was stored for it."""
        old = self._id
        try:
            self._access.records.forget_replicas()
            self._birth = self._access.patiently(lambda: self._give_birth(self._access.members()))
            self._id = self._birth.name
            self._blocks = itertools.count()
            log.warning("job %s is submitted again, as job %s", old, self._id)
            self._lasting = self._stored_anew(self._lasting, old, self._put_lasting)
            return msgspec.structs.replace(
                spec,
                job_id=self._id,
                birth=self._birth.encode(),
                functions=self._functions(),
                splits=self._stored_anew(spec.splits, old, self._put_input),
            )
        finally:
            self._release(old)

    def _stored_anew(
        self, splits: tuple[Split, ...], old: str, put: Callable[[bytes], BlockRef]
    ) -> tuple[Split, ...]:
        """Return the splits; blocks of the job ``old`` are stored again as blocks of this job."""
        moved = []
        for split in splits:
            block = block_of(split)
            if block is not None and names.job_of(block.name) == old:
                split = msgspec.structs.replace(split, ref=put(self._access.blocks.get(block)))
            moved.append(split)
        return tuple(moved)

    def _put_input(self, data: bytes) -> BlockRef:
        return self._put(data, names.input_block)

    def _put_lasting(self, data: bytes) -> BlockRef:
        return self._put(data, names.dataset_block)

    def _put(self, data: bytes, name_of: Callable[[str, int, int], str]) -> BlockRef:
        self._stored = True
        number = next(self._blocks)
        choices = [name_of(self._id, number, choice) for choice in range(CHOICES)]
        return self._access.blocks.put(self._placement.choose(choices, len(data)), data)

    def _tell_owner(self, ref: BlockRef, keeper: Member) -> None:
        """Note which node begins the job, while others get the specification. A node in this
        process is told to begin; if it refuses, the job is submitted all the same."""
        if not self._access.is_embedded:
            self._owner = keeper
            return
        try:
            self._access.peers.request(keeper.address, SubmitJob(self._id, ref), Done)
        except ClusterError as error:
            log.info("job %s: the nodes that have it will start it: %s", self._id, error)
        else:
            self._owner = keeper

    @contextlib.contextmanager
    def undone_on_failure(self) -> Iterator[None]:
        """Delete the stored data if the submission fails."""
        try:
            yield
        except BaseException:  # also for Ctrl-C and errors of the user's iterator
            if self._stored:
                self._release(self._id)
            raise

    def _release(self, job_id: str) -> None:
        # Nodes that cannot be reached now delete the data later by themselves.
        with contextlib.suppress(ClusterError):
            JobSource(self._access, job_id, None).tell(ReleaseJob(job_id))

    # ------------------------------------------------------------------ functions

    def _functions(self) -> Functions:
        pickled = self._pickled
        digest = self._birth.about
        if len(pickled) <= SENT_BYTES_MAX:
            return Functions(pickled, None, digest, self._imports)
        self._stored = True
        ref = self._access.blocks.put(names.functions(self._id), pickled, digest=digest)
        return Functions(b"", ref, digest, self._imports)

    def _sample(self, functions: Functions, picked: tuple[Split, ...], ranges: int) -> Sampled:
        """Have a node map some records, and return the cuts between ranges of their keys.

        Raises:
            BadKeyError: the keys cannot be ordered.
            FunctionError: the functions do not unpickle.
        """
        bytes_max = SENT_BYTES_MAX // max(1, len(picked))
        splits = tuple(self._stored_if_large(split, bytes_max) for split in picked)
        sampled, problem = None, "it takes too long"
        try:
            sampled = self._check(functions, SampleWork(splits, ranges))
        except (BadKeyError, FunctionError):
            raise
        except (UserCodeError, ClusterError) as error:
            problem = str(error)
        if sampled is None:
            log.warning(
                "a sample of the input could not be mapped, so job %s sorts in one task: %s",
                *(self._id, problem),
            )
        return sampled or Sampled(b"", 0)

    def _stored_if_large(self, split: Split, bytes_max: int) -> Split:
        if not isinstance(split, InlineItems) or len(split.data) <= bytes_max:
            return split
        return split.in_block(self._put_input(split.data))

    def _check(self, functions: Functions, sample: SampleWork | None = None) -> Sampled | None:
        """Have a node unpickle the functions and map the sample. If its worker process dies, ask
        the next node.

        This finds errors early, and the cuts for sorting. The job does not depend on it: if no node
        has answered after ``CHECK_S_MAX``, the result is None, and the job is submitted.

        Raises:
            UserCodeError: the error that the node has found.
            WorkerDiedError: two worker processes died; a single one could have another reason.
        """
        deadline_s = time.monotonic() + CHECK_S_MAX
        pause, pause_s = threading.Event(), CHECK_RETRY_S
        workers_died = 0
        place = identifier_of(self._id)
        while time.monotonic() < deadline_s:
            for member in self._access.patiently(partial(self._access.locate, place)):
                try:
                    return self._check_on(member, functions, sample, deadline_s)
                except WorkerDiedError:
                    workers_died += 1
                    if workers_died == WORKERS_DIED_MAX:
                        raise
                except ClusterError as error:
                    log.info("%s did not check the functions: %s", member, error)
            pause.wait(max(0.0, min(pause_s, deadline_s - time.monotonic())))
            pause_s *= 2
        log.warning("job %s: no node has checked its functions within %g s", self._id, CHECK_S_MAX)
        return None

    def _check_on(
        self, member: Member, functions: Functions, sample: SampleWork | None, deadline_s: float
    ) -> Sampled | None:
        check_id = names.check(self._id, next(self._checks))
        message = CheckFunctions(check_id, functions, sample)
        self._access.peers.request(member.address, message, Done)
        with self._access.hearing(check_id) as hearing:
            verdict = self._verdict(member, check_id, hearing, deadline_s)
        if verdict.failure is not None:
            raise error_of(verdict.failure)
        return verdict.sampled

    def _verdict(
        self, member: Member, check_id: str, hearing: Hearing, deadline_s: float
    ) -> CheckVerdict:
        pause_s = CHECK_POLL_S_MIN
        while (left_s := deadline_s - time.monotonic()) > 0:
            message = GetCheck(check_id, hearing.listen(min(left_s, HOLD_S_MAX)))
            verdict = self._access.peers.request(member.address, message, CheckVerdict)
            if verdict.ready:
                return verdict
            hearing.pause(pause_s, max(0.0, deadline_s - time.monotonic()))
            pause_s = min(2 * pause_s, CHECK_POLL_S_MAX)
        raise NoNodeError(f"node {member} did not unpickle the functions in time")


def _rules(options: Options) -> TaskRules:
    skip = options.skip
    return TaskRules(
        skips=skip is not None,
        skips_max=-1 if skip is None or skip.up_to is None else skip.up_to,
        skips_share_max=0.0 if skip is None or skip.share is None else float(skip.share),
        timeout_s=float(options.timeout_s or 0.0),
        memory_mb_max=options.memory_mb_max or 0,
        backups=options.backups,
        priority=float(options.priority),
        result_ttl_s=float(options.result_ttl_s or 0.0),
        profile=options.profile,
    )
