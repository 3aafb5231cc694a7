"""Finds the current master of a job by asking the nodes at the job's place on the ring."""

from __future__ import annotations

from map_reduce.dht.records.effects import FindOwners
from map_reduce.dht.ring.placement import replica_group
from map_reduce.dht.transport.effects import Ask
from map_reduce.errors import ClusterError
from map_reduce.messages import ENDED, Busy, GetJob, JobOver, JobStatus, NoJob
from map_reduce.messages.identifiers import identifier_of
from map_reduce.scheduling.effects import Steps

NO_PARTS = 1 << 40
"""Given as the first part to fetch, it asks for no part of the result."""


def find_master(replicas: int, job_id: str) -> Steps[JobStatus | JobOver | None]:
    """Ask for the latest master of a job. Returns None if no node knows the job."""
    latest: JobStatus | None = None
    question = GetJob(job_id, NO_PARTS)
    kinds = (JobStatus, Busy, NoJob)
    try:
        group = replica_group((yield FindOwners(identifier_of(job_id))), replicas)
    except ClusterError:
        return None
    for member in group:
        try:
            reply = yield Ask(member.address, question, kinds)
        except ClusterError:
            continue
        if isinstance(reply, JobStatus):
            if reply.progress.phase in ENDED:
                return JobOver(job_id)
            if latest is None or reply.epoch > latest.epoch:
                latest = reply
    return latest
