"""Makes a cached run wait for an identical job that an earlier script left running on the cluster.

Otherwise both jobs would make the remaining calls (``docs/decisions/0073-a-rerun-waits.md``).

- A cached job has a *work key*: a digest of its owner, its input and its cached code. Nodes include
  the key in their job listings. Jobs with the same work key are *equal*.
- A script *claims* each of its cached jobs (``session/claims.py``). The claim is dropped when the
  process exits, and on Ctrl-C.
- If an equal job is running without a claim, a new run blocks until that job has finished. Only
  then does the run query the cache and submit its own job.
- A waiting run has a claim with a *ticket*, the time at which the run started. Later runs wait for
  that run and then for its job, so only one run continues the work of a job that has failed.
- The wait ends early if the awaited jobs stop making progress.
- A call that returns a handle never waits. It only prints a warning.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping

from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.cluster.outage import Outage
from map_reduce.client.reporting.formatting import short_id
from map_reduce.client.reporting.progress_bar import print_notice
from map_reduce.dht.transport.threads import map_concurrently
from map_reduce.errors import ClusterError, JobLostError, Refused, Unreachable
from map_reduce.messages import CLAIM_PREFIX, ENDED, JobLine, NodeStatus, Progress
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

WorkDone = tuple[float, int, int]
"""A job's completed fraction, and its numbers of finished records and items."""


def claim_job(session: Session, work_key: str, job_id: str) -> None:
    """Claim a job that this script has submitted. This replaces any claim made while waiting."""
    session.end_claim(job_id)
    claim = session.claims[job_id] = Claim(session.peers, work_key, job_id, NO_TICKET)
    if len(session.claims) <= CLAIMS_MAX:
        claim.renew(session.last_members)


def warn_of_equal_jobs(session: Session, work_key: str) -> None:
    """Print a warning for each running equal job, unless this script has claimed that job.

    This is not a ``MapReduceWarning``, because a warning filter could turn that into an error, and
    the run's results are correct.
    """
    members = [node for node in session.last_members if not session.peers.is_silent(node.address)]
    replies = map_concurrently(session.query_status, members)
    lines = [line for reply in replies if isinstance(reply, NodeStatus) for line in reply.jobs]
    own = {job_id: NO_TICKET for job_id, claim in session.claims.copy().items() if claim.is_active}
    for job_id in map(short_id, sorted(choose_predecessors(work_key, NO_TICKET, lines, own))):
        print_notice(
            f"warning: job {job_id} of an earlier run is still doing the same work, so calls may "
            f'be paid for twice. To get its results: server.attach("{job_id}"). To cancel it: '
            f"map-reduce cancel {job_id}{session.flags}"
        )


def await_equal_jobs(session: Session, work_key: str, job_id: str) -> bool:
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
    announced: set[str] = set()
    outage: Outage | None = None
    deadline_s = time.monotonic() + STALL_S_MAX
    while predecessors:
        claim.renew(session.last_members)
        _print_waiting_notices(session, predecessors, announced)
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
        if predecessors != previous:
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
) -> dict[str, WorkDone | None]:
    """Return the ids of the runs to wait for, each with its job's progress, or None if it waits.

    If ``trusts_claims`` is false, the result includes equal jobs that other scripts have claimed.
    Raises ClusterError.
    """
    session.check_usable()
    replies = map_concurrently(session.query_status, session.listed_members())
    nodes = [reply for reply in replies if isinstance(reply, NodeStatus)]
    if not nodes:
        raise Unreachable(f"no node answers: {'; '.join(map(str, replies))}")
    listed = _parse_claims((name for node in nodes for name in node.claims), work_key)
    # The nodes' view can be stale, so use the session's own state for its claims.
    own = session.claims.copy()
    claims = _parse_claims((claim.name for claim in own.values() if claim.is_active), work_key)
    for job_id in listed.keys() - own.keys():
        if trusts_claims or listed[job_id] != NO_TICKET:
            claims[job_id] = listed[job_id]
    lines = [line for node in nodes for line in (*node.jobs, *node.watched)]
    chosen = choose_predecessors(work_key, ticket, lines, claims, awaited)
    predecessors: dict[str, WorkDone | None] = {}
    for job_id in chosen:
        if claims.get(job_id, NO_TICKET) != NO_TICKET:
            predecessors[job_id] = None
        elif (progress := _query_running_job(session, job_id)) is not None:
            items_done = progress.items.done if progress.items else 0
            predecessors[job_id] = (progress.fraction, progress.records, items_done)
    return predecessors


def _parse_claims(names: Iterable[str], work_key: str) -> dict[str, int]:
    """Return the tickets of the claims with this work key, by job id."""
    fields = (name.split("/") for name in names if name.startswith(f"{CLAIM_PREFIX}{work_key}/"))
    return {job_id: int(ticket) for *_, job_id, ticket in fields}


def _print_waiting_notices(
    session: Session, predecessors: Mapping[str, WorkDone | None], announced: set[str]
) -> None:
    """Print which runs we are waiting for. ``announced`` tracks the notices already printed."""
    notices = {
        f"waiting for job {short_id(job_id)}, which an earlier run of the same work left "
        "running, to reuse its results. To cancel that job and continue here: "
        f"map-reduce cancel {short_id(job_id)}{session.flags}"
        for job_id, work_done in predecessors.items()
        if work_done is not None
    }
    if not notices and not announced:
        notices = {"waiting for an earlier run of the same work, which is about to start"}
    for notice in sorted(notices - announced):
        print_notice(notice)
    announced.update(notices)


def _query_running_job(session: Session, job_id: str) -> Progress | None:
    """Return a job's progress, or None if the job is not running. Raises ClusterError.

    A listing is not enough, because watchers also list finished jobs.
    """
    try:
        progress = JobPoller(session, job_id, None).status().progress
    except JobLostError:
        return None
    return None if progress.phase in ENDED else progress
