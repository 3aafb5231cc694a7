"""Reads past jobs from a cluster, or from the history files that scripts write on this machine."""

from __future__ import annotations

import math
from typing import Protocol

import msgspec

from map_reduce.errors import (
    ClusterError,
    ProtocolError,
)
from map_reduce.messages import (
    GetPastJobs,
    ListPastJobs,
    PastJob,
    PastJobs,
    PastJobSummaries,
    PastJobSummary,
)
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.history.entries import decode_entry, redact_entry
from map_reduce.scheduling.history.store import History
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT
from map_reduce.server.configs import NodeConfig
from map_reduce.session.cluster import Session
from map_reduce.util.redaction import redact_links
from map_reduce.util.user_folders import history_folder

QUERIED_NODES_MAX = 3
"""Maximum number of nodes to query for past jobs. A node that has just started may miss some."""


class HistorySource(Protocol):
    """A source of past jobs: a cluster, or the history on this machine."""

    def list_jobs(self, message: ListPastJobs) -> PastJobSummaries: ...

    def get_lines(self, message: GetPastJobs) -> PastJobs: ...


class ClusterHistory:
    """The history of past jobs that a cluster's nodes store.

    Raises:
        ClusterError: from any method, if no node responds.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._best_informed: Address | None = None

    def list_jobs(self, message: ListPastJobs) -> PastJobSummaries:
        """Return a page of past jobs.

        The first call finds the node that knows the most jobs, and later calls query only that
        node.
        """
        best: PastJobSummaries | None = None
        problems: list[str] = []
        addresses = [member.address for member in self._session.recent_members()]
        remaining = QUERIED_NODES_MAX if self._best_informed is None else 1
        for address in sorted(addresses, key=lambda address: address != self._best_informed):
            try:
                reply = self._session.peers.request(address, message, PastJobSummaries)
            except ClusterError as error:
                problems.append(str(error))
                continue
            if best is None or reply.known > best.known:
                best = reply
                self._best_informed = address
            remaining -= 1
            if not remaining:
                break
        if best is None:
            raise ClusterError(f"no node could list past jobs: {'; '.join(problems)}")
        return best

    def get_lines(self, message: GetPastJobs) -> PastJobs:
        """Return the first response that has all requested jobs, or else the last response."""
        reply = None
        problems = []
        for member in self._session.members():
            try:
                reply = self._session.peers.request(member.address, message, PastJobs)
            except ProtocolError:
                reply = reply or PastJobs(())
            except ClusterError as error:
                problems.append(str(error))
            if reply is not None and len(reply.lines) == len(message.job_ids):
                break
        if reply is None:
            raise ClusterError(f"cannot reach any node: {'; '.join(problems)}")
        return reply


def open_script_history() -> History:
    """Open the history of the jobs that this user's scripts have run without a cluster."""
    config = NodeConfig.from_environment()
    return History(
        history_folder(),
        jobs_max=config.history_jobs_max,
        days_max=config.history_days_max,
        later=True,
    )


def list_past_lines(
    source: HistorySource, count: float = math.inf, prefix: str = ""
) -> list[PastJobSummary]:
    """Return the most recently finished jobs whose ids start with ``prefix``.

    Job names are redacted, because earlier versions stored them with secrets.
    """
    lines: list[PastJobSummary] = []
    message = ListPastJobs(math.inf, "", prefix)
    while len(lines) < count:
        reply = source.list_jobs(message)
        lines += (
            msgspec.structs.replace(line, name=redact_links(line.name)) for line in reply.lines
        )
        if not (reply.more and reply.lines):
            break
        last = reply.lines[-1]
        message = ListPastJobs(last.ended_at_s, last.job_id, prefix)
    return lines if count == math.inf else lines[: int(count)]


def job_duration_s(job: PastJobSummary | PastJob) -> float:
    """Return a job's duration, as measured by its master.

    After a takeover, the duration is the difference between the clocks of two machines.
    """
    if job.epoch <= 1 or not job.submitted_at_s:
        return job.progress.elapsed_s
    return max(job.progress.elapsed_s, job.ended_at_s - job.submitted_at_s)


def can_resume(source: HistorySource, job_id: str) -> bool:
    """Return whether a job is a loop that was stopped only because its script was unreachable."""
    past = find_past_job(source, job_id)
    return past is not None and past.failure == SCRIPT_ABSENT


def find_past_job(source: HistorySource, job_id: str) -> PastJob | None:
    """Return the history entry of a finished job, or None if there is none."""
    for line in source.get_lines(GetPastJobs((job_id,))).lines:
        try:
            return redact_entry(decode_entry(line))
        except ProtocolError:
            # Skip a corrupt line. The job may still be available elsewhere.
            continue
    return None
