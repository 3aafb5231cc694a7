"""Reads past jobs from a cluster, or from the files that scripts leave on this machine."""

from __future__ import annotations

import math
from typing import Protocol

import msgspec

from map_reduce.errors import (
    ClusterError,
    ProtocolError,
)
from map_reduce.jobs.history import History, past_job_of, redacted
from map_reduce.messages import (
    GetPastJobs,
    ListPastJobs,
    PastJob,
    PastJobLine,
    PastJobLines,
    PastJobs,
)
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import NodeConfig
from map_reduce.session.cluster import Access
from map_reduce.util.environment import history_folder
from map_reduce.util.redaction import redact_links

ASKED_MAX = 3
"""Nodes that are asked for a list, because a node that has just started may lack some jobs."""


class Memory(Protocol):
    """A source that remembers jobs."""

    def listed(self, message: ListPastJobs) -> PastJobLines: ...

    def told(self, message: GetPastJobs) -> PastJobs: ...


class ClusterMemory:
    """Jobs that the nodes of a cluster remember.

    Raises:
        ClusterError: from each method, if no node answers.
    """

    def __init__(self, access: Access) -> None:
        self._access = access
        self._best: Address | None = None

    def listed(self, message: ListPastJobs) -> PastJobLines:
        """The first call finds the node that knows the most jobs; later calls ask only that
        node."""
        found: PastJobLines | None = None
        problems: list[str] = []
        addresses = [member.address for member in self._access.members_lately()]
        left = ASKED_MAX if self._best is None else 1
        for address in sorted(addresses, key=lambda address: address != self._best):
            try:
                told = self._access.peers.request(address, message, PastJobLines)
            except ProtocolError:  # a node of a version that remembers nothing
                told = PastJobLines((), False)
            except ClusterError as error:
                problems.append(str(error))
                continue
            if found is None or told.known > found.known:
                found, self._best = told, address
            left -= 1
            if not left:
                break
        if found is None:
            raise ClusterError(f"no node could list past jobs: {'; '.join(problems)}")
        return found

    def told(self, message: GetPastJobs) -> PastJobs:
        """Return the answer of the first node that knows all these jobs, or else of the last
        node."""
        told, problems = None, []
        for member in self._access.members():
            try:
                told = self._access.peers.request(member.address, message, PastJobs)
            except ProtocolError:
                told = told or PastJobs(())
            except ClusterError as error:
                problems.append(str(error))
            if told is not None and len(told.lines) == len(message.job_ids):
                break
        if told is None:
            raise ClusterError(f"no node answers: {'; '.join(problems)}")
        return told


def scripts_memory() -> History:
    """Return the jobs that this user's scripts have run without a cluster."""
    config = NodeConfig.from_environment()
    return History(
        history_folder(),
        jobs_max=config.history_jobs_max,
        days_max=config.history_days_max,
        later=True,
    )


def past_lines(memory: Memory, count: float = math.inf, beginning: str = "") -> list[PastJobLine]:
    """Return the latest ended jobs whose ids start with ``beginning``. Their names are redacted,
    because earlier versions stored them with secrets."""
    found: list[PastJobLine] = []
    message = ListPastJobs(math.inf, "", beginning)
    while len(found) < count:
        told = memory.listed(message)
        found += (msgspec.structs.replace(one, name=redact_links(one.name)) for one in told.lines)
        if not (told.more and told.lines):
            break
        last = told.lines[-1]
        message = ListPastJobs(last.ended_at_s, last.job_id, beginning)
    return found if count == math.inf else found[: int(count)]


def job_duration_s(job: PastJobLine | PastJob) -> float:
    """Return the time that the last master measured or, after several masters, the time between two
    machines' clocks."""
    if job.epoch <= 1 or not job.submitted_at_s:
        return job.progress.elapsed_s
    return max(job.progress.elapsed_s, job.ended_at_s - job.submitted_at_s)


def remembered(memory: Memory, job_id: str) -> PastJob | None:
    """Return what is remembered of a job that has ended; None if nothing is."""
    for line in memory.told(GetPastJobs((job_id,))).lines:
        try:
            return redacted(past_job_of(line))
        except ProtocolError:
            continue  # the line is damaged; the job may still be there
    return None
