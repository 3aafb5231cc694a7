"""Makes a cached run wait for reusable work that an earlier script left running on the cluster.

Otherwise both jobs would make the remaining calls (``docs/decisions/0073-a-rerun-waits.md``).

- A cached job has a *work key*: a digest of its owner, its input and its cached code. Nodes include
  the key in their job listings. Jobs with the same work key are *equal*, although their later steps
  can differ.
- A script *claims* each of its cached jobs (``session/claims.py``). The claim is dropped when the
  process exits, and on Ctrl-C.
- If an equal job is running without a claim, a new run blocks while that job has unfinished work
  that the run can reuse (``reusable_work.py``). Only then does the run query the cache and submit
  its own job.
- A waiting run has a claim with a *ticket*, the time at which the run started. Later runs wait for
  that run and then for its job, so only one run continues the work of a job that has failed.
- The wait ends early if the awaited jobs stop making progress.
- A call that returns a handle never waits. It only prints a warning.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Collection, Iterable, Mapping, Sequence

from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.cluster.outage import Outage
from map_reduce.client.jobs.reusable_work import (
    ListKeys,
    SharedWork,
    find_current_stage,
    find_shared_work,
)
from map_reduce.client.progress import format_time
from map_reduce.client.reporting.formatting import printable, short_id
from map_reduce.client.reporting.progress_bar import print_notice
from map_reduce.dht.transport.threads import map_concurrently
from map_reduce.errors import ClusterError, JobLostError, Refused, Unreachable
from map_reduce.messages import CLAIM_PREFIX, ENDED, JobLine, JobStatus, NodeStatus, Progress, Stage
from map_reduce.scheduling.master.specification import decode_specification
from map_reduce.session.claims import Claim
from map_reduce.session.cluster import Session

POLL_S = 0.5

GRACE_POLLS = 3
"""Number of polling intervals before a run decides whether to wait for an equal job.

A node needs up to a second to notice a dropped claim, and a cancelled job needs time to stop.
"""

STALL_S_MAX = 600.0
"""Maximum time that a run waits for jobs that make no progress.

Such a job can be stuck in a call, or can need a node that is gone. The timeout is long because a
false positive repeats paid calls.
"""

CLAIMS_MAX = 32
"""Maximum number of jobs that are claimed at submission, since each claim needs a connection.

Further jobs are claimed only when the script waits for them.
"""

NO_TICKET = 0
"""The ticket value in the claim of a job that has already been submitted."""

TIME_LEFT_INTERVAL_S = 300.0
"""Interval between the notices of an awaited job's remaining time."""

Predecessors = dict[str, JobStatus | None]
"""Earlier runs by job id, each with its job's status, or None if the run is itself waiting."""


class EarlierJobs:
    """Decides which equal jobs are still useful to a new run, and reports them to the user.

    Args:
        stages, list_keys: describe the new run.
    """

    def __init__(
        self, session: Session, stages: Sequence[Stage], list_keys: ListKeys | None
    ) -> None:
        self._session = session
        self._stages = stages
        self._list_keys = list_keys
        self._shared: dict[str, set[SharedWork]] = {}
        self._obsolete: set[str] = set()
        self._printed: set[str] = set()
        self._next_estimate_s = 0.0

    def drop_obsolete(self, runs: Predecessors) -> Predecessors:
        """Return the runs that may have reusable work left, and print how to cancel the others."""
        for job_id, status in runs.items():
            if status is not None and self._list_awaited_work(status) == []:
                self._obsolete.add(job_id)
                self._print_once(
                    f"job {short_id(job_id)} of an earlier run is still running, but this run "
                    "cannot reuse its remaining work and does not wait for it. To cancel that "
                    f"job: {_format_cancel_command(self._session, job_id)}"
                )
        return {job_id: status for job_id, status in runs.items() if job_id not in self._obsolete}

    def report_wait(self, runs: Predecessors) -> None:
        """Print which runs the new run is waiting for, and why."""
        jobs = [status for status in runs.values() if status is not None]
        if not jobs and not self._printed:
            self._print_once("waiting for an earlier run of the same work, which is about to start")
        for status in jobs:
            self._report_job(status)

    def _report_job(self, status: JobStatus) -> None:
        job = f"job {short_id(status.job_id)}"
        self._print_once(
            f"waiting for {job}, which an earlier run started for the same work, to reuse its "
            "results. To cancel that job and continue here: "
            f"{_format_cancel_command(self._session, status.job_id)}"
        )
        awaited = self._list_awaited_work(status) or []
        for work in awaited:
            if work.old_limits:
                self._print_once(
                    f"the old limits still apply to {job}: {work.old_limits}. To use the new "
                    "limits now, cancel that job. Its finished calls stay in the cache"
                )
        progress = status.progress
        current = find_current_stage(progress)
        if progress.stages and awaited and awaited[0].stage > current:
            self._print_once(
                f"{job} is running a stage that this run cannot reuse. This run waits because a "
                f"later stage is unchanged: {printable(progress.stages[awaited[0].stage - 1].name)}"
                ". Cancel that job unless you need its results"
            )
        if progress.left is not None and time.monotonic() >= self._next_estimate_s:
            self._next_estimate_s = time.monotonic() + TIME_LEFT_INTERVAL_S
            left = format_time(math.ceil(progress.left.likely_s))
            print_notice(f"{job} has about {left} left in its current stage")

    def _list_awaited_work(self, status: JobStatus) -> list[SharedWork] | None:
        """Return a job's unfinished reusable work in stage order, or None if it is unknown."""
        if status.job_id not in self._shared:
            if status.spec is None:
                return None
            try:
                spec = decode_specification(self._session.blocks.get(status.spec))
                shared = set(find_shared_work(spec, self._stages, self._list_keys))
            except ClusterError:
                # The run keeps waiting, which repeats no call, and the next poll tries again.
                return None
            self._shared[status.job_id] = shared
        shared = self._shared[status.job_id]
        return sorted(work for work in shared if work.is_worth_awaiting(status.progress))

    def _print_once(self, notice: str) -> None:
        if notice not in self._printed:
            self._printed.add(notice)
            print_notice(notice)


def claim_job(session: Session, work_key: str, job_id: str) -> None:
    """Claim a job that this script has submitted. This replaces any claim made while waiting."""
    session.end_claim(job_id)
    claim = session.claims[job_id] = Claim(session.peers, work_key, job_id, NO_TICKET)
    if len(session.claims) <= CLAIMS_MAX:
        claim.renew(session.last_members)


def warn_of_equal_jobs(session: Session, work_key: str, earlier: EarlierJobs) -> None:
    """Print a warning for each running equal job, unless this script has claimed that job.

    This is not a ``MapReduceWarning``, because a warning filter could turn that into an error, and
    the run's results are correct.
    """
    members = [node for node in session.last_members if not session.peers.is_silent(node.address)]
    replies = map_concurrently(session.query_status, members)
    lines = [line for reply in replies if isinstance(reply, NodeStatus) for line in reply.jobs]
    own = {job_id: NO_TICKET for job_id, claim in session.claims.copy().items() if claim.is_active}
    runs: Predecessors = dict.fromkeys(choose_predecessors(work_key, NO_TICKET, lines, own))
    # A job whose status is unavailable gets the warning.
    with contextlib.suppress(ClusterError):
        runs = {job_id: _query_running_job(session, job_id) for job_id in runs}
    for job_id in map(short_id, sorted(earlier.drop_obsolete(runs))):
        print_notice(
            f"warning: job {job_id} of an earlier run is still doing the same work, so calls may "
            f'be paid for twice. To get its results: server.attach("{job_id}"). To cancel it: '
            f"{_format_cancel_command(session, job_id)}"
        )


def await_equal_jobs(session: Session, work_key: str, job_id: str, earlier: EarlierJobs) -> bool:
    """Block until it is this run's turn, and return whether the cache may have grown meanwhile.

    The caller must then call :func:`claim_job`, or drop the run's claim if it submits no job.
    """
    ticket = time.time_ns()
    for pauses in range(GRACE_POLLS + 1):
        is_last = pauses == GRACE_POLLS
        try:
            predecessors = _find_predecessors(session, work_key, ticket, trusts_claims=is_last)
        except ClusterError:
            # If the cluster is unreachable, the submission that follows will report it.
            predecessors = {}
        if not predecessors:
            return pauses > 0
        if not is_last:
            time.sleep(POLL_S)

    claim = session.claims[job_id] = Claim(session.peers, work_key, job_id, ticket)
    predecessors = earlier.drop_obsolete(predecessors)
    outage: Outage | None = None
    deadline_s = time.monotonic() + STALL_S_MAX
    while predecessors:
        claim.renew(session.last_members)
        earlier.report_wait(predecessors)
        time.sleep(POLL_S)
        silences = session.peers.silences
        previous = predecessors
        try:
            predecessors = _find_predecessors(session, work_key, ticket, previous)
        except ClusterError as error:
            outage = outage or Outage(session)
            is_silent = session.peers.silences > silences
            if outage.allows_retry(is_silent=is_silent, is_busy=isinstance(error, Refused)):
                continue
            # Perhaps only the earlier job is lost. Otherwise, the submission reports the outage.
            break
        outage = None
        predecessors = earlier.drop_obsolete(predecessors)
        if _measure_progress(predecessors) != _measure_progress(previous):
            deadline_s = time.monotonic() + STALL_S_MAX
        elif time.monotonic() > deadline_s:
            print_notice(
                f"warning: the earlier run has made no progress for {STALL_S_MAX / 60:g} minutes, "
                "so this run starts now. Calls may be paid for twice"
            )
            break
    return True


def choose_predecessors(
    work_key: str,
    ticket: int,
    lines: Collection[JobLine],
    claims: Mapping[str, int],
    awaited: Iterable[str] = (),
) -> set[str]:
    """Return the ids of the unfinished jobs and waiting runs that a new run must wait for.

    Args:
        lines: the entries in the nodes' job listings, from both masters and watchers.
        claims: the tickets of the claimed runs with this work key, by job id.
        awaited: the predecessors that the previous check found.
    """
    unclaimed = {line.job_id for line in lines if line.work_key == work_key} - claims.keys()
    waiting_longer = {job_id for job_id, other in claims.items() if NO_TICKET < other < ticket}
    ended = {line.job_id for line in lines if line.progress.phase in ENDED}
    return {*unclaimed, *waiting_longer, *awaited} - ended


def _find_predecessors(
    session: Session,
    work_key: str,
    ticket: int,
    awaited: Iterable[str] = (),
    *,
    trusts_claims: bool = True,
) -> Predecessors:
    """Return the equal jobs and waiting runs that come before a new run.

    If ``trusts_claims`` is false, the result includes equal jobs that other scripts have claimed.
    Raises ClusterError.
    """
    session.check_usable()
    replies = map_concurrently(session.query_status, session.listed_members())
    nodes = [reply for reply in replies if isinstance(reply, NodeStatus)]
    if not nodes:
        raise Unreachable(f"cannot reach any node: {'; '.join(map(str, replies))}")
    listed = _parse_claims((name for node in nodes for name in node.claims), work_key)
    # The nodes' view can be stale, so use the session's own state for its claims.
    own = session.claims.copy()
    claims = _parse_claims((claim.name for claim in own.values() if claim.is_active), work_key)
    for job_id in listed.keys() - own.keys():
        if trusts_claims or listed[job_id] != NO_TICKET:
            claims[job_id] = listed[job_id]
    lines = [line for node in nodes for line in (*node.jobs, *node.watched)]
    chosen = choose_predecessors(work_key, ticket, lines, claims, awaited)
    predecessors: Predecessors = {}
    for job_id in chosen:
        if claims.get(job_id, NO_TICKET) != NO_TICKET:
            predecessors[job_id] = None
        elif (status := _query_running_job(session, job_id)) is not None:
            predecessors[job_id] = status
    return predecessors


def _parse_claims(names: Iterable[str], work_key: str) -> dict[str, int]:
    """Return the tickets of the claims with this work key, by job id."""
    fields = (name.split("/") for name in names if name.startswith(f"{CLAIM_PREFIX}{work_key}/"))
    return {job_id: int(ticket) for *_, job_id, ticket in fields}


def _measure_progress(runs: Predecessors) -> dict[str, tuple[float, int, int]]:
    """Return each run's completed fraction, and its numbers of finished records and items."""
    measured = {}
    for job_id, status in runs.items():
        progress = status.progress if status else Progress()
        items_done = progress.items.done if progress.items else 0
        measured[job_id] = (progress.fraction, progress.records, items_done)
    return measured


def _format_cancel_command(session: Session, job_id: str) -> str:
    return f"map-reduce cancel {short_id(job_id)}{session.flags}"


def _query_running_job(session: Session, job_id: str) -> JobStatus | None:
    """Return a job's status, or None if the job is not running. Raises ClusterError.

    A listing is not enough, because watchers also list finished jobs.
    """
    try:
        status = JobPoller(session, job_id, None).status()
    except JobLostError:
        return None
    return None if status.progress.phase in ENDED else status
